//! Knows whether a brick's cluster has reached a version, and records that in the brick's format.

use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// A full disk can refuse the record.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// How far a brick has followed the upgrade.
pub(super) enum Upgrade {
    /// Other bricks may be served by an older release.
    Pending,
    /// The record failed at this time.
    Unrecorded(Instant),
    Recorded,
}

impl Upgrade {
    pub fn new(is_recorded: bool) -> Upgrade {
        if is_recorded { Upgrade::Recorded } else { Upgrade::Pending }
    }

    pub fn is_pending(&self) -> bool {
        matches!(self, Upgrade::Pending)
    }

    /// Call it regularly once the cluster is at that version.
    pub fn finish(&mut self, brick: &Path, note: fn(&Path) -> anyhow::Result<()>) {
        if !self.is_pending() && !matches!(self, Upgrade::Unrecorded(at) if at.elapsed() >= RETRY_EVERY) {
            return;
        }
        let noted = note(brick);
        if let (Err(error), true) = (&noted, self.is_pending()) {
            tracing::warn!(brick = %brick.display(), "cannot yet mark the brick for older releases to refuse: {error:#}");
        }
        *self = if noted.is_ok() { Upgrade::Recorded } else { Upgrade::Unrecorded(Instant::now()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_failed_is_tried_again() {
        let (no_brick, long_ago) = (tempfile::tempdir().unwrap(), Instant::now() - RETRY_EVERY);
        let mut upgrade = Upgrade::Unrecorded(long_ago);
        upgrade.finish(no_brick.path(), crate::format::note_cluster_7);
        assert!(matches!(upgrade, Upgrade::Unrecorded(at) if at > long_ago));
    }
}
