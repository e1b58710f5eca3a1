//! The recovery scan, which finds the effects of a power loss that no record describes (PROTOCOL 8, 19). Unflushed names and
//! files may be missing or may have reappeared, on each disk independently. After the scan every object has a name, every
//! name has its claim, every directory copy has a home, and subdirectory counts are right.
//!
//! It runs beside requests, and repairs one object at a time under the volume's lock with ordinary effects. An object that
//! a transaction holds is checked again later.

use super::outbox::may_pass;
use super::{lost_and_found, nameless, outbox};
use crate::namespace::lookup::Seen;
use crate::namespace::{directories, inheritance, lookup};
use crate::rebalance::calls::Call;
use crate::rebalance::walk::{self, AT_ONCE};
use crate::rebalance::{Site, owner};
use crate::{PeerCall, PeerReply, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Old, Place, Step, TouchedAt};
use brickfs_records::meta::Meta;
use brickfs_set::directories::subdir_count::SubdirCount;
use brickfs_set::quotas::tags;
use brickfs_set::transactions::{outcome, participant, power_loss};
use brickfs_set::{Repair, SetEngine, Stop};
use brickfs_store::walker::SortedNames;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What is checked as one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Thing {
    File(Gfid),
    /// A name in a directory.
    Name(Gfid, Vec<u8>),
    /// A directory with all its names.
    Dir(Gfid),
    /// A directory and its count of subdirectories, without its names.
    Count(Gfid),
    /// Claims of names in a directory, which may be here or not.
    Claims(Gfid),
}

impl Thing {
    pub fn gfid(&self) -> Gfid {
        let (Thing::File(gfid) | Thing::Name(gfid, _) | Thing::Dir(gfid) | Thing::Count(gfid) | Thing::Claims(gfid)) =
            self;
        *gfid
    }
}

/// One turn of the scan, and its results.
#[derive(Default)]
pub(super) struct Check {
    /// All names have been looked at once, so that directories which moved have their handles.
    again: bool,
    /// That has happened on this very brick. Handles are repaired without an effect.
    has_all_handles: bool,
    has_left: bool,
    pub checked: usize,
    pub repairs: usize,
    /// What has to be checked again.
    pub left: Vec<Thing>,
    pub errors: Vec<(Gfid, Stop)>,
    /// Something can be decided only after a whole pass.
    pub needs_pass: bool,
}

impl Check {
    pub fn new(again: bool, has_all_handles: bool) -> Check {
        Check { again, has_all_handles, ..Check::default() }
    }

    /// A transaction holds it, somebody changes it, or it could not be mended.
    fn leave(&mut self) -> usize {
        self.has_left = true;
        0
    }

    /// Takes the number of repairs of one thing.
    fn note(&mut self, thing: Thing, result: Result<usize, Stop>) {
        self.checked += 1;
        self.repairs += result.unwrap_or(0);
        self.errors.extend(result.err().map(|error| (thing.gfid(), error)));
        if std::mem::take(&mut self.has_left) || result.is_err() {
            self.left.push(thing);
        }
    }

    pub fn log_errors(&self, set: SetId) {
        for (gfid, error) in &self.errors {
            tracing::warn!(%set, %gfid, "the recovery scan could not check or repair an object: {error}");
        }
    }
}

/// Checks and repairs a thing, and returns true when that is complete. A directory takes several calls with the same
/// `visit`, and its names up to `after` are skipped.
pub(super) async fn mend(
    site: Site<'_>,
    (thing, after): (&Thing, &[u8]),
    visit: &mut Option<DirVisit>,
    pass: &mut Check,
) -> bool {
    if let Some(current) = visit {
        let is_complete = current.turn(site, pass).await;
        return visit.take_if(|_| is_complete).is_some();
    }
    let Site { volume, set } = site;
    let result = match thing {
        Thing::File(gfid) => {
            nameless::check_file(volume, set, *gfid).await.map(|it| it.unwrap_or_else(|| pass.leave()))
        }
        Thing::Name(dir, name) => mend_name(volume, set, *dir, name.clone(), pass).await,
        Thing::Claims(dir) => mend_claims(volume, set, *dir, pass).await,
        Thing::Dir(dir) | Thing::Count(dir) => mend_dir(volume, set, *dir, pass).await.and_then(|verdict| {
            let (home, names) = match verdict {
                Verdict::Complete(repairs) => return Ok(repairs),
                Verdict::Dead => (None, Some(walk::list(site, *dir, Vec::new())?)),
                Verdict::Lives(home) if matches!(thing, Thing::Count(_)) => (Some(home), None),
                Verdict::Lives(home) => (Some(home), Some(walk::list(site, *dir, after.to_vec())?)),
            };
            *visit = Some(DirVisit { dir: *dir, home, names, last_name: after.to_vec(), count: None });
            Ok(0)
        }),
    };
    pass.note(thing.clone(), result);
    visit.is_none()
}

