//! Decides where an interrupted comparison may continue.

use brickfs_common::ids::{BrickId, Gfid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// States that some bricks were equal before a place. Replication keeps them so, also through a catch-up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Position {
    /// The first object that is not finished, and the first piece of its data that is not.
    pub place: (Gfid, u64),
    /// The bricks that have taken part in every step.
    pub bricks: BTreeSet<BrickId>,
    /// The objects before the place.
    pub objects_count: u64,
    /// The differences among them, all of which were healed.
    pub healed_count: u64,
    /// How long the comparison has taken.
    pub worked_ms: u64,
    /// When it was saved, in milliseconds since 1970.
    pub saved_ms: u64,
}

/// The furthest of the `saved` positions that covers all `bricks`. Each brick must have one: it may have a new disk.
pub fn resume(bricks: &[BrickId], saved: Vec<Option<Position>>) -> Option<Position> {
    let saved: Vec<Position> = saved.into_iter().collect::<Option<_>>()?;
    saved.into_iter().filter(|it| bricks.iter().all(|brick| it.bricks.contains(brick))).max_by_key(|it| it.place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_continues_where_it_last_included_all_bricks() {
        let all = [1, 2, 3].map(|number| BrickId([number; 16]));
        let at = |piece, count: usize| {
            let (place, bricks) = ((Gfid::ROOT, piece), all[..count].iter().copied().collect());
            Some(Position { place, bricks, objects_count: 0, healed_count: 0, worked_ms: 0, saved_ms: 0 })
        };
        assert_eq!(resume(&all[..2], vec![at(9, 2), at(8, 2)]), at(9, 2));
        assert_eq!(resume(&all, vec![at(9, 2), at(9, 2), at(4, 3)]), at(4, 3), "the third was away");
        assert_eq!(resume(&all, vec![at(9, 2); 3]), None, "it joined after the start");
        assert_eq!(resume(&all, vec![at(9, 3), at(9, 3), None]), None, "it has a new disk");
    }
}
