//! When the next recovery scan of a volume's bricks starts.

use std::time::Duration;
use tokio::time::Instant;

/// The wait before a scan, so that sets which get their primaries at about the same time share one.
pub(super) const PAUSE_FIRST: Duration = Duration::from_secs(2);
/// The wait doubles up to this while scans cannot finish.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The schedule of one volume.
#[derive(Default)]
pub struct ScanSchedule {
    /// A scan is running.
    pub is_running: bool,
    due_at: Option<Instant>,
    pause: Duration,
}

impl ScanSchedule {
    /// A set that needs a scan has got its primary here.
    pub fn schedule_soon(&mut self, now: Instant) {
        self.pause = Duration::ZERO;
        let at = now + PAUSE_FIRST;
        self.due_at = Some(self.due_at.map_or(at, |other| other.min(at)));
    }

    /// A scan could not finish, and has to be repeated.
    pub fn schedule_again(&mut self, now: Instant) {
        self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        self.due_at = Some(now + self.pause);
    }

    /// Whether a scan has to start now.
    pub fn take_due(&mut self, now: Instant) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }
}
