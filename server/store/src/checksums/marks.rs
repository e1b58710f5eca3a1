//! The known damage of a brick: bounded sets of pieces, and of files with a wrong size.

use super::pieces::{ALL, Ranges};
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Further damage gets no mark. Reads of it still fail, because its checksums do not match.
const RANGES_MAX: usize = 4096;
/// One ruined file must not prevent the repair of others.
const FILE_RANGES_MAX: usize = 512;
const WRONG_SIZES_MAX: usize = 4096;

/// The actual and the right size of files that were resized on the brick.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WrongSizes(BTreeMap<[u8; 16], (u64, u64)>);

impl WrongSizes {
    pub fn insert(&mut self, gfid: &Gfid, actual: u64, right: u64) {
        if self.0.len() < WRONG_SIZES_MAX || self.0.contains_key(&gfid.0) {
            self.0.insert(gfid.0, (actual, right));
        }
    }

    pub fn get(&self, gfid: &Gfid) -> Option<(u64, u64)> {
        self.0.get(&gfid.0).copied()
    }

    /// Returns whether the file had an entry.
    pub fn remove(&mut self, gfid: &Gfid) -> bool {
        self.0.remove(&gfid.0).is_some()
    }

    /// A file's `actual` size, or the right one if that is known to be wrong.
    pub fn correct(&self, gfid: &Gfid, actual: u64) -> u64 {
        self.0.get(&gfid.0).filter(|(wrong, _)| *wrong == actual).map_or(actual, |(_, right)| *right)
    }
}

/// The marked pieces, by gfid.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Marks(BTreeMap<[u8; 16], Ranges>);

impl Marks {
    pub fn files(&self) -> impl Iterator<Item = Gfid> {
        self.0.keys().copied().map(Gfid)
    }

    pub fn within(&self, gfid: &Gfid, pieces: Range<u64>) -> Vec<Range<u64>> {
        self.0.get(&gfid.0).map(|marked| marked.within(pieces).collect()).unwrap_or_default()
    }

    pub fn count(&self, gfid: &Gfid, pieces: Range<u64>) -> u64 {
        self.within(gfid, pieces).iter().map(|marked| marked.end - marked.start).sum()
    }

    pub fn is_full_for(&self, gfid: &Gfid) -> bool {
        !self.has_room(gfid, 1)
    }

    pub fn has_room(&self, gfid: &Gfid, ranges: usize) -> bool {
        self.0.get(&gfid.0).is_none_or(|marked| marked.all().len() + ranges <= FILE_RANGES_MAX)
            && self.0.values().map(|marked| marked.all().len()).sum::<usize>() + ranges <= RANGES_MAX
    }

    /// Returns the number of new marks.
    pub fn insert(&mut self, gfid: &Gfid, pieces: Range<u64>) -> u64 {
        if pieces.is_empty() || self.is_full_for(gfid) {
            return 0;
        }
        let before = self.count(gfid, ALL);
        self.0.entry(gfid.0).or_default().insert(pieces);
        self.count(gfid, ALL) - before
    }

    /// The same, but if the marks are too many, those of the file become one range.
    pub fn insert_or_widen(&mut self, gfid: &Gfid, pieces: Range<u64>) {
        if self.is_full_for(gfid)
            && let Some(marked) = self.0.get_mut(&gfid.0)
        {
            marked.insert(pieces.clone());
            marked.coarsen(1);
        }
        self.insert(gfid, pieces);
    }

    /// Returns whether any of the pieces was marked.
    pub fn remove(&mut self, gfid: &Gfid, pieces: Range<u64>) -> bool {
        let Some(marked) = self.0.get_mut(&gfid.0) else { return false };
        let was_marked = marked.within(pieces.clone()).next().is_some();
        marked.remove(pieces);
        if marked.is_empty() {
            self.0.remove(&gfid.0);
        }
        was_marked
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksums::pieces::only;

    #[test]
    fn a_ruined_file_leaves_room_for_the_marks_of_others() {
        let (mut marks, ruined, other) = (Marks::default(), Gfid([1; 16]), Gfid([2; 16]));
        for range in 0..RANGES_MAX as u64 {
            marks.insert(&ruined, only(2 * range));
        }
        assert!(marks.is_full_for(&ruined));
        assert_eq!(marks.insert(&other, only(0)), 1);
    }
}
