//! Whole-file OFD locks. On a volume they hold between hosts and end with the holder's process or its mount's lease.
//! Once a mount has lost a lock, every write through a descriptor that was open on that file fails.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Pause between two attempts to take a lock.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The type of a lock.
#[derive(Clone, Copy)]
pub enum Access {
    /// Excludes exclusive locks.
    Shared,
    /// Excludes all other locks.
    Exclusive,
}

fn whole_file(access: Access) -> libc::flock {
    let kind = match access {
        Access::Shared => libc::F_RDLCK,
        Access::Exclusive => libc::F_WRLCK,
    };
    libc::flock { l_type: kind as libc::c_short, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

/// Opens a file so that it can be locked. On a read-only mount, only shared locks will work.
pub fn open(path: &Path) -> io::Result<File> {
    match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(path),
        opened => opened,
    }
}

/// Takes the lock, or confirms with the server that `file` still holds it. Returns false if somebody else has it.
pub fn try_lock(file: &File, access: Access) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file(access))) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(Errno::EBADF | Errno::ENOLCK) => Err(io::Error::other("the volume is read-only or grants no locks")),
        Err(error) => Err(error.into()),
    }
}

/// Confirms an exclusive lock, or takes it again after an expired lease. Returns false if somebody else has it.
pub fn renew(file: &mut File, reopen: impl FnOnce() -> io::Result<File>) -> io::Result<bool> {
    if !matches!(try_lock(file, Access::Exclusive), Ok(true)) {
        // A descriptor that has lost its lock stays unusable. After a mere timeout it still has the lock, so it is kept
        // until a new descriptor gets that.
        let new = reopen()?;
        if !try_lock(&new, Access::Exclusive)? {
            return Ok(false);
        }
        *file = new;
    }
    Ok(true)
}

/// Takes the lock, waiting up to `timeout` for it.
pub fn wait(file: &File, access: Access, timeout: Duration) -> io::Result<()> {
    let started = Instant::now();
    while !try_lock(file, access)? {
        if started.elapsed() > timeout {
            return Err(io::Error::other("another brickctl command holds the lock; try again when it has finished"));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Ok(())
}

/// Releases the lock.
pub fn unlock(file: &File) -> io::Result<()> {
    let release = libc::flock { l_type: libc::F_UNLCK as libc::c_short, ..whole_file(Access::Exclusive) };
    Ok(fcntl(file, FcntlArg::F_OFD_SETLK(&release)).map(drop)?)
}

/// Whether somebody else holds a lock on the file.
pub fn is_held(file: &File) -> io::Result<bool> {
    let mut conflict = whole_file(Access::Exclusive);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
    Ok(libc::c_int::from(conflict.l_type) != libc::F_UNLCK)
}
