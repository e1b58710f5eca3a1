//! A set of byte ranges in files, which tells whether it contains a range in full.

use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;
use std::ops::Range;

/// The end of each range, by its file and start. Ranges that touch are merged.
#[derive(Default)]
pub struct Ranges(BTreeMap<(Gfid, u64), u64>);

impl Ranges {
    fn last_starting_by(&self, gfid: Gfid, offset: u64) -> Option<Range<u64>> {
        self.0.range((gfid, 0)..=(gfid, offset)).next_back().map(|((_, start), end)| *start..*end)
    }

    /// The range of the set that contains this one.
    pub fn around(&self, gfid: Gfid, range: &Range<u64>) -> Option<Range<u64>> {
        self.last_starting_by(gfid, range.start).filter(|found| found.end >= range.end)
    }

    pub fn has_file(&self, gfid: Gfid) -> bool {
        self.last_starting_by(gfid, u64::MAX).is_some()
    }

    pub fn insert(&mut self, gfid: Gfid, mut range: Range<u64>) {
        while let Some(other) = self.last_starting_by(gfid, range.end).filter(|other| other.end >= range.start) {
            self.0.remove(&(gfid, other.start));
            range = range.start.min(other.start)..range.end.max(other.end);
        }
        self.0.insert((gfid, range.start), range.end);
    }

    /// Moves all ranges of `other` here.
    pub fn append(&mut self, other: &mut Ranges) {
        std::mem::take(&mut other.0).into_iter().for_each(|((gfid, start), end)| self.insert(gfid, start..end));
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
