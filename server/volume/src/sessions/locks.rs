//! The lock operations. A client can lock only files that it has open, and its locks end with its lease.

use super::lock_table::{Asked, LockOwner, Wanted};
use super::{lock_terms, reclaims};
use crate::request::{Outcome, with_others};
use crate::stripes::fencing;
use crate::{Ask, State, Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_set::Stop;

/// A lock as a client asks for it.
#[derive(Clone, Copy)]
struct Asking {
    object: ObjectRef,
    owner: LockOwner,
    range: LockRange,
    kind: Option<LockKind>,
    pid: u32,
    waits: bool,
}

/// Runs an operation on locks; `None` if it is another one.
pub fn run_locks(volume: &Volume, ask: &Ask, fop: &Fop) -> Option<Outcome> {
    let (client, request) = (ask.asker.client, ask.asker.request);
    let (Fop::Lock { object, .. } | Fop::TestLock { object, .. } | Fop::CancelLock { object, .. }) = fop else {
        return None;
    };
    let is_open = volume.lock().clients.by_id.get(&client).is_some_and(|c| c.opens.contains_key(&object.gfid));
    if !is_open {
        return Some(Outcome::Reply(FopReply::failed(request, Errno::EBADF)));
    }
    let result = match *fop {
        Fop::Lock { object, owner, range, kind, pid, waits } => {
            let owner = LockOwner { client, number: owner };
            let asking = Asking { object, owner, range, kind, pid, waits };
            return Some(lock_file(volume, request, asking));
        }
        Fop::TestLock { object, owner, range, kind } => {
            let wanted = Wanted { owner: LockOwner { client, number: owner }, range, kind, pid: 0 };
            match volume.lock().locks.with(|locks| (locks.in_the_way(&object.gfid, &wanted), locks.is_grace())) {
                // The holder may not have reclaimed its lock yet.
                (None, true) => Stop::UNAVAILABLE.reply(request),
                (in_the_way, _) => FopReply { result: Ok(Answer::InTheWay(in_the_way)), ..done(request) },
            }
        }
        Fop::CancelLock { object, request: cancelled } => {
            volume.lock().locks.with(|locks| locks.cancel(object.gfid, client, cancelled));
            done(request)
        }
        _ => return None,
    };
    Some(Outcome::Reply(result))
}

fn lock_file(volume: &Volume, request: u64, asking: Asking) -> Outcome {
    let state = &mut *volume.lock();
    let asked = match ask_for_lock(state, request, asking) {
        Asked::Now(result) if result.is_err() || are_former_holders_fenced(state, asking) => {
            return Outcome::Reply(locked(state, request, asking, result));
        }
        asked => asked,
    };
    let volume = volume.clone();
    Outcome::Waiting(Box::pin(async move {
        let mut result = match asked {
            Asked::Now(result) => result,
            // Without an answer the volume is stopped.
            Asked::Later(answer) => answer.await.unwrap_or(Err(Errno::EIO.into())),
        };
        if let (Ok(()), Some(kind)) = (result, asking.kind) {
            // The lock stays in the table. Only after `Retry` does a client count on that, and unlock if it gives up.
            result = fence_former_holders(&volume, asking, kind).await.map_err(|error| {
                tracing::debug!(gfid = %asking.object.gfid, "a lock cannot be granted yet: {error}");
                Stop::UNAVAILABLE
            });
        }
        locked(&mut volume.lock(), request, asking, result)
    }))
}

/// Whether clients that have lost this lock can neither reclaim it nor complete a change under it.
fn are_former_holders_fenced(state: &mut State, Asking { object, kind, .. }: Asking) -> bool {
    kind.is_none_or(|kind| lock_terms::is_synced(state, object.home, kind) && fencing::is_fenced(state, object))
}

async fn fence_former_holders(volume: &Volume, asking: Asking, kind: LockKind) -> Result<(), Stop> {
    let Asking { object, owner, range, .. } = asking;
    if !are_former_holders_fenced(&mut volume.lock(), asking) {
        lock_terms::sync(volume, object.home, kind).await?;
        Box::pin(fencing::fence(volume, object)).await?;
    }
    // The owner's later unlock may have been answered meanwhile.
    let is_held = volume.lock().locks.with(|table| table.holds(&object.gfid, owner, range, kind));
    if is_held { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

fn ask_for_lock(state: &mut State, request: u64, asking: Asking) -> Asked {
    let Asking { object, owner, range, kind, pid, waits } = asking;
    if state.map.has_moves() && state.set(object.home).is_ok_and(|engine| engine.transit().is_sealed(&object.gfid)) {
        return Asked::Now(Err(Stop::UNAVAILABLE));
    }
    let is_read_only = state.map.sets.get(usize::from(object.home.0)).is_some_and(|set| set.is_read_only());
    if is_read_only && kind.is_some_and(|kind| !lock_terms::is_synced(state, object.home, kind)) {
        // It has to wait outside the table, where it would block the readers.
        return Asked::Now(Err(Stop::UNAVAILABLE));
    }
    state.clients.note_lock_request(owner.client, object.home);
    let Some(kind) = kind else {
        return Asked::Now(state.locks.with(|locks| locks.unlock(object.gfid, owner, range)));
    };
    state.locks.ask(object.gfid, request, Wanted { owner, range, kind, pid }, waits)
}

/// The reply, with the file as it is now: who has got a lock sees all that was written before.
fn locked(state: &mut State, request: u64, asking: Asking, result: Result<(), Stop>) -> FopReply {
    match result {
        Ok(()) => {
            let Asking { object, owner, range, kind, .. } = asking;
            let proof = kind.and_then(|_| reclaims::prove(state, object, owner, range));
            let result = Ok(proof.map_or(Answer::Done, |proof| Answer::Data(proof.encode())));
            let attr = state.attr_at_home(object).ok();
            with_others(state, owner.client, FopReply { result, attr, ..done(request) })
        }
        Err(errno) => errno.reply(request),
    }
}

/// Whether clients may still announce locks that they had before the start. Those whose time is over are first
/// forgotten on the bricks.
pub fn look_at_grace(state: &mut State) {
    state.locks.with(|locks| locks.set_grace(state.clients.is_lock_grace() || !state.clients.ended.is_empty()));
    // What is removed meanwhile may be open and is kept; it is looked at again after that.
    state.are_orphans_swept &= !state.clients.is_grace();
}
