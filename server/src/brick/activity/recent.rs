//! Recent traffic by mount or by file. Time is divided into periods, and a rate covers the last full period and the
//! current one: between 5 and 10 seconds.

use brickfs_common::activity::Traffic;
use std::collections::HashMap;
use std::hash::Hash;

const PERIOD_MS: u64 = 5_000;
/// Most keys of one period. A full table drops its less busy half.
const KEYS_MAX: usize = 4_096;

/// Traffic by key. Times are milliseconds since counting began.
pub struct Recent<K> {
    period: u64,
    current: HashMap<K, Traffic>,
    previous: HashMap<K, Traffic>,
}

impl<K> Default for Recent<K> {
    fn default() -> Recent<K> {
        Recent { period: 0, current: HashMap::new(), previous: HashMap::new() }
    }
}

impl<K: Copy + Eq + Hash> Recent<K> {
    /// Counts traffic.
    pub fn add(&mut self, now_ms: u64, key: K, traffic: Traffic) {
        self.advance(now_ms);
        if self.current.len() >= KEYS_MAX {
            let mut weights: Vec<u64> = self.current.values().map(Traffic::weight).collect();
            let median = *weights.select_nth_unstable(KEYS_MAX / 2).1;
            self.current.retain(|_, traffic| traffic.weight() > median);
        }
        *self.current.entry(key).or_default() += traffic;
    }

    /// The rates per second. They are rounded up, so that light traffic is not shown as none.
    pub fn rates(&mut self, now_ms: u64) -> HashMap<K, Traffic> {
        self.advance(now_ms);
        let mut rates = self.previous.clone();
        self.current.iter().for_each(|(key, traffic)| *rates.entry(*key).or_default() += *traffic);
        let span_ms = (PERIOD_MS + now_ms % PERIOD_MS).min(now_ms.max(1_000));
        for Traffic { operations, read_bytes, written_bytes } in rates.values_mut() {
            for amount in [operations, read_bytes, written_bytes] {
                *amount = amount.saturating_mul(1_000).div_ceil(span_ms);
            }
        }
        rates
    }

    fn advance(&mut self, now_ms: u64) {
        let period = now_ms / PERIOD_MS;
        if period > self.period {
            let ended = std::mem::take(&mut self.current);
            self.previous = if period == self.period + 1 { ended } else { HashMap::new() };
            self.period = period;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(written_bytes: u64) -> Traffic {
        Traffic { written_bytes, ..Traffic::default() }
    }

    #[test]
    fn a_steady_rate_is_reported_and_ends_within_two_periods() {
        let mut recent = Recent::default();
        (0..220).for_each(|tick| recent.add(tick * 100, 'a', written(70)));
        assert_eq!(recent.rates(22_000)[&'a'], written(700));
        assert!(recent.rates(30_000).is_empty());
    }

    #[test]
    fn a_busy_key_survives_any_number_of_light_ones() {
        let mut recent = Recent::default();
        recent.add(0, 0, written(1_000));
        (1..10 * KEYS_MAX).for_each(|key| recent.add(0, key, written(1)));
        let rates = recent.rates(1_000);
        assert!(rates.len() <= KEYS_MAX && rates[&0] == written(1_000));
    }
}
