//! Bar charts of the last hour, as inline SVG.

use super::Badge;
use crate::brick::history::{History, MINUTES};
use brickfs_common::size_text::size;
use maud::{Html, html};

/// The height of a chart in its own units. Each minute is one unit wide.
const HEIGHT: u64 = 100;
/// The figure beside a latency chart is the median of this many minutes.
const RECENT_MINUTES: usize = 5;
/// The scale of latencies reaches at least this far, so that the noise of fast disks stays small.
const SCALE_MIN_US: u64 = 20_000;
/// A disk is slow if it takes this long, and `SLOW_FACTOR` times as long as the typical other disk of its volume.
const SLOW_US: u64 = 50_000;
const SLOW_FACTOR: u64 = 4;

/// One bar for each minute that has a value. Values above `top` are cut off.
fn bars(values: &[Option<u64>], top: u64, class: &str, label: &str) -> Html {
    let bar = |(minute, value): (usize, &Option<u64>)| {
        let height = (u128::from((*value)?) * u128::from(HEIGHT) / u128::from(top.max(1))).clamp(4, HEIGHT.into());
        Some(format!("M{minute} {HEIGHT}v-{height}h.8v{height}z"))
    };
    html! {
        svg.chart.(class) viewBox=(format!("0 0 {MINUTES} {HEIGHT}")) preserveAspectRatio="none" role="img" aria-label=(label) {
            path d=(values.iter().enumerate().filter_map(bar).collect::<String>()) {}
        }
    }
}

/// The rates at which mounts have read and written. The histories count those bytes.
pub(super) fn throughput<'a>(histories: impl IntoIterator<Item = &'a History>, now_ms: u64) -> Html {
    let hour = History::hour(histories, now_ms / 60_000);
    // The current minute is not over. Its first seconds alone would give a misleading peak.
    let seconds = |minute: usize| if minute + 1 == MINUTES { (now_ms / 1_000 % 60 + 1).max(15) } else { 60 };
    let rates = |kind: usize| -> Vec<Option<u64>> {
        let rate =
            |(minute, bytes): (usize, &[u64; 2])| (bytes[kind] > 0).then(|| bytes[kind].div_ceil(seconds(minute)));
        hour.iter().enumerate().map(rate).collect()
    };
    let charts = [("read", "Read", rates(0)), ("written", "Written", rates(1))];
    let peak = |rates: &[Option<u64>]| rates.iter().flatten().copied().max().unwrap_or(0);
    let top = charts.iter().map(|(.., rates)| peak(rates)).max().unwrap_or(0);
    html! {
        div.throughput {
            @for (class, name, rates) in &charts {
                @let label = format!("{name} in the last hour, busiest minute {}/s", size(peak(rates)));
                figure { (bars(rates, top, class, &label)) figcaption.faint { (label) } }
            }
        }
    }
}

/// The time that a brick's disk has needed for its test writes in each minute.
pub(super) struct Latency(Vec<Option<u64>>);

fn median(values: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<u64> = values.into_iter().collect();
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / 2).copied()
}

impl Latency {
    /// The history counts microseconds and test writes.
    pub(super) fn of(history: &History, now_ms: u64) -> Latency {
        Latency(History::hour([history], now_ms / 60_000).iter().map(|[us, count]| us.checked_div(*count)).collect())
    }

    fn recent_us(&self) -> Option<u64> {
        median(self.0.iter().rev().take(RECENT_MINUTES).flatten().copied())
    }

    /// Its chart, on the scale of `all` bricks of the volume, which include this one.
    pub(super) fn render(&self, all: &[&Latency]) -> Html {
        if self.0.iter().all(Option::is_none) {
            return html! {};
        }
        let top = all.iter().filter_map(|it| median(it.0.iter().flatten().copied()).max(it.recent_us())).max();
        let others = all.iter().filter(|it| !std::ptr::eq(**it, self)).filter_map(|it| it.recent_us());
        let limit_us = median(others).map(|typical| typical.saturating_mul(SLOW_FACTOR).max(SLOW_US));
        let is_slow = self.recent_us().zip(limit_us).is_some_and(|(own, limit)| own >= limit);
        let top = top.unwrap_or(0).saturating_mul(2).max(SCALE_MIN_US);
        html! {
            (bars(&self.0, top, if is_slow { "slow" } else { "latency" }, "Disk latency in the last hour"))
            @match self.recent_us() {
                Some(us @ ..10_000) => (format!("{:.1} ms", us as f64 / 1e3)),
                Some(us) => { (us / 1_000) " ms" },
                None => {},
            }
            @if is_slow { " " (Badge::Warn("slow")) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 100 * 60_000 + 59_000;

    fn slow_ones(latencies_ms: &[&[u64]]) -> Vec<bool> {
        let latency = |minutes: &&[u64]| {
            let mut history = History::default();
            (101 - minutes.len() as u64..).zip(*minutes).for_each(|(minute, ms)| history.add(minute, [ms * 6_000, 6]));
            Latency::of(&history, NOW_MS)
        };
        let all: Vec<Latency> = latencies_ms.iter().map(latency).collect();
        all.iter().map(|it| it.render(&Vec::from_iter(&all)).into_string().contains(">slow<")).collect()
    }

    #[test]
    fn a_disk_is_slow_only_for_long_and_beside_faster_ones() {
        assert_eq!(slow_ones(&[&[5; 9], &[200; 9]]), [false, true]);
        assert_eq!(slow_ones(&[&[5; 9], &[5, 5, 5, 5, 900], &[]]), [false; 3]);
        assert_eq!(slow_ones(&[&[100; 9], &[200; 9]]), [false; 2]);
        assert_eq!(slow_ones(&[&[1; 9], &[30; 9]]), [false; 2]);
    }

    #[test]
    fn throughput_is_a_rate_over_all_nodes() {
        let mut history = History::default();
        history.add(70, [60 << 20, 0]);
        let page = throughput([&history, &history], NOW_MS).into_string();
        assert!(
            page.contains("Read in the last hour, busiest minute 2.0 MiB/s") && page.contains("\"M29 100v-100h"),
            "{page}"
        );
        assert!(page.contains("Written in the last hour, busiest minute 0 B/s"), "{page}");
    }
}
