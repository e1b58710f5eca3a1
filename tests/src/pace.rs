//! Slows background load down while a test waits for something else, such as a restart or a lease.
//!
//! The load runs at full speed while the test waits for its progress, and for a moment longer, so the fault that follows
//! meets requests in flight. It never stops. With `SOAK=1` it always runs at full speed.

use crate::needs::is_soak;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

const FULL_SPEED_FOR: Duration = Duration::from_millis(300);
/// A rest is this many times as long as the step before it.
const REST_FACTOR: u32 = 6;
const REST_MAX: Duration = Duration::from_millis(250);

/// Shared by a test and the threads of its load.
#[derive(Default)]
pub struct Pace {
    is_unlimited: bool,
    hurried_at: Mutex<Option<Instant>>,
    hurried: Condvar,
}

impl Pace {
    /// A pace without rests.
    pub fn unlimited() -> Pace {
        Pace { is_unlimited: true, ..Pace::default() }
    }

    /// Runs the load at full speed for a moment. Call it in every poll for progress.
    pub fn hurry(&self) {
        *self.hurried_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        self.hurried.notify_all();
    }

    /// Rests after a step that took `step`, unless the test is waiting for progress.
    pub fn rest(&self, step: Duration) {
        if self.is_unlimited || is_soak() {
            return;
        }
        let hurried_at = self.hurried_at.lock().unwrap_or_else(PoisonError::into_inner);
        if hurried_at.is_none_or(|at| at.elapsed() >= FULL_SPEED_FOR) {
            drop(self.hurried.wait_timeout(hurried_at, (step * REST_FACTOR).min(REST_MAX)));
        }
    }
}
