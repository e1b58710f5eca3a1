//! The file system interface on a real disk.

use super::mount_identity::mount_identity;
pub(super) use super::xattr_at::read as getxattrat;
use super::{Entries, Entry, File, Stat, StatFs};
pub use brickfs_host::page_cache::{finish_writeback, read as pread_cached, start_writeback};
use rustix::fs::{
    self, Advice, AtFlags, CWD, FileType, FlockOperation, Gid, Mode, OFlags, RenameFlags, ResolveFlags, StatxFlags,
    Timespec, Timestamps, Uid, XattrFlags,
};
pub use rustix::fs::{
    chmod, fallocate, fchmod, fchown, fdatasync, fgetxattr, flistxattr, fremovexattr, fstatvfs, fsync, ftruncate,
    futimens, lgetxattr, llistxattr, lremovexattr, mkdir, mkdirat, seek, syncfs, unlink, unlinkat,
};
use rustix::io::{Errno, Result};
pub use rustix::io::{pread, pwrite};
use rustix::path::Arg;
use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;

impl From<fs::Stat> for Stat {
    fn from(stat: fs::Stat) -> Stat {
        Stat {
            st_dev: stat.st_dev,
            st_ino: stat.st_ino,
            st_nlink: stat.st_nlink as _,
            st_mode: stat.st_mode,
            st_uid: stat.st_uid,
            st_gid: stat.st_gid,
            st_size: stat.st_size,
            st_blocks: stat.st_blocks,
            st_atime: stat.st_atime,
            st_atime_nsec: stat.st_atime_nsec,
            st_mtime: stat.st_mtime,
            st_mtime_nsec: stat.st_mtime_nsec,
            st_ctime: stat.st_ctime,
            st_ctime_nsec: stat.st_ctime_nsec,
        }
    }
}

pub fn entries(dir: OwnedFd) -> Result<Entries> {
    let convert =
        |it: fs::DirEntry| Entry { name: it.file_name().to_bytes().to_vec(), inode: it.ino(), kind: it.file_type() };
    let all = fs::Dir::new(dir)?.map(move |entry| entry.map(convert));
    Ok(Box::new(all.filter(|entry| !entry.as_ref().is_ok_and(|it| it.name == b"." || it.name == b".."))))
}

pub fn openat(dir: &OwnedFd, path: impl Arg, flags: OFlags, mode: Mode) -> Result<File> {
    fs::openat(dir, path, flags, mode).map(File::Linux)
}

pub fn open_beneath(dir: &OwnedFd, path: impl Arg, flags: OFlags) -> Result<File> {
    let resolve =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    fs::openat2(dir, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), resolve).map(File::Linux)
}

pub fn statat(dir: &OwnedFd, path: impl Arg, flags: AtFlags) -> Result<Stat> {
    fs::statat(dir, path, flags).map(Stat::from)
}

pub fn readlinkat(dir: impl AsFd, path: impl Arg) -> Result<Vec<u8>> {
    fs::readlinkat(dir, path, Vec::new()).map(CString::into_bytes)
}

pub fn mknodat(dir: &OwnedFd, path: impl Arg, mode: Mode) -> Result<()> {
    fs::mknodat(dir, path, FileType::RegularFile, mode, 0)
}

pub fn symlinkat(dir: &OwnedFd, path: impl Arg, target: &[u8]) -> Result<()> {
    fs::symlinkat(target, dir, path)
}

