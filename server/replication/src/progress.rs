//! What is left to be healed on a member, from the counters of its plan.

use super::catch_up::HealPlan;
use super::full_heal::FullHeal;
use super::key::{Key, TO_END};
use super::member::Member;
use super::stream::Stage;
use brickfs_common::ids::{BrickId, Gfid};

/// Files of unknown length that are named; the others are counted.
pub const TAILS_MAX: usize = 256;
/// Keys of the change index that are looked at for a member that is away. The rest is estimated from them.
const MISSED_MAX: usize = 16 << 10;

/// What of a member differs from its primary, or may.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Left {
    /// Names.
    pub names: u64,
    /// Files and directories themselves.
    pub objects: u64,
    /// Stretches of data.
    pub ranges: u64,
    /// Bytes in those that have an end.
    pub bytes: u64,
    /// Files whose data are to be healed from an offset to the end: the first of them.
    pub tails: Vec<(Gfid, u64)>,
    /// How many there are.
    pub tails_count: u64,
}

impl Left {
    /// Counts keys, each of them once.
    pub fn of(keys: impl IntoIterator<Item = Key>) -> Left {
        let mut left = Left::default();
        for key in keys {
            match key {
                Key::Entry { .. } => left.names += 1,
                Key::Object { .. } | Key::Touch { .. } => left.objects += 1,
                Key::Data { gfid, start, end: TO_END } => {
                    (left.ranges, left.tails_count) = (left.ranges + 1, left.tails_count + 1);
                    if left.tails.len() < TAILS_MAX {
                        left.tails.push((gfid, start));
                    }
                }
                Key::Data { start, end, .. } => {
                    (left.ranges, left.bytes) = (left.ranges + 1, left.bytes.saturating_add(end - start));
                }
            }
        }
        left
    }

    /// Scales the counts of a sample.
    fn times(mut self, factor: u64) -> Left {
        for count in [&mut self.names, &mut self.objects, &mut self.ranges, &mut self.bytes, &mut self.tails_count] {
            *count = count.saturating_mul(factor);
        }
        self
    }

    /// What a plan has left. The part that a full heal has not listed yet is an estimate.
    pub fn of_plan(plan: &HealPlan) -> Left {
        let (names, objects, ranges) = plan.dirty().counts();
        let (more_objects, more_names) = plan.full_heal().map(FullHeal::estimate_ahead).unwrap_or_default();
        Left {
            names: names as u64 + more_names,
            objects: objects as u64 + more_objects,
            ranges: ranges.count as u64 + more_objects,
            bytes: u64::try_from(ranges.bytes).unwrap_or(u64::MAX),
            tails: Left::of(plan.dirty().data().take(4 * TAILS_MAX)).tails,
            tails_count: ranges.tails as u64 + more_objects,
        }
    }

    /// Whether there is nothing.
    pub fn is_nothing(&self) -> bool {
        (self.names, self.objects, self.ranges) == (0, 0, 0)
    }
}

/// The number of keys that a plan has left.
pub fn keys_left(plan: &HealPlan) -> usize {
    let (objects, names) = plan.full_heal().map(FullHeal::estimate_ahead).unwrap_or_default();
    plan.dirty().len() + (2 * objects + names) as usize
}

/// How the healing of a member stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Where its stream stands; `None`: it has none, it is away.
    pub stage: Option<Stage>,
    /// What is left; `None`: not known, it is going to be compared in full.
    pub left: Option<Left>,
    /// Steps of healing that are done in this stream.
    pub steps_done: u64,
    /// How long it has lasted.
    pub for_ms: u64,
}

impl Member {
    /// How the healing of another member stands, if this one leads. Of one that is away: what has changed since it was
    /// last known to have everything on its disk, which is a little more than it lacks.
    pub fn progress_of(&self, now_ms: u64, brick: BrickId) -> Option<Progress> {
        let primary = self.primary()?;
        let Some(stream) = primary.streams.get(&brick) else {
            let index = &self.journal().index;
            let since = primary.flushed.get(&brick).copied().unwrap_or_default().max(index.floor());
            let stride = index.len() / MISSED_MAX + 1;
            let left = Some(Left::of(index.sample_since(since, stride)).times(stride as u64));
            return Some(Progress { stage: None, left, steps_done: 0, for_ms: 0 });
        };
        let is_known = stream.stage >= Stage::Healing;
        Some(Progress {
            stage: Some(stream.stage),
            left: is_known.then(|| Left::of_plan(&stream.plan)),
            steps_done: stream.steps_done,
            for_ms: now_ms.saturating_sub(stream.begun_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_counted_by_kind() {
        let gfid = Gfid([1; 16]);
        let mut keys = vec![
            Key::Entry { parent: gfid, name: b"a".to_vec() },
            Key::Object { gfid },
            Key::Data { gfid, start: 0, end: 10 },
            Key::Data { gfid, start: 90, end: TO_END },
        ];
        let left = Left::of(keys.clone());
        assert_eq!((left.names, left.objects, left.ranges, left.bytes), (1, 1, 2, 10));
        assert_eq!((left.tails, left.tails_count), (vec![(gfid, 90)], 1));
        keys.clear();
        assert!(Left::of(keys).is_nothing());
    }
}
