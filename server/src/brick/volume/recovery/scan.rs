//! The recovery scan, which finds the effects of a power loss that no record describes (PROTOCOL 8, 19). Unflushed names and
//! files may be missing or may have reappeared, on each disk independently. After the scan every object has a name, every
//! name has its claim, every directory copy has a home, and subdirectory counts are right.
//!
//! It runs beside requests, and repairs one object at a time under the volume's lock with ordinary effects. An object that
//! a transaction holds is checked again in the next pass.

use super::outbox::may_pass;
use super::{lost_and_found, lost_copies, outbox, transactions};
use crate::brick::records::effect::{Claim, NOWHERE, Old, Place, Step, TouchedAt};
use crate::brick::records::meta::Meta;
use crate::brick::set::quotas::tags;
use crate::brick::set::transactions::{outcome, participant, power_loss};
use crate::brick::set::{Repair, SetEngine, Stop};
use crate::brick::volume::namespace::lookup::Seen;
use crate::brick::volume::namespace::{directories, inheritance, lookup};
use crate::brick::volume::rebalance::calls::Call;
use crate::brick::volume::rebalance::owner;
use crate::brick::volume::{PeerCall, PeerReply, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// What was mended may let other things be seen; this many times is looked.
const PASSES_MAX: usize = 6;
/// What is looked at again by itself because it was held; with more of them everything is.
const LEFT_MAX: usize = 4_096;

/// What looking through has come to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mended {
    /// Objects, names and counts that were mended.
    pub total: usize,
    /// The last pass saw all and found nothing more; otherwise it is to be looked again.
    pub is_done: bool,
}

/// What is looked at as one.
#[derive(Clone, Copy)]
enum Thing {
    Dir(Gfid),
    File(Gfid),
    /// Claims of names in a directory, which may be here or not.
    Claims(Gfid),
}

/// One look at everything.
struct Pass {
    /// All names have been looked at once, so that directories which moved have their handles.
    again: bool,
    /// Something could not be looked at, or not be mended.
    has_left: AtomicBool,
}

impl Pass {
    /// A transaction holds it, somebody changes it, or it could not be mended.
    fn leave(&self) -> usize {
        self.has_left.store(true, Ordering::Relaxed);
        0
    }

    /// What came of one object.
    fn count(&self, set: SetId, gfid: &Gfid, result: Result<usize, Stop>) -> usize {
        result.unwrap_or_else(|error| {
            tracing::warn!(%set, %gfid, "the recovery scan could not check or repair an object: {error}");
            self.leave()
        })
    }
}

/// Scans all sets that these shards lead, until there is nothing to repair.
pub async fn mend(shards: &[Volume]) -> Mended {
    let mut sets = Vec::new();
    for volume in shards {
        outbox::wait_until_settled(volume).await;
        // One that is not led here any more is not done.
        sets.push((volume, volume.lock().open_sets().map(|engine| engine.id()).collect()));
    }
    let mut mended = mend_shards(&sets).await;
    for (volume, sets) in sets {
        for set in sets {
            match lost_copies::correct_counts(volume, set).await {
                Ok(corrected) => mended.total += corrected,
                Err(error) => {
                    tracing::warn!(%set, "the recovery scan could not check the link counts on other sets: {error}");
                    mended.is_done = false;
                }
            }
        }
    }
    mended
}

/// Runs the recovery scan on these sets.
pub async fn mend_sets(volume: &Volume, sets: Vec<SetId>) -> Mended {
    mend_shards(&[(volume, sets)]).await
}

