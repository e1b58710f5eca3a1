//! Rename with all its flags, within and between sets (N1-N5; PROTOCOL 5-7, 25, 26).
//!
//! The coordinator is the home of the object that moves; in an exchange that of the lower gfid, so that
//! two opposite exchanges agree on who decides.

use super::lookup::{Found, Seen};
use super::transaction::{ATTEMPTS_MAX, NotPrepared, Tx};
use super::{directories, lookup, transaction};
use crate::rebalance::calls::Call;
use crate::rebalance::owner::owner_of;
use crate::sessions::writeback;
use crate::{Ask, PeerCall, PeerReply, Ran, Volume, known};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef, RenameFlags};
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Effect, Item, NewObject, Old, Outcome, Place, Rest, Step};
use brickfs_set::transactions::{coordinator, outcome, participant, power_loss};
use brickfs_set::{Retry, Stop};
use brickfs_store::BrickStore;
use futures::future::join_all;
use std::collections::HashSet;

/// One of the two names of a rename.
#[derive(Clone)]
struct Side<'a> {
    parent: ObjectRef,
    name: &'a Name,
    place: Place,
    dentry_set: SetId,
}

/// A rename with what its names lead to.
struct Move<'a> {
    ask: &'a Ask,
    old: Side<'a>,
    new: Side<'a>,
    flags: RenameFlags,
    source: Found,
    target: Option<Found>,
    /// What is left at the old name, where one was asked for.
    whiteout: Option<NewObject>,
}

/// What came of an attempt.
enum Finished {
    /// Both names are the same file: nothing changes.
    Nothing,
    /// It is committed.
    Effect(Box<Effect>),
}

/// The item that holds a name.
pub fn name_item(place: Place, new: Option<Claim>) -> Item {
    Item::Name { place, new, old: Old::Absent }
}

fn claim_of(found: &Found) -> Claim {
    Claim { gfid: found.object.gfid.0, home: found.object.home }
}

impl Move<'_> {
    /// The coordinator's set.
    fn set(&self) -> SetId {
        match (&self.target, self.flags.exchange) {
            (Some(target), true) if target.object.gfid < self.source.object.gfid => target.object.home,
            _ => self.source.object.home,
        }
    }

    fn moves_dir(&self) -> bool {
        self.source.kind == Kind::Directory
    }

    fn moves_dir_back(&self) -> bool {
        self.flags.exchange && self.target.as_ref().is_some_and(|t| t.kind == Kind::Directory)
    }
}

pub async fn rename(
    volume: &Volume,
    ask: Ask,
    (parent, name): (ObjectRef, &Name),
    (new_parent, new_name): (ObjectRef, &Name),
    flags: RenameFlags,
) -> Ran {
    for (dir, name) in [(parent, name), (new_parent, new_name)] {
        if dir.gfid == Gfid::ROOT && name.is_reserved_in_root() {
            return Err(Errno::EPERM.into());
        }
    }
    for attempt in 0..ATTEMPTS_MAX {
        let source = lookup::find(volume, parent, name).await?;
        let mut it = Move {
            ask: &ask,
            old: side(volume, parent, name).await?,
            new: side(volume, new_parent, new_name).await?,
            flags,
            source,
            target: None,
            whiteout: None,
        };
        if flags.exchange {
            it.target = match lookup::see(volume, new_parent.gfid, new_name, true).await? {
                Seen::Found(found) => Some(found),
                Seen::Absent(_) => return Err(Errno::ENOENT.into()),
            };
        }
        if let Some(done) = rename_once(volume, &mut it, attempt).await? {
            return Ok(done);
        }
    }
    Err(Retry::Unavailable.into())
}

async fn side<'a>(volume: &Volume, parent: ObjectRef, name: &'a Name) -> Result<Side<'a>, Stop> {
    let dentry_set = owner_of(volume, parent.gfid, name).await?;
    Ok(Side { parent, name, place: Place::new(parent.gfid, name), dentry_set })
}

