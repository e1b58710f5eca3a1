//! The file system interface of a brick: the system calls that the store, the effect log and the record files use.
//!
//! `linux` passes them to the kernel. Test builds have a second implementation, `sim::disk`, which serves the paths below
//! `/simulated` and the files that were opened there. Code that uses `std::fs` or `rustix::fs` on a brick is not simulated.
//!
//! The calls have the names and the meanings of their manual pages. `whole_files` and `durable` build helpers on them.
//! A path below an open brick always means the directory that was opened, see `anchors`.
//! Whatever code a disk fails with, they return EIO (`errors`).

pub mod anchors;
mod durable;
mod errors;
mod linux;
mod mount_identity;
mod whole_files;
mod xattr_at;
mod xattrs;

#[cfg(any(test, feature = "simulated"))]
use crate::sim::disk;
pub use durable::flush_file_system;
use errors::checked;
pub use errors::disk_error;
use rustix::fs::{
    AtFlags, FallocateFlags, FileType, FsWord, Gid, Mode, OFlags, RenameFlags, SeekFrom, StatVfs, Timespec, Timestamps,
    Uid,
};
use rustix::io::Result;
use rustix::path::Arg;
use std::convert::identity;
use std::os::fd::OwnedFd;
pub use whole_files::{
    create_dir, create_dir_all, exists, read, read_dir, read_to_string, remove_file, rename, replace,
};
pub use xattrs::{fgetxattr, fremovexattr, getxattrat, lgetxattr, lremovexattr, read_growing};

/// An open file or directory.
#[derive(Debug)]
pub enum File {
    /// On a real disk.
    Linux(OwnedFd),
    /// On a simulated disk.
    #[cfg(any(test, feature = "simulated"))]
    Simulated(disk::Descriptor),
}

impl File {
    /// The kernel's descriptor, for the ioctls of particular file systems. A simulated one supports none of these.
    pub fn as_linux(&self) -> Result<&OwnedFd> {
        match self {
            File::Linux(fd) => Ok(fd),
            #[cfg(any(test, feature = "simulated"))]
            File::Simulated(_) => Err(rustix::io::Errno::NOTTY),
        }
    }

    /// The kernel's descriptor. A simulated file has none.
    pub fn into_linux(self) -> Option<OwnedFd> {
        match self {
            File::Linux(fd) => Some(fd),
            #[cfg(any(test, feature = "simulated"))]
            File::Simulated(_) => None,
        }
    }
}

/// The fields of stat(2) that a brick uses.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs)]
pub struct Stat {
    pub st_dev: u64,
    pub st_ino: u64,
    pub st_nlink: u64,
    pub st_mode: u32,
    pub st_uid: u32,
    pub st_gid: u32,
    pub st_size: i64,
    pub st_blocks: i64,
    pub st_atime: i64,
    pub st_atime_nsec: u64,
    pub st_mtime: i64,
    pub st_mtime_nsec: u64,
    pub st_ctime: i64,
    pub st_ctime_nsec: u64,
}

/// The fields of statfs(2) that a brick uses.
#[allow(missing_docs)]
pub struct StatFs {
    pub f_type: FsWord,
    pub f_bsize: FsWord,
}

/// An entry of a directory.
#[allow(missing_docs)]
pub struct Entry {
    pub name: Vec<u8>,
    pub inode: u64,
    pub kind: FileType,
}

/// The entries of a directory, without `.` and `..`.
pub type Entries = Box<dyn Iterator<Item = Result<Entry>> + Send + Sync>;

/// Lists a directory that was just opened.
pub fn entries(dir: File) -> Result<Entries> {
    let entries = match dir {
        File::Linux(dir) => linux::entries(dir),
        #[cfg(any(test, feature = "simulated"))]
        File::Simulated(dir) => dir.entries(),
    };
    Ok(Box::new(checked(entries)?.map(checked)))
}

