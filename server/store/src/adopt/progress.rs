//! The report of a running adoption, and whether anybody is still following it.

use brickfs_common::cluster::adoption::AdoptionReport;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// After this time without a request, the command counts as interrupted.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// What an adoption's thread shares with the requests for its progress.
#[derive(Default)]
pub struct Progress {
    state: Mutex<State>,
    asked: Condvar,
}

#[derive(Default)]
struct State {
    report: AdoptionReport,
    last_request: Option<Instant>,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads or changes the report.
    pub fn with<T>(&self, access: impl FnOnce(&mut AdoptionReport) -> T) -> T {
        access(&mut self.lock().report)
    }

    /// Records that a command has asked for the report.
    pub fn note_request(&self) {
        self.lock().last_request = Some(Instant::now());
        self.asked.notify_all();
    }

    /// Whether the requests have stopped.
    pub fn is_abandoned(&self) -> bool {
        self.lock().last_request.is_some_and(|at| at.elapsed() > SILENCE_MAX)
    }

    /// Waits for a new request, which proves that the command is still running. Returns whether one has come.
    pub fn await_request(&self) -> bool {
        let now = Some(Instant::now());
        let waited = self.asked.wait_timeout_while(self.lock(), SILENCE_MAX, |state| state.last_request < now);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}
