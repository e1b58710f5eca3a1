//! What a store knows about the coded rows of its files.
//!
//! An open file shows a coded row as a hole, which is what heals and repairs have to copy. A read for a client takes a
//! `PlainGuard` first.

use brickfs_coding::map::RowMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The error for a read that has to get some of its data from fragments. It never reaches a client.
pub const CODED: Errno = Errno(libc::ENOMEDIUM);

/// The number of counters that the files of a brick share.
const COUNTERS: usize = 256;

/// Counts the changes of row maps. Files share the counters, so a guard can fail because of another file.
#[derive(Clone)]
pub(crate) struct MapChanges(Arc<[AtomicU64; COUNTERS]>);

impl Default for MapChanges {
    fn default() -> MapChanges {
        MapChanges(Arc::new([const { AtomicU64::new(0) }; COUNTERS]))
    }
}

impl MapChanges {
    fn of(&self, gfid: &Gfid) -> &AtomicU64 {
        &self.0[usize::from(gfid.0.iter().fold(0, |sum, byte| sum ^ byte))]
    }

    /// Call it before the change.
    pub(crate) fn count(&self, gfid: &Gfid) {
        self.of(gfid).fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn guard(&self, gfid: &Gfid) -> PlainGuard {
        PlainGuard { seen: self.of(gfid).load(Ordering::SeqCst), changes: self.clone(), gfid: *gfid }
    }
}

/// Lets a read outside the volume's lock find out whether its rows were coded and punched while it waited for the disk.
pub struct PlainGuard {
    changes: MapChanges,
    gfid: Gfid,
    seen: u64,
}

impl PlainGuard {
    /// Call it after the read. `CODED` means that the data may be wrong, and has to be read again.
    pub fn check(&self) -> Result<(), Errno> {
        #[cfg(feature = "simulated")]
        if crate::sim::mistakes::Mistake::IgnoresOvertakingPunch.is_planted() {
            return Ok(());
        }
        if self.changes.of(&self.gfid).load(Ordering::SeqCst) == self.seen { Ok(()) } else { Err(CODED) }
    }
}

/// The part of a store that tells plain rows from coded ones.
pub trait CodedStore {
    /// The row map of a file, if it has coded rows. Fails with EIO if the map is damaged.
    fn row_map(&mut self, gfid: &Gfid) -> Result<Option<Arc<RowMap>>, Errno>;
    /// Fails with `CODED` if a range overlaps a coded row. A read under the volume's lock needs no further check.
    fn guard_plain(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<PlainGuard, Errno>;
    /// The parts of a range in which the file itself has data, whether they are mapped or not. Reserved space is left out.
    fn written_ranges(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<Vec<Range<u64>>, Errno>;
}