async fn mend_shards(shards: &[(&Volume, Vec<SetId>)]) -> Mended {
    let mut total = 0;
    for number in 0..PASSES_MAX {
        // What transactions parked is given back or let go first.
        for _ in 0..3 {
            for (volume, _) in shards {
                transactions::pass_barriers(volume).await;
            }
        }
        let pass = Pass { again: number > 0, has_left: AtomicBool::new(false) };
        let (mut mended, mut lefts, mut is_done) = (0, Vec::new(), true);
        for (volume, sets) in shards {
            let mut left = Vec::new();
            for set in sets {
                mended += mend_set(volume, *set, &pass, &mut left).await.unwrap_or_else(|error| {
                    tracing::warn!(%set, "the recovery scan of a brick failed: {error}");
                    is_done = false;
                    0
                });
            }
            lefts.push((*volume, left));
        }
        total += mended;
        if mended == 0 && pass.again {
            for (volume, left) in lefts {
                is_done = is_done && left.len() < LEFT_MAX && mend_left(volume, left).await;
            }
            return Mended { total, is_done };
        }
    }
    Mended { total, is_done: false }
}

/// What was held when everything else was right is looked at again by itself: somebody always changes something, and
/// what is changed meanwhile is theirs to get right. False: something was left or mended, so everything is looked at
/// again.
async fn mend_left(volume: &Volume, mut left: Vec<(SetId, Thing)>) -> bool {
    for _ in 0..PASSES_MAX {
        if left.is_empty() {
            return true;
        }
        for _ in 0..3 {
            transactions::pass_barriers(volume).await;
        }
        let pass = Pass { again: true, has_left: AtomicBool::new(false) };
        let mut still = Vec::new();
        for (set, thing) in left {
            if mend_thing(volume, set, thing, &pass, &mut still).await > 0 {
                return false;
            }
        }
        left = still;
    }
    left.is_empty()
}

async fn mend_set(volume: &Volume, set: SetId, pass: &Pass, left: &mut Vec<(SetId, Thing)>) -> Result<usize, Stop> {
    let mut mended = mend_thing(volume, set, Thing::Dir(Gfid::ROOT), pass, left).await;
    for first in 0..=u8::MAX {
        let handles = volume.lock().set(set)?.store().handles(first)?;
        for (gfid, is_dir) in handles {
            let thing = if is_dir { Thing::Dir(gfid) } else { Thing::File(gfid) };
            mended += mend_thing(volume, set, thing, pass, left).await;
        }
    }
    let claimed = volume.lock().set(set)?.store().claim_parents()?;
    for dir in claimed {
        mended += mend_thing(volume, set, Thing::Claims(dir), pass, left).await;
    }
    Ok(mended)
}

async fn mend_thing(volume: &Volume, set: SetId, thing: Thing, pass: &Pass, left: &mut Vec<(SetId, Thing)>) -> usize {
    let (gfid, result) = match thing {
        Thing::Dir(gfid) => (gfid, mend_dir(volume, set, gfid, pass).await),
        Thing::File(gfid) => (gfid, mend_file(volume, set, gfid, pass)),
        Thing::Claims(dir) => (dir, mend_claims(volume, set, dir, pass).await),
    };
    let mended = pass.count(set, &gfid, result);
    if pass.has_left.swap(false, Ordering::Relaxed) && left.len() < LEFT_MAX {
        left.push((set, thing));
    }
    mended
}

/// Repairs what a set that is not scanned has of a directory which its home has lost.
pub async fn mend_lost_dir(volume: &Volume, set: SetId, dir: Gfid) {
    let pass = Pass { again: true, has_left: AtomicBool::new(false) };
    pass.count(set, &dir, mend_dead_copy(volume, set, dir, &pass).await);
}

/// Claims in a directory that no set knows go.
async fn mend_claims(volume: &Volume, set: SetId, dir: Gfid, pass: &Pass) -> Result<usize, Stop> {
    if dir == Gfid::ROOT || volume.lock().set(set)?.store().has_dir(&dir)? {
        return Ok(0);
    }
    let all: Vec<SetId> = volume.lock().set_ids().collect();
    for other in all {
        if let PeerReply::Attr(Some(attr)) = volume.peer(other, PeerCall::GetAttr { gfid: dir }).await?
            && (attr.home == other || volume.lock().map.is_moving())
        {
            return Ok(0);
        }
    }
    let mut state = volume.lock();
    let now = state.now();
    let engine = state.set(set)?;
    if !engine.held().holders_in(&dir).is_empty() || engine.held().concerns(&dir) {
        return Ok(pass.leave());
    }
    if engine.store().has_dir(&dir)? || !engine.store().has_claims(&dir)? {
        return Ok(0);
    }
    engine.commit(None, now, vec![Step::RemoveDir { gfid: dir.0 }], Default::default())?;
    Ok(1)
}

