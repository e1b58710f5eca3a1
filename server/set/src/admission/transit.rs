//! The objects of one set that are in transit to or from another set, and what that forbids. Does no I/O.
//!
//! ```text
//! source:       watched ──▶ sealed ──▶ committed ──▶ (departed)
//!               changes     calls      nobody may learn of the
//!               are noted   wait       commit until it is flushed
//!
//! destination:  receiving ──▶ (held) ──▶ awaiting its holders ──▶ (in use)
//! ```

use crate::Stop;
use crate::commit::Change;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_common::layout::slots::compute_slot;
use brickfs_common::leases::LeaseKey;
use brickfs_common::name::Name;
use brickfs_records::effect::{Item, Place, Step};
use brickfs_replication::key::{Key, TO_END};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The unit in which changes of a watched file are noted and copied again.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// Most changed blocks that are noted for one file. Beyond it the whole file is copied again.
const BLOCKS_MAX: usize = 1 << 20;
/// Most names that are noted for one followed object: more than a file can have.
const NAMES_MAX: usize = 1 << 17;

/// The data of a file that changed since it was last copied.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Dirty {
    /// Everything from this offset on.
    pub from: Option<u64>,
    /// Numbers of blocks.
    pub blocks: BTreeSet<u64>,
}

impl Dirty {
    fn note(&mut self, start: u64, end: u64) {
        let is_full = self.blocks.len() >= BLOCKS_MAX;
        if end == TO_END || is_full || (end - start) / BLOCK_BYTES > BLOCKS_MAX as u64 {
            let start = if is_full { 0 } else { start };
            self.from = Some(self.from.map_or(start, |from| from.min(start)));
        } else {
            self.blocks.extend(start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES));
        }
    }

    /// The changed ranges below `from` and below `size`, with neighbours joined.
    pub fn ranges(&self, size: u64) -> Vec<(u64, u64)> {
        let limit = self.from.map_or(size, |from| from.min(size));
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for start in self.blocks.iter().map(|block| block * BLOCK_BYTES).take_while(|start| *start < limit) {
            let end = (start + BLOCK_BYTES).min(limit);
            match ranges.last_mut() {
                Some(last) if last.1 == start => last.1 = end,
                _ => ranges.push((start, end)),
            }
        }
        ranges
    }

    /// How many bytes of a file of this size have to be copied at most.
    pub fn bytes(&self, size: u64) -> u64 {
        let tail = self.from.map_or(0, |from| size.saturating_sub(from));
        (self.blocks.len() as u64 * BLOCK_BYTES).saturating_add(tail).min(size)
    }
}

/// An object that is leaving.
pub struct Leaving {
    /// Its handover.
    pub tx: TxId,
    /// Calls and changes wait.
    pub is_sealed: bool,
    /// No further transaction may take a name from it. The seal implies this.
    pub keeps_names: bool,
    /// Its cache leases have been recalled, and no more are granted. The seal implies this.
    pub refuses_leases: bool,
    /// What has to be copied again.
    pub dirty: Dirty,
    /// While its writers are throttled: how many more bytes they may change. Further writes wait.
    pub allowance: Option<u64>,
}

impl Leaving {
    /// An object of which nothing has changed yet.
    pub fn new(tx: TxId, is_sealed: bool) -> Leaving {
        Leaving { tx, is_sealed, keeps_names: false, refuses_leases: false, dirty: Dirty::default(), allowance: None }
    }

    fn note(&mut self, start: u64, end: u64) {
        if let Some(allowance) = &mut self.allowance {
            *allowance =
                allowance.saturating_sub((end.div_ceil(BLOCK_BYTES) - start / BLOCK_BYTES).saturating_mul(BLOCK_BYTES));
        }
        self.dirty.note(start, end);
    }
}

/// Why the commit of a handover is not made known yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Withheld {
    /// It is being flushed, and nobody has learned of it.
    Flushing,
    /// It was found on the brick. Others may have acted on it, and it may not be on the disk.
    Recovered,
    /// The file has names here that the commit does not list, and these move first.
    Relinking {
        /// A task is moving them.
        is_running: bool,
    },
}

/// See the file's head. Every table is limited by the number of transactions that a set can take part in.
#[derive(Default)]
pub struct Transit {
    /// The volume's map, once the volume has been resized.
    pub map: Option<Arc<VolumeMap>>,
    /// Objects that are leaving.
    pub leaving: BTreeMap<Gfid, Leaving>,
    /// Commits whose objects have not departed.
    pub withheld: BTreeMap<TxId, Withheld>,
    /// Files that are being received, with the latest round of copying. Data of an earlier round is refused.
    pub receiving: BTreeMap<Gfid, u32>,
    /// Files that have arrived, with the clients that have them open and have not announced that here.
    pub awaited: BTreeMap<Gfid, BTreeSet<ClientId>>,
    /// Clients have to be told of `awaited`.
    pub has_news: bool,
    /// A deleted file has arrived, and may have been closed during its move.
    pub has_new_orphans: bool,
    /// Staged files of aborted handovers may be left.
    pub has_garbage: bool,
    /// Directories that have got an entry, whose cached listings are out of date.
    pub grown: BTreeSet<Gfid>,
    /// Objects whose names change so often that a walk never finds them all, with the names that they have gained.
    pub followed: BTreeMap<Gfid, BTreeSet<Place>>,
}

