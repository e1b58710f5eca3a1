//! Passes the pace of each replica's disk to the primary, and charges writes to the slowest one.

use crate::SetEngine;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::message::Message;
use brickfs_replication::pace::{Pace, Pacer};
use std::time::Duration;
use tokio::time::Instant;

/// A backup repeats its pace at most this often.
const REPORT_EVERY_MS: u64 = 20;

/// The pacing of one set.
pub(super) struct Pacing {
    pacer: Pacer,
    origin: Instant,
    /// When this backup last reported a pace that it has not withdrawn.
    reported_ms: Option<u64>,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing { pacer: Pacer::default(), origin: Instant::now(), reported_ms: None }
    }
}

impl Pacing {
    fn now_ms(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }

    pub fn note_report(&mut self, from: BrickId, pace: Option<Pace>) {
        self.pacer.note_report(self.now_ms(), from, pace);
    }
}

/// The slowest pace among the in-sync replicas. `None` if all disks keep up.
pub fn pace(engine: &SetEngine) -> Option<Pace> {
    let is_in_sync = |brick: &BrickId| engine.replica().is_some_and(|it| it.member.map().in_sync.contains(brick));
    engine.replication.pacing.pacer.reported(is_in_sync).into_iter().chain(engine.store.pace()).min()
}

/// Counts a write, and returns the delay of its reply.
pub fn charge(engine: &mut SetEngine, file: Gfid, bytes: u64) -> Option<Duration> {
    let (pace, pacing) = (pace(engine)?, &mut engine.replication.pacing);
    pacing.pacer.charge(pacing.now_ms(), pace, file, bytes)
}

/// Sends a backup's pace to its primary. During a heal it has none, because clients would pay for the heal's writes.
pub(super) fn report(engine: &mut SetEngine) {
    let Some(replica) = engine.replication.replica.as_ref().filter(|replica| !replica.is_primary()) else { return };
    let pace = engine.store.pace().filter(|_| replica.is_in_sync() && !replica.is_to_be_made_good());
    let pacing = &mut engine.replication.pacing;
    if pacing.reported_ms.map_or(pace.is_some(), |at_ms| pacing.now_ms() >= at_ms + REPORT_EVERY_MS) {
        pacing.reported_ms = pace.map(|_| pacing.now_ms());
        replica.tell(replica.member.map().primary, Message::Pace(pace));
    }
}

/// Call it several times a second.
pub fn tick(engine: &mut SetEngine) {
    report(engine);
    let pacing = &mut engine.replication.pacing;
    pacing.pacer.expire(pacing.now_ms());
}