/// A file without a name was being made, or removed.
fn mend_file(volume: &Volume, set: SetId, gfid: Gfid, pass: &Pass) -> Result<usize, Stop> {
    let mut state = volume.lock();
    let context = state.peer_context();
    let engine = state.set(set)?;
    if engine.held().concerns(&gfid) {
        return Ok(pass.leave());
    }
    if engine.disk().is_orphan(&gfid) {
        return Ok(0);
    }
    if engine.drop_unfinished(&gfid)? {
        tracing::info!(%set, %gfid, "removing a file whose creation was interrupted by a power loss");
        return Ok(1);
    }
    match engine.store().link_count(&gfid) {
        Ok(0) => {}
        Ok(_) | Err(Errno::ESTALE) => return Ok(0),
        Err(error) => return Err(error.into()),
    }
    let rest = outcome::rest_without(engine, &context, &gfid)?;
    let unlink = Step::Unlink { gfid: gfid.0, place: NOWHERE, rest };
    tracing::info!(%set, %gfid, "removing a file that a power loss left without a name");
    state.commit(set, None, context.now, vec![unlink], Default::default())?;
    // Where a parked link has lost its record the file stays, and is no more looked at for that.
    Ok(usize::from(state.set(set)?.store().meta(&gfid).is_err()))
}

async fn mend_dir(volume: &Volume, set: SetId, dir: Gfid, pass: &Pass) -> Result<usize, Stop> {
    let home = {
        let mut state = volume.lock();
        let engine = state.set(set)?;
        if engine.held().concerns(&dir) {
            return Ok(pass.leave());
        }
        if !engine.store().has_dir(&dir)? {
            if !pass.again || engine.disk().dir_place(&dir)?.is_none() {
                return Ok(0);
            }
            // A copy that was cut short while it was made. Whether names in it are still claimed the homes know.
            engine.repair(Repair::DanglingHandle(&dir))?;
            return Ok(1);
        }
        if dir == Gfid::ROOT { state.map.root_home } else { engine.store().meta(&dir)?.home }
    };
    if home != set && dir != Gfid::ROOT {
        match volume.peer(home, PeerCall::GetAttr { gfid: dir }).await? {
            PeerReply::Attr(Some(attr)) if attr.home == home => {
                inheritance::ask_what_is_inherited(volume, set, ObjectRef { gfid: dir, home }).await?;
            }
            // It has got another home since this copy was looked at.
            PeerReply::Attr(Some(_)) if volume.lock().map.has_moves() => return Ok(pass.leave()),
            // A handle on the way to it may be stale until all names have been looked at once.
            PeerReply::Attr(_) if !pass.again => return Ok(0),
            PeerReply::Attr(_) => return mend_dead_copy(volume, set, dir, pass).await,
            _ => return Err(Errno::EPROTO.into()),
        }
    }
    if home == set && !pass.again {
        // What its copies know the power may have taken here.
        inheritance::pass_on(volume, ObjectRef { gfid: dir, home }).await?;
    }
    let mut mended = 0;
    let names = volume.lock().set(set)?.store().names(&dir)?;
    for name in names {
        mended += pass.count(set, &dir, mend_name(volume, set, dir, name, pass).await);
    }
    mended += mend_count(volume, set, ObjectRef { gfid: dir, home }).await?;
    if home == set
        && pass.again
        && dir != Gfid::ROOT
        && lost_and_found::place_in_circle(volume, set, dir).await?.is_some()
    {
        mended += lost_and_found::break_circle(volume, set, dir).await?.map_or_else(|| pass.leave(), |()| 1);
    }
    Ok(mended)
}