pub fn linkat(dir: &OwnedFd, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()> {
    fs::linkat(dir, path, new_dir.as_linux()?, new_path, AtFlags::empty())
}

pub fn renameat(dir: &OwnedFd, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()> {
    fs::renameat(dir, path, new_dir.as_linux()?, new_path)
}

pub fn renameat_with(dir: &OwnedFd, path: impl Arg, new_dir: &File, new: impl Arg, flags: RenameFlags) -> Result<()> {
    fs::renameat_with(dir, path, new_dir.as_linux()?, new, flags)
}

pub fn proc_path(dir: impl AsFd, name: &[u8]) -> Vec<u8> {
    let mut path = format!("/proc/self/fd/{}/", dir.as_fd().as_raw_fd()).into_bytes();
    path.extend_from_slice(name);
    path
}

pub fn dup(file: &OwnedFd) -> Result<File> {
    rustix::io::fcntl_dupfd_cloexec(file, 3).map(File::Linux)
}

pub fn flock(file: &OwnedFd) -> Result<()> {
    fs::flock(file, FlockOperation::LockExclusive)
}

pub fn fstat(file: &OwnedFd) -> Result<Stat> {
    fs::fstat(file).map(Stat::from)
}

pub fn size_and_birth(file: &OwnedFd) -> Result<(u64, Option<i64>)> {
    let stat = fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::SIZE | StatxFlags::BTIME)?;
    Ok((stat.stx_size, (stat.stx_mask & StatxFlags::BTIME.bits() != 0).then_some(stat.stx_btime.tv_sec)))
}

pub fn fsetxattr(file: &OwnedFd, name: impl Arg, value: &[u8]) -> Result<()> {
    fs::fsetxattr(file, name, value, XattrFlags::empty())
}

pub fn pread_spare(file: &OwnedFd, data: &mut Vec<u8>, offset: u64) -> Result<usize> {
    pread(file, rustix::buffer::spare_capacity(data), offset)
}

pub fn copy_file_range(source: &OwnedFd, mut from: u64, target: &File, mut to: u64, length: usize) -> Result<usize> {
    fs::copy_file_range(source, Some(&mut from), target.as_linux()?, Some(&mut to), length)
}

pub fn drop_cache(file: &OwnedFd) -> Result<()> {
    fs::fadvise(file, 0, None, Advice::DontNeed)
}

pub fn fstatfs(file: &OwnedFd) -> Result<StatFs> {
    fs::fstatfs(file).map(|stat| StatFs { f_type: stat.f_type, f_bsize: stat.f_bsize })
}

pub fn this_mount(file: &OwnedFd) -> std::io::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{} {}\n", boot.trim(), mount_identity(file)?))
}

pub fn kernel_release(_: &OwnedFd) -> String {
    brickfs_host::host_facts::kernel_release()
}

pub fn file_clock(_: &OwnedFd) -> Timespec {
    rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse)
}

pub fn random(_: &OwnedFd) -> u128 {
    rand::random()
}

pub fn open(path: &CStr, flags: OFlags, mode: Mode) -> Result<File> {
    fs::openat(CWD, path, flags, mode).map(File::Linux)
}

pub fn stat(path: &CStr) -> Result<Stat> {
    fs::stat(path).map(Stat::from)
}

pub fn lstat(path: &CStr) -> Result<Stat> {
    fs::lstat(path).map(Stat::from)
}

pub fn readlink(path: &CStr) -> Result<Vec<u8>> {
    readlinkat(CWD, path)
}

pub fn remove_tree(path: &CStr) -> Result<()> {
    let removed = std::fs::remove_dir_all(OsStr::from_bytes(path.to_bytes()));
    removed.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

pub fn rename_with(path: &CStr, new_path: impl Arg, flags: RenameFlags) -> Result<()> {
    let rename = |new: &CStr| match flags.is_empty() {
        true => fs::rename(path, new),
        false => fs::renameat_with(CWD, path, CWD, new, flags),
    };
    new_path.into_with_c_str(|new| super::anchors::follow_call(new, rename))
}

pub fn lchown(path: &CStr, uid: Option<Uid>, gid: Option<Gid>) -> Result<()> {
    fs::chownat(CWD, path, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
}

pub fn lutimens(path: &CStr, times: &Timestamps) -> Result<()> {
    fs::utimensat(CWD, path, times, AtFlags::SYMLINK_NOFOLLOW)
}

pub fn lsetxattr(path: &CStr, name: impl Arg, value: &[u8]) -> Result<()> {
    fs::lsetxattr(path, name, value, XattrFlags::empty())
}
