//! Serves a read on a backup (`docs/internals/leases.md`). The mount's lease shows that the version it names is current and
//! acknowledged, so the read waits for neither replicas nor recalls. Every obstacle sends the mount to the primary.

use super::admission::{Standing, check_session};
use crate::request::{Outcome, Request};
use crate::{State, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::leases::FileVersion;
use brickfs_set::replication::repair::read_or_mark;
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::replication::status;
use brickfs_set::{Retry, SetEngine, Stop};
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use bytes::Bytes;

type Wanted = (ObjectRef, FileVersion);

/// Reads a range of one version of a file. The access time is left to the primary.
pub fn serve(request: Request, wanted: Wanted, (offset, size): (u64, usize)) -> Outcome {
    let (number, gfid) = (request.number(), wanted.0.gfid);
    let mut state = request.volume.lock();
    let engine = match check_session(&mut state, &request) {
        Standing::New => brick_with(&mut state, wanted),
        Standing::SessionOver => return Outcome::SessionOver,
        Standing::Refused(_) | Standing::Repeated(_) | Standing::Running(_) => None,
    };
    let opened = engine.and_then(|engine| {
        let file = engine.store().open_file(&gfid).ok()?;
        let guard = engine.store().guard_plain(&gfid, offset..offset.saturating_add(size as u64)).ok()?;
        Some((file, guard, engine.disk().checksums().clone()))
    });
    let Some((file, guard, checksums)) = opened else { return Outcome::Reply(reply(number, None)) };
    if let Ok(Some(data)) = file.read_cached(offset, size) {
        return Outcome::Reply(reply(number, Some(data)));
    }
    let volume = request.volume.clone();
    Outcome::Waiting(Box::pin(async move {
        // This marks damage, which the brick then reports to the primary for repair.
        let read = volume.blocking(move || read_or_mark(&checksums, &*file, gfid, (offset, size))).await;
        let data = read.ok().and_then(|read| confirm(&mut volume.lock(), wanted, read));
        reply(number, data.filter(|_| guard.check().is_ok()))
    }))
}

/// Checks a read that ran without the lock, during which the file may have changed.
fn confirm(state: &mut State, wanted: Wanted, read: Result<Bytes, Errno>) -> Option<Bytes> {
    let engine = brick_with(state, wanted)?;
    if let Err(error) = read {
        engine.read_error().note(error);
        engine.disk_failed("a read", error);
    }
    read.ok()
}

/// The brick, if it has this version and can verify its data.
fn brick_with(state: &mut State, (file, version): Wanted) -> Option<&mut SetEngine> {
    let engine = state.brick(file.home)?;
    #[cfg(feature = "simulated")]
    if Mistake::BackupServesAnyVersion.is_planted() {
        return Some(engine);
    }
    let has_version = status::has_version(engine, file.gfid, version.mark)
        && engine.disk().checksums().is_on()
        && engine.store().attr(&file.gfid).is_ok_and(|attr| (attr.size, attr.mtime) == (version.size, version.mtime));
    has_version.then_some(engine)
}

fn reply(number: u64, data: Option<Bytes>) -> FopReply {
    match data {
        Some(data) => FopReply { result: Ok(Answer::Data(data)), ..done(number) },
        None => Stop::from(Retry::NotPrimary).reply(number),
    }
}
