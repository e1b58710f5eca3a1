//! Feeds messages, maps and time to the replicas of a shard, and begins and ends their terms as primary. For a set with a
//! single brick, these functions do nothing.

use super::older::OlderCopy;
use super::shard::{Event, Shard, ShardState};
use super::{Replica, Replicas as _, actions, catch_up, conflicts, disks, durability, flush, past, repair};
use crate::SetEngine;
use crate::effects::Write;
use crate::transactions;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::membership::lease::LEASE_MS;
use brickfs_common::volume_spec::change_index_bytes;
use brickfs_replication::message::Message;
use brickfs_replication::rollback::Rollback;
use brickfs_store::checksums::PIECE_BYTES;
use brickfs_store::format::DOT_DIR;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// The brick has gone back in time, and has to be closed before the lock is released.
pub enum RolledBack {
    /// It is marked as an older copy, so it can be reopened and healed.
    Marked,
    /// It could not be marked, for this reason.
    Unmarked(anyhow::Error),
}

/// Handles a message from another replica.
pub fn on_message<S: Shard>(
    shard: &S,
    state: &mut S::State,
    set: SetId,
    (from, to): (BrickId, BrickId),
    message: Message,
) -> Result<(), RolledBack> {
    let Some(engine) = state.brick(set) else { return Ok(()) };
    disks::report_at_start(engine, from, &message);
    let Some(replica) = engine.replica_mut().filter(|replica| replica.me == to) else { return Ok(()) };
    if replica.is_stopping && !replica.is_in_sync() {
        return Ok(());
    }
    if let Message::Pace(pace) = message {
        engine.replication.pacing.note_report(from, pace);
        return Ok(());
    }
    replica.early.keep(replica.member.map().epoch, from, &message);
    if let Message::Damaged(chunks) = &message {
        repair::schedule::enqueue(shard, replica, chunks);
    }
    match replica.member.find_rollback(from, &message) {
        None if matches!(message, Message::Differed) => conflicts::note_request(engine),
        None => {
            replica.member.on_message(replica.now_ms(), from, message);
            drive(shard, state, set);
        }
        Some(Rollback::Backup(stream)) => replica.tell(from, Message::RolledBack(stream)),
        Some(Rollback::Own) => {
            let marked = OlderCopy::look(&engine.store.path().join(DOT_DIR), Some(engine.epoch()));
            state.results().forget(set, None);
            return Err(marked.map_or_else(RolledBack::Unmarked, |_| RolledBack::Marked));
        }
    }
    Ok(())
}

/// Records a map on the in-sync bricks, which has to precede `on_map`. It waits for their disks.
pub fn note_map(shard: &impl Shard, map: &VolumeMap) {
    let if_in_sync = |engine: &mut SetEngine| {
        let me = engine.replica()?.me;
        let set = map.sets.get(usize::from(engine.id.0)).filter(|set| set.in_sync.contains(&me))?;
        if engine.replica()?.older.is_none() {
            engine.store.checksums().note_in_sync(set.epoch);
        }
        Some((set, me, engine.store.path().join(DOT_DIR)))
    };
    let in_sync: Vec<_> = shard.lock().bricks().filter_map(if_in_sync).collect();
    for (set, me, dot_dir) in in_sync {
        if let Err(error) = past::note(&dot_dir, set, me)
            && let Some(engine) = shard.lock().brick(set.id)
        {
            engine.fail("writing the epoch history", error.into());
        }
    }
}

/// Acts on the map with the Raft index `applied`. Returns the messages that have waited for it, for `on_message`.
pub fn on_map<S: Shard>(
    shard: &S,
    state: &mut S::State,
    applied: u64,
    map: &SetMap,
) -> Vec<(BrickId, BrickId, Message)> {
    let mut early = Vec::new();
    let Some(replica) = state.replica(map.id) else { return early };
    let (was_primary, before) = (replica.is_primary(), replica.member.map().epoch);
    replica.member.on_map(applied, Arc::new(map.clone()), replica.now_ms());
    let epoch = replica.member.map().epoch;
    // Another replica may have been the primary in an epoch that was skipped.
    if replica.is_primary() && (!was_primary || epoch > before + 1) {
        (replica.since_epoch, replica.leads) = (epoch, false);
    }
    if epoch != before {
        replica.request_lease();
        early.extend(replica.early.take().into_iter().map(|(from, message)| (from, replica.me, message)));
        shard.notify(state, map.id, Event::EpochChanged);
    }
    drive(shard, state, map.id);
    early
}

/// Gives each set of the shard an input, and performs what follows.
fn drive_all(shard: &impl Shard, input: impl Fn(&mut SetEngine)) {
    let state = &mut *shard.lock();
    for set in state.bricks().map(|engine| engine.id).collect::<Vec<_>>() {
        state.brick(set).into_iter().for_each(&input);
        drive(shard, state, set);
    }
}

/// Renews leases and resends what was not acknowledged.
pub fn tick(shard: &impl Shard) {
    let index_bytes = change_index_bytes(&shard.lock().map().options);
    drive_all(shard, |engine| {
        super::unreadable::tick_single(engine);
        let (has_failed, Some(replica)) = (engine.has_failed(), engine.replica_mut()) else { return };
        replica.member.set_index_limits(replica.stored.limits(index_bytes));
        replica.tick();
        if has_failed {
            // It asks until the map shows another primary or a read-only set.
            replica.member.fail();
        }
        super::forwarding::report_stall(engine);
        catch_up::job::tick(engine);
        super::unreadable::tick(engine);
        conflicts::tick(shard, engine);
        repair::schedule::tick(shard, engine);
    });
}

