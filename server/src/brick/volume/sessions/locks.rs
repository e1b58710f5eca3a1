//! The lock operations. A client can lock only files that it has open, and its locks end with its lease.

use super::lock_table::{Asked, LockOwner, Wanted};
use super::reclaims;
use crate::brick::set::Stop;
use crate::brick::volume::data::file_io;
use crate::brick::volume::pipeline::Outcome;
use crate::brick::volume::{Ask, State, Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::locks::{LockKind, LockRange};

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
            let in_the_way = volume.lock().locks.with(|locks| locks.in_the_way(&object.gfid, &wanted));
            FopReply { result: Ok(Answer::InTheWay(in_the_way)), ..done(request) }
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
    let asked = ask_for_lock(&mut volume.lock(), request, asking);
    match asked {
        Asked::Now(result) => Outcome::Reply(locked(&mut volume.lock(), request, asking, result)),
        Asked::Later(answer) => {
            let me = volume.clone();
            Outcome::Waiting(Box::pin(async move {
                // Without an answer the volume is stopped.
                let result = answer.await.unwrap_or(Err(Errno::EIO.into()));
                locked(&mut me.lock(), request, asking, result)
            }))
        }
    }
}

fn ask_for_lock(state: &mut State, request: u64, asking: Asking) -> Asked {
    let Asking { object, owner, range, kind, pid, waits } = asking;
    if state.map.has_moves() && state.set(object.home).is_ok_and(|engine| engine.transit().is_sealed(&object.gfid)) {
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
            file_io::with_others(state, owner.client, FopReply { result, attr, ..done(request) })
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
