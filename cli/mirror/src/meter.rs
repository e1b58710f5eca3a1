//! Counts what a cycle transfers, shows its progress, and limits its bandwidth.

use super::tasks::lock;
use brickfs_admin::{interrupts, notice};
use brickfs_common::size_text::size;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;
use std::io::IsTerminal as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How often the line on a terminal changes, and how often a log gets one.
const REDRAW_EVERY: Duration = Duration::from_millis(200);
const LOG_EVERY: Duration = Duration::from_secs(60);

/// What a cycle has done in this process.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Counts {
    /// Names that were looked at, in all passes.
    pub examined: u64,
    /// Names that were created, changed, removed or verified.
    pub changes: u64,
    /// File data that was written to the target.
    pub sent_bytes: u64,
    /// File data that was read from the target for a comparison.
    pub received_bytes: u64,
}

struct State {
    counts: Counts,
    shown: Instant,
    /// When the transfers that have been admitted will have used up their time.
    busy_until: Instant,
}

/// See the module.
pub struct Meter {
    state: Mutex<State>,
    bytes_per_s: Option<u64>,
    bar: Option<ProgressBar>,
}

impl Meter {
    /// Starts at zero.
    pub fn new(bytes_per_s: Option<u64>) -> Meter {
        let style = ProgressStyle::with_template("{spinner} {msg} ({elapsed})");
        let style = style.ok().filter(|_| std::io::stderr().is_terminal());
        let bar = style.map(|style| ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear));
        let state = State { counts: Counts::default(), shown: Instant::now(), busy_until: Instant::now() };
        Meter { state: Mutex::new(state), bytes_per_s, bar }
    }

    /// The counts so far.
    pub fn counts(&self) -> Counts {
        lock(&self.state).counts
    }

    /// Changes the counts. Fails once the user has interrupted the command.
    pub fn count(&self, change: impl FnOnce(&mut Counts)) -> anyhow::Result<()> {
        let mut state = lock(&self.state);
        change(&mut state.counts);
        if state.shown.elapsed() >= if self.bar.is_some() { REDRAW_EVERY } else { LOG_EVERY } {
            state.shown = Instant::now();
            let Counts { examined, changes, sent_bytes, received_bytes } = state.counts;
            let (sent, received) = (size(sent_bytes), size(received_bytes));
            let line = format!("{examined} names examined, {changes} changes, {sent} sent, {received} verified");
            match &self.bar {
                Some(bar) => bar.set_message(line),
                None => notice::report(&line),
            }
        }
        Ok(interrupts::check()?)
    }

    /// Waits until the limit allows these bytes to travel.
    pub fn admit(&self, bytes: usize) -> anyhow::Result<()> {
        let Some(rate) = self.bytes_per_s else { return Ok(()) };
        let mut state = lock(&self.state);
        let start = state.busy_until.max(Instant::now());
        state.busy_until = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        drop(state);
        Ok(interrupts::sleep_until(start)?)
    }
}
