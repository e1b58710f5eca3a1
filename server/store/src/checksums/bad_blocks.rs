//! Changes that meet a block which the disk cannot read.
//!
//! A file system has to read a block to change a part of it, so the change would fail as if the disk were dead. Instead the
//! piece is marked and its block is freed. From then on it is an ordinary damaged piece, which another replica repairs.

use super::ledger::Ledger;
use super::pieces::{PIECE_BYTES, only};
use super::{Checksums, Slot, objects, patches};
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::FallocateFlags;
use std::sync::atomic::Ordering::Relaxed;

/// An unreadable piece that is in the way of a change.
pub struct BadBlock {
    pub piece: u64,
    /// The change would keep some of its bytes.
    pub is_needed: bool,
}

/// See `Checksums::as_last_copy`.
pub struct LastCopy(Checksums);

impl Drop for LastCopy {
    fn drop(&mut self) {
        self.0.0.is_last_copy.store(false, Relaxed);
    }
}

impl Checksums {
    /// While the result lives, a change that needs unreadable bytes fails with EIO. No replica could restore them, and the
    /// disk may read them later. Hold it only under the shard's lock.
    pub fn as_last_copy(&self) -> LastCopy {
        self.0.is_last_copy.store(true, Relaxed);
        LastCopy(self.clone())
    }

    /// Replaces a bad block by a hole that is marked as damaged.
    pub(super) fn free_bad_block(&self, slot: &mut Slot, gfid: &Gfid, file: &File, bad: BadBlock) -> Result<(), Errno> {
        if bad.is_needed && self.0.is_last_copy.load(Relaxed) {
            return slot.run(|ledger| note_unreadable(ledger, gfid, bad.piece)).and(Err(Errno::EIO));
        }
        // The error may have passed. Only a block that fails again on a disk that has just synced is bad.
        slot.run(|ledger| ledger.header.save())?.ok_or(Errno::EIO)?;
        match objects::read(file, &only(bad.piece)) {
            Err(Errno::EIO) => {}
            other => return other.map(drop),
        }
        // Without a durable mark, the zeros could get a valid checksum.
        let is_marked = slot.run(|ledger| {
            ledger.mark(gfid, only(bad.piece));
            ledger.header.state.unreadable.remove(gfid, only(bad.piece));
            ledger.header.save()?;
            Ok(ledger.header.state.marks.count(gfid, only(bad.piece)) > 0)
        })?;
        if is_marked != Some(true) {
            return Err(Errno::EIO);
        }
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match fs::fallocate(file, punch, bad.piece * PIECE_BYTES, PIECE_BYTES).map_err(errno) {
            Err(Errno::EOPNOTSUPP) => Err(Errno::EIO),
            punched => punched,
        }
    }
}

/// Reports a piece that the disk has failed to read.
pub fn note_unreadable(ledger: &mut Ledger, gfid: &Gfid, piece: u64) -> Result<(), Errno> {
    if ledger.rows.get(gfid)?.is_none() {
        return Ok(());
    }
    if ledger.marked(gfid, only(piece)).is_empty() {
        ledger.found.insert(gfid, only(piece));
    }
    ledger.found_pieces += ledger.header.state.unreadable.insert(gfid, only(piece));
    patches::begin(ledger, gfid, None, only(piece))
}
