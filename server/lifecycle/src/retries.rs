//! Spaces out the reopenings of bricks that keep failing. Each one costs a recovery, and each failure pauses a set.

use brickfs_common::cluster::map::MemberMap;
use brickfs_common::ids::BrickId;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The pause between a failure and the first reopening. It doubles with each reopening, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// A brick is forgotten once it has worked, or has been gone, for this long.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);

/// The bricks of a node that have failed recently. A new disk has another incarnation, and so no history.
#[derive(Default)]
pub struct Retries(Mutex<Histories>);

type Histories = BTreeMap<(BrickId, u64), History>;

struct History {
    reopenings: u32,
    /// The first sign of a failure since the last reopening.
    failed_at: Option<Instant>,
    seen_at: Instant,
}

impl Retries {
    fn lock(&self) -> MutexGuard<'_, Histories> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, history| history.seen_at.elapsed() < FORGET_AFTER);
        all
    }

    fn update<T>(&self, member: &MemberMap, change: impl FnOnce(&mut History) -> T) -> T {
        let (mut all, now) = (self.lock(), Instant::now());
        let new = History { reopenings: 0, failed_at: None, seen_at: now };
        let history = all.entry((member.brick, member.incarnation)).or_insert(new);
        history.seen_at = now;
        change(history)
    }

    pub(crate) fn has_failed_recently(&self, member: &MemberMap) -> bool {
        self.lock().contains_key(&(member.brick, member.incarnation))
    }

    /// Notes that a brick is out of service, and returns for how long it has been.
    pub(crate) fn note_failure(&self, member: &MemberMap) -> Duration {
        self.update(member, |history| history.failed_at.get_or_insert_with(Instant::now).elapsed())
    }

    /// How long the brick stays out of service at least.
    pub(crate) fn pause(&self, member: &MemberMap) -> Duration {
        self.update(member, |history| PAUSE_MIN.saturating_mul(2_u32.saturating_pow(history.reopenings)).min(PAUSE_MAX))
    }

    pub(crate) fn note_reopening(&self, member: &MemberMap) {
        self.update(member, |history| {
            history.reopenings = history.reopenings.saturating_add(1);
            history.failed_at = None;
        });
    }

    /// An operator who has unmounted the disk to repair it should not wait for its earlier failures.
    pub(crate) fn note_unmounted(&self, member: &MemberMap) {
        self.update(member, |history| history.reopenings = 0);
    }
}
