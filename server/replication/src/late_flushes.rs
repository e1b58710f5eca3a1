//! Members whose disks hang in flushes alone (PROTOCOL 38). Such a one answers everything else from its page cache, so no other
//! watch finds it. A flush may take long on every disk, so a member is judged by the others: it is late from when another one has
//! finished a flush that a reply waits for.

use brickfs_common::ids::BrickId;
use std::collections::BTreeMap;

/// See the file's head.
#[derive(Debug, Default)]
pub struct LateFlushes {
    /// Who is behind: the last flush that it has finished, and since when it has owed a later one.
    behind: BTreeMap<BrickId, (u64, u64)>,
}

impl LateFlushes {
    /// Takes the last flush that each needed member has finished, and the last one that a reply waits for.
    pub fn look(&mut self, done: &[(BrickId, u64)], wanted: Option<u64>, now_ms: u64) {
        let due = done.iter().map(|(_, number)| *number).max().min(wanted).unwrap_or(0);
        self.behind.retain(|brick, (number, _)| *number < due && done.contains(&(*brick, *number)));
        for (brick, number) in done.iter().filter(|(_, number)| *number < due) {
            self.behind.entry(*brick).or_insert((*number, now_ms));
        }
    }

    /// For how long a member has been late without finishing any flush.
    pub fn late_ms(&self, brick: BrickId, now_ms: u64) -> u64 {
        self.behind.get(&brick).map_or(0, |(_, since_ms)| now_ms.saturating_sub(*since_ms))
    }

    /// Whether a member is behind at all.
    pub fn is_behind(&self, brick: BrickId) -> bool {
        self.behind.contains_key(&brick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 38
    fn a_member_is_late_from_when_another_has_flushed_until_it_moves_itself() {
        let (one, other, mut late) = (BrickId([1; 16]), BrickId([2; 16]), LateFlushes::default());
        let mut look = |done: [u64; 2], wanted, now_ms| {
            late.look(&[(one, done[0]), (other, done[1])], wanted, now_ms);
            [one, other].map(|brick| late.late_ms(brick, now_ms))
        };
        assert_eq!((look([1, 1], Some(2), 0), look([1, 1], Some(2), 9_000)), ([0, 0], [0, 0]), "all are slow");
        assert_eq!((look([2, 1], Some(2), 10_000), look([3, 1], Some(3), 13_000)), ([0, 0], [0, 3_000]));
        assert_eq!((look([3, 2], Some(3), 14_000), look([3, 2], Some(3), 15_000)), ([0, 0], [0, 1_000]));
        assert_eq!(look([3, 2], None, 16_000), [0, 0], "nobody waits");
    }
}
