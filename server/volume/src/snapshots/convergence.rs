//! Decides when an image is close enough to its brick, and how much writers must slow down to let it get there.
//!
//! Sharing a block costs about as much as writing it, so a program that overwrites scattered blocks can outrun the passes
//! for ever. A long pass that does not halve the remaining work is a *setback*. The coordinator answers setbacks by
//! holding the set for a growing share of the time, as a hypervisor slows a guest to finish a live migration.

use brickfs_common::ids::{BrickId, SetId};
use brickfs_set::snapshots::ImageState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An image becomes ready with a pass that is shorter than this.
const SHORT_PASS: Duration = Duration::from_millis(250);
/// It stays ready while its passes are shorter than this.
const READY_PASS: Duration = Duration::from_secs(1);
/// The limit after several setbacks, for a disk that is slow even with little work.
const SLOW_PASS: Duration = Duration::from_secs(2);
const SEVERAL_SETBACKS: u32 = 5;
/// A snapshot fails after so many setbacks of one brick, not counting those while it waited for other bricks.
pub const SETBACKS_MAX: u32 = 30;
pub const TOO_FAST: &str = "changes faster than its image can follow: try again under less load, or use btrfs";
/// The holds that slow writers down and the gaps between them, after one, two and more setbacks. Even the shortest gap admits
/// all writes that the mounts have queued, so the last steps lengthen the hold.
const THROTTLE_STEPS_MS: [(u64, u64); 7] = [(150, 50), (150, 10), (150, 2), (300, 2), (600, 2), (1_200, 2), (2_400, 2)];

/// One brick's passes after the first. Work is measured by `snapshots::backlog`.
#[derive(Default)]
pub struct Passes {
    /// The work of the present pass, until it has become a setback.
    work: Option<u64>,
    setbacks: u32,
    is_ready: bool,
}

impl Passes {
    pub fn begin(&mut self, work: u64) {
        self.work = Some(work);
    }

    /// Judges a pass that has taken this long so far, while `backlog` has built up for the next one.
    pub fn judge(&mut self, elapsed: Duration, backlog: u64, has_ended: bool) -> ImageState {
        let limit = match self.is_ready {
            _ if self.setbacks >= SEVERAL_SETBACKS => SLOW_PASS,
            true => READY_PASS,
            false => SHORT_PASS,
        };
        self.is_ready = elapsed < limit && (self.is_ready || has_ended);
        if elapsed >= limit && self.work.take_if(|work| backlog >= *work / 2).is_some() {
            self.setbacks += 1;
        }
        if self.is_ready { ImageState::Ready } else { ImageState::Following(self.setbacks) }
    }
}

/// The sets that the coordinator slows down. They stay slow until the cut, or their images would fall behind again.
#[derive(Default)]
pub struct Throttle {
    /// Each brick's setbacks when it was first slowed down.
    first: BTreeMap<BrickId, u32>,
    sets: BTreeSet<SetId>,
    level: u32,
}

impl Throttle {
    /// Takes a brick's count of setbacks. False if slowing down has not helped.
    pub fn note(&mut self, set: SetId, brick: BrickId, setbacks: u32) -> bool {
        if setbacks > 0 {
            self.sets.insert(set);
            self.level = self.level.max(setbacks.saturating_sub(*self.first.entry(brick).or_insert(setbacks)));
        }
        self.level < SETBACKS_MAX
    }

    pub fn slows(&self, set: SetId) -> bool {
        self.sets.contains(&set)
    }

    /// How long writers are held, and how long they then run. `None` if no set is slowed down.
    pub fn hold_and_gap(&self) -> Option<(Duration, Duration)> {
        let (hold_ms, gap_ms) = THROTTLE_STEPS_MS[(self.level as usize).min(THROTTLE_STEPS_MS.len() - 1)];
        (!self.sets.is_empty()).then_some((Duration::from_millis(hold_ms), Duration::from_millis(gap_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An image copies one key in each millisecond, and a writer changes `speed` keys in that time, and `queued` more
    /// after each hold. Returns the final hold and gap.
    fn race(speed: f64, queued: f64) -> Result<Option<(u128, u128)>, &'static str> {
        let (mut passes, mut throttle, mut work) = (Passes::default(), Throttle::default(), 100_000);
        loop {
            passes.begin(work);
            let step = throttle.hold_and_gap().map(|(hold, gap)| (hold.as_millis(), gap.as_millis()));
            let slowed = step.map_or(speed, |(hold, gap)| (speed * gap as f64 + queued) / (hold + gap) as f64);
            let backlog = ((work as f64 * slowed) as u64).min(1_000_000);
            match passes.judge(Duration::from_millis(work), backlog, true) {
                ImageState::Following(setbacks) if throttle.note(SetId(0), BrickId([0; 16]), setbacks) => {
                    work = backlog
                }
                ImageState::Ready => return Ok(step),
                _ => return Err(TOO_FAST),
            }
        }
    }

    #[test]
    fn writers_are_slowed_only_as_much_as_the_image_needs() {
        assert_eq!(
            [0.4, 1.5, 5.0, 30.0, 2_000.0].map(|speed| race(speed, 0.0)),
            [Ok(None), Ok(Some((150, 50))), Ok(Some((150, 10))), Ok(Some((150, 2))), Err(TOO_FAST)]
        );
    }

    #[test]
    fn holds_grow_when_queued_writes_outrun_the_image() {
        assert_eq!(race(5.0, 500.0), Ok(Some((1_200, 2))));
    }

    #[test]
    fn an_image_that_falls_behind_is_no_longer_ready() {
        let mut passes = Passes::default();
        assert_eq!(passes.judge(Duration::ZERO, 0, true), ImageState::Ready);
        passes.begin(1_000);
        assert_eq!(passes.judge(SHORT_PASS, 900, false), ImageState::Ready);
        assert_eq!(passes.judge(READY_PASS, 3_000, false), ImageState::Following(1));
    }
}