/// What the first look at a directory has found.
enum Verdict {
    /// There is no more to do after so many repairs.
    Complete(usize),
    /// This set is its home.
    Lives(SetId),
    /// It is a copy that its home does not know.
    Dead,
}

/// Checks the names of a directory, and then counts its subdirectories.
pub(super) struct DirVisit {
    dir: Gfid,
    /// `None` for a dead copy.
    home: Option<SetId>,
    /// `None` once all are checked.
    names: Option<SortedNames>,
    last_name: Vec<u8>,
    count: Option<(SubdirCount, SortedNames)>,
}

impl DirVisit {
    /// The last name that has been checked.
    pub fn last_name(&self) -> &[u8] {
        &self.last_name
    }

    /// True at the end.
    async fn turn(&mut self, site: Site<'_>, pass: &mut Check) -> bool {
        let (thing, ended) = match self.home {
            _ if self.names.is_some() => (Thing::Dir(self.dir), self.mend_names(site, pass).await.map(|()| None)),
            Some(home) => (Thing::Count(self.dir), self.count(site, home, pass).await),
            None => (Thing::Dir(self.dir), remove_dead_copy(site.volume, site.set, self.dir, pass).map(Some)),
        };
        ended.transpose().map(|result| pass.note(thing, result)).is_some()
    }

    async fn mend_names(&mut self, Site { volume, set }: Site<'_>, pass: &mut Check) -> Result<(), Stop> {
        let Some(listing) = &mut self.names else { return Ok(()) };
        let Some(names) = listing.step(AT_ONCE.get())? else {
            self.names = None;
            return Ok(());
        };
        listing.warm(&names);
        for name in names {
            if self.home.is_some() {
                let result = mend_name(volume, set, self.dir, name.clone(), pass).await;
                self.last_name.clone_from(&name);
                pass.note(Thing::Name(self.dir, name), result);
            } else {
                let repairs = mend_dead_name(volume, set, self.dir, name, pass).await?;
                pass.note(Thing::Dir(self.dir), Ok(repairs));
            }
        }
        Ok(())
    }

    /// At the end, returns the number of repairs.
    async fn count(&mut self, site: Site<'_>, home: SetId, pass: &mut Check) -> Result<Option<usize>, Stop> {
        let (Site { volume, set }, dir) = (site, self.dir);
        if !site.with(|engine, _| Ok(engine.store().has_dir(&dir)?))? {
            return Ok(Some(0));
        }
        let (count, listing) = match &mut self.count {
            Some(begun) => begun,
            none => none
                .insert((site.with(|engine, _| SubdirCount::begin(engine, dir))?, walk::list(site, dir, Vec::new())?)),
        };
        if let Some(names) = listing.step(AT_ONCE.get())? {
            listing.warm(&names);
            return names
                .into_iter()
                .try_for_each(|name| site.with(|engine, _| count.add(engine, name)))
                .map(|()| None);
        }
        pass.repairs += usize::from(site.with(|engine, now| count.finish(engine, now))?);
        let mut mended = mend_count(volume, set, ObjectRef { gfid: dir, home }).await?;
        if home == set
            && pass.again
            && dir != Gfid::ROOT
            && lost_and_found::place_in_circle(volume, set, dir).await?.is_some()
        {
            mended += lost_and_found::break_circle(volume, set, dir).await?.map_or_else(|| pass.leave(), |()| 1);
        }
        Ok(Some(mended))
    }
}

/// Repairs what a set that is not scanned has of a directory which its home has lost.
pub async fn mend_lost_dir(volume: &Volume, set: SetId, dir: Gfid) {
    let (site, mut pass) = (Site { volume, set }, Check::new(true, true));
    let names = walk::list(site, dir, Vec::new()).ok();
    let mut visit = DirVisit { dir, home: None, names, last_name: Vec::new(), count: None };
    while !visit.turn(site, &mut pass).await {
        pass.left.clear();
    }
    pass.log_errors(set);
}

