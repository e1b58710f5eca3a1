//! Decides whether a backup has the version of a file that a mount has leased (`docs/internals/leases.md`).

use super::Member;
use crate::position::Position;
use brickfs_common::ids::Gfid;

impl Member {
    /// A primary's `Grant::mark`. It names the present epoch even while older effects are in doubt, so that a replica
    /// which has not heard of its removal cannot match it.
    pub fn mark_for_reads(&self) -> Position {
        self.base.acked().mark.max(Position::new(self.base.map.epoch, 0))
    }

    /// Whether this backup has every change of a file up to `mark`, and no later one.
    pub fn has_version(&self, file: Gfid, mark: Position) -> bool {
        // R1 holds for the replicas that are in sync in the mark's epoch, once the primary has examined their process.
        let is_in_sync = u64::from(mark.epoch) == self.base.map.epoch && self.base.is_in_sync() && self.is_caught_up();
        is_in_sync && self.base.journal.has(mark) && self.backup.last_changes.of(file) <= mark
    }
}
