//! Lets comparisons on several nodes take turns with the primary of one set.
//!
//! Each needs its own source as the primary. If it took the primary back at once, none would keep it for long enough to heal.

use std::time::{Duration, Instant};

/// A new primary takes over and gets its order within this time.
const QUIET: Duration = Duration::from_secs(1);
/// A catch-up that lasts longer may have nothing to do with a comparison.
const CATCH_UP_MAX: Duration = Duration::from_secs(20);

/// One wait for a source to become the primary.
pub(super) struct Turn {
    begun: Instant,
    /// The set's epoch after the first promotion, and since when it has been that.
    contested: Option<(u64, Instant)>,
}

impl Turn {
    pub(super) fn begin(now: Instant) -> Turn {
        Turn { begun: now, contested: None }
    }

    /// Whether to promote the source now. Call it whenever another brick is the primary.
    pub(super) fn take(&mut self, now: Instant, epoch: u64, is_catching_up: bool) -> bool {
        if let Some(contested) = self.contested.as_mut().filter(|(known, _)| *known != epoch) {
            *contested = (epoch, now);
        }
        let is_quiet = self.contested.is_none_or(|(_, since)| now >= since + QUIET);
        let is_due = is_quiet && (!is_catching_up || now >= self.begun + CATCH_UP_MAX);
        if is_due {
            self.contested = Some((epoch, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displaced_comparison_waits_until_the_set_is_quiet() {
        let begun = Instant::now();
        let mut turn = Turn::begin(begun);
        assert!(turn.take(begun, 1, false));
        assert!(!turn.take(begun + QUIET, 3, false));
        assert!(!turn.take(begun + 2 * QUIET, 3, true));
        assert!(!turn.take(begun + 3 * QUIET, 5, false));
        assert!(turn.take(begun + 4 * QUIET, 5, false));
    }

    #[test]
    fn a_catch_up_delays_a_promotion_only_for_a_while() {
        let begun = Instant::now();
        let mut turn = Turn::begin(begun);
        assert!(!turn.take(begun, 1, true));
        assert!(turn.take(begun + CATCH_UP_MAX, 1, true));
    }
}
