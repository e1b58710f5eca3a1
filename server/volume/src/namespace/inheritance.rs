//! Inherited attributes: group, setgid bit, project and default ACL. The set that creates a child takes them from its copy
//! of the directory, so a change is acknowledged only when all copies have it (PROTOCOL 27).
//!
//! ```text
//! change at the home ─▶ pending ─▶ every other set applies it ─▶ acknowledged
//!                          ▲             │ a set does not answer
//!                          └─────────────┘ repeated by the client's retry, by each barrier, and from the log after a restart
//! ```
//! A copy ignores a message that is older than its state.

use crate::{PeerCall, PeerReply, Ran, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{CopyOf, Outcome};
use brickfs_records::meta::Position;
use brickfs_set::directories::inherited;
use brickfs_set::directories::inherited::{describe_copy, perm_of};
use brickfs_set::{SetEngine, Stop};
use futures::future::join_all;
use std::collections::BTreeSet;

/// So often a copy may say that it knows something newer, before the directory is left to the next barrier.
const TRIES_MAX: usize = 8;

/// Tells all other sets, in parallel, what children of a directory inherit. One that cannot be told keeps none of the others from
/// hearing it.
pub async fn pass_on(volume: &Volume, object: ObjectRef) -> Result<(), Stop> {
    pass_on_except(volume, object, &mut BTreeSet::new()).await
}

/// As `pass_on`, but sets that are `away` are not asked; who turns out to be is added.
async fn pass_on_except(volume: &Volume, object: ObjectRef, away: &mut BTreeSet<SetId>) -> Result<(), Stop> {
    let map = volume.lock().map.clone();
    // A set that is being added has the root directory and no other.
    let sets = map.live_sets().map(|set| set.id).filter(|set| object.gfid == Gfid::ROOT || map.is_in_use(*set));
    let others: Vec<SetId> = sets.filter(|set| *set != object.home).collect();
    for _ in 0..TRIES_MAX {
        let mut newest = describe(&mut volume.lock(), object)?;
        let position = newest.as_ref().map(|copy| copy.position);
        let tell = |set: &SetId| {
            let (set, is_away, mut copy) = (*set, away.contains(set), newest.clone());
            async move {
                let heard =
                    if is_away { Err(Stop::UNAVAILABLE) } else { pass_on_to(volume, set, object, &mut copy).await };
                (set, heard, copy)
            }
        };
        let answers = join_all(others.iter().map(tell)).await;
        let mut told = Ok(());
        for (set, heard, copy) in answers {
            if matches!(heard, Err(Stop::Retry(_))) {
                away.insert(set);
            }
            if copy.as_ref().map(|copy| copy.position) != position {
                newest = copy;
            }
            told = told.and(heard);
        }
        told?;
        match newest {
            // Some have heard this, others what was before: all hear of it once more.
            Some(copy) if Some(copy.position) != position => {}
            Some(copy) => {
                return volume
                    .lock()
                    .set(object.home)
                    .map(|home| inherited::acknowledge(home, &object.gfid, copy.position));
            }
            None => return Ok(()),
        }
    }
    Err(Stop::UNAVAILABLE)
}

/// Tells one set, what is newest if it knows something newer than what was to be told.
async fn pass_on_to(volume: &Volume, set: SetId, object: ObjectRef, newest: &mut Option<CopyOf>) -> Result<(), Stop> {
    for _ in 0..TRIES_MAX {
        let Some(copy) = newest.clone() else { return Ok(()) };
        let position = copy.position;
        match volume.tell(object.home, set, PeerCall::Inherit { copy }).await? {
            PeerReply::Busy => *newest = describe_after(&mut volume.lock(), object, position)?,
            _ => return Ok(()),
        }
    }
    Err(Stop::UNAVAILABLE)
}

/// Answers a request that ran before. Not all sets may have heard of what it changed.
pub async fn answer_again(volume: &Volume, fop: &Fop, request: u64, outcome: &Outcome) -> Ran {
    if let Fop::SetAttr { object, .. } | Fop::SetXattr { object, .. } | Fop::RemoveXattr { object, .. } = fop
        && inherited::pending(volume.lock().set(object.home)?).contains(&object.gfid)
    {
        pass_on(volume, *object).await?;
    }
    Ok(volume.reply_again(request, outcome).await)
}

/// Tells again what could not be told.
pub async fn pass_on_untold(volume: &Volume) {
    let (mut away, mut left) = (BTreeSet::new(), None);
    let untold = all_untold(&mut volume.lock());
    let count = untold.len();
    for object in untold {
        if let Err(error) = pass_on_except(volume, object, &mut away).await {
            left.get_or_insert((object.gfid, error));
        }
    }
    if let Some((gfid, error)) = left {
        tracing::warn!(count, %gfid, "inherited attributes have not reached all copies of a directory yet: {error}");
    }
}

/// After a loss of power this set's copy of a directory may have lost what it had been told.
pub async fn ask_what_is_inherited(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<(), Stop> {
    if let PeerReply::Described(described) =
        volume.peer(dir.home, PeerCall::Describe { dir: dir.gfid, is_patient: false }).await?
    {
        let mut state = volume.lock();
        let now = state.now();
        // Where the home has lost more than this set, it tells when it is looked through itself.
        inherited::update_copy(state.set(set)?, now, &described.copy)?;
    }
    Ok(())
}

fn all_untold(state: &mut State) -> Vec<ObjectRef> {
    let of = |engine: &mut SetEngine| {
        let home = engine.id();
        inherited::pending(engine).iter().map(|gfid| ObjectRef { gfid: *gfid, home }).collect::<Vec<_>>()
    };
    state.open_sets().flat_map(of).collect()
}

/// What the other sets are to know of a directory; `None` if it is no directory or gone, and nobody inherits of it.
fn describe(state: &mut State, object: ObjectRef) -> Result<Option<CopyOf>, Stop> {
    let is_directory = match state.attr_at_home(object) {
        Ok(attr) => attr.kind == Kind::Directory,
        Err(Stop::Failed(Errno::ESTALE) | Stop::Failed(Errno::ENOENT)) => false,
        Err(error) => return Err(error),
    };
    let engine = state.set(object.home)?;
    if !is_directory {
        inherited::forget(engine, &object.gfid);
        return Ok(None);
    }
    let meta = engine.store().meta(&object.gfid)?;
    describe_copy(engine, &object.gfid, &meta).map(Some)
}

/// The same, when a copy knows of more than there was at `position`. If nothing has come since, a loss of power has
/// taken what it knows: an effect that changes nothing is newer than that.
fn describe_after(state: &mut State, object: ObjectRef, position: Position) -> Result<Option<CopyOf>, Stop> {
    let is_same = state.set(object.home)?.store().meta(&object.gfid).is_ok_and(|meta| meta.position == position);
    if is_same {
        let time = state.now();
        state.set(object.home)?.commit(None, time, vec![perm_of(object.gfid, None)], Default::default())?;
    }
    describe(state, object)
}
