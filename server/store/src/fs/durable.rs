//! Syncs that reach through the disk's write cache, which the system calls alone do not always flush.
//!
//! | Call | Leaves data in the cache |
//! |---|---|
//! | `syncfs` on XFS | if the journal has nothing to commit, as after an overwrite and the fsync of another file |
//! | `syncfs` on ext4 without a journal | because it writes metadata after its flush |
//! | any sync on ext4 with an external journal | if it commits the journal, on kernels without commit aac45075f6d7, such as 6.1 |
//!
//! An open brick syncs its files and its log through `posix::syncing`, which also keeps track of errors.

use crate::fs::{self, File};
use brickfs_host::{file_system, zfs};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use std::io::Result;

impl File {
    /// fsync(2), for a file that no other thread extends meanwhile.
    pub fn sync_all(&self) -> Result<()> {
        retry_on_intr(|| fs::fsync(self))?;
        self.flush_data_disk()
    }

    /// fdatasync(2), for a file that no other thread extends meanwhile.
    pub fn sync_data(&self) -> Result<()> {
        retry_on_intr(|| fs::fdatasync(self))?;
        self.flush_data_disk()
    }

    pub(crate) fn may_have_external_journal(&self) -> bool {
        self.as_linux().is_ok_and(file_system::may_have_external_journal)
    }

    pub(crate) fn is_on_zfs(&self) -> bool {
        self.as_linux().is_ok() && fs::fstatfs(self).is_ok_and(|it| it.f_type == zfs::SUPER_MAGIC)
    }

    /// Takes the result of a change whose only purpose is to give the next fsync something to commit. A full ZFS refuses
    /// that change, but its `syncfs`, which has come first, commits everything without it.
    pub(crate) fn unless_full_zfs(&self, changed: rustix::io::Result<()>) -> rustix::io::Result<()> {
        if changed == Err(Errno::NOSPC) && self.is_on_zfs() { Ok(()) } else { changed }
    }

    /// ext4 flushes the data disk for a regular file that has nothing left to commit.
    fn flush_data_disk(&self) -> Result<()> {
        if self.may_have_external_journal() {
            retry_on_intr(|| fs::fdatasync(self))?;
        }
        Ok(())
    }
}

/// Makes everything on the file system of a directory durable. It needs no free blocks, and may change the directory's ctime.
pub fn flush_file_system(dir: &File) -> Result<()> {
    fs::syncfs(dir)?;
    if dir.may_have_external_journal() {
        return fs::openat(dir, c".", OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?.sync_all();
    }
    // This gives the fsync something to commit. btrfs has flushed its devices, and refuses any change when it is full.
    if fs::fstatfs(dir)?.f_type != libc::BTRFS_SUPER_MAGIC {
        dir.unless_full_zfs(fs::fchown(dir, None, None))?;
    }
    dir.sync_all()
}