/// One attempt; `None`: others were in the way and are done now.
async fn rename_once(volume: &Volume, it: &mut Move<'_>, attempt: usize) -> Result<Option<FopReply>, Stop> {
    let set = it.set();
    lookup::check_asked(volume, it.ask, set)?;
    make_room(volume, it).await?;
    let mut tx = transaction::begin(volume, set, attempt)?;
    let crosses = it.old.parent.gfid != it.new.parent.gfid;
    let walks = crosses && (it.moves_dir() || it.moves_dir_back());
    if walks && let Err(error) = lock_renames(volume, &tx).await {
        // The lock may have been given and its answer lost.
        unlock_renames(volume, set, tx.id).await;
        transaction::abort(volume, tx).await;
        return Err(error);
    }
    let id = tx.id;
    let result = match rename_locked(volume, it, &mut tx, walks).await {
        Ok(Some(Finished::Effect(effect))) => {
            transaction::finish(volume, set, id).await;
            Ok(Some(Some(effect)))
        }
        Ok(Some(Finished::Nothing)) => {
            transaction::abort(volume, tx).await;
            Ok(Some(None))
        }
        Ok(None) => {
            transaction::abort(volume, tx).await;
            Ok(None)
        }
        Err(why) => transaction::abort_and_wait(volume, tx, why).await.map(|()| None),
    };
    if walks {
        unlock_renames(volume, set, id).await;
    }
    let Some(effect) = result? else { return Ok(None) };
    let mut fresh = Vec::new();
    if let Some(effect) = effect {
        fresh = directories::send_touches(volume, set, &effect).await;
        follow_moved(volume, it).await;
    }
    Ok(Some(reply_rename(volume, it, &fresh).await))
}

/// Takes the volume's lock on directory renames (PROTOCOL 25). It has an id of its own: the
/// transaction may hold other things on the same set.
pub async fn lock_renames(volume: &Volume, tx: &Tx) -> Result<(), Stop> {
    let id = rename_lock_id(tx.id);
    let root_home = {
        let mut state = volume.lock();
        coordinator::begin(state.set(tx.set)?, id);
        state.map.root_home
    };
    transaction::enlist(volume, tx, root_home);
    volume.peer(root_home, PeerCall::LockRenames { tx: id, coordinator: tx.set }).await.map(drop)
}

pub async fn unlock_renames(volume: &Volume, set: SetId, tx: TxId) {
    let id = rename_lock_id(tx);
    let root_home = {
        let mut state = volume.lock();
        if let Ok(engine) = state.set(set) {
            // A set never asks itself about a lock, so this must not depend on a call that can fail.
            coordinator::abort(engine, &id);
        }
        state.map.root_home
    };
    if root_home != set
        && let Err(error) = volume.tell(set, root_home, PeerCall::UnlockRenames { tx: id }).await
    {
        tracing::warn!("cannot release the directory rename lock: {error}; its holder will be asked");
    }
}

/// Brings the copies of moved directories to where their homes have them (PROTOCOL 26). Nothing
/// depends on it: a copy that stays behind is reached by its handle.
async fn follow_moved(volume: &Volume, it: &Move<'_>) {
    let mut moved = Vec::new();
    if it.moves_dir() {
        moved.push(it.source.object);
    }
    if it.moves_dir_back() {
        moved.extend(it.target.as_ref().map(|t| t.object));
    }
    for dir in moved {
        if let Err(error) = follow_dir(volume, dir).await {
            tracing::info!(dir = %dir.gfid, "cannot move the copies of a renamed directory: {error}");
        }
    }
}

async fn follow_dir(volume: &Volume, dir: ObjectRef) -> Result<(), Stop> {
    let PeerReply::Described(at) =
        volume.peer(dir.home, PeerCall::Describe { dir: dir.gfid, is_patient: false }).await?
    else {
        return Err(Errno::EPROTO.into());
    };
    let to = Place { parent: at.parent.gfid.0, name: at.name };
    let others: Vec<SetId> = volume.lock().map.sets_in_use().filter(|set| *set != dir.home).collect();
    let (to, at_parent, position) = (&to, at.parent, at.copy.position);
    let follow = |set: SetId| async move {
        let has_copy = match volume.lock().set(set) {
            Ok(engine) => engine.store().has_dir(&dir.gfid)?,
            Err(_) => false,
        };
        if has_copy {
            directories::ensure_dir(volume, set, at_parent).await?;
        }
        let (home, dir, to) = (dir.home, dir.gfid, to.clone());
        let has_moves = volume.lock().map.has_moves();
        let follow = match has_moves {
            true => PeerCall::Elastic(Box::new(Call::Follow { home, dir, to, position })),
            false => PeerCall::Follow { dir, to, position },
        };
        volume.peer(set, follow).await.map(drop)
    };
    join_all(others.into_iter().map(follow)).await.into_iter().collect()
}

async fn reply_rename(volume: &Volume, it: &Move<'_>, fresh: &[Attr]) -> FopReply {
    volume.reply_names(it.ask, Some(it.source.object), it.old.parent, Some(it.new.parent), fresh).await
}