/// Tells a brick that the ticks of `rested_ms` were left out. Returns whether nothing of it waits for the next ones.
pub fn end_rest(engine: &mut SetEngine, rested_ms: u64) -> bool {
    let is_idle = !engine.has_failed() && !engine.has_parked();
    let Some(replica) = engine.replica_mut() else { return is_idle };
    let now_ms = replica.now_ms();
    // A shorter lease would not outlast a renewal that is lost.
    let is_calm = replica.member.is_calm(now_ms) && replica.member.lease().duration_ms() >= LEASE_MS;
    replica.member.note_rest(now_ms, rested_ms);
    is_idle && is_calm && replica.replies.is_empty() && replica.leads == replica.is_primary()
}

/// Starts a barrier on each replica that has changed.
pub(super) fn request_barriers(shard: &impl Shard) {
    drive_all(shard, |engine| {
        let (is_dirty, has_failed) = (engine.replication.applied != engine.replication.flushed, engine.has_failed());
        if let Some(replica) = engine.replica_mut()
            && (std::mem::take(&mut replica.has_written) || is_dirty || (!has_failed && replica.needs_barrier()))
        {
            replica.member.barrier();
        }
    });
}

/// Performs the pending actions of a set's replica, and begins or ends its term.
pub fn drive<S: Shard>(shard: &S, state: &mut S::State, set: SetId) {
    while let Some(action) = state.replica(set).and_then(Replica::next_action) {
        actions::perform(shard, state, set, action);
    }
    flush::name_overwritten(shard, state, set);
    let Some(replica) = state.replica(set) else { return };
    if !replica.is_primary() {
        if std::mem::take(&mut replica.leads) {
            tracing::info!(%set, "this brick is no longer the primary of its set");
            state.brick(set).into_iter().for_each(transactions::step_down);
        }
    } else if replica.admit(&[], false).is_ok() {
        if !replica.leads {
            begin_term(shard, state, set);
        }
        resend_interrupted_write(state, set);
    }
    state.brick(set).into_iter().for_each(SetEngine::wake_parked);
}

fn begin_term<S: Shard>(shard: &S, state: &mut S::State, set: SetId) {
    let Some(engine) = state.brick(set) else { return };
    // Until its heal is durable, a power loss would leave it unfit to lead, with synced data that no other replica may have.
    if !engine.has_failed()
        && let Some(replica) = engine.replica_mut().filter(|replica| replica.torn.is_torn())
    {
        if replica.flushing_since_ms.is_none() {
            replica.member.barrier();
        }
        return;
    }
    let read = transactions::load(engine);
    #[cfg(feature = "simulated")]
    if Mistake::SkipsTransactions.is_planted() {
        transactions::coordinator::lose_commits(engine);
    }
    if let Err(error) = read.and_then(|()| engine.read_loss()) {
        return tracing::error!(%set, "cannot read the brick's transaction and recovery records: {error}");
    }
    if engine.store.hides_transactions() && super::unreadable::step_out(engine) {
        return tracing::warn!(%set, "this brick cannot read all its transaction records, so another one takes over");
    }
    let Some(replica) = engine.replica_mut() else { return };
    replica.leads = true;
    replica.compares.differing.forget();
    tracing::info!(%set, epoch = replica.member.map().epoch, "this brick is now the primary of its set");
    let event = Event::TermBegan { since_epoch: replica.since_epoch, is_healing: replica.is_to_be_made_good() };
    durability::expect_unflushed_homes(state);
    shard.notify(state, set, event);
}

/// Sends the backups whatever the last process left of its final write. The client repeats the whole write.
fn resend_interrupted_write(state: &mut impl ShardState, set: SetId) {
    let replica = state.replica(set).filter(|replica| replica.leads);
    let Some((gfid, offset, length)) = replica.and_then(|replica| replica.interrupted_write) else { return };
    let (now, Some(engine)) = (state.now(), state.brick(set)) else { return };
    let ranges = without_coded_holes(engine, gfid, offset..offset + u64::from(length));
    for (offset, data) in Vec::from_iter(ranges.into_iter().flat_map(|range| readable_parts(engine, gfid, range))) {
        if let Err(error) = engine.replicate_written(now, Write { gfid, offset, data: &data, is_append: false }) {
            return tracing::debug!(%set, "cannot yet resend the write that was in progress when brickd died: {error}");
        }
    }
    engine.replica_mut().into_iter().for_each(|replica| replica.interrupted_write = None);
}

/// The holes of coded rows would arrive as zeros, which the backups would store for good.
fn without_coded_holes(engine: &mut SetEngine, gfid: Gfid, range: Range<u64>) -> Vec<Range<u64>> {
    let is_coded = engine.store.row_map(&gfid).is_ok_and(|map| map.is_some_and(|map| map.overlaps(range.clone())));
    // Sending too much costs only space.
    is_coded.then(|| engine.store.written_ranges(&gfid, range.clone()).ok()).flatten().unwrap_or_else(|| vec![range])
}

/// The data of a range without its damaged pieces, which a repair makes equal to the backups' instead.
fn readable_parts(engine: &mut SetEngine, gfid: Gfid, range: Range<u64>) -> Vec<(u64, Bytes)> {
    let Ok(file) = engine.store.open_file(&gfid) else { return Vec::new() };
    let read = |start: u64, end: u64| {
        let (start, end) = (start.max(range.start), end.min(range.end));
        Some((start, file.read(start, (end - start) as usize).ok().filter(|data| !data.is_empty())?))
    };
    if let Some(whole) = read(range.start, range.end) {
        return vec![whole];
    }
    let pieces = range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES);
    pieces.filter_map(|piece| read(piece * PIECE_BYTES, (piece + 1) * PIECE_BYTES)).collect()
}
