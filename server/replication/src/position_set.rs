//! A set of positions, at one bit each. The heals of two replicas interleave their positions, so runs would not be short
//! to describe.

use super::position::Position;
use std::collections::BTreeMap;

const PAGE_BITS: u64 = 4_096;

/// Bitmaps, each under the first position that it covers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PositionSet(BTreeMap<Position, Vec<u8>>);

/// The page, byte and bit of a position.
fn locate(position: Position) -> (Position, usize, u8) {
    let offset = position.seq % PAGE_BITS;
    (Position { seq: position.seq - offset, ..position }, offset as usize / 8, 1 << (offset % 8))
}

impl PositionSet {
    /// Adds a position.
    pub fn insert(&mut self, position: Position) {
        let (page, byte, bit) = locate(position);
        self.0.entry(page).or_insert_with(|| vec![0; PAGE_BITS as usize / 8])[byte] |= bit;
    }

    /// Whether a position is here.
    pub fn contains(&self, position: Position) -> bool {
        let (page, byte, bit) = locate(position);
        self.0.get(&page).is_some_and(|bits| bits[byte] & bit != 0)
    }

    /// Frees the pages below the one of `mark`.
    pub fn forget(&mut self, mark: Position) {
        self.0 = self.0.split_off(&locate(mark).0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_positions_share_pages() {
        let (mut set, at) = (PositionSet::default(), |seq| Position { epoch: 1, seq });
        (0..3 * PAGE_BITS).step_by(2).for_each(|seq| set.insert(at(seq)));
        assert!((0..3 * PAGE_BITS).all(|seq| set.contains(at(seq)) == (seq % 2 == 0)));
        assert!(!set.contains(Position { epoch: 2, seq: 2 }));
        set.forget(at(PAGE_BITS + 1));
        assert_eq!((set.0.len(), set.contains(at(PAGE_BITS + 2))), (2, true));
    }
}
