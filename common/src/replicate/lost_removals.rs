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
//!
//! the primary lacks a name    it heals the directory as Touch(directory) ──▶ the replica answers with its names
//! ... and its object          the replica answers the removal of names with their objects ──▶ deleted, if gone
//! ```
//!
//! The last two rows apply only if the primary has lost power too. The first release ignores all these additions.

use super::key::{Key, KeySet};
use super::stream::HEALS_MAX;
use crate::ids::Gfid;
use std::collections::BTreeMap;

/// What a heal plan remembers for this purpose, until nothing is dirty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LostRemovals {
    /// The replica may lack names that no log mentions.
    pub on_replica: bool,
    /// The primary may.
    pub on_primary: bool,
    /// Names that need no second heal when their directory is listed.
    healed_names: KeySet,
    /// How often the replica has asked for each object.
    requests: BTreeMap<Gfid, usize>,
}

impl LostRemovals {
    /// Records that a name has been healed.
    pub fn note_healed(&mut self, name: &Key) {
        if self.on_replica || self.on_primary {
            self.healed_names.insert(name);
        }
    }

    /// Whether a name has been healed before.
    pub fn was_healed(&self, name: &Key) -> bool {
        self.healed_names.overlaps(name)
    }

    /// Records that the replica needs an object before it can take a name.
    pub fn note_request(&mut self, object: Gfid) {
        *self.requests.entry(object).or_default() += 1;
    }

    /// Whether the replica keeps asking for an object, which means that the primary has only its name. Several hard links
    /// can be in flight together, and each may ask once.
    pub fn is_requested_in_vain(&self, object: &Gfid) -> bool {
        self.requests.get(object).is_some_and(|count| *count > HEALS_MAX)
    }
}
