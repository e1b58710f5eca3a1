//! A job's progress, rate, time left and failures.

use super::JobKey;
use brickfs_common::jobs::JobStatus;
use std::time::Duration;
use tokio::time::Instant;

/// Rates cover the last one or two periods of this length.
const PERIOD: Duration = Duration::from_secs(30);
/// A job whose steps have all failed for this long makes the volume unhealthy. A failover takes far less.
const FAILING_AFTER: Duration = Duration::from_secs(30);
/// The pause after a failure is a tenth of the time that the job has been failing, within these limits.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
const CAUSE_CHARS_MAX: usize = 500;

#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    objects: u64,
    bytes: u64,
    share: Option<f64>,
}

struct Failure {
    since: Instant,
    cause: String,
    is_lasting: bool,
}

pub(super) struct Meter {
    latest: Reading,
    /// The starts of the previous period and of the current one.
    starts: [Reading; 2],
    failure: Option<Failure>,
}

impl Meter {
    pub fn new(now: Instant) -> Meter {
        let latest = Reading { at: now, objects: 0, bytes: 0, share: None };
        Meter { latest, starts: [latest; 2], failure: None }
    }

    pub fn counts(&self) -> (u64, u64) {
        (self.latest.objects, self.latest.bytes)
    }

    /// Takes over the counts of an earlier process.
    pub fn restore(&mut self, (objects, bytes): (u64, u64), now: Instant) {
        self.latest = Reading { at: now, objects, bytes, share: None };
        self.starts = [self.latest; 2];
    }

    pub fn count(&mut self, objects: u64, bytes: u64, now: Instant) {
        self.latest.objects = self.latest.objects.saturating_add(objects);
        self.latest.bytes = self.latest.bytes.saturating_add(bytes);
        self.advance(now);
    }

    pub fn set_progress(&mut self, share: f64, now: Instant) {
        self.latest.share = share.is_finite().then(|| share.clamp(0.0, 1.0));
        for start in &mut self.starts {
            start.share = start.share.or(self.latest.share);
        }
        self.advance(now);
    }

    fn advance(&mut self, now: Instant) {
        self.latest.at = now;
        if now - self.starts[1].at >= PERIOD {
            self.starts = [self.starts[1], self.latest];
        }
    }

    pub fn succeed(&mut self) {
        self.failure = None;
    }

    /// Returns the pause before the next attempt, and whether the failure has just become a lasting one.
    pub fn fail(&mut self, cause: &str, now: Instant) -> (Duration, bool) {
        let (since, was_lasting) = self.failure.as_ref().map_or((now, false), |it| (it.since, it.is_lasting));
        let cause = cause.chars().take(CAUSE_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
        let is_lasting = now - since >= FAILING_AFTER;
        self.failure = Some(Failure { since, cause, is_lasting });
        (((now - since) / 10).clamp(RETRY_MIN, RETRY_MAX), is_lasting && !was_lasting)
    }

    pub fn status(&self, (kind, subject): &JobKey, now: Instant) -> JobStatus {
        let latest = self.latest;
        let start = if now - latest.at < PERIOD { self.starts[0] } else { latest };
        let seconds = (now - start.at).as_secs_f64().max(1.0);
        let rate = |amount: u64| (amount as f64 / seconds).round() as u64;
        let shares = start.share.zip(latest.share).filter(|(then, now)| now > then && self.failure.is_none());
        JobStatus {
            kind: *kind,
            subject: subject.clone(),
            objects: latest.objects,
            bytes: latest.bytes,
            done_ppm: latest.share.map(|share| (share * 1e6) as u32),
            objects_per_second: rate(latest.objects - start.objects),
            bytes_per_second: rate(latest.bytes - start.bytes),
            seconds_left: shares.map(|(then, now)| ((1.0 - now) / (now - then) * seconds).round() as u64),
            error: self.failure.as_ref().map(|it| it.cause.clone()),
            failing: self.failure.as_ref().is_some_and(|it| it.is_lasting),
        }
    }
}
