//! fsync and synchronous writes on a set without replicas (PROTOCOL 35). The object is synced, and so are the file
//! systems and the remote sets on which its names depend. Replicated sets use `replication::flush`.

use super::{file_io, remote_flush};
use crate::brick::records::effect::Outcome as StoredResult;
use crate::brick::set::{Asker, Stop};
use crate::brick::store::files::Flush;
use crate::brick::volume::pipeline::{Outcome, Progress, Ran, from_reply};
use crate::brick::volume::{State, Volume, done};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{ObjectRef, WriteFlags};
use brickfs_common::ids::SetId;
use bytes::Bytes;

/// What has to be flushed on this node for one object.
struct FlushPlan {
    home: SetId,
    own: Flush,
    is_directory: bool,
    /// The file systems with unflushed effects that the object's own fsync does not cover.
    others: Vec<DeviceFlush>,
}

/// The flush of one file system.
struct DeviceFlush {
    device: u64,
    /// Its sets, each with the number of effects that the flush covers.
    covered: Vec<(SetId, u64)>,
    flush: Flush,
}

/// Makes an object durable.
pub fn fsync(volume: &Volume, request: u64, object: ObjectRef, data_only: bool) -> Progress {
    let plan = plan_flush(&mut volume.lock(), object, data_only);
    flush_then(volume, plan, async move { Ok(done(request)) })
}

/// A write that is answered when it is durable.
pub fn write_through(
    volume: &Volume,
    asker: Asker,
    object: ObjectRef,
    offset: u64,
    data: &Bytes,
    flags: WriteFlags,
) -> Progress {
    let mut state = volume.lock();
    match file_io::write(&mut state, asker, object, offset, data, flags) {
        Ok(reply) => flush_then(volume, plan_flush(&mut state, object, true), async { Ok(reply) }),
        Err(error) => Err(error).into(),
    }
}

/// Answers such a write that has run before, and may not have been flushed then.
pub fn write_through_again(volume: &Volume, request: u64, object: ObjectRef, result: StoredResult) -> Progress {
    let handle = volume.clone();
    let reply = async move { from_reply(handle.reply_again(request, &result).await) };
    let mut state = volume.lock();
    match plan_flush(&mut state, object, true) {
        // The file has moved, which flushed it. A redirect would run the write a second time.
        Err(error) if (error == Errno::ESTALE && state.map.elastic.is_some()) || state.map.is_retired(object.home) => {
            Outcome::Later(Box::new(|| Box::pin(reply)))
        }
        plan => flush_then(volume, plan, reply),
    }
}

/// Flushes the local disks, then the remote sets, and then computes the reply.
fn flush_then(
    volume: &Volume,
    plan: Result<FlushPlan, Stop>,
    reply: impl Future<Output = Ran> + Send + 'static,
) -> Progress {
    let (volume, plan) = match plan {
        Ok(plan) => (volume.clone(), plan),
        Err(error) => return Err(error).into(),
    };
    Outcome::Later(Box::new(move || {
        let (home, is_directory) = (plan.home, plan.is_directory);
        let flushed = flush_locally(&volume, plan);
        Box::pin(async move {
            flushed?;
            remote_flush::flush_elsewhere(&volume, home, is_directory).await?;
            reply.await
        })
    }))
}

fn flush_locally(volume: &Volume, plan: FlushPlan) -> Result<(), Stop> {
    for other in plan.others {
        let flushed = (other.flush)();
        let mut state = volume.lock();
        for (set, applied) in other.covered {
            let engine = state.set(set)?;
            match flushed {
                Ok(()) => engine.flushed = engine.flushed.max(applied),
                Err(error) => engine.fail("a flush of the brick's file system", error),
            }
        }
        flushed?;
    }
    Ok((plan.own)().inspect_err(|error| {
        if let Ok(engine) = volume.lock().set(plan.home) {
            engine.fail("a flush", *error);
        }
    })?)
}

fn plan_flush(state: &mut State, object: ObjectRef, data_only: bool) -> Result<FlushPlan, Stop> {
    let engine = state.set(object.home)?;
    if engine.failed.is_some() {
        return Err(Errno::EIO.into());
    }
    let (own_device, commits_all) = (engine.disk().device(), engine.disk().fsync_commits_all_names());
    let kind = engine.store().meta(&object.gfid)?.kind;
    let own = engine.store().fsyncer(&object.gfid, data_only)?;
    let mut others: Vec<DeviceFlush> = Vec::new();
    for engine in state.open_sets().filter(|engine| engine.applied != engine.flushed) {
        // A name above the file may be among what its disk has lost.
        if engine.failed.is_some() {
            return Err(Errno::EIO.into());
        }
        let (device, covered) = (engine.disk().device(), (engine.id(), engine.applied));
        match others.iter_mut().find(|other| other.device == device) {
            Some(other) => other.covered.push(covered),
            None if device == own_device && (commits_all || engine.id() == object.home) => {}
            None => {
                let flush = engine.disk().flusher();
                others.push(DeviceFlush { device, covered: vec![covered], flush });
            }
        }
    }
    Ok(FlushPlan { home: object.home, own, is_directory: kind == Kind::Directory, others })
}
