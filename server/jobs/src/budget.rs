//! Divides a brick's disk time among its jobs. Time is the unit because it covers seeks and transfers alike, on any disk.

use super::JobKind;
use brickfs_common::volume_spec;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A heal or a rebuild gets this many times the share of another job. The others never stop, because a request may wait for them.
const HEAL_WEIGHT: f64 = 9.0;
/// Shorter rests are saved up, because timers are not precise enough for them.
const REST_MIN: Duration = Duration::from_millis(20);
/// A step that met a stalled disk counts as no longer than this.
const STEP_MAX: Duration = Duration::from_secs(5);
/// A longer rest is taken in parts, so that a larger share ends it.
const REST_MAX: Duration = Duration::from_secs(10);
/// A job that is this late with its next step leaves its share to the others.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// The shares of a disk's time that the volume's options allow, each from 0 to 1.
#[derive(Clone, Copy)]
pub struct Budget {
    all: f64,
    scrub: f64,
    rebalance: f64,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::of(&BTreeMap::new())
    }
}

impl Budget {
    /// The budget that these options set.
    pub fn of(options: &BTreeMap<String, String>) -> Budget {
        let share = |rest_factor: u32| 1.0 / f64::from(rest_factor + 1);
        Budget {
            all: f64::from(volume_spec::job_budget_percent(options)) / 100.0,
            scrub: share(volume_spec::scrub_rest_factor(options)),
            rebalance: share(volume_spec::rebalance_rest_factor(options)),
        }
    }

    /// The share of a job while `others` work too.
    pub(super) fn share_of(&self, kind: JobKind, others: impl Iterator<Item = JobKind>) -> f64 {
        let weight = |kind| if matches!(kind, JobKind::Heal | JobKind::Rebuild) { HEAL_WEIGHT } else { 1.0 };
        let limit = match kind {
            JobKind::Scrub => self.scrub,
            JobKind::Rebalance => self.rebalance,
            JobKind::Checksums | JobKind::QuotaCount => 1.0 / 3.0,
            _ => 1.0,
        };
        limit.min(self.all * weight(kind) / (weight(kind) + others.map(weight).sum::<f64>()))
    }
}

/// What one job owes.
pub(super) struct Account {
    owed: Duration,
    /// The share and the length of its last step.
    share: f64,
    step: Duration,
    active_until: Instant,
    working_since: Instant,
}

impl Account {
    pub fn new(now: Instant) -> Account {
        Account { owed: Duration::ZERO, share: 1.0, step: Duration::ZERO, active_until: now, working_since: now }
    }

    pub fn is_active(&self, now: Instant) -> bool {
        now < self.active_until
    }

    /// The time since the previous call.
    pub fn lap(&mut self, now: Instant) -> Duration {
        now - std::mem::replace(&mut self.working_since, now)
    }

    /// The rest that keeps the job within its share, or the next part of it.
    pub fn charge(&mut self, worked: Duration, share: f64, now: Instant) -> Duration {
        if std::mem::replace(&mut self.share, share) < share {
            self.owed = Duration::ZERO;
        }
        self.owed = (self.owed + worked.mul_f64(1.0 / share - 1.0)).min(STEP_MAX.mul_f64(1.0 / share - 1.0));
        let rest = if self.owed < REST_MIN { Duration::ZERO } else { self.owed.min(REST_MAX) };
        self.owed -= rest;
        self.step = if worked.is_zero() { self.step } else { worked.min(STEP_MAX) };
        self.active_until = now + rest + self.step + ACTIVE_FOR;
        rest
    }
}
