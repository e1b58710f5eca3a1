//! The ioctls of btrfs. A brick that is a subvolume gets its images from a single call, whatever its size.

#![allow(unsafe_code)] // rustix has no wrappers for the ioctls of btrfs

use crate::fs::{self, File};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The inode number of every subvolume's root.
const SUBVOLUME_INODE: u64 = 256;
const NAME_BYTES: usize = 4088;
/// A commit that has not begun after this time is requested again.
const REPEAT_AFTER: Duration = Duration::from_millis(20);

/// `struct btrfs_ioctl_vol_args`
#[repr(C)]
struct VolumeArgs {
    fd: i64,
    name: [u8; NAME_BYTES],
}

/// `struct btrfs_ioctl_fs_info_args`
#[repr(C)]
struct FsInfo {
    devices: [u64; 2],
    uuid: [u8; 16],
    rest: [u8; 992],
}

const FS_INFO: Opcode = opcode::read::<FsInfo>(0x94, 31);
const SNAP_CREATE: Opcode = opcode::write::<VolumeArgs>(0x94, 1);
const SUBVOL_CREATE: Opcode = opcode::write::<VolumeArgs>(0x94, 14);
const SNAP_DESTROY: Opcode = opcode::write::<VolumeArgs>(0x94, 15);
const START_SYNC: Opcode = opcode::read::<u64>(0x94, 24);
const WAIT_SYNC: Opcode = opcode::write::<u64>(0x94, 22);

fn call<const REQUEST: Opcode>(path: &Path, source: Option<&File>) -> io::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let fd = source.map(File::as_linux).transpose()?.map_or(0, |fd| fd.as_raw_fd().into());
    let mut args = VolumeArgs { fd, name: [0; NAME_BYTES] };
    args.name[..NAME_BYTES - 1].get_mut(..name.len()).ok_or(Errno::NAMETOOLONG)?.copy_from_slice(name.as_bytes());
    let parent = File::open(parent)?;
    // SAFETY: the three requests read one `struct btrfs_ioctl_vol_args`, whose name ends with a NUL.
    Ok(unsafe { ioctl(parent.as_linux()?, Updater::<REQUEST, VolumeArgs>::new(&mut args)) }?)
}

fn is_on_btrfs(path: &Path) -> bool {
    File::open(path).is_ok_and(|dir| fs::fstatfs(&dir).is_ok_and(|it| it.f_type == libc::BTRFS_SUPER_MAGIC))
}

/// Whether a directory is the root of a subvolume.
pub fn is_subvolume(path: &Path) -> bool {
    is_on_btrfs(path) && fs::stat(path).is_ok_and(|stat| stat.st_ino == SUBVOLUME_INODE)
}

/// Creates a subvolume. False if the file system has none or refuses, so that the caller creates a directory.
pub fn try_create(path: &Path) -> bool {
    path.parent().is_some_and(is_on_btrfs) && call::<SUBVOL_CREATE>(path, None).is_ok()
}

/// Creates a writable snapshot of a subvolume. It is durable on return.
pub fn snapshot(source: &Path, path: &Path) -> io::Result<()> {
    call::<SNAP_CREATE>(path, Some(&File::open(source)?))
}

/// Deletes a subvolume with its contents.
pub fn destroy(path: &Path) -> io::Result<()> {
    call::<SNAP_DESTROY>(path, None)
}

/// Makes all names and attributes on a btrfs durable. Unlike syncfs(2), it writes no file data.
pub fn commit_transaction(file: &File) -> io::Result<()> {
    let fd = file.as_linux()?;
    let start = || {
        let mut transaction = 0;
        // SAFETY: the request writes one `u64`.
        unsafe { ioctl(fd, Updater::<START_SYNC, u64>::new(&mut transaction)) }?;
        Ok::<u64, Errno>(transaction)
    };
    let wait = |mut transaction: u64| {
        // SAFETY: the request reads one `u64`.
        unsafe { ioctl(fd, Updater::<WAIT_SYNC, u64>::new(&mut transaction)) }
    };
    // `START_SYNC` wakes a kernel thread and blocks until the commit begins. If that thread is still busy, it misses the request
    // and sleeps for 30 s. Waiting for the current commit, which 0 stands for, makes that rare, and a second request ends it.
    wait(0)?;
    wait(repeat_while_blocked(REPEAT_AFTER, &start)?)?;
    // Not every kernel reports an aborted transaction to those who wait for it, but all turn read-only.
    match fs::fstatvfs(file)?.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        true => Err(Errno::IO.into()),
        false => Ok(()),
    }
}

/// Returns the result of a call. While that blocks, other threads repeat it at doubling intervals.
fn repeat_while_blocked<T>(interval: Duration, request: &(dyn Fn() -> T + Sync)) -> T {
    let (running, ended) = mpsc::channel::<()>();
    let repeat = move || {
        if ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            repeat_while_blocked(2 * interval, request);
        }
    };
    std::thread::scope(|scope| {
        // Without the thread, the call may only take longer.
        std::thread::Builder::new().spawn_scoped(scope, repeat).ok();
        let result = request();
        drop(running);
        result
    })
}

/// The UUID of the btrfs that holds a file. `None` on other file systems.
pub fn uuid_of(file: &File) -> io::Result<Option<u128>> {
    if fs::fstatfs(file)?.f_type != libc::BTRFS_SUPER_MAGIC {
        return Ok(None);
    }
    let mut info = FsInfo { devices: [0; 2], uuid: [0; 16], rest: [0; 992] };
    // SAFETY: the request reads and writes one `struct btrfs_ioctl_fs_info_args`.
    unsafe { ioctl(file.as_linux()?, Updater::<FS_INFO, FsInfo>::new(&mut info)) }?;
    Ok(Some(u128::from_be_bytes(info.uuid)))
}

/// Identifies a brick's file system on its node. Each subvolume has a device number of its own, so on btrfs the number
/// comes from the UUID.
pub fn device_of(brick: &Path) -> io::Result<u64> {
    let dir = File::open_with(brick, rustix::fs::OFlags::DIRECTORY)?;
    match uuid_of(&dir)? {
        Some(uuid) => Ok((uuid >> 64) as u64 ^ uuid as u64),
        None => Ok(fs::fstat(&dir)?.st_dev),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Condvar, Mutex};

    #[test]
    fn a_request_that_is_missed_twice_is_made_a_third_time() {
        let (count, has_grown) = (Mutex::new(0u32), Condvar::new());
        let request = || {
            let mut made = count.lock().unwrap();
            *made += 1;
            has_grown.notify_all();
            !has_grown.wait_timeout_while(made, Duration::from_secs(30), |made| *made < 3).unwrap().1.timed_out()
        };
        assert!(repeat_while_blocked(REPEAT_AFTER, &request));
    }
}
