//! The copies of pieces that a heal has proved right, as they were before it applied the source's patch to them.
//!
//! A heal can bring a piece in parts, or again after another write. A patch cannot undo a write into a bad sector, so it
//! does not recognise a copy to which it has been applied. The old bytes still match its checksum. They are kept only in
//! memory, and each use checks them again.

use super::Checksums;
use super::patches::{PATCHES_MAX, Patch};
use brickfs_common::ids::Gfid;
use std::collections::VecDeque;

/// The patches of a source and of its successor.
const COPIES_MAX: usize = 2 * PATCHES_MAX;

/// The old bytes by file and offset, the oldest first.
#[derive(Default)]
pub struct ProvenCopies(VecDeque<((Gfid, u64), Vec<u8>)>);

impl Checksums {
    /// The right content of the piece at an offset, if the patch proves this brick's `copy` or an earlier one.
    pub(crate) fn prove(&self, gfid: &Gfid, offset: u64, copy: &[u8], patch: &Patch) -> Option<Vec<u8>> {
        let (copies, key) = (&mut self.lock().proven.0, (*gfid, offset));
        let earlier = copies.iter().find(|(at, _)| *at == key).and_then(|(_, earlier)| patch.apply(earlier));
        if earlier.is_some() {
            return earlier;
        }
        let right = patch.apply(copy)?;
        copies.retain(|(at, _)| *at != key);
        copies.push_back((key, copy.to_vec()));
        copies.drain(..copies.len().saturating_sub(COPIES_MAX));
        Some(right)
    }
}
