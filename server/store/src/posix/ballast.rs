//! `.brickfs/ballast`: disk space that a brick holds back for the time when another program has filled its file system.
//!
//! The `reserve` only stops BrickFS's own writes. Starting a brick, and removing a file that may still be open, need a few
//! blocks, so without the ballast nobody could make room through a mount. The empty files in `.brickfs/spare` hold
//! back inodes in the same way. On btrfs and ZFS, `cow_space` manages the file.

use super::apply::unless;
use super::cow_space::CowSpace;
use super::errno;
use crate::fs::{self, File};
use crate::log::EffectLog;
use brickfs_common::errno::Errno;
use brickfs_records::effect::Step;
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::Errno as Sys;
use std::sync::Arc;

const BALLAST_BYTES: u64 = 1 << 20;
/// The ballast is only allocated while this much is available, so that it never takes the last blocks itself.
const REFILL_ABOVE_BYTES: u64 = 8 * BALLAST_BYTES;
const SPARE_INODES: u64 = 16;
/// The same for the spare inodes.
const REFILL_ABOVE_INODES: u64 = 8 * SPARE_INODES;

/// The ballast file of one brick.
pub(super) struct Ballast {
    dot_dir: File,
    cow: Option<Arc<CowSpace>>,
    /// The ballast must be allocated as soon as there is room.
    is_due: bool,
    /// The same for the spare inodes.
    are_spares_due: bool,
}

impl Ballast {
    /// Allocates the ballast, or releases it if the disk is full.
    pub(super) fn open(dot_dir: &File, cow: Option<Arc<CowSpace>>) -> Result<Ballast, Errno> {
        let mut ballast = Ballast { dot_dir: dot_dir.try_clone()?, cow, is_due: true, are_spares_due: true };
        if ballast.cow.is_none() {
            ballast.release();
        }
        ballast.refill();
        Ok(ballast)
    }

    /// Lets a log use the ballast where its preallocation does not guarantee a write.
    pub(super) fn protect(&self, mut log: EffectLog) -> EffectLog {
        if let Some(cow) = self.cow.clone() {
            log.on_full_disk(move || cow.release_piece());
        }
        log
    }

    fn available_bytes(&self) -> Option<u64> {
        fs::fstatvfs(&self.dot_dir).ok().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn file(&self, flags: OFlags) -> rustix::io::Result<File> {
        let flags = flags | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        fs::openat(&self.dot_dir, c"ballast", flags, Mode::RUSR | Mode::WUSR)
    }

    /// Releases the ballast if a full disk has refused the metadata of a step. Returns whether to apply the step again.
    pub(super) fn makes_room_for(&mut self, step: &Step) -> bool {
        !matches!(step, Step::Fallocate { .. }) && (self.release() | self.release_spares())
    }

    /// `None` if the file system has no fixed number.
    fn free_inodes(&self) -> Option<u64> {
        fs::fstatvfs(&self.dot_dir).ok().filter(|stat| stat.f_files > 0).map(|stat| stat.f_ffree)
    }

    /// Gives inodes to a file system that has none. Returns whether any were freed.
    fn release_spares(&mut self) -> bool {
        // XFS also reports no inodes when it has no blocks.
        if self.free_inodes() != Some(0) || self.available_bytes() < Some(BALLAST_BYTES) {
            return false;
        }
        (self.is_due, self.are_spares_due) = (true, true);
        // A brick that an older release has filled has no spares, and only the inode of the ballast to give.
        let remove = |name: &str| fs::unlinkat(&self.dot_dir, name, AtFlags::empty()).is_ok();
        (0..SPARE_INODES).filter(|number| remove(&format!("spare/{number}"))).count() > 0 || remove("ballast")
    }

    fn make_spares(&self) -> Result<(), Errno> {
        unless(fs::mkdirat(&self.dot_dir, c"spare", Mode::RWXU), Sys::EXIST)?;
        let make = |number| fs::mknodat(&self.dot_dir, format!("spare/{number}"), Mode::RUSR);
        (0..SPARE_INODES).try_for_each(|number| unless(make(number), Sys::EXIST))
    }

    /// Gives the space to the file system if that is full. Returns whether any was freed.
    fn release(&mut self) -> bool {
        if let Some(cow) = &self.cow {
            return cow.release_piece();
        }
        if self.available_bytes().is_none_or(|bytes| bytes >= BALLAST_BYTES) {
            return false;
        }
        let Ok(file) = self.file(OFlags::empty()) else { return false };
        if !fs::fstat(&file).is_ok_and(|stat| stat.st_size > 0) {
            return false;
        }
        self.is_due = true;
        // ext4 reuses freed blocks only after its journal has committed.
        fs::ftruncate(&file, 0).and_then(|()| fs::fsync(&file)).is_ok()
    }

    /// Allocates a ballast that was released, once the disk has room again. Also releases the spare inodes if they are
    /// needed, because record files that are no steps need inodes too.
    pub(super) fn refill(&mut self) {
        if let Some(cow) = &self.cow {
            return cow.adjust_ballast().unwrap_or_else(|error| tracing::debug!("cannot resize the ballast: {error}"));
        }
        self.release_spares();
        if self.are_spares_due {
            if self.free_inodes().is_some_and(|free| free < REFILL_ABOVE_INODES) {
                return;
            }
            self.are_spares_due = false;
            if let Err(error) = self.make_spares() {
                tracing::debug!("the brick runs without spare inodes: {error}");
            }
        }
        if !self.is_due || self.available_bytes().is_none_or(|bytes| bytes < REFILL_ABOVE_BYTES) {
            return;
        }
        self.is_due = false;
        let allocate = |file: File| fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES);
        if let Err(error) = self.file(OFlags::CREATE).and_then(allocate).map_err(errno) {
            tracing::debug!("the brick runs without a ballast file: {error}");
        }
    }
}
