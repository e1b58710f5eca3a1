//! Makes a set or an object durable on all in-sync bricks (PROTOCOL 35). `single` does the work for a single brick, and
//! `flush` for each replica of several.

use super::driver::{self, drive};
use super::replies::{self, Confirmation};
use super::shard::{Shard, ShardState};
use super::{Replica, Replicas as _, single};
use crate::{Retry, SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use futures::future::BoxFuture;
use std::collections::BTreeMap;

/// The rest of a flush. It takes the shard's lock.
#[must_use]
pub enum Pending {
    /// Work that waits for a disk, on a thread of the caller's choice.
    Blocking(Box<dyn FnOnce() -> Result<(), Stop> + Send>),
    /// The flush is running on other threads.
    Running(BoxFuture<'static, Result<(), Stop>>),
}

impl Pending {
    /// Waits for the end. It may block the calling thread.
    pub async fn finish(self) -> Result<(), Stop> {
        match self {
            Pending::Blocking(work) => work(),
            Pending::Running(end) => end.await,
        }
    }
}

/// A program's fsync, or its synchronous write.
#[derive(Clone, Copy)]
pub struct Fsync {
    /// The file or directory.
    pub object: ObjectRef,
    /// As for fdatasync(2).
    pub data_only: bool,
}

/// Starts a flush or a sync on all replicas. Nothing behind it leaves the set until it has begun, so it is driven at once.
fn begin<S: Shard>(shard: &S, state: &mut S::State, set: SetId, object: Option<ObjectRef>) -> Confirmation {
    let ask = |replica: &mut Replica| match object {
        Some(object) => replica.sync(object.gfid),
        None => replica.flush(),
    };
    let confirmation = Confirmation(state.replica(set).and_then(ask));
    drive(shard, state, set);
    confirmation
}

fn running(confirmation: Confirmation) -> Pending {
    Pending::Running(Box::pin(async { confirmation.given().await.then_some(()).ok_or(Stop::UNAVAILABLE) }))
}

/// Flushes a set that is led here.
pub fn flush_set(shard: &impl Shard, set: SetId) -> Result<Pending, Stop> {
    let state = &mut *shard.lock();
    let engine = state.set(set)?;
    Ok(match engine.replica() {
        Some(_) => running(begin(shard, state, set, None)),
        None => single::flush_set(shard, engine),
    })
}

/// Starts a flush of every brick that has changed. The kernel does not pass syncfs(2) to a mount, so programs that rely on
/// it would otherwise depend on the servers' write-back settings.
pub fn flush_changed(shard: &impl Shard) {
    driver::request_barriers(shard);
    single::flush_changed(shard);
}

/// Syncs one object of a set that is led here, without its names.
pub async fn sync_object(shard: &impl Shard, object: ObjectRef) -> Result<(), Stop> {
    let confirmation = {
        let state = &mut *shard.lock();
        let engine = state.set(object.home)?;
        engine.check_disk_or(Errno::EIO)?;
        match engine.replica() {
            Some(_) => begin(shard, state, object.home, Some(object)),
            None => single::sync_object(shard, engine, object),
        }
    };
    running(confirmation).finish().await
}

/// Every sync covers all names of its set. This object is on every brick, and has no data to wait for.
fn root_of(set: SetId) -> ObjectRef {
    ObjectRef { gfid: Gfid::ROOT, home: set }
}

/// Makes the names and attributes of a set that is led here durable, without the data of its files.
pub async fn sync_names(shard: &impl Shard, set: SetId) -> Result<(), Stop> {
    let (life, applied, unchanged) = {
        let state = &mut *shard.lock();
        let engine = state.set(set)?;
        // A former primary would know of no changes, so even that answer needs the lease.
        let unchanged = (!engine.replication.has_unsynced_names()).then(|| replies::confirm(engine));
        (engine.life(), engine.replication.applied, unchanged)
    };
    let synced = match unchanged {
        Some(confirmation) => running(confirmation).finish().await,
        None => sync_object(shard, root_of(set)).await,
    };
    let state = &mut *shard.lock();
    let engine = state.set(set)?;
    engine.check_disk_or(Errno::EIO)?;
    if synced.is_ok() && engine.life() == life {
        engine.replication.note_names_synced(applied);
    }
    synced
}

/// Syncs an object for a request to the set `own`. It also syncs the names of the changed sets that the shard leads, because
/// those above the object, and a directory's entries, may be on any of them. The caller sees to the `unflushed_homes` of other shards.
///
/// Replicas always sync their logs too, and a single brick if it `needs_log`. A directory that is synced already needs no commit.
pub fn fsync<S: Shard>(
    shard: &S,
    own: SetId,
    fsync: Fsync,
    needs_log: impl FnOnce(&S::State) -> bool,
) -> Result<Pending, Stop> {
    let state = &mut *shard.lock();
    if state.replica(own).is_none() {
        let needs_log = needs_log(state);
        return single::fsync(shard, state, fsync, needs_log);
    }
    // A former primary would find nothing to flush.
    let (engine, gfid) = (state.set(own)?, fsync.object.gfid);
    let is_directory = engine.store.meta(&gfid).is_ok_and(|meta| meta.kind == Kind::Directory);
    let is_synced = |engine: &SetEngine| is_directory && engine.replication.has_synced_directory(&gfid);
    // It would know of no changes either, so even that answer needs the lease. The confirmation covers no effect.
    let unchanged = is_synced(engine).then(|| SetSync {
        set: own,
        life: engine.life(),
        applied: 0,
        confirmation: replies::confirm(engine),
    });
    let concerned = state.bricks().filter_map(|engine| {
        let is_concerned = engine.replica()?.leads && (engine.id == own || engine.replication.has_unsynced_names());
        (is_concerned && !is_synced(engine)).then_some((engine.id, engine.life(), engine.replication.applied))
    });
    let syncs = concerned.collect::<Vec<_>>().into_iter().map(|(set, life, applied)| {
        let object = if set == own { fsync.object } else { root_of(set) };
        SetSync { set, life, applied, confirmation: begin(shard, state, set, Some(object)) }
    });
    Ok(Pending::Running(Box::pin(end_fsync(shard.clone(), own, syncs.chain(unchanged).collect()))))
}

/// One set's part of an fsync.
struct SetSync {
    set: SetId,
    life: u64,
    /// The number of effects that it covers.
    applied: u64,
    confirmation: Confirmation,
}

async fn end_fsync(shard: impl Shard, own: SetId, syncs: Vec<SetSync>) -> Result<(), Stop> {
    let mut is_flushed = true;
    for SetSync { set, life, applied, confirmation } in syncs {
        let is_done = confirmation.given().await;
        if is_done && let Some(engine) = shard.lock().brick(set).filter(|engine| engine.life() == life) {
            engine.replication.note_names_synced(applied);
        }
        is_flushed &= is_done;
    }
    match shard.lock().brick(own) {
        // The retry goes to the next primary, which flushes what it has (R8).
        Some(engine) if engine.has_failed() => Err(engine.disk_failed("a flush", Errno::EIO)),
        Some(_) if is_flushed => Ok(()),
        Some(_) | None => Err(Retry::Unconfirmed.into()),
    }
}

/// The sets whose directories were copied here since they were last flushed, each with a count of the copies. If they lost
/// power, a synced file would be left without its directory.
pub fn unflushed_homes(engine: &SetEngine) -> &BTreeMap<SetId, u64> {
    &engine.replication.unflushed_homes
}

/// Counts a new copy of a directory.
pub fn note_directory_copy(engine: &mut SetEngine, home: SetId) {
    *engine.replication.unflushed_homes.entry(home).or_default() += 1;
}

/// Notes the end of a flush of `home`, which began when it had this count.
pub fn note_home_flushed(engine: &mut SetEngine, home: SetId, count: u64) {
    engine.replication.unflushed_homes.retain(|set, copies| (*set, *copies) != (home, count));
}

/// Assumes that an earlier process or primary has copied directories of all sets.
pub fn expect_unflushed_homes(state: &mut impl ShardState) {
    let sets = (0..state.map().sets.len() as u16).map(SetId);
    for engine in state.bricks() {
        let own = engine.id;
        sets.clone().filter(|home| *home != own).for_each(|home| note_directory_copy(engine, home));
    }
}