/// The home does not know the directory: removed, then it was empty and what is in it here had been removed
/// or moved away before; or it has lost that the directory was made. What holds data has lost its place.
async fn mend_dead_copy(volume: &Volume, set: SetId, dir: Gfid, pass: &Pass) -> Result<usize, Stop> {
    let names = volume.lock().set(set)?.store().names(&dir)?;
    let mut mended = 0;
    for name in names {
        let found = volume.lock().set(set)?.native(&dir, &name)?;
        let Some(meta) = found else { continue };
        let name = Name::new(name)?;
        mended += displace(volume, set, Place::new(dir, &name), &meta, pass).await?;
        // No `rmdir` will delete the name's claim, and its set may not be scanned.
        let dentry_set = volume.lock().dentry_set(&dir, &name);
        if dentry_set != set {
            owner::withdraw(volume, dentry_set, (dir, &name), Claim { gfid: meta.gfid.0, home: set }).await?;
        }
    }
    let mut state = volume.lock();
    let now = state.now();
    let engine = state.set(set)?;
    if !engine.store().has_dir(&dir)? {
        return Ok(mended);
    }
    if engine.has_entries(&dir)? || engine.held().concerns(&dir) {
        pass.leave();
        return Ok(mended);
    }
    engine.commit(None, now, vec![Step::RemoveDir { gfid: dir.0 }], Default::default())?;
    Ok(mended + 1)
}

/// Takes away a name that leads nowhere. What would be lost with it is rescued, or else reported.
async fn displace(volume: &Volume, set: SetId, place: Place, meta: &Meta, pass: &Pass) -> Result<usize, Stop> {
    let is_worth_it = match meta.kind {
        Kind::Directory => may_have_entries(volume, set, &meta.gfid).await?,
        // Its name was given to another. It may have been removed before, or replaced; or renamed, of which this set was
        // the only one to know, and then nobody wanted it gone.
        Kind::File => has_last_data(volume, set, &place, meta)?,
        _ => false,
    };
    let displaced = match is_worth_it {
        true => lost_and_found::rescue(volume, set, place.clone(), meta).await,
        false => drop_native(&mut volume.lock(), set, place.clone(), meta),
    };
    match displaced {
        Ok(Some(())) => Ok(1),
        Ok(None) => Ok(pass.leave()),
        // Another set does not answer now.
        Err(error) if may_pass(error) => Err(error),
        Err(error) => {
            let mut state = volume.lock();
            let store = state.set(set)?.store();
            let path = store.shown_path(&place.parent(), &place.name);
            let goal = if is_worth_it { " to lost+found" } else { "" };
            store.report_damage(format!(
                "{path}: {} has lost its parent directory and cannot be moved{goal}: {error}",
                meta.gfid
            ));
            Ok(pass.leave())
        }
    }
}