/// The directories that the moved objects come into must be on the objects' homes, and the old one
/// where a whiteout will be.
async fn make_room(volume: &Volume, it: &Move<'_>) -> Result<(), Stop> {
    if !lookup::is_open_on(volume, it.source.object.home, it.new.parent)? {
        lookup::directory(volume, it.new.parent).await?;
    }
    directories::ensure_dir(volume, it.source.object.home, it.new.parent).await?;
    if let (Some(target), true) = (&it.target, it.flags.exchange) {
        directories::ensure_dir(volume, target.object.home, it.old.parent).await?;
    }
    Ok(())
}

/// Holds, checks, commits. `None`: a name changed meanwhile; start anew.
async fn rename_locked(
    volume: &Volume,
    it: &mut Move<'_>,
    tx: &mut Tx,
    walks: bool,
) -> Result<Option<Finished>, NotPrepared> {
    if it.flags.whiteout {
        it.whiteout = Some(choose_whiteout(volume, it, tx.set)?);
    }
    if !hold_both(volume, it, tx).await? {
        return Ok(None);
    }
    for found in [Some(&it.source), it.target.as_ref()].into_iter().flatten() {
        writeback::check_shared(volume, it.ask, found.object.gfid)?;
    }
    if walks {
        if it.moves_dir() && is_below(volume, it.new.parent, it.source.object.gfid).await? {
            return Err(Errno::EINVAL.into()); // N4
        }
        if let Some(target) = it.target.as_ref().filter(|_| it.moves_dir_back())
            && is_below(volume, it.old.parent, target.object.gfid).await?
        {
            return Err(Errno::EINVAL.into());
        }
    }
    check_target(it)?;
    if it.target.as_ref().is_some_and(|t| t.object.gfid == it.source.object.gfid) {
        return Ok(Some(Finished::Nothing));
    }
    if it.flags.exchange {
        prepare_exchange(volume, it, tx).await?;
    } else if let Some(target) = it.target.clone() {
        prepare_replacement(volume, it, tx, &target).await?;
    }
    if has_hidden(volume, it, tx.set)? {
        // A directory that its home has lost with the power lives on in copies, until these are found.
        lookup::directory(volume, it.new.parent).await?;
    }
    Ok(commit_rename(volume, it, tx)?.map(|effect| Finished::Effect(Box::new(effect))))
}

/// Whether the set has something at the new name that the name's own set knows nothing of.
fn has_hidden(volume: &Volume, it: &Move<'_>, set: SetId) -> Result<bool, Stop> {
    let there = volume.lock().set(set)?.native(&it.new.parent.gfid, it.new.name.as_bytes())?;
    let known = it.target.iter().chain([&it.source]).map(|found| found.object.gfid);
    Ok(there.is_some_and(|meta| known.into_iter().all(|gfid| gfid != meta.gfid)))
}

/// Holds both names; false if they are not (any more) what they were seen to be.
async fn hold_both(volume: &Volume, it: &mut Move<'_>, tx: &mut Tx) -> Result<bool, NotPrepared> {
    let source = claim_of(&it.source);
    let whiteout = it.whiteout.as_ref().map(|object| Claim { gfid: object.gfid, home: tx.set });
    let back = it.target.as_ref().filter(|_| it.flags.exchange).map(claim_of).or(whiteout);
    let claim_at = |claim: Option<Claim>, set: SetId| claim.filter(|claim| claim.home != set);
    let old_item = name_item(it.old.place.clone(), claim_at(back, it.old.dentry_set));
    let new_item = name_item(it.new.place.clone(), claim_at(Some(source), it.new.dentry_set));
    let mut names = vec![(it.old.dentry_set, old_item)];
    let is_same_name = it.old.place == it.new.place;
    if !is_same_name {
        names.push((it.new.dentry_set, new_item));
    }
    let olds = transaction::hold_names(volume, tx, names).await?;
    let is_source = match olds[0] {
        Old::Native(gfid, _) => gfid == source.gfid && it.source.claim.is_none(),
        Old::Claim(claim) => claim == source,
        Old::Absent => false,
    };
    if !is_source {
        return Ok(false);
    }
    if is_same_name {
        it.target = Some(it.source.clone());
        return Ok(true);
    }
    let target = target_of(volume, it, olds[1]).await?;
    if it.flags.exchange {
        let id = |found: &Option<Found>| found.as_ref().map(|f| f.object);
        return Ok(id(&target) == id(&it.target));
    }
    it.target = target;
    Ok(true)
}

/// What the held new name leads to.
async fn target_of(volume: &Volume, it: &Move<'_>, old: Old) -> Result<Option<Found>, Stop> {
    match old {
        Old::Absent => Ok(None),
        Old::Native(gfid, kind) => {
            let object = ObjectRef { gfid: Gfid(gfid), home: it.new.dentry_set };
            Ok(Some(Found { object, kind, claim: None, name_changes: 0, attr: None }))
        }
        Old::Claim(claim) => match lookup::confirm(volume, it.new.parent.gfid, it.new.name, claim, 0).await? {
            Seen::Found(found) => Ok(Some(found)),
            Seen::Absent(_) => Ok(None),
        },
    }
}

