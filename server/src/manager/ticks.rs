//! Timers that fall together. A node at rest does little but wake up, and waking costs more than what is done then; so all
//! that is done at intervals is counted from one moment, and shares its wake-ups where the periods divide each other.

use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The moment that all periods are counted from.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Ticks at once, and then at each multiple of the period. Ticks that were missed are not made up for, but the one after
/// a late one may come sooner than a period.
pub fn every(period: Duration) -> Interval {
    let mut ticks = interval_at(last_multiple(*ORIGIN, period, Instant::now()), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn last_multiple(origin: Instant, period: Duration, now: Instant) -> Instant {
    let over = now.saturating_duration_since(origin).as_nanos() % period.as_nanos();
    now - Duration::from_nanos(over as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_that_are_begun_at_different_times_fall_together() {
        let (origin, ms) = (Instant::now(), Duration::from_millis);
        let first = |period, now| last_multiple(origin, ms(period), origin + ms(now)) - origin;
        assert_eq!(
            [first(100, 0), first(100, 1_037), first(200, 1_199), first(500, 1_499)],
            [0, 1_000, 1_000, 1_000].map(ms)
        );
    }
}
