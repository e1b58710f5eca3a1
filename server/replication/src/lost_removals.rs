//! Extends a heal to the removals that a power loss has erased from every log (PROTOCOL 19).
//!
//! A file system can keep an unlink and lose its log record. The ctime scan after the power loss then finds the changed
//! directory, but neither the name nor the object. The scan therefore reports the directory's `Data` key, which stands for
//! all its names, and the heal discovers the rest:
//!
//! ```text
//! the replica lacks a name    the primary heals Data(directory) ──▶ all its own names there become dirty
//! ... and its object          the replica answers the name's heal with Object(object) ──▶ healed first
//! ... which is a directory    the replica answers that heal with Data(directory) ──▶ as in the first row
//! ... or a nameless record    the primary heals Object(root) ──▶ its transactions, parked objects and orphans become dirty
//!
//! the primary lacks a name    it heals the directory as Touch(directory) ──▶ the replica answers with its names
//! ... and its object          the replica answers the removal of names with their objects ──▶ deleted, if gone
//! ```
//!
//! The last two rows apply only if the primary has lost power too. A primary of the first release discovers nothing, and
//! answers a request for an object by sending the name again. `ObjectRequests` ends that loop.

use super::key::{Key, KeySet};
use super::stream::HEALS_MAX;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// What a heal plan remembers for this purpose, until nothing is dirty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LostRemovals {
    /// The replica may lack names that no log mentions.
    pub on_replica: bool,
    /// The primary may.
    pub on_primary: bool,
    /// The primary's records without a name have been made dirty.
    pub has_added_nameless: bool,
    /// Names that need no second heal when their directory is listed.
    healed_names: KeySet,
}

impl LostRemovals {
    /// Whether either side has lost power.
    pub fn are_possible(&self) -> bool {
        self.on_replica || self.on_primary
    }

    /// Records that a name has been healed.
    pub fn note_healed(&mut self, name: &Key) {
        if self.are_possible() {
            self.healed_names.insert(name);
        }
    }

    /// Whether a name has been healed before.
    pub fn was_healed(&self, name: &Key) -> bool {
        self.healed_names.overlaps(name)
    }
}

/// How often a replica asks for one object. Several hard links can be in flight together, and each may be sent again.
const REQUESTS_MAX: usize = 4 * HEALS_MAX;
/// Objects whose requests are counted. A heal works through its names in order, so older counts no longer matter.
const COUNTED_MAX: usize = 4_096;

/// A replica's count of its requests for missing objects, which keeps it from asking forever.
#[derive(Debug, Default)]
pub struct ObjectRequests(BTreeMap<Gfid, usize>);

impl ObjectRequests {
    /// Counts a request. False if the replica has asked in vain, and has to try the name without the object.
    pub fn may_ask(&mut self, object: Gfid) -> bool {
        if self.0.len() >= COUNTED_MAX {
            self.0.clear();
        }
        let count = self.0.entry(object).or_default();
        *count = (*count + 1) % (REQUESTS_MAX + 1);
        *count != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_stops_asking_for_an_object_and_asks_again_in_its_next_heal() {
        let (mut requests, object) = (ObjectRequests::default(), Gfid([1; 16]));
        assert!((0..REQUESTS_MAX).all(|_| requests.may_ask(object)));
        assert!(requests.may_ask(Gfid([2; 16])), "each object has its own count");
        assert!(!requests.may_ask(object));
        assert!(requests.may_ask(object));
    }
}