/// Whether `dir` is `ancestor` or lies below it, asked from home to home.
pub async fn is_below(volume: &Volume, dir: ObjectRef, ancestor: Gfid) -> Result<bool, Stop> {
    let (mut at, mut passed) = (dir, HashSet::new());
    while at.gfid != Gfid::ROOT {
        if !passed.insert(at.gfid) {
            // A loss of power has left a circle, until the bricks are looked through.
            return Err(Stop::UNAVAILABLE);
        }
        if at.gfid == ancestor {
            return Ok(true);
        }
        // The other half of an exchange may have been committed under the lock before this one, and not be done yet.
        match volume.peer(at.home, PeerCall::Describe { dir: at.gfid, is_patient: true }).await? {
            PeerReply::Described(described) => at = described.parent,
            _ => return Err(Errno::EPROTO.into()),
        }
    }
    Ok(ancestor == Gfid::ROOT)
}

/// The other half of an exchange, where it is homed elsewhere.
async fn prepare_exchange(volume: &Volume, it: &Move<'_>, tx: &mut Tx) -> Result<(), NotPrepared> {
    let Some(target) = &it.target else { return Err(Errno::ENOENT.into()) };
    let halves = [(&it.source, &it.old, &it.new), (target, &it.new, &it.old)];
    for (found, from, to) in halves {
        if found.object.home != tx.set {
            let (from, to) = (from.place.clone(), to.place.clone());
            let item = Item::Move { gfid: found.object.gfid.0, from, to };
            transaction::prepare(volume, tx, found.object.home, vec![item], false).await?;
        }
    }
    Ok(())
}

/// What the new name has had so far: an empty directory is closed everywhere, a file that is homed on
/// a third set will lose the name there.
async fn prepare_replacement(volume: &Volume, it: &Move<'_>, tx: &mut Tx, target: &Found) -> Result<(), NotPrepared> {
    let object = target.object;
    if target.kind == Kind::Directory {
        transaction::prepare(volume, tx, object.home, vec![Item::Close { gfid: object.gfid.0 }], false).await?;
        // A start that takes the commit back has to tell the home from the copies, for the claim.
        tx.put_first(object.home);
        return transaction::close_copies(volume, tx, object.gfid, object.home).await;
    }
    if object.home != tx.set && target.claim.is_some() {
        let item = Item::Drop { place: it.new.place.clone(), gfid: object.gfid.0 };
        transaction::prepare(volume, tx, object.home, vec![item], false).await?;
    }
    Ok(())
}

