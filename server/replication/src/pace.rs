//! Holds writers to the speed of a set's slowest disk, by delaying the replies to their writes. Each file has its own
//! clock, so a small write does not wait behind a large copy.

use brickfs_common::ids::{BrickId, Gfid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A backup repeats its pace several times within this, so a lost message or a dead backup slows nobody for long.
const REPORT_LIFE_MS: u64 = 1_000;
/// Shorter delays add up in the file's clock.
const DELAY_MIN: Duration = Duration::from_millis(5);
/// Well below the timeouts of mounts and of calls between sets.
const DELAY_MAX: Duration = Duration::from_secs(4);

/// What a brick whose disk is behind asks of writers. The slower pace sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Pace {
    /// The limit for each file.
    pub bytes_per_s: u64,
    /// The time that the disk needs to catch up. A longer delay would leave it idle.
    pub backlog_ms: u32,
}

/// A primary's account of its backups' paces and of the files that are being written.
#[derive(Default)]
pub struct Pacer {
    /// Each with the time of its arrival.
    reports: BTreeMap<BrickId, (Pace, u64)>,
    /// When the writes to each file are paid for. An entry lasts for `DELAY_MAX` at most.
    due: BTreeMap<Gfid, Duration>,
}

impl Pacer {
    /// Takes a backup's report.
    pub fn note_report(&mut self, now_ms: u64, brick: BrickId, pace: Option<Pace>) {
        self.reports.remove(&brick);
        self.reports.extend(pace.map(|pace| (brick, (pace, now_ms))));
    }

    /// The slowest pace of the backups that count.
    pub fn reported(&self, counts: impl Fn(&BrickId) -> bool) -> Option<Pace> {
        self.reports.iter().filter(|(brick, _)| counts(brick)).map(|(_, (pace, _))| *pace).min()
    }

    /// Counts a write, and returns the delay of its reply.
    pub fn charge(&mut self, now_ms: u64, pace: Pace, file: Gfid, bytes: u64) -> Option<Duration> {
        let (now, due) = (Duration::from_millis(now_ms), self.due.entry(file).or_default());
        let price = Duration::from_micros(bytes.saturating_mul(1_000_000) / pace.bytes_per_s.max(1));
        let delay = (due.saturating_sub(now) + price).min(DELAY_MAX).min(Duration::from_millis(pace.backlog_ms.into()));
        *due = now + delay;
        (delay >= DELAY_MIN).then_some(delay)
    }

    /// Drops old reports and the files that owe nothing.
    pub fn expire(&mut self, now_ms: u64) {
        self.reports.retain(|_, (_, at_ms)| now_ms < *at_ms + REPORT_LIFE_MS);
        self.due.retain(|_, due| *due > Duration::from_millis(now_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { bytes_per_s: 10_000_000, backlog_ms: 250 };

    #[test]
    fn a_small_write_does_not_wait_behind_a_large_copy() {
        let mut pacer = Pacer::default();
        let delays = [(1, 1_000_000), (1, 1_000_000), (2, 6_000), (1, 1_000_000)]
            .map(|(file, bytes)| pacer.charge(0, PACE, Gfid([file; 16]), bytes).map(|delay| delay.as_millis()));
        assert_eq!(delays, [Some(100), Some(200), None, Some(250)]);
        pacer.expire(250);
        assert!(pacer.due.is_empty());
    }

    #[test]
    fn the_slowest_backup_counts_until_it_recovers_leaves_or_falls_silent() {
        let (mut pacer, [one, other]) = (Pacer::default(), [1, 2].map(|number| BrickId([number; 16])));
        let slower = Pace { bytes_per_s: 1, ..PACE };
        pacer.note_report(0, one, Some(PACE));
        pacer.note_report(0, other, Some(slower));
        assert_eq!((pacer.reported(|_| true), pacer.reported(|brick| *brick == one)), (Some(slower), Some(PACE)));
        pacer.note_report(1, other, None);
        assert_eq!(pacer.reported(|_| true), Some(PACE));
        pacer.expire(REPORT_LIFE_MS);
        assert_eq!(pacer.reported(|_| true), None);
    }
}
