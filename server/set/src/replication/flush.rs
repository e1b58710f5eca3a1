//! Makes one replica durable, without holding the shard's lock (PROTOCOL 19, 35). A flush covers the whole brick, for a
//! barrier or for another set. A sync covers the objects of an fsync. Naming covers the log, before an overwrite.

use super::driver::drive;
use super::shard::{Shard, ShardState};
use super::syncs::Batch;
use super::{Replica, Replicas as _, actions, index};
use crate::SetEngine;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::Note;
use brickfs_replication::message::{Action, Flusher};
use brickfs_store::barrier_stamp;
use brickfs_store::format::DOT_DIR;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use std::sync::MutexGuard;

/// The state of a replica when its flush began.
struct Flushing {
    asked: Vec<Flusher>,
    mark: Position,
    /// The last barrier whose record this flush makes durable.
    sure: Position,
    applied: u64,
    /// The number of the barrier, if it is one (`overwrites`).
    barrier: Option<u64>,
    /// The replica lacked nothing that a power loss had taken.
    is_complete: bool,
    at: Timestamp,
}

/// Runs `work` on another thread and then `end` under the lock, unless the brick has been closed or reopened meanwhile.
fn run<S: Shard>(
    shard: &S,
    engine: &SetEngine,
    work: impl FnOnce() -> Result<(), Errno> + Send + 'static,
    end: impl FnOnce(&S, MutexGuard<'_, S::State>, Result<(), Errno>) + Send + 'static,
) {
    let (set, process) = (engine.id, engine.replica().map(Replica::process));
    shard.run_blocking(move |shard| {
        let result = work();
        let mut state = shard.lock();
        let Some(engine) = state.brick(set).filter(|it| it.replica().map(Replica::process) == process) else { return };
        // The kernel reports a write-back error once, so success after a failure proves nothing (R8).
        let result = if engine.has_failed() { Err(Errno::EIO) } else { result };
        end(shard, state, result);
    });
}

/// Flushes a brick for those who asked. Afterwards the log records that the mark is on the disk.
pub(super) fn begin_flush<S: Shard>(shard: &S, state: &mut S::State, set: SetId, asked: Option<Vec<Flusher>>) {
    let (at, Some(asked), Some(engine)) = (state.now(), asked, state.brick(set)) else { return };
    let flusher = if asked.contains(&Flusher::Clock) { engine.barrier_flusher() } else { engine.store.flusher() };
    let (applied, dot_dir) = (engine.replication.applied, engine.store.path().join(DOT_DIR));
    let Some(replica) = engine.replica_mut() else { return };
    let (mark, sure) = (replica.member.journal().mark(), replica.flushed_for_sure());
    let barrier = asked.contains(&Flusher::Clock).then(|| replica.overwrites.begin_barrier());
    replica.flushing_since_ms = Some(replica.now_ms());
    let flushing = Flushing { asked, mark, sure, applied, barrier, is_complete: !replica.is_to_be_made_good(), at };
    let (.., process) = replica.process();
    let flusher = move || barrier_stamp::raise(&dot_dir, process, mark).and_then(|()| flusher());
    run(shard, engine, flusher, move |shard, mut state, flushed| {
        let is_flushed = state.brick(set).is_some_and(|engine| end_flush(engine, flushing, flushed));
        let next = state.replica(set).and_then(|replica| replica.flushes.end());
        begin_flush(shard, &mut state, set, next);
        drive(shard, &mut state, set);
        if is_flushed && barrier.is_some() {
            index::store_at_barrier(shard, &mut state, set);
        }
    });
}

/// Returns whether the flush has succeeded.
fn end_flush(engine: &mut SetEngine, flushing: Flushing, flushed: Result<(), Errno>) -> bool {
    let Flushing { asked, mark, sure, applied, barrier, is_complete, at } = flushing;
    let Some(replica) = engine.replica_mut() else { return false };
    replica.flushing_since_ms = None;
    let overwritten = replica.overwrites.end_flush(barrier);
    let noted = flushed
        .and_then(|()| overwritten.map_or(Ok(()), |note| engine.note(mark, note)))
        .and_then(|()| engine.note_at(at, mark, Note::Flushed(mark)));
    if let Err(error) = noted {
        engine.fail_flush(error);
        return false;
    }
    engine.replication.flushed = engine.replication.flushed.max(applied);
    let Some(replica) = engine.replica_mut() else { return false };
    replica.note_barrier(at, mark, sure);
    if is_complete {
        replica.torn.end();
    }
    // The other replicas trim their change indexes by it (PROTOCOL 19).
    asked.iter().for_each(|asked| replica.member.flushed(replica.now_ms(), *asked, sure));
    if barrier.is_some() {
        replica.member.tell_flushed();
        replica.trail.iter_mut().for_each(|trail| trail.end_barrier());
    }
    true
}

/// Starts the syncs that may run, also while the brick is being flushed.
pub(super) fn begin_syncs<S: Shard>(shard: &S, engine: &mut SetEngine) {
    while let Some(batch) = engine.replica_mut().and_then(|replica| replica.syncs.begin()) {
        begin_sync(shard, engine, batch);
    }
}

fn begin_sync<S: Shard>(shard: &S, engine: &mut SetEngine, batch: Batch) {
    let (set, objects) = (engine.id, batch.objects.as_slice());
    // If the process dies later, the heal starts from this mark instead of the last barrier.
    let mark = engine.replica_mut().and_then(Replica::take_unnoted_mark);
    let noted = mark.map_or(Ok(()), |mark| engine.note(mark, Note::Mark(mark)));
    #[cfg(feature = "simulated")]
    let objects = if Mistake::SkipsSync.is_planted() { &[][..] } else { objects };
    let syncer = engine.store.syncer(objects);
    let work = move || noted.and_then(|()| syncer());
    run(shard, engine, work, move |shard, mut state, synced| {
        let Some(engine) = state.brick(set) else { return };
        let Some(replica) = engine.replica_mut() else { return };
        replica.syncs.end(&batch);
        match synced {
            Ok(()) => {
                replica.member.note_synced_mark(mark.unwrap_or_default());
                batch.asked.iter().for_each(|asked| replica.member.synced(replica.now_ms(), *asked));
            }
            Err(error) => engine.fail_flush(error),
        }
        begin_syncs(shard, engine);
        drive(shard, &mut state, set);
    });
}

/// Logs the files whose old data is about to be overwritten, flushes the log, and resumes what has waited for that.
pub fn name_overwritten<S: Shard>(shard: &S, state: &mut S::State, set: SetId) {
    let Some(replica) = state.replica(set) else { return };
    let Some(note) = replica.overwrites.begin_naming() else { return };
    replica.naming_since_ms = Some(replica.now_ms());
    state.make_log_room(set);
    let Some(engine) = state.brick(set) else { return };
    let (noted, flusher) = (actions::note_at_mark(engine, note), engine.naming_flusher());
    let checksums = engine.store.checksums().clone();
    let work = move || noted.and_then(|()| flusher()).map(|()| checksums.store_intents());
    run(shard, engine, work, move |shard, mut state, named| end_naming(shard, &mut state, set, named));
}

fn end_naming<S: Shard>(shard: &S, state: &mut S::State, set: SetId, named: Result<(), Errno>) {
    if let (Err(error), Some(engine)) = (named, state.brick(set)) {
        engine.leave("a flush of the log", error);
    }
    state.brick(set).into_iter().for_each(SetEngine::end_naming_flush);
    let Some(replica) = state.replica(set) else { return };
    replica.naming_since_ms = None;
    replica.overwrites.end_naming();
    for action in replica.take_delayed() {
        // A newer stream continues from a report that lacks this action (R2).
        if let Action::Apply { stream, .. } | Action::TakeOver { stream, .. } = action
            && state
                .replica(set)
                .is_some_and(|it| it.member.stream() == stream && it.member.map().epoch == stream.epoch)
        {
            actions::perform(shard, state, set, action);
        }
    }
    drive(shard, state, set);
    // A parked write may have asked for another region of a file that was being named.
    name_overwritten(shard, state, set);
}