/// `None`: the directory that the object moves into is being closed here, or an object has lost its name.
fn commit_rename(volume: &Volume, it: &Move<'_>, tx: &Tx) -> Result<Option<Effect>, NotPrepared> {
    let mut state = volume.lock();
    let context = state.peer_context();
    let mut steps = Vec::with_capacity(6);
    let mut changes = Vec::with_capacity(4);
    let is_dir = |found: Option<&Found>| i32::from(found.is_some_and(|f| f.kind == Kind::Directory));
    let engine = state.set(tx.set)?;
    for dir in [&it.new.parent.gfid, &it.old.parent.gfid] {
        if let Err(closing) = engine.takes_entries(dir)?
            && closing != tx.id
        {
            return Ok(None);
        }
    }
    let back = it.target.as_ref().filter(|_| it.flags.exchange);
    for (place, comes) in [(&it.new.place, Some(&it.source)), (&it.old.place, back)] {
        if let Some(gfid) = participant::awaited_at(engine, &tx.id, place, comes.map(|found| found.object.gfid)) {
            let item = Item::Drop { place: place.clone(), gfid };
            return Err(NotPrepared::Busy(tx.set, vec![item]));
        }
    }
    let target = it.target.as_ref();
    let own: Vec<_> = target.map(|target| target.object.gfid).into_iter().chain([it.source.object.gfid]).collect();
    for place in [&it.new.place, &it.old.place] {
        power_loss::check_way(engine, place, &own)?;
    }
    if !bear_their_names(engine.store(), it, tx.set)? {
        return Ok(None);
    }
    // Before the change of the object, by whose record a restart knows whether any of this is missing.
    steps.extend(tx.own_claims());
    if let (Some(target), true) = (target, it.flags.exchange) {
        let (one, two) = (&it.source, target);
        steps.push(exchange_step(tx, it, one, two));
        for (found, from, to) in [(one, &it.old, &it.new), (two, &it.new, &it.old)] {
            if found.object.home == tx.set {
                let count = is_dir(Some(found));
                changes.extend([(from.parent.gfid, -count), (to.parent.gfid, count)]);
            }
        }
    } else {
        let home_target = target.filter(|t| t.object.home == tx.set);
        let replaced = match home_target {
            Some(t) if t.kind == Kind::Directory => Some((t.object.gfid.0, Rest::Gone)),
            Some(t) => Some((t.object.gfid.0, outcome::rest_without(engine, &context, &t.object.gfid)?)),
            None => None,
        };
        let gfid = it.source.object.gfid;
        steps.push(Step::Move { gfid: gfid.0, from: it.old.place.clone(), to: it.new.place.clone(), replaced });
        changes.extend([
            (it.old.parent.gfid, -is_dir(Some(&it.source))),
            (it.new.parent.gfid, is_dir(Some(&it.source)) - is_dir(home_target)),
        ]);
    }
    // This set's copy of a directory that is replaced at its home.
    let replaced_copy = target.filter(|t| !it.flags.exchange && t.kind == Kind::Directory && t.object.home != tx.set);
    steps.extend(replaced_copy.map(|t| Step::RemoveDir { gfid: t.object.gfid.0 }));
    if let Some(object) = it.whiteout.clone() {
        steps.push(Step::Make { place: it.old.place.clone(), object });
    }
    steps.extend(engine.touch_steps(&changes)?);
    let outcome = Outcome {
        object: known(it.source.object),
        parent: known(it.old.parent),
        new_parent: known(it.new.parent),
        ..Outcome::default()
    };
    Ok(Some(transaction::commit_tx(&mut state, tx, it.ask.asker, context.now, steps, outcome)?))
}

/// Whether those of the objects that are homed on a set are still where they were seen, and have a directory to go to.
/// An unlink is its home's affair alone, and goes on although the name is held elsewhere by now.
fn bear_their_names(store: &mut dyn BrickStore, it: &Move<'_>, set: SetId) -> Result<bool, Stop> {
    if it.source.object.home == set && !store.has_dir(&it.new.parent.gfid)? {
        return Ok(false);
    }
    for (found, side) in [(Some(&it.source), &it.old), (it.target.as_ref(), &it.new)] {
        if let Some(found) = found.filter(|found| found.object.home == set)
            && !store.bears(&found.object.gfid, &side.parent.gfid, side.name.as_bytes())?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The lock on directory renames that a transaction takes.
fn rename_lock_id(tx: TxId) -> TxId {
    TxId(tx.0.map(|byte| !byte))
}

/// Whether the flags and what is at the new name go together.
fn check_target(it: &Move<'_>) -> Result<(), Stop> {
    let Some(target) = &it.target else { return Ok(()) };
    if it.flags.no_replace {
        return Err(Errno::EEXIST.into());
    }
    let is_same = target.object.gfid == it.source.object.gfid;
    match (it.moves_dir(), target.kind == Kind::Directory) {
        _ if is_same || it.flags.exchange => Ok(()),
        (true, false) => Err(Errno::ENOTDIR.into()),
        (false, true) => Err(Errno::EISDIR.into()),
        _ => Ok(()),
    }
}

/// What an exchange changes on the coordinator's set: both objects, or its own.
fn exchange_step(tx: &Tx, it: &Move<'_>, one: &Found, two: &Found) -> Step {
    let (old, new) = (it.old.place.clone(), it.new.place.clone());
    let (first, second) = (one.object.gfid.0, two.object.gfid.0);
    match (one.object.home == tx.set, two.object.home == tx.set) {
        (true, true) => Step::Exchange { first, from: old, second, to: new },
        (true, false) => Step::Move { gfid: first, from: old, to: new, replaced: None },
        (false, _) => Step::Move { gfid: second, from: new, to: old, replaced: None },
    }
}

/// The 0/0 character device that RENAME_WHITEOUT leaves; homed with the coordinator.
fn choose_whiteout(volume: &Volume, it: &Move<'_>, set: SetId) -> Result<NewObject, Stop> {
    let mut state = volume.lock();
    let engine = state.set(set)?;
    Ok(NewObject {
        gfid: engine.store().choose_gfid().0,
        kind: Kind::CharDevice,
        perm: 0,
        uid: it.ask.uid,
        gid: it.ask.gid,
        project: engine.store().meta(&it.old.parent.gfid)?.project,
        rdev: 0,
        target: Vec::new(),
        access_acl: None,
        default_acl: None,
    })
}
