//! Truncates a large file in steps.
//!
//! ftruncate(2) frees pages and blocks before it returns, which takes seconds for gigabytes, and effects are applied
//! under the volume's lock. So the primary first shortens the file piece by piece, with one
//! effect for each, and then runs the client's request on the rest. Backups get the same small effects.
//!
//! The cost is that the truncation is not atomic: other mounts may see the sizes in between, and a crash may leave one of
//! them until the client repeats its request. The bytes below the current size are intact at all times.

use crate::namespace::attrs::check_owner;
use crate::{Ask, State, Volume, replication};
use brickfs_common::attr::{Kind, without_suidgid};
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_records::effect::Step;
use brickfs_set::Stop;
use brickfs_set::commit::Change;
use brickfs_store::BrickStore;
use std::time::Duration;
use tokio::time::Instant;

/// A turn ends after this time or this many steps. Steps are fast while the file is not in the page cache.
const TURN: Duration = Duration::from_millis(5);
const STEPS_PER_TURN: usize = 16;
/// Other requests have the thread for this long after each turn.
const PAUSE: Duration = Duration::from_millis(2);
/// Bounds the work if another client keeps extending the file.
const TURNS_MAX: usize = 65_536;

/// A request to truncate a file.
#[derive(Clone, Copy)]
pub struct Truncation {
    object: ObjectRef,
    size: u64,
    drops_suidgid: bool,
}

/// The truncation that a request asks for, if it is allowed and needs steps.
pub fn long_truncation(volume: &Volume, ask: &Ask, fop: &Fop) -> Option<Truncation> {
    let (object, size, drops_suidgid, needs_owner) = match fop {
        Fop::Open { object, truncate: true, .. } => (*object, 0, ask.uid != 0, false),
        Fop::SetAttr { object, set } => {
            (*object, set.size?, set.kill_suidgid, set.perm.is_some() || set.uid.is_some() || set.gid.is_some())
        }
        _ => return None,
    };
    let mut state = volume.lock();
    let attr = state.attr_at_home(object).ok()?;
    if attr.kind != Kind::File || (needs_owner && check_owner(ask, &attr).is_err()) {
        return None;
    }
    let truncation = Truncation { object, size, drops_suidgid };
    next_size(state.set(truncation.object.home).ok()?.store(), truncation).ok()?.map(|_| truncation)
}

/// Shortens the file until the request itself has little left to free. An error means that the request must not run.
pub async fn shrink(volume: &Volume, ask: &Ask, truncation: Truncation) -> Result<(), Stop> {
    let home = truncation.object.home;
    for _ in 0..TURNS_MAX {
        // If a step is refused, the request meets the same obstacle, and then waits or reports it.
        if shrink_for_a_turn(&mut volume.lock(), ask, truncation) != Ok(true) {
            break;
        }
        if !replication::driver::settle_reply(volume, home).await {
            return Err(Stop::UNAVAILABLE);
        }
        tokio::time::sleep(PAUSE).await;
        // A client whose lease has expired may have lost its lock on the file (PROTOCOL 16).
        if volume.lock().clients.by_id.get(&ask.asker.client).is_none_or(|client| client.session == 0) {
            return Err(Stop::UNAVAILABLE);
        }
    }
    Ok(())
}

fn next_size(store: &mut dyn BrickStore, Truncation { object, size, .. }: Truncation) -> Result<Option<u64>, Stop> {
    Ok(store.next_truncation(&object.gfid, size)?)
}

/// Commits some steps. Returns false if no more are needed.
fn shrink_for_a_turn(state: &mut State, ask: &Ask, truncation: Truncation) -> Result<bool, Stop> {
    let started = Instant::now();
    for _ in 0..STEPS_PER_TURN {
        if !shrink_once(state, ask, truncation)? {
            return Ok(false);
        }
        if started.elapsed() >= TURN {
            break;
        }
    }
    Ok(true)
}

/// Commits one step. Returns false if none was needed.
fn shrink_once(state: &mut State, ask: &Ask, truncation: Truncation) -> Result<bool, Stop> {
    let object = truncation.object;
    let Some(size) = next_size(state.set(truncation.object.home)?.store(), truncation)? else { return Ok(false) };
    let perm = without_suidgid(state.attr_at_home(object)?.perm).filter(|_| truncation.drops_suidgid);
    let (gfid, time) = (object.gfid.0, state.now());
    let step = Step::SetAttr { gfid, perm, uid: None, gid: None, size: Some(size), atime: None, mtime: Some(time) };
    state.commit_change(object.home, Change::preparing(ask.asker, time, vec![step]))?;
    Ok(true)
}
