//! What is left to be healed on a member, from the counters of its plan.

use super::catch_up::HealPlan;
use super::full_heal::FullHeal;
use super::key::{Key, TO_END};
use super::member::Member;
use super::stream::Stage;
use brickfs_common::ids::{BrickId, Gfid};

/// Files of unknown length that are named; the others are counted.
pub const TAILS_MAX: usize = 256;
/// The same for files with ranges that have an end.
pub const FILES_SAMPLED: usize = 128;
/// Most ranges of a plan that are visited to find them.
const RANGES_SAMPLED: usize = 16 << 10;

/// The ranges of one file that have an end. They are whole blocks of the change index, so they can reach beyond the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The file.
    pub gfid: Gfid,
    /// Their bytes.
    pub bytes: u64,
    /// The end of the last one.
    pub end: u64,
}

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
    /// The first of the files that have the other ranges.
    pub written: Vec<Written>,
    /// How many there are.
    pub written_count: u64,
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
            written: Vec::new(),
            written_count: 0,
        }
    }

    /// The same with a sample of the files whose ranges have an end, which makes the bytes more exact.
    fn of_plan_with_sample(plan: &HealPlan) -> Left {
        let mut left = Left::of_plan(plan);
        for key in plan.dirty().data().take(RANGES_SAMPLED) {
            let Key::Data { gfid, start, end } = key else { continue };
            match (left.written.len(), left.written.last_mut()) {
                _ if end == TO_END => {}
                (_, Some(last)) if last.gfid == gfid => (last.bytes, last.end) = (last.bytes + (end - start), end),
                (FILES_SAMPLED, _) => break,
                _ => left.written.push(Written { gfid, bytes: end - start, end }),
            }
        }
        let (.., ranges) = plan.dirty().counts();
        left.written_count = (plan.dirty().files_count() - ranges.tails) as u64;
        left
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
            let is_new = self.map().fresh.contains(&brick) || self.map().members.iter().all(|it| it.brick != brick);
            let left = (!is_new).then(|| index.missed_since(since));
            return Some(Progress { stage: None, left, steps_done: 0, for_ms: 0 });
        };
        let is_known = stream.stage >= Stage::Healing;
        Some(Progress {
            stage: Some(stream.stage),
            left: is_known.then(|| Left::of_plan_with_sample(&stream.plan)),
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
