//! When the next recovery scan of a volume's bricks starts.

use std::time::Duration;
use tokio::time::Instant;

/// The wait before a scan, so that sets which get their primaries at about the same time share one.
pub(super) const PAUSE_FIRST: Duration = Duration::from_secs(2);
/// The pause between the rounds of a scan that cannot finish doubles up to this.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The schedule of one volume.
#[derive(Default)]
pub struct ScanSchedule {
    /// A scan is running.
    pub is_running: bool,
    due_at: Option<Instant>,
}

impl ScanSchedule {
    /// A set that needs a scan has got its primary here, or a scan was interrupted.
    pub fn schedule_soon(&mut self, now: Instant) {
        let at = now + PAUSE_FIRST;
        self.due_at = Some(self.due_at.map_or(at, |other| other.min(at)));
    }

    /// Whether a scan has to start now.
    pub fn take_due(&mut self, now: Instant) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }
}