impl Transit {
    /// Whether calls on an object have to wait.
    pub fn is_sealed(&self, gfid: &Gfid) -> bool {
        self.leaving.get(gfid).is_some_and(|leaving| leaving.is_sealed) || self.awaited.contains_key(gfid)
    }

    /// Whether the object may be in use at its new home already, or may have some of its names there.
    pub fn may_have_left(&self, gfid: &Gfid) -> bool {
        self.leaving.get(gfid).and_then(|it| self.withheld.get(&it.tx)).is_some_and(|why| *why != Withheld::Flushing)
    }

    /// Whether a handover forbids a cache lease.
    pub fn refuses_lease(&self, key: LeaseKey) -> bool {
        match key {
            LeaseKey::Object(gfid) => {
                self.is_sealed(&gfid) || self.leaving.get(&gfid).is_some_and(|it| it.refuses_leases)
            }
            // This set may still list a name that its next home has changed already.
            LeaseKey::Names(_) => self.withheld.values().any(|why| *why == Withheld::Recovered),
        }
    }

    /// Whether name operations have to wait for a layout change.
    pub fn is_frozen(&self) -> bool {
        self.map.as_ref().is_some_and(|map| map.is_frozen())
    }

    /// Whether an object may have another home than it once had.
    pub fn has_moves(&self) -> bool {
        self.map.as_ref().is_some_and(|map| map.has_moves())
    }

    /// Whether `set` must not change the root directory's attributes, which are or are becoming another set's.
    pub fn is_root_closed(&self, set: SetId) -> bool {
        self.map.as_ref().is_some_and(|map| {
            map.root_home != set || map.is_frozen() && map.layout_change().is_some_and(|it| it.root_home != set)
        })
    }

    /// `Retry` unless `set` is the dentry set of the name. The caller has used an older or a newer layout.
    pub fn check_owner(&self, set: SetId, place: &Place) -> Result<(), Stop> {
        let Some(map) = &self.map else { return Ok(()) };
        let slot = compute_slot(&place.parent(), &Name::new(place.name.clone())?);
        if map.layout.set_of_slot(slot) == set { Ok(()) } else { Err(Stop::UNAVAILABLE) }
    }

    /// Notes what a change does to departing files and followed objects.
    pub(super) fn note(&mut self, change: &Change) {
        for key in change.keys() {
            if let Key::Data { gfid, start, end } = *key
                && let Some(leaving) = self.leaving.get_mut(&gfid)
            {
                leaving.note(start, end);
            }
        }
        if self.map.as_ref().is_some_and(|map| !map.is_moving()) {
            self.followed.clear();
        }
        change.steps().iter().for_each(|step| self.follow(step));
    }

    /// Notes what a step does to the names of followed objects. The step may still fail, so the mover checks each name.
    fn follow(&mut self, step: &Step) {
        let mut rename = |gfid: &[u8; 16], from: Option<&Place>, to: Option<&Place>| {
            let Some(names) = self.followed.get_mut(&Gfid(*gfid)) else { return };
            if let Some(from) = from {
                names.remove(from);
            }
            names.extend(to.filter(|_| names.len() < NAMES_MAX).cloned());
        };
        match step {
            Step::Link { gfid, place } => rename(gfid, None, Some(place)),
            Step::Unlink { gfid, place, .. } => rename(gfid, Some(place), None),
            Step::Move { gfid, from, to, .. } => rename(gfid, Some(from), Some(to)),
            Step::Exchange { first, from, second, to } => {
                rename(first, Some(from), Some(to));
                rename(second, Some(to), Some(from));
            }
            Step::Finish { items, is_committed: true, .. } => {
                for item in items {
                    if let Item::Move { gfid, from, to } = item {
                        rename(gfid, Some(from), Some(to));
                    }
                }
            }
            _ => {}
        }
    }

    /// The holders of a file that has arrived have to announce it before it is used.
    pub(super) fn await_holders(&mut self, gfid: Gfid, holders: &[ClientId]) {
        if !holders.is_empty() {
            self.awaited.insert(gfid, holders.iter().copied().collect());
            self.has_news = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_are_joined_and_end_where_the_file_was_truncated() {
        let mut dirty = Dirty::default();
        dirty.note(1, 2);
        dirty.note(BLOCK_BYTES + 5, BLOCK_BYTES + 6);
        dirty.note(4 * BLOCK_BYTES - 1, 4 * BLOCK_BYTES + 1);
        assert_eq!(dirty.ranges(u64::MAX), [(0, 2 * BLOCK_BYTES), (3 * BLOCK_BYTES, 5 * BLOCK_BYTES)]);
        dirty.note(3 * BLOCK_BYTES + 7, TO_END);
        dirty.note(9 * BLOCK_BYTES, TO_END);
        assert_eq!(dirty.ranges(u64::MAX), [(0, 2 * BLOCK_BYTES), (3 * BLOCK_BYTES, 3 * BLOCK_BYTES + 7)]);
        assert_eq!(dirty.ranges(10), [(0, 10)]);
    }
}
