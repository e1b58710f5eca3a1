//! Makes a replica durable, without holding the volume's lock. A flush covers the whole brick, for a barrier or for another
//! set. A sync covers the objects of an fsync (PROTOCOL 19, 35).

use super::driver;
use crate::brick::records::effect::Note;
use crate::brick::set::replication::flushes::Begun;
use crate::brick::set::replication::lock;
use crate::brick::set::{Retry, SetEngine};
#[cfg(test)]
use crate::brick::sim::mistakes::Mistake;
use crate::brick::volume::data::remote_flush;
use crate::brick::volume::pipeline::Ran;
use crate::brick::volume::{State, Volume};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::FopReply;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::replicate::message::Flusher;
use brickfs_common::replicate::position::Position;
use std::sync::MutexGuard;
use tokio::sync::oneshot;

/// A flush or a sync of all members of a set.
pub struct FlushOfSet {
    set: SetId,
    /// Effects that it covers, as `SetEngine::applied` counts them; a sync counts for none.
    applied: u64,
    /// `None`: it is done.
    done: Option<oneshot::Receiver<bool>>,
}

/// What a flush of a brick is done for.
struct Flushing {
    set: SetId,
    /// See `Replica::process`.
    process: (BrickId, u64, u64),
    asked: Vec<Flusher>,
    mark: Position,
    /// Up to where the log says so itself when it is done.
    sure: Position,
    applied: u64,
    /// The number of the barrier, if it is one (`replica::overwrites`).
    barrier: Option<u64>,
    /// What a loss of power took was here again when it began.
    is_good: bool,
    /// When it began.
    at: Timestamp,
}

fn is_of_directory(reply: &FopReply) -> bool {
    reply.attr.as_ref().is_some_and(|attr| attr.kind == Kind::Directory)
}

/// Flushes a brick for those who asked, with nothing locked meanwhile. The mark is in the log before, and said to be on
/// the disk after.
pub fn begin_flush(volume: &Volume, state: &mut State, set: SetId, asked: Option<Vec<Flusher>>) {
    let (at, Some(asked)) = (state.now(), asked) else { return };
    let Some(engine) = state.replicated(set) else { return };
    let (flusher, applied) = (engine.disk().flusher(), engine.applied);
    let Some(replica) = &mut engine.replica else { return };
    let (process, mark, sure) = (replica.process(), replica.member.journal().mark(), replica.flushed_for_sure());
    let barrier = asked.contains(&Flusher::Clock).then(|| replica.overwrites.begin_barrier());
    replica.flushing_since_ms = Some(replica.now_ms());
    let is_good = !replica.is_to_be_made_good();
    let flushing = Flushing { set, process, asked, mark, sure, applied, barrier, is_good, at };
    let me = volume.clone();
    state.world.run_blocking(Box::new(move || {
        let flushed = flusher();
        end_flush(&me, flushing, flushed);
    }));
}

fn end_flush(volume: &Volume, flushing: Flushing, flushed: Result<(), Errno>) {
    let Flushing { set, process, asked, mark, sure, applied, barrier, is_good, at } = flushing;
    let mut state = volume.lock();
    let Some(engine) = state.replicated(set) else { return };
    if engine.replica.as_ref().map(|replica| replica.process()) != Some(process) {
        // Of a brick that was here before.
        return;
    }
    // The kernel says it once: what a later flush says of the same pages is nothing (R8).
    let flushed = if engine.failed.is_some() { Err(Errno::EIO) } else { flushed };
    let overwritten = engine.replica.as_mut().and_then(|replica| replica.overwrites.end_flush(barrier));
    let noted = flushed
        .and_then(|()| overwritten.map_or(Ok(()), |written_over| engine.note(mark, written_over)))
        .and_then(|()| engine.note_at(at, mark, Note::Flushed(mark)));
    match noted {
        Ok(()) => engine.flushed = engine.flushed.max(applied),
        Err(error) => fail_flush(engine, error),
    }
    let mut next = None;
    if let Some(replica) = &mut engine.replica {
        let now_ms = replica.now_ms();
        replica.flushing_since_ms = None;
        next = replica.flushes.end();
        if noted.is_ok() {
            replica.note_barrier(at, mark, sure);
            if is_good {
                replica.torn.end();
            }
            // The others trim by it what they know for this member (PROTOCOL 19).
            asked.iter().for_each(|asked| replica.member.flushed(now_ms, *asked, sure));
            if barrier.is_some() {
                replica.member.tell_flushed();
            }
        }
    }
    begin_flush(volume, &mut state, set, next);
    driver::drive(volume, &mut state, set);
    if noted.is_ok() && asked.contains(&Flusher::Clock) {
        store_index(volume, state, set);
    }
}