/// Whether a directory that is homed here has entries here, or another set has it, for entries of its own.
async fn may_have_entries(volume: &Volume, set: SetId, dir: &Gfid) -> Result<bool, Stop> {
    if volume.lock().set(set)?.has_entries(dir)? {
        return Ok(true);
    }
    let others: Vec<SetId> = volume.lock().set_ids().filter(|other| *other != set).collect();
    for other in others {
        if let PeerReply::HasDir { has_it: true, .. } = volume.peer(other, PeerCall::HasDir { dir: *dir }).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a file's data go with this name.
fn has_last_data(volume: &Volume, set: SetId, place: &Place, meta: &Meta) -> Result<bool, Stop> {
    let mut state = volume.lock();
    let engine = state.set(set)?;
    if matches!(engine.store().link_count(&meta.gfid), Err(Errno::ESTALE)) {
        engine.repair(Repair::FileHandle(&meta.gfid, &place.parent(), &place.name))?;
    }
    let store = engine.store();
    Ok(store.link_count(&meta.gfid)? < 2 && store.attr(&meta.gfid)?.size > 0)
}

/// Looks at what another set's loss of power has left here: only its own bricks are looked through. Beside the caller,
/// because names may be held; what cannot be asked now is looked at with the next barrier.
pub fn mend_strays(volume: &Volume) {
    let me = volume.for_background();
    let take = |engine: &mut SetEngine| (engine.id(), power_loss::take_strays(engine));
    let strays: Vec<(SetId, BTreeSet<Place>)> = volume.lock().open_sets().map(take).collect();
    let each = |(set, places): (SetId, BTreeSet<Place>)| places.into_iter().map(move |place| (set, place));
    let strays: Vec<(SetId, Place)> = strays.into_iter().flat_map(each).collect();
    if strays.is_empty() {
        return;
    }
    volume.world().spawn(Box::pin(async move {
        outbox::wait_until_settled(&me).await;
        for (set, place) in strays {
            let pass = Pass { again: true, has_left: AtomicBool::new(false) };
            let looked = mend_name(&me, set, place.parent(), place.name.clone(), &pass).await;
            let is_over = looked.is_ok() && !pass.has_left.into_inner();
            if !is_over && let Ok(engine) = me.lock().set(set) {
                power_loss::note_stray(engine, place);
            }
        }
    }));
}

/// An object that is homed here and named by another set needs that set's claim.
async fn mend_name(volume: &Volume, set: SetId, dir: Gfid, text: Vec<u8>, pass: &Pass) -> Result<usize, Stop> {
    let meta = {
        let mut state = volume.lock();
        let engine = state.set(set)?;
        let Some(meta) = engine.native(&dir, &text)? else { return Ok(0) };
        if meta.kind != Kind::Directory && matches!(engine.store().link_count(&meta.gfid), Err(Errno::ESTALE)) {
            tracing::info!(%set, gfid = %meta.gfid, "restoring a file's handle");
            engine.repair(Repair::FileHandle(&meta.gfid, &dir, &text))?;
        }
        if tags::note_entry(engine, &dir, &meta.gfid) {
            // The queue would not survive a restart, and the scan does.
            pass.leave();
        }
        meta
    };
    let name = Name::new(text)?;
    let place = Place::new(dir, &name);
    let dentry_set = volume.lock().dentry_set(&dir, &name);
    if dentry_set == set {
        return mend_claimed(volume, place, &name, &meta, pass).await;
    }
    let PeerReply::Name { old, .. } = volume.peer(dentry_set, PeerCall::Look { place: place.clone() }).await? else {
        return Err(Errno::EPROTO.into());
    };
    let own = Claim { gfid: meta.gfid.0, home: set };
    let is_hidden = match old {
        Old::Claim(claim) if claim == own => return Ok(0),
        Old::Claim(claim) => matches!(lookup::confirm(volume, dir, &name, claim, 0).await?, Seen::Found(_)),
        Old::Native(..) => true,
        Old::Absent => false,
    };
    {
        let mut state = volume.lock();
        let engine = state.set(set)?;
        if engine.held().concerns(&meta.gfid) {
            return Ok(pass.leave());
        }
        if !engine.store().bears(&meta.gfid, &dir, name.as_bytes())? {
            return Ok(0);
        }
    }
    if is_hidden {
        return displace(volume, set, place, &meta, pass).await;
    }
    tracing::info!(%set, gfid = %meta.gfid, "restoring a claim that a power loss removed");
    match volume.tell(set, dentry_set, PeerCall::Reclaim { place, old, claim: own }).await? {
        PeerReply::Done => Ok(1),
        _ => Ok(pass.leave()),
    }
}

/// A name of this set's own object that another one claims here: it is that one's if its home says so.
async fn mend_claimed(volume: &Volume, place: Place, name: &Name, meta: &Meta, pass: &Pass) -> Result<usize, Stop> {
    let set = volume.lock().dentry_set(&place.parent(), name);
    let Some(claim) = volume.lock().set(set)?.store().claim(&place.parent(), &place.name)? else { return Ok(0) };
    let is_hidden = matches!(lookup::confirm(volume, place.parent(), name, claim, 0).await?, Seen::Found(_));
    {
        let mut state = volume.lock();
        let now = state.now();
        let engine = state.set(set)?;
        let is_it = engine.store().claim(&place.parent(), &place.name)? == Some(claim);
        let is_held = engine.held().concerns(&meta.gfid) || engine.held().name_holder(&place).is_some();
        if is_held {
            return Ok(pass.leave());
        }
        if !is_it || !engine.store().bears(&meta.gfid, &place.parent(), &place.name)? {
            return Ok(0);
        }
        if !is_hidden {
            participant::drop_shadowed_claim(engine, now, place, claim)?;
            return Ok(1);
        }
    }
    displace(volume, set, place, meta, pass).await
}

/// Subdirectories are counted where they are homed, and told to the directory's home.
async fn mend_count(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<usize, Stop> {
    let (mut mended, spread) = {
        let mut state = volume.lock();
        let now = state.now();
        let engine = state.set(set)?;
        if !engine.store().has_dir(&dir.gfid)? {
            return Ok(0);
        }
        let mut count = 0;
        for name in engine.store().names(&dir.gfid)? {
            count += u32::from(engine.native(&dir.gfid, &name)?.is_some_and(|meta| meta.kind == Kind::Directory));
        }
        let meta = engine.store().meta(&dir.gfid)?;
        let is_wrong = meta.subdirs != count;
        if is_wrong {
            let touch = Step::TouchDir { gfid: dir.gfid.0, subdirs: Some(count) };
            engine.commit(None, now, vec![touch], Default::default())?;
        }
        (usize::from(is_wrong), if dir.home == set { meta.spread } else { Vec::new() })
    };
    if dir.home != set {
        directories::report_count(volume, set, dir.gfid).await?;
    }
    for (other, told) in spread {
        if told > 0
            && let PeerReply::HasDir { has_it: false, .. } =
                volume.peer(other, PeerCall::HasDir { dir: dir.gfid }).await?
        {
            let touch = PeerCall::Touch { dir: dir.gfid, set: other, touch: TouchedAt::NEVER, subdirs: Some(0) };
            volume.tell(set, set, touch).await?;
            mended += 1;
        }
    }
    // This comes last, because a set may have got its first subdirectory since it was asked.
    if dir.home == set {
        ask_for_counts(volume, dir).await?;
    }
    Ok(mended)
}

/// Asks the other sets to report their subdirectory counts again. The home acknowledges a report before it is durable,
/// and a set that kept its power would not repeat it (PROTOCOL 28).
async fn ask_for_counts(volume: &Volume, dir: ObjectRef) -> Result<(), Stop> {
    let others: Vec<SetId> = volume.lock().set_ids().filter(|other| *other != dir.home).collect();
    let ask = |other| volume.peer(other, PeerCall::Elastic(Box::new(Call::Recount { dir: dir.gfid })));
    for answer in join_all(others.into_iter().map(ask)).await {
        match answer {
            // A node with peer protocol 1 cannot be asked, and must not keep the scan from finishing.
            Ok(_) | Err(Stop::Failed(Errno::EOPNOTSUPP)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Takes away a name that leads nowhere, with what has no other one; `None` if that cannot be now.
fn drop_native(state: &mut State, set: SetId, place: Place, meta: &Meta) -> Result<Option<()>, Stop> {
    let context = state.peer_context();
    let engine = state.set(set)?;
    // It may have been renamed since it was looked at.
    if engine.held().concerns(&meta.gfid) || !engine.store().bears(&meta.gfid, &place.parent(), &place.name)? {
        return Ok(None);
    }
    let (step, delta) = if meta.kind == Kind::Directory {
        if engine.has_entries(&meta.gfid)? {
            return Ok(None);
        }
        (Step::RemoveDir { gfid: meta.gfid.0 }, -1)
    } else {
        let rest = outcome::rest_without(engine, &context, &meta.gfid)?;
        (Step::Unlink { gfid: meta.gfid.0, place: place.clone(), rest }, 0)
    };
    let path = engine.store().shown_path(&place.parent(), &place.name);
    tracing::info!(%set, gfid = %meta.gfid, "removing a stale name that a power loss brought back: {path}");
    let mut steps = vec![step];
    steps.extend(engine.touch_steps(&[(place.parent(), delta)])?);
    state.commit(set, None, context.now, steps, Default::default())?;
    Ok(Some(()))
}
