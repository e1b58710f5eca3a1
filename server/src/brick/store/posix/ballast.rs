//! `.brickfs/ballast`: disk space that a brick holds back for the time when another program has filled its file system.
//!
//! The `reserve` only stops BrickFS's own writes. Starting a brick, and removing a file that may still be open, need a few
//! blocks, so without the ballast nobody could make room through a mount.

use super::errno;
use crate::brick::effect::Step;
use brickfs_common::errno::Errno;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::os::fd::OwnedFd;

const BALLAST_BYTES: u64 = 1 << 20;
/// The ballast is only allocated while this much is available, so that it never takes the last blocks itself.
const REFILL_ABOVE_BYTES: u64 = 8 * BALLAST_BYTES;

/// The ballast file of one brick.
pub(super) struct Ballast {
    dot_dir: OwnedFd,
    /// The ballast must be allocated as soon as there is room.
    is_due: bool,
}

impl Ballast {
    /// Allocates the ballast, or releases it if the disk is full.
    pub(super) fn open(dot_dir: &OwnedFd) -> Result<Ballast, Errno> {
        let mut ballast = Ballast { dot_dir: dot_dir.try_clone()?, is_due: true };
        ballast.release();
        ballast.refill();
        Ok(ballast)
    }

    fn available_bytes(&self) -> Option<u64> {
        rustix::fs::fstatvfs(&self.dot_dir).ok().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn file(&self, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let flags = flags | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::openat(&self.dot_dir, c"ballast", flags, Mode::RUSR | Mode::WUSR)
    }

    /// Releases the ballast if a full disk has refused the metadata of a step. Returns whether to apply the step again.
    pub(super) fn makes_room_for(&mut self, step: &Step) -> bool {
        !matches!(step, Step::Fallocate { .. }) && self.release()
    }

    /// Gives the space to the file system if that is full. Returns whether any was freed.
    fn release(&mut self) -> bool {
        if self.available_bytes().is_none_or(|bytes| bytes >= BALLAST_BYTES) {
            return false;
        }
        let Ok(file) = self.file(OFlags::empty()) else { return false };
        if !rustix::fs::fstat(&file).is_ok_and(|stat| stat.st_size > 0) {
            return false;
        }
        self.is_due = true;
        // ext4 reuses freed blocks only after its journal has committed.
        rustix::fs::ftruncate(&file, 0).and_then(|()| rustix::fs::fsync(&file)).is_ok()
    }

    /// Allocates a ballast that was released, once the disk has room again.
    pub(super) fn refill(&mut self) {
        if !self.is_due || self.available_bytes().is_none_or(|bytes| bytes < REFILL_ABOVE_BYTES) {
            return;
        }
        self.is_due = false;
        let allocate = |file: OwnedFd| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES);
        if let Err(error) = self.file(OFlags::CREATE).and_then(allocate).map_err(errno) {
            tracing::debug!("the brick runs without a ballast file: {error}");
        }
    }
}