/// Defines functions whose first argument is an open file, which selects the implementation. Results pass through `$check`.
macro_rules! file_calls {
    ($check:ident; $($(#[$doc:meta])* fn $name:ident($file:ident $(, $arg:ident: $type:ty)*) -> $result:ty;)*) => {$(
        $(#[$doc])*
        #[allow(missing_docs)]
        pub fn $name($file: &File $(, $arg: $type)*) -> $result {
            $check(match $file {
                File::Linux(fd) => linux::$name(fd $(, $arg)*),
                #[cfg(any(test, feature = "simulated"))]
                File::Simulated(fd) => fd.$name($($arg),*),
            })
        }
    )*};
}

/// Defines functions whose first argument is an absolute path, which selects the implementation.
macro_rules! path_calls {
    ($check:ident; $(fn $name:ident(path $(, $arg:ident: $type:ty)*) -> $result:ty;)*) => {$(
        #[allow(missing_docs)]
        pub fn $name(path: impl Arg $(, $arg: $type)*) -> $result {
            $check(path.into_with_c_str(|path| {
                #[cfg(any(test, feature = "simulated"))]
                if let Some(path) = disk::SimulatedPath::of(path.to_bytes()) {
                    return path.$name($($arg),*);
                }
                anchors::follow_call(path, |path| linux::$name(path $(, $arg)*))
            }))
        }
    )*};
}

file_calls! {
    checked;
    fn openat(dir, path: impl Arg, flags: OFlags, mode: Mode) -> Result<File>;
    /// Opens without following a symbolic link or entering another file system.
    fn open_beneath(dir, path: impl Arg, flags: OFlags) -> Result<File>;
    fn statat(dir, path: impl Arg, flags: AtFlags) -> Result<Stat>;
    fn readlinkat(dir, path: impl Arg) -> Result<Vec<u8>>;
    fn mkdirat(dir, path: impl Arg, mode: Mode) -> Result<()>;
    /// Creates a regular file.
    fn mknodat(dir, path: impl Arg, mode: Mode) -> Result<()>;
    fn symlinkat(dir, path: impl Arg, target: &[u8]) -> Result<()>;
    fn linkat(dir, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()>;
    fn renameat(dir, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()>;
    fn renameat_with(dir, path: impl Arg, new_dir: &File, new_path: impl Arg, flags: RenameFlags) -> Result<()>;
    fn unlinkat(dir, path: impl Arg, flags: AtFlags) -> Result<()>;

    fn dup(file) -> Result<File>;
    /// Waits for an exclusive lock.
    fn flock(file) -> Result<()>;
    fn fstat(file) -> Result<Stat>;
    /// The size, and the birth time in seconds if the file system has one.
    fn size_and_birth(file) -> Result<(u64, Option<i64>)>;
    fn fchown(file, uid: Option<Uid>, gid: Option<Gid>) -> Result<()>;
    fn fchmod(file, mode: Mode) -> Result<()>;
    fn futimens(file, times: &Timestamps) -> Result<()>;
    fn flistxattr(file, names: &mut [u8]) -> Result<usize>;
    fn fsetxattr(file, name: impl Arg, value: &[u8]) -> Result<()>;

    fn pread(file, buffer: &mut [u8], offset: u64) -> Result<usize>;
    /// Reads into the spare capacity of a vector.
    fn pread_spare(file, data: &mut Vec<u8>, offset: u64) -> Result<usize>;
    /// The same without waiting for the disk, see `page_cache::read`.
    fn pread_cached(file, data: &mut Vec<u8>, offset: u64) -> Result<usize>;
    fn pwrite(file, data: &[u8], offset: u64) -> Result<usize>;
    fn seek(file, to: SeekFrom) -> Result<u64>;
    fn ftruncate(file, size: u64) -> Result<()>;
    fn fallocate(file, flags: FallocateFlags, offset: u64, length: u64) -> Result<()>;
    fn copy_file_range(source, from: u64, target: &File, to: u64, length: usize) -> Result<usize>;

    fn fsync(file) -> Result<()>;
    fn fdatasync(file) -> Result<()>;
    /// Can leave data in the disk's cache: use `flush_file_system`.
    fn syncfs(file) -> Result<()>;
    fn finish_writeback(file) -> Result<()>;
    /// Drops the file's clean pages from the page cache.
    fn drop_cache(file) -> Result<()>;

    fn fstatfs(file) -> Result<StatFs>;
    fn fstatvfs(file) -> Result<StatVfs>;
}

file_calls! {
    identity;
    /// An absolute path of an entry, for calls without an `at` form. It is valid while the directory is open.
    fn proc_path(dir, name: &[u8]) -> Vec<u8>;
    fn start_writeback(file) -> ();
    /// A line that differs after a reboot, and after the file system was mounted again.
    fn this_mount(file) -> std::io::Result<String>;
    /// The release of the kernel that serves the file.
    fn kernel_release(file) -> String;
    /// The clock from which that kernel takes file times.
    fn file_clock(file) -> Timespec;
    /// A random number, which a simulation can repeat.
    fn random(file) -> u128;
}

path_calls! {
    checked;
    fn open(path, flags: OFlags, mode: Mode) -> Result<File>;
    fn stat(path) -> Result<Stat>;
    fn lstat(path) -> Result<Stat>;
    fn readlink(path) -> Result<Vec<u8>>;
    fn mkdir(path, mode: Mode) -> Result<()>;
    fn unlink(path) -> Result<()>;
    fn remove_tree(path) -> Result<()>;
    fn rename_with(path, new_path: impl Arg, flags: RenameFlags) -> Result<()>;
    fn lchown(path, uid: Option<Uid>, gid: Option<Gid>) -> Result<()>;
    fn chmod(path, mode: Mode) -> Result<()>;
    fn lutimens(path, times: &Timestamps) -> Result<()>;
    fn llistxattr(path, names: &mut [u8]) -> Result<usize>;
    fn lsetxattr(path, name: impl Arg, value: &[u8]) -> Result<()>;
}

/// The calls that `xattrs` wraps.
mod unchecked {
    #[cfg(any(test, feature = "simulated"))]
    use super::disk;
    use super::{Arg, File, Result, anchors, identity, linux};

    file_calls! {
        identity;
        fn getxattrat(dir, entry: &[u8], name: &str, value: &mut [u8]) -> Result<usize>;
        fn fgetxattr(file, name: impl Arg, value: &mut [u8]) -> Result<usize>;
        fn fremovexattr(file, name: impl Arg) -> Result<()>;
    }

    path_calls! {
        identity;
        fn lgetxattr(path, name: impl Arg, value: &mut [u8]) -> Result<usize>;
        fn lremovexattr(path, name: impl Arg) -> Result<()>;
    }
}