/// Claims in a directory that no set knows go.
async fn mend_claims(volume: &Volume, set: SetId, dir: Gfid, pass: &mut Check) -> Result<usize, Stop> {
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

async fn mend_dir(volume: &Volume, set: SetId, dir: Gfid, pass: &mut Check) -> Result<Verdict, Stop> {
    let home = {
        let mut state = volume.lock();
        let engine = state.set(set)?;
        if engine.held().concerns(&dir) {
            return Ok(Verdict::Complete(pass.leave()));
        }
        if !engine.store().has_dir(&dir)? {
            if !pass.again || engine.disk().dir_place(&dir)?.is_none() {
                return Ok(Verdict::Complete(0));
            }
            if !pass.has_all_handles {
                pass.needs_pass = true;
                return Ok(Verdict::Complete(0));
            }
            // A copy that was cut short while it was made. Whether names in it are still claimed the homes know.
            engine.repair(Repair::DanglingHandle(&dir))?;
            power_loss::note_removed(engine);
            return Ok(Verdict::Complete(1));
        }
        if dir == Gfid::ROOT { state.map.root_home } else { engine.store().meta(&dir)?.home }
    };
    if home != set && dir != Gfid::ROOT {
        match volume.peer(home, PeerCall::GetAttr { gfid: dir }).await? {
            PeerReply::Attr(Some(attr)) if attr.home == home => {
                inheritance::ask_what_is_inherited(volume, set, ObjectRef { gfid: dir, home }).await?;
            }
            // It has got another home since this copy was looked at.
            PeerReply::Attr(Some(_)) if volume.lock().map.has_moves() => return Ok(Verdict::Complete(pass.leave())),
            // A handle on the way to it may be stale until all names have been looked at once.
            PeerReply::Attr(_) if !pass.again => return Ok(Verdict::Complete(0)),
            PeerReply::Attr(_) => return Ok(Verdict::Dead),
            _ => return Err(Errno::EPROTO.into()),
        }
    }
    if home == set && !pass.again {
        // What its copies know the power may have taken here.
        inheritance::pass_on(volume, ObjectRef { gfid: dir, home }).await?;
    }
    Ok(Verdict::Lives(home))
}

/// The home does not know the directory: removed, then it was empty and what is in it here had been removed
/// or moved away before; or it has lost that the directory was made. What holds data has lost its place.
async fn mend_dead_name(
    volume: &Volume,
    set: SetId,
    dir: Gfid,
    name: Vec<u8>,
    pass: &mut Check,
) -> Result<usize, Stop> {
    let Some(meta) = volume.lock().set(set)?.native(&dir, &name)? else { return Ok(0) };
    let name = Name::new(name)?;
    let mended = displace(volume, set, Place::new(dir, &name), &meta, pass).await?;
    // No `rmdir` will delete the name's claim, and its set may not be scanned.
    let dentry_set = volume.lock().dentry_set(&dir, &name);
    if dentry_set != set {
        owner::withdraw(volume, dentry_set, (dir, &name), Claim { gfid: meta.gfid.0, home: set }).await?;
    }
    Ok(mended)
}

fn remove_dead_copy(volume: &Volume, set: SetId, dir: Gfid, pass: &mut Check) -> Result<usize, Stop> {
    let mut state = volume.lock();
    let now = state.now();
    let engine = state.set(set)?;
    if !engine.store().has_dir(&dir)? {
        return Ok(0);
    }
    if engine.has_entries(&dir)? || engine.held().concerns(&dir) {
        return Ok(pass.leave());
    }
    engine.commit(None, now, vec![Step::RemoveDir { gfid: dir.0 }], Default::default())?;
    Ok(1)
}

/// Takes away a name that leads nowhere. What would be lost with it is rescued, or else reported.
async fn displace(volume: &Volume, set: SetId, place: Place, meta: &Meta, pass: &mut Check) -> Result<usize, Stop> {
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
            store.report_lasting_damage(format!(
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
            let mut pass = Check::new(true, true);
            let looked = mend_name(&me, set, place.parent(), place.name.clone(), &mut pass).await;
            let is_over = looked.is_ok() && !pass.has_left;
            if !is_over && let Ok(engine) = me.lock().set(set) {
                power_loss::note_stray(engine, place);
            }
        }
    }));
}

/// An object that is homed here and named by another set needs that set's claim.
async fn mend_name(volume: &Volume, set: SetId, dir: Gfid, text: Vec<u8>, pass: &mut Check) -> Result<usize, Stop> {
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
        Old::Claim(claim) => lookup::is_true(volume, dir, &name, claim).await?,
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
async fn mend_claimed(
    volume: &Volume,
    place: Place,
    name: &Name,
    meta: &Meta,
    pass: &mut Check,
) -> Result<usize, Stop> {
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

/// Makes the directory's home agree with each set's count of its subdirectories.
async fn mend_count(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<usize, Stop> {
    let spread = if dir.home == set { volume.lock().set(set)?.store().meta(&dir.gfid)?.spread } else { Vec::new() };
    let mut mended = 0;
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
