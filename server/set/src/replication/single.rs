//! Flushes sets that have a single brick, without holding the shard's lock. Sets on one file system share a flush.

use super::durability::{Fsync, Pending};
use super::replies::Confirmation;
use super::shard::{Shard, ShardState};
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use brickfs_records::meta::Position;
use brickfs_store::files::Flush;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// The last periodic flush of a brick.
#[derive(Default)]
pub(super) struct PeriodicFlush {
    /// The end of the log when it began. Every change is logged, writes too.
    log_end: Option<Position>,
    is_running: bool,
}

/// The flush of one file system.
struct DeviceFlush {
    work: Flush,
    /// Its sets, each with the number of effects that the flush covers.
    covered: Vec<(SetId, u64)>,
}

impl DeviceFlush {
    fn of(engine: &SetEngine) -> DeviceFlush {
        DeviceFlush { work: engine.store.flusher(), covered: vec![(engine.id, engine.replication.applied)] }
    }

    fn add(by_device: &mut BTreeMap<u64, DeviceFlush>, engine: &SetEngine) {
        let cover = |flush: &mut DeviceFlush| flush.covered.push((engine.id, engine.replication.applied));
        by_device.entry(engine.store.device()).and_modify(cover).or_insert_with(|| DeviceFlush::of(engine));
    }

    fn run(self, shard: &impl Shard) -> Result<(), Stop> {
        let flushed = (self.work)();
        let (mut state, mut result) = (shard.lock(), flushed.map_err(Stop::from));
        for (set, applied) in self.covered {
            result = result.and(state.set(set).and_then(|engine| end_flush(engine, applied, flushed)));
        }
        result
    }
}

fn end_flush(engine: &mut SetEngine, applied: u64, flushed: Result<(), Errno>) -> Result<(), Stop> {
    flushed.inspect_err(|error| engine.fail("a flush of the brick's file system", *error))?;
    engine.replication.flushed = engine.replication.flushed.max(applied);
    Ok(())
}

fn run_sync(shard: &impl Shard, set: SetId, sync: Flush) -> Result<(), Stop> {
    Ok(sync().inspect_err(|error| shard.lock().brick(set).into_iter().for_each(|engine| engine.fail_flush(*error)))?)
}

pub(super) fn flush_set(shard: &impl Shard, engine: &SetEngine) -> Pending {
    let (shard, flush) = (shard.clone(), DeviceFlush::of(engine));
    Pending::Blocking(Box::new(move || flush.run(&shard)))
}

pub(super) fn sync_object(shard: &impl Shard, engine: &mut SetEngine, object: ObjectRef) -> Confirmation {
    let (sync, (sender, receiver)) = (engine.store.syncer(&[object.gfid]), oneshot::channel());
    shard.run_blocking(move |shard| sender.send(run_sync(shard, object.home, sync).is_ok()).unwrap_or(()));
    Confirmation(Some(receiver))
}

pub(super) fn fsync<S: Shard>(shard: &S, state: &mut S::State, fsync: Fsync, needs_log: bool) -> Result<Pending, Stop> {
    let ObjectRef { gfid, home } = fsync.object;
    let engine = state.set(home)?;
    engine.check_disk_or(Errno::EIO)?;
    let (own_device, commits_all) = (engine.store.device(), engine.store.fsync_commits_all_names());
    let mut sync = engine.store.fsyncer(&gfid, fsync.data_only)?;
    // The sets with unsynced names, each with its number of effects. One commit serves all on a file system.
    let mut changed = BTreeMap::<u64, Vec<(SetId, u64)>>::new();
    for engine in state.bricks().filter(|engine| engine.replication.applied != engine.replication.flushed) {
        // A name above the file may be among what its disk has lost.
        engine.check_disk_or(Errno::EIO)?;
        // The file's own fsync would not do even with a journal: it commits nothing if the file is unchanged.
        if engine.replication.has_unsynced_names() {
            changed.entry(engine.store.device()).or_default().push((engine.id, engine.replication.applied));
        }
    }
    let store = &mut state.set(home)?.store;
    if changed.contains_key(&own_device) || (needs_log && commits_all) {
        sync = store.syncer(&[gfid]);
    } else if needs_log {
        let (sync_file, sync_log) = (sync, store.log_flusher());
        sync = Box::new(move || sync_file().and_then(|()| sync_log()));
    }
    let mut syncs = Vec::new();
    for (set, _) in changed.iter().filter(|(device, _)| **device != own_device).filter_map(|(_, sets)| sets.first()) {
        syncs.push((*set, state.set(*set)?.store.syncer(&[])));
    }
    syncs.push((home, sync));
    let shard = shard.clone();
    Ok(Pending::Blocking(Box::new(move || {
        syncs.into_iter().try_for_each(|(set, sync)| run_sync(&shard, set, sync))?;
        for (set, applied) in changed.into_values().flatten() {
            shard.lock().set(set)?.replication.note_names_synced(applied);
        }
        Ok(())
    })))
}

/// Starts a flush of each file system on which a set has changed. One that hangs keeps one thread and delays no other.
pub(super) fn flush_changed(shard: &impl Shard) {
    let (mut state, mut flushes) = (shard.lock(), BTreeMap::new());
    let running = state.bricks().filter(|engine| engine.replication.periodic_flush.is_running);
    let busy: BTreeSet<u64> = running.map(|engine| engine.store.device()).collect();
    for engine in state.bricks().filter(|engine| engine.replica().is_none() && !engine.has_failed()) {
        let log_end = Some(engine.position);
        if !busy.contains(&engine.store.device()) && engine.replication.periodic_flush.log_end != log_end {
            engine.replication.periodic_flush = PeriodicFlush { log_end, is_running: true };
            DeviceFlush::add(&mut flushes, engine);
        }
    }
    drop(state);
    for (device, flush) in flushes {
        shard.run_blocking(move |shard| {
            // The bricks have recorded a failure.
            flush.run(shard).ok();
            for engine in shard.lock().bricks().filter(|engine| engine.store.device() == device) {
                engine.replication.periodic_flush.is_running = false;
            }
        });
    }
}
