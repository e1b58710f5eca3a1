//! Repairs in the background whatever a scrub, a write or a heal has marked. Each replica goes through its marks and
//! reports them to the primary until they are gone, so a lost report or a failover needs no handling.

use super::{CHUNK_BYTES, Chunk, chunks_of, refilled, repair_chunk};
use crate::SetEngine;
use crate::replication::shard::Shard;
use crate::replication::{Replica, Replicas as _};
use brickfs_common::ids::SetId;
use brickfs_replication::message::Message;
use brickfs_store::checksums::Checksums;
use std::collections::{BTreeSet, VecDeque};

/// Most chunks that a replica reports in one tick.
const REPORTED_MAX: usize = 16;
/// Most chunks that wait on the primary.
const QUEUED_MAX: usize = 256;
/// The pause after a replica has reported its last mark.
const AGAIN_AFTER_MS: u64 = 2_000;
/// After a round that has repaired nothing, the pause grows by this for each chunk, up to `PAUSE_MAX_MS`.
const PAUSE_PER_CHUNK_MS: u64 = 200;
const PAUSE_MAX_MS: u64 = 600_000;

/// The epoch, the number of repaired pieces, and `refilled::are_awaited`. A futile round may succeed once one of them changes.
type Progress = (u64, u64, bool);

fn progress_of(replica: &Replica, checksums: &Checksums) -> Progress {
    (replica.member.map().epoch, checksums.repaired_pieces(), refilled::are_awaited(replica))
}

/// Where a replica is in its marks, and what the primary has to repair.
#[derive(Default)]
pub(super) struct Schedule {
    reported: Option<Chunk>,
    resumes_at_ms: u64,
    /// The chunks that this round has reported.
    count: u64,
    began_with: Progress,
    queue: VecDeque<Chunk>,
    has_worker: bool,
    /// The value of `began_with` in the last round that has reported something.
    tried_with: Option<Progress>,
}

impl Schedule {
    /// Begins a round unless the pause after the last one is running. A snapshot does not wait for the longer pause after a
    /// futile round.
    fn begin_round(&mut self, progress: Progress, now_ms: u64) -> bool {
        if now_ms < self.resumes_at_ms {
            return false;
        }
        self.tried_with = (self.count > 0).then_some(self.began_with);
        let extra_ms = (self.count * PAUSE_PER_CHUNK_MS).min(PAUSE_MAX_MS);
        if progress == self.began_with && now_ms < self.resumes_at_ms + extra_ms {
            return false;
        }
        (self.count, self.began_with) = (0, progress);
        true
    }
}

/// Reports the next marks of this brick.
pub fn tick(shard: &impl Shard, engine: &mut SetEngine) {
    let Some(replica) = engine.replication.replica.as_deref_mut() else { return };
    let can_help = replica.member.map().in_sync.len() > 1 || engine.store.checksums().has_unconfirmed();
    let (now_ms, has_sources) = (replica.now_ms(), replica.is_in_sync() && can_help);
    let progress = progress_of(replica, engine.store.checksums());
    let schedule = &mut replica.compares.repairs.schedule;
    let is_in_round = schedule.reported.is_some() || schedule.begin_round(progress, now_ms);
    if !is_in_round || !has_sources {
        return;
    }
    let mut next = BTreeSet::new();
    for (gfid, range) in engine.store.checksums().damaged() {
        let skipped = schedule.reported.filter(|(file, _)| *file == gfid).map_or(0, |(_, number)| number * CHUNK_BYTES);
        let chunks = chunks_of(gfid, range.start.max(skipped)..range.end).take(REPORTED_MAX + 1);
        next.extend(chunks.filter(|chunk| Some(*chunk) > schedule.reported));
    }
    let chunks: Vec<Chunk> = next.into_iter().take(REPORTED_MAX).collect();
    schedule.count += chunks.len() as u64;
    match (std::mem::replace(&mut schedule.reported, chunks.last().copied()), chunks.is_empty()) {
        (None, true) => {}
        (Some(_), true) => schedule.resumes_at_ms = now_ms + AGAIN_AFTER_MS,
        _ if replica.is_primary() => enqueue(shard, replica, &chunks),
        _ => replica.tell(replica.member.map().primary, Message::Damaged(chunks)),
    }
}

/// Whether this brick has pieces that are unconfirmed, or marked and in doubt. It does not count after a whole round of repairs
/// has just failed to settle any, unless the repair awaits a replica that is catching up or being refilled.
pub fn is_settling(engine: &SetEngine) -> bool {
    let (Some(replica), checksums) = (engine.replica(), engine.disk().checksums()) else { return false };
    let progress = progress_of(replica, checksums);
    let schedule = &replica.compares.repairs.schedule;
    // `tick` does not try to repair the marks of a lone replica.
    let map = replica.member.map();
    let has_sources = map.in_sync.len() > 1;
    let is_any_awaited = refilled::are_awaited(replica) || map.catching_up.iter().any(|it| !map.fresh.contains(it));
    let awaits_replica = checksums.has_unconfirmed() && is_any_awaited;
    replica.is_in_sync()
        && (checksums.has_unconfirmed() || (has_sources && checksums.has_marks_in_doubt()))
        && (awaits_replica || schedule.has_worker || schedule.tried_with != Some(progress))
}

/// Takes a report on the primary.
pub fn enqueue(shard: &impl Shard, replica: &mut Replica, chunks: &[Chunk]) {
    let (set, schedule) = (replica.member.map().id, &mut replica.compares.repairs.schedule);
    for chunk in chunks {
        if schedule.queue.len() < QUEUED_MAX && !schedule.queue.contains(chunk) {
            schedule.queue.push_back(*chunk);
        }
    }
    if !std::mem::replace(&mut schedule.has_worker, true) {
        shard.spawn(work(shard.clone(), set));
    }
}

async fn work(shard: impl Shard, set: SetId) {
    let next = || {
        let mut state = shard.lock();
        let schedule = &mut state.replica(set)?.compares.repairs.schedule;
        schedule.has_worker = !schedule.queue.is_empty();
        schedule.queue.pop_front()
    };
    while let Some(chunk) = next() {
        if let Err(error) = repair_chunk(&shard, set, chunk).await {
            tracing::debug!(%set, ?chunk, "a repair is postponed: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_futile_round_counts_as_tried_before_its_long_pause() {
        let progress = (1, 0, false);
        let mut schedule = Schedule { count: 1_000, began_with: progress, resumes_at_ms: 5, ..Schedule::default() };
        assert!(!schedule.begin_round(progress, 5));
        assert_eq!(schedule.tried_with, Some(progress));
        assert!(schedule.begin_round(progress, 5 + PAUSE_MAX_MS));
    }
}
