//! Waiting for something to become true, never for time to pass.

use crate::watchdog::Failure;
use anyhow::bail;
use std::time::{Duration, Instant};

const POLL_FIRST: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(50);
const COSTLY_POLL_MAX: Duration = Duration::from_millis(250);

/// Waits until `condition` holds; an error that says `what` when it does not within `timeout`.
pub fn eventually(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    eventually_ok(what, timeout, || if condition() { Ok(()) } else { bail!("it is not so") })
}

/// Waits until `attempt` succeeds and gives its value; else an error with `what` and its last reason.
///
/// A test that expects this error must drop it at once, or the [watchdog](crate::watchdog) takes the test to have failed.
pub fn eventually_ok<T>(
    what: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut poll = POLL_FIRST;
    loop {
        let attempted = Instant::now();
        let reason = match attempt() {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        if started.elapsed() >= timeout {
            return Err(reason.context(Failure::new(format!("waited {} s for: {what}", timeout.as_secs_f32()))));
        }
        // A costly attempt, such as one that starts brickctl, gets a longer pause. That prolongs a wait by a tenth at most.
        let waited = started.elapsed();
        let pause = (attempted.elapsed() * 9).min(waited / 10).min(COSTLY_POLL_MAX).min(timeout.saturating_sub(waited));
        std::thread::sleep(poll.max(pause));
        poll = (poll * 2).min(POLL_MAX);
    }
}
