//! fsync, synchronous writes and syncfs (PROTOCOL 35).
//!
//! An object's data and names are on its own set, and its claims can be restored from their transaction's record. But only
//! their homes make the directories above it durable, and the entries of a directory may be on any set. So an fsync also
//! syncs the names on the homes of the directories that its set has copied since their last sync. A new tree costs one remote
//! sync, and a file in an old tree costs none.

use crate::pipeline::{self, hold_until_replicated};
use crate::request::{Outcome, Progress, Ran, Request};
use crate::{BoxFuture, PeerCall, PeerReply, State, Volume, done};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_set::Stop;
use brickfs_set::replication::durability::{self, Fsync, Pending};
use futures::future::join_all;

/// Holds the reply to an fsync or a synchronous write until the object is durable.
pub fn hold_until_durable(request: &Request, object: ObjectRef, data_only: bool, reply: FopReply) -> Progress {
    let (volume, set) = (request.volume.clone(), request.set());
    let is_directory = reply.attr.as_ref().is_some_and(|attr| attr.kind == Kind::Directory);
    // After a power loss, only the log can show that another client's retry would overwrite the synced data.
    let needs_log = |state: &State| state.clients.others_may_retry(request.client, &object.gfid);
    // The sync follows the effect on the wire, so both take one round trip together.
    let pending = match durability::fsync(&volume, set, Fsync { object, data_only }, needs_log) {
        Ok(pending) => pending,
        // The move has flushed the file. A redirect would run the write a second time.
        Err(stop) if matches!(request.fop, Fop::Write { .. }) && has_moved(&volume.lock(), object, stop) => {
            return hold_until_replicated(request, Ok(reply));
        }
        Err(stop) => return hold_until_replicated(request, Err(stop)),
    };
    let held = hold_until_replicated(request, Ok(reply));
    then(pending, move |flushed| async move {
        let reply = pipeline::finish(&volume, held).await?;
        futures::try_join!(flushed, flush_elsewhere(&volume, set, is_directory)).map(|_| reply)
    })
}

fn has_moved(state: &State, object: ObjectRef, stop: Stop) -> bool {
    (stop == Errno::ESTALE && state.map.elastic.is_some()) || state.map.is_retired(object.home)
}

/// Continues a request with the result of a flush, on a thread that may wait for the disk if the flush needs one.
fn then<F>(pending: Pending, rest: impl FnOnce(BoxFuture<Result<(), Stop>>) -> F + Send + 'static) -> Progress
where
    F: Future<Output = Ran> + Send + 'static,
{
    match pending {
        Pending::Running(flushed) => Outcome::Waiting(Box::pin(rest(flushed))),
        Pending::Blocking(work) => Outcome::Later(Box::new(|| Box::pin(rest(Box::pin(std::future::ready(work())))))),
    }
}

/// One set's part of syncfs(2) on a mount.
pub fn sync_fs(volume: &Volume, request: u64, set: SetId) -> Progress {
    volume.shared.unsynced_tails.end_all(set);
    if volume.lock().map.is_retired(set) {
        // Its files were flushed when they moved.
        return Outcome::Reply(Ok(done(request)));
    }
    let (volume, pending) = match durability::flush_set(volume, set) {
        Ok(pending) => (volume.clone(), pending),
        Err(stop) => return Outcome::Reply(Err(stop)),
    };
    then(pending, move |flushed| async move {
        flushed.await?;
        // The kernel reports a write-back error once, so an earlier flush may have been the one to fail.
        if volume.lock().set(set)?.has_failed() { Err(Errno::EIO.into()) } else { Ok(done(request)) }
    })
}

/// Flushes the in-sync bricks of these sets, for `volume sync`. Returns the sets that failed. It may wait for a disk.
pub async fn flush_all(volume: &Volume, sets: &[SetId]) -> Vec<(SetId, Stop)> {
    let flush = |set: SetId| async move { Some((set, volume.peer(set, PeerCall::Barrier).await.err()?)) };
    join_all(sets.iter().copied().map(flush)).await.into_iter().flatten().collect()
}

/// Syncs the names on the sets of other shards on which an object of `set` depends; for a directory, on all of them.
async fn flush_elsewhere(volume: &Volume, set: SetId, is_directory: bool) -> Result<(), Stop> {
    let homes = unflushed_elsewhere(&mut volume.lock(), set, is_directory)?;
    let flush = |(home, count): (SetId, u64)| async move {
        let has_call = volume.world().cluster_version() >= CLUSTER_VERSION_0_4;
        match volume.peer(home, if has_call { PeerCall::SyncNames } else { PeerCall::Barrier }).await? {
            PeerReply::Done | PeerReply::DoneIn { .. } => {
                volume.lock().set(set).map(|it| durability::note_home_flushed(it, home, count))
            }
            _ => Err(Errno::EPROTO.into()),
        }
    };
    join_all(homes.into_iter().map(flush)).await.into_iter().collect()
}

fn unflushed_elsewhere(state: &mut State, set: SetId, is_directory: bool) -> Result<Vec<(SetId, u64)>, Stop> {
    // A released brick may have lost a name above the object, so it is asked too, and fails.
    let is_asked = |other: &SetId| {
        !state.is_here(*other) || state.sets.get(usize::from(other.0)).is_some_and(|slot| slot.is_released())
    };
    let elsewhere: Vec<SetId> = state.map.sets_in_use().filter(is_asked).collect();
    let unflushed = durability::unflushed_homes(state.set(set)?);
    let needed = elsewhere.into_iter().filter(|other| is_directory || unflushed.contains_key(other));
    Ok(needed.map(|other| (other, unflushed.get(&other).copied().unwrap_or(0))).collect())
}
