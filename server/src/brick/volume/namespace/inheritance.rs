//! Inherited attributes: group, setgid bit, project and default ACL. The set that creates a child takes them from its copy
//! of the directory, so a change is acknowledged only when all copies have it (PROTOCOL 27).
//!
//! ```text
//! change at the home ─▶ pending ─▶ every other set applies it ─▶ acknowledged
//!                          ▲             │ a set does not answer
//!                          └─────────────┘ repeated by the client's retry, by each barrier, and from the log after a restart
//! ```
//! A copy ignores a message that is older than its state.

use crate::brick::records::effect::{CopyOf, Effect, Outcome, Step};
use crate::brick::records::handover::HandoverStep;
use crate::brick::records::meta::Position;
use crate::brick::set::{SetEngine, Stop};
use crate::brick::volume::peer::describe_copy;
use crate::brick::volume::{PeerCall, PeerReply, Ran, State, Volume};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use futures::future::join_all;
use std::collections::BTreeSet;

/// Name of the default ACL.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// So often a copy may say that it knows something newer, before the directory is left to the next barrier.
const TRIES_MAX: usize = 8;
/// Directories of a set of which others may not know, beyond which no further one is changed.
const UNTOLD_MAX: usize = 16_384;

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
            Some(copy) => return note_told(&mut volume.lock(), object, copy.position),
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
        && volume.lock().set(object.home)?.untold.contains(&object.gfid)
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
        inherit(state.set(set)?, now, &described.copy)?;
    }
    Ok(())
}

/// This set's copy of a directory, if it has one, takes over what children inherit.
pub fn inherit(engine: &mut SetEngine, time: Timestamp, copy: &CopyOf) -> Result<PeerReply, Stop> {
    let gfid = Gfid(copy.gfid);
    if !engine.store().has_dir(&gfid)? {
        // One that is on its way here may have been described before the change.
        engine.closings += 1;
        return Ok(PeerReply::Done);
    }
    if gfid == Gfid::ROOT && engine.transit().has_moves() && engine.store().meta(&gfid)?.home != copy.home {
        // The position of this copy is that of an earlier home of the root.
        let redirect = Step::Handover(HandoverStep::Redirect { gfid, home: copy.home });
        engine.commit(None, time, vec![redirect], Default::default())?;
    }
    let meta = engine.store().meta(&gfid)?;
    // A message that was late: what it says may have changed since.
    if meta.position > copy.position {
        return Ok(PeerReply::Busy);
    }
    if describe_copy(engine, &gfid, &meta)? != (CopyOf { home: engine.id, ..copy.clone() }) {
        engine.commit(None, time, vec![Step::Inherit { copy: copy.clone() }], Default::default())?;
    }
    Ok(PeerReply::Done)
}

/// Other sets may not know what an effect of this set's log has changed for children of directories.
pub fn note_untold_of(engine: &mut SetEngine, effect: &Effect) {
    for step in &effect.steps {
        let gfid = match step {
            Step::SetAttr { gfid, perm, gid, .. } if perm.is_some() || gid.is_some() => Gfid(*gfid),
            Step::Xattr { gfid, name, .. } if name == DEFAULT_ACL => Gfid(*gfid),
            _ => continue,
        };
        if engine.store().meta(&gfid).is_ok_and(|meta| meta.kind == Kind::Directory) {
            engine.untold.insert(gfid);
        }
    }
}

/// The other sets have to hear what children of this directory inherit.
pub fn note_untold(state: &mut State, object: ObjectRef) -> Result<(), Stop> {
    state.set(object.home)?.untold.insert(object.gfid);
    Ok(())
}

/// Before a change that children may inherit: too many that wait for a set that is away wait with their clients.
pub fn check_untold(state: &mut State, object: ObjectRef) -> Result<(), Stop> {
    let untold = &state.set(object.home)?.untold;
    if untold.len() < UNTOLD_MAX || untold.contains(&object.gfid) { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// A log was turned: what it said of changes that copies do not know is said again.
pub fn log_untold(state: &mut State, set: SetId) {
    let time = state.now();
    let Ok(engine) = state.set(set) else { return };
    for gfid in engine.untold.clone() {
        let Ok(attr) = engine.store().attr(&gfid) else { continue };
        let step = perm_of(gfid, Some(attr.perm));
        if let Err(error) = engine.commit(None, time, vec![step], Default::default()) {
            tracing::error!(%set, %gfid, "cannot log a pending change of inherited attributes, so a restart would lose it: {error}");
        }
    }
}

/// All sets know what was so at a position of the directory. Unless it has changed since: then they hear of that.
fn note_told(state: &mut State, object: ObjectRef, position: Position) -> Result<(), Stop> {
    let engine = state.set(object.home)?;
    if engine.store().meta(&object.gfid).is_ok_and(|meta| meta.position == position) {
        engine.untold.remove(&object.gfid);
    }
    Ok(())
}

fn all_untold(state: &mut State) -> Vec<ObjectRef> {
    let of = |engine: &mut SetEngine| {
        let home = engine.id;
        engine.untold.iter().map(|gfid| ObjectRef { gfid: *gfid, home }).collect::<Vec<_>>()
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
        engine.untold.remove(&object.gfid);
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

/// A change of the permission bits, or of nothing.
fn perm_of(gfid: Gfid, perm: Option<u32>) -> Step {
    Step::SetAttr { gfid: gfid.0, perm, uid: None, gid: None, size: None, atime: None, mtime: None }
}