/// Syncs objects of a brick for those who asked, also while it is being flushed.
pub fn begin_sync(volume: &Volume, state: &mut State, set: SetId, begun: Option<Begun>) {
    let (Some((asked, objects)), Some(engine)) = (begun, state.replicated(set)) else { return };
    let process = engine.replica.as_ref().map(|replica| replica.process());
    // A member that is killed later is healed of what came after this, not of all since the last barrier.
    let mark = engine.replica.as_mut().and_then(|replica| replica.take_unnoted_mark());
    let noted = mark.map_or(Ok(()), |mark| engine.note(mark, Note::Mark(mark)));
    #[cfg(test)]
    let objects = if Mistake::SkipsSync.is_planted() { Vec::new() } else { objects };
    let (syncer, me) = (engine.store().syncer(&objects), volume.clone());
    state.world.run_blocking(Box::new(move || end_sync(&me, set, process, &asked, noted.and_then(|()| syncer()))));
}

fn end_sync(
    volume: &Volume,
    set: SetId,
    process: Option<(BrickId, u64, u64)>,
    asked: &[Flusher],
    synced: Result<(), Errno>,
) {
    let mut state = volume.lock();
    let Some(engine) = state.replicated(set) else { return };
    if engine.replica.as_ref().map(|replica| replica.process()) != process {
        return;
    }
    // As of a flush, which may have been the one to be told.
    let synced = if engine.failed.is_some() { Err(Errno::EIO) } else { synced };
    if let Err(error) = synced {
        fail_flush(engine, error);
    }
    let Some(replica) = &mut engine.replica else { return };
    let (now_ms, next) = (replica.now_ms(), replica.syncs.end());
    if synced.is_ok() {
        asked.iter().for_each(|asked| replica.member.synced(now_ms, *asked));
    }
    begin_sync(volume, &mut state, set, next);
    driver::drive(volume, &mut state, set);
}

/// Stores what is new of a change index, and lets others work meanwhile.
fn store_index(volume: &Volume, mut state: MutexGuard<'_, State>, set: SetId) {
    let Some(replica) = state.replica(set) else { return };
    let (index, part) = replica.index_to_store();
    let mut index = lock(&index);
    drop(state);
    let stored = index.store(&part);
    drop(index);
    if let Err(error) = stored {
        tracing::warn!("{error:#}");
        if let Some(replica) = volume.lock().replica(set) {
            replica.member.store_all_again();
        }
    }
}

/// A reply that goes when everything before it is on the disks, as `flush_sets` has asked for, and what the object needs
/// of sets that other nodes lead.
pub async fn flushed(volume: &Volume, own: SetId, flushing: Vec<FlushOfSet>, reply: FopReply) -> Ran {
    let is_directory = is_of_directory(&reply);
    let here = async {
        let mut is_flushed = true;
        for FlushOfSet { set, applied, done } in flushing {
            let is_done = match done {
                Some(done) => done.await.unwrap_or(false),
                None => true,
            };
            if is_done && let Some(replica) = volume.lock().replica(set) {
                replica.flushed_everywhere = replica.flushed_everywhere.max(applied);
            }
            is_flushed &= is_done;
        }
        is_flushed
    };
    let (is_flushed, elsewhere) = futures::join!(here, remote_flush::flush_elsewhere(volume, own, is_directory));
    elsewhere?;
    // A disk that failed a flush is asked no more: who leads next flushes what it has (R8).
    match volume.lock().replicated(own) {
        Some(engine) if engine.failed.is_some() => Err(engine.disk_failed("a flush", Errno::EIO).into()),
        Some(_) if is_flushed => Ok(reply),
        Some(_) | None => Err(Retry::Unconfirmed.into()),
    }
}

/// What the fsync of an object of a replicated set waits for: its sync, and a flush of the other sets that this node leads and
/// that have changed, for its names may be on any of them (PROTOCOL 35). A directory of a volume of several sets is on all of
/// them, and all are flushed.
pub fn flush_sets(volume: &Volume, own: SetId, object: Gfid, reply: &FopReply) -> Vec<FlushOfSet> {
    let mut state = volume.lock();
    let is_spread = is_of_directory(reply) && state.sets.len() > 1;
    let changed = |engine: &&mut SetEngine| {
        let replica = engine.replica.as_ref();
        replica.is_some_and(|replica| engine.id() == own || engine.applied != replica.flushed_everywhere)
    };
    let concerned: Vec<(SetId, u64)> =
        state.open_sets().filter(changed).map(|engine| (engine.id(), engine.applied)).collect();
    let mut flushes = Vec::new();
    for (set, applied) in concerned {
        let replica = state.replica(set);
        flushes.push(match set == own && !is_spread {
            true => FlushOfSet { set, applied: 0, done: replica.and_then(|replica| replica.sync(object)) },
            false => FlushOfSet { set, applied, done: replica.and_then(|replica| replica.flush()) },
        });
        driver::drive(volume, &mut state, set);
    }
    flushes
}

/// The disk has not taken what it was given: this member leaves (R8).
fn fail_flush(engine: &mut SetEngine, error: Errno) {
    if engine.failed.is_none() {
        engine.note_lost_pages();
    }
    engine.fail("a flush", error);
    if let Some(replica) = &mut engine.replica {
        replica.drop_replies();
        replica.member.fail();
    }
}
