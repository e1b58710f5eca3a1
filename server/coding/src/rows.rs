//! A set of rows within one segment.

use brickfs_common::coding::SEGMENT_ROWS_MAX;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;

/// A bitmap of rows, which are numbered from the start of their segment.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RowSet([u8; SEGMENT_ROWS_MAX as usize / 8]);

impl RowSet {
    /// Whether the row is in the set.
    pub fn contains(&self, row: u16) -> bool {
        self.0.get(usize::from(row / 8)).is_some_and(|byte| byte & 1 << (row % 8) != 0)
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.0.iter().map(|byte| byte.count_ones() as usize).sum()
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        *self == RowSet::default()
    }

    /// The rows in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u16> {
        (0..SEGMENT_ROWS_MAX).filter(move |row| self.contains(*row))
    }

    /// The ranges of consecutive rows, in ascending order. A longer range than `longest` is divided.
    pub fn runs(self, longest: u16) -> Vec<Range<u16>> {
        let mut runs: Vec<Range<u16>> = Vec::new();
        for row in self.iter() {
            match runs.last_mut() {
                Some(run) if run.end == row && run.end - run.start < longest => run.end += 1,
                _ => runs.push(row..row + 1),
            }
        }
        runs
    }

    /// How many rows of the set come before this one.
    pub fn rank(&self, row: u16) -> usize {
        self.iter().take_while(|other| *other < row).count()
    }

    /// The rows that are in either set.
    pub fn union(self, other: RowSet) -> RowSet {
        RowSet(std::array::from_fn(|at| self.0[at] | other.0[at]))
    }

    /// The rows that are in both sets.
    pub fn intersection(self, other: RowSet) -> RowSet {
        RowSet(std::array::from_fn(|at| self.0[at] & other.0[at]))
    }

    /// The rows that are not in the other set.
    pub fn without(self, other: RowSet) -> RowSet {
        RowSet(std::array::from_fn(|at| self.0[at] & !other.0[at]))
    }
}

/// Rows that no segment can have are left out.
impl FromIterator<u16> for RowSet {
    fn from_iter<I: IntoIterator<Item = u16>>(rows: I) -> RowSet {
        let mut set = RowSet::default();
        for row in rows.into_iter().filter(|row| *row < SEGMENT_ROWS_MAX) {
            set.0[usize::from(row / 8)] |= 1 << (row % 8);
        }
        set
    }
}

impl fmt::Debug for RowSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.runs(SEGMENT_ROWS_MAX).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_at_gaps_and_at_their_limit() {
        let rows = RowSet::from_iter([0, 1, 2, 3, 4, 9, 254, 255]);
        assert_eq!(rows.runs(3), [0..3, 3..5, 9..10, 254..256]);
        assert_eq!((rows.len(), rows.rank(9), rows.rank(255)), (8, 5, 7));
        assert_eq!(rows.without(RowSet::from_iter(1..255)), RowSet::from_iter([0, 255]));
    }
}
