//! What sets ask of each other: questions about objects, and the parts of a transaction (PROTOCOL 5-9).
//! A set of this node is asked by a plain call; the answer is there when the call returns. A set of another
//! node is asked through `World::send`. A set that is asked never asks a third one.

use super::Volume;
use super::peer_call::{Described, PeerCall, PeerReply, TxState};
use super::rebalance::{Site, calls, retired};
use crate::brick::records::effect::{CopyOf, Item, Old, Place, Step};
use crate::brick::records::handover::Role;
use crate::brick::records::meta::{Meta, Position};
use crate::brick::set::admission::transit::Withheld;
use crate::brick::set::transactions::held::HELD_MAX;
use crate::brick::set::{Look, SetEngine, Stop};
use crate::brick::volume::namespace::{directories, inheritance, listing};
use crate::brick::volume::recovery::{lost_and_found, transactions};
use crate::brick::volume::replication;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_transport::round_trips::{self, Leg, RoundTrip};
use tokio::sync::oneshot;
use tracing::Instrument as _;

/// The answer of a set to a call: at once, or when a transaction is done there.
pub(super) enum Answer {
    Now(Result<PeerReply, Stop>),
    /// Ask again after this.
    After(oneshot::Receiver<()>),
}

impl Volume {
    /// Asks a set, or tells it something that stands on answers of sets alone. An answer is on all members of the set that
    /// gives it, and cannot be lost any more. Where this node leads no other set that is not waited for: all that comes of
    /// it is in the same log behind it, or goes out by `tell` or the client's reply, which wait.
    pub(super) async fn peer(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        // Other sets are told of these answers by `peer`; and the lock on directory renames is what puts renames in order
        // that have no keys in common.
        let is_passed_on = matches!(
            call,
            PeerCall::Barrier | PeerCall::LockRenames { .. } | PeerCall::Describe { .. } | PeerCall::Ask { .. }
        );
        if replication::driver::leads_only(self, to) && !is_passed_on {
            return self.answer_here(to, &call).await;
        }
        if self.is_here(to) {
            return self.serve_here(to, call).await;
        }
        let map = self.lock().map.clone();
        if map.is_retired(to) {
            return retired::answer(&map, &call);
        }
        let traced = RoundTrip::start(Leg::OtherSet).map(|trip| (trip, call.clone()));
        let answer = self.world().send(to, call).await;
        if let Some((trip, call)) = traced {
            trip.end(&call);
        }
        answer
    }

    /// Tells a set to do something for good because of what another one, led here, has done: that is on all its members
    /// before (R10). Only that set is waited for: one that waits for a dead member holds up nobody else.
    pub(super) async fn tell(&self, by: SetId, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        let is_in_one_log = by == to && replication::driver::leads_only(self, to);
        if !is_in_one_log && !replication::driver::settle_reply(self, by).await {
            return Err(Stop::UNAVAILABLE);
        }
        self.peer(to, call).await
    }

    /// Answers a call of another node to a set of this one.
    pub async fn serve_peer(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        if usize::from(to.0) >= self.lock().map.sets.len() {
            // The set was added, and this node has not heard of it yet.
            return Err(Stop::UNAVAILABLE);
        }
        if let PeerCall::Prepare { coordinator, .. } | PeerCall::LockRenames { coordinator, .. } = &call
            && *coordinator == to
        {
            // The caller is a former primary of this set. Only the coordinator itself releases its own set's locks, so
            // these would be held forever.
            return Err(Stop::UNAVAILABLE);
        }
        if let PeerCall::Finish { tx, is_committed: true, .. } = &call
            && let Some(done) = self.lock().set(to)?.finished_before(tx)
        {
            return done;
        }
        self.serve_here(to, call).await
    }

    /// Answers a call to a set of this node.
    async fn serve_here(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        if matches!(call, PeerCall::Barrier) {
            self.shared.unsynced_tails.end_all(to);
            return match self.is_here(to) {
                true => transactions::flush_own(self, to).await.map(|life| PeerReply::DoneIn { life }),
                // Another member leads it, or soon will.
                false => Err(Stop::UNAVAILABLE),
            };
        }
        let answer = self.answer_here(to, &call).await;
        let span = tracing::trace_span!(target: round_trips::TARGET, "answer", ?call);
        if replication::driver::settle_reply(self, to).instrument(span).await { answer } else { Err(Stop::UNAVAILABLE) }
    }

    /// What a set of this node says now; it may still be lost.
    pub(super) async fn answer_here(&self, to: SetId, call: &PeerCall) -> Result<PeerReply, Stop> {
        if let PeerCall::Elastic(call) = call {
            return calls::serve(Site { volume: self, set: to }, call)
                .await
                .map(|reply| PeerReply::Elastic(Box::new(reply)));
        }
        loop {
            let answer = {
                let mut state = self.lock();
                let context = state.peer_context();
                match state.set(to) {
                    Ok(set) => match serve(set, &context, call) {
                        Answer::Now(Err(Stop::Failed(error))) => Answer::Now(Err(set.judge_error(error).into())),
                        answer => answer,
                    },
                    Err(error) => Answer::Now(Err(error)),
                }
            };
            match answer {
                Answer::Now(result) => {
                    if matches!(call, PeerCall::Finish { .. } | PeerCall::MakeLostAndFound { .. }) {
                        listing::forget_grown(&mut self.lock(), to);
                        self.tell_touches_later(to);
                    }
                    return result;
                }
                // Half of an exchange, which nobody can finish now.
                Answer::After(_) if self.is_without_lease => return Err(Errno::EIO.into()),
                // The sender is dropped only with the volume: then the next round answers with an error.
                Answer::After(receiver) => drop(receiver.await),
            }
        }
    }
}

impl Volume {
    /// Tells homes of changes on a set beside the caller, who must not wait for a third set.
    pub(super) fn tell_touches_later(&self, set: SetId) {
        let me = self.for_background();
        if me.lock().set(set).is_ok_and(|engine| !engine.to_be_told(false).is_empty()) {
            self.world().spawn(Box::pin(async move { drop(directories::tell_touches(&me, set).await) }));
        }
    }
}

/// What a set needs to know of the volume to answer.
pub struct Context {
    pub now: Timestamp,
    pub root_home: SetId,
    /// Devices of the sets of this node, for who shares whose power loss.
    pub devices: std::sync::Arc<[Option<u64>]>,
    /// Objects that clients have open.
    pub opens: super::sessions::clients::OpenObjects,
}

impl super::State {
    pub(super) fn peer_context(&mut self) -> Context {
        Context {
            now: self.now(),
            root_home: self.map.root_home,
            devices: self.devices.clone(),
            opens: self.clients.opens(),
        }
    }
}

impl Context {
    /// Whether a transaction of `coordinator` needs records here: not if both sets end together, by
    /// SIGKILL and by power loss, because then the coordinator's record alone says what to do.
    pub fn needs_record(&self, here: SetId, coordinator: SetId) -> bool {
        let device = |set: SetId| self.devices.get(usize::from(set.0)).copied().flatten();
        device(here).is_none() || device(here) != device(coordinator)
    }
}

fn serve(set: &mut SetEngine, context: &Context, call: &PeerCall) -> Answer {
    if let Err(error) = set.may_answer(call).and_then(|()| set.admit_peer_call(call.access())) {
        return Answer::Now(Err(error));
    }
    match call {
        PeerCall::Prepare { tx, coordinator, items, is_patient } => {
            if let Some(blocker) = set.held.blocker(tx, items) {
                return match set.held.wait(&blocker) {
                    Some(receiver) if *is_patient => Answer::After(receiver),
                    _ => Answer::Now(Ok(PeerReply::Busy)),
                };
            }
            Answer::Now(prepare(set, context, *tx, *coordinator, items))
        }
        PeerCall::Look { place } => match set.look(&place.parent(), &place.name) {
            Ok(Look::Held(tx)) => match set.held.wait(&tx) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Err(Errno::EAGAIN.into())),
            },
            Ok(look) => Answer::Now(Ok(PeerReply::Name { old: old_of(look), name_changes: set.name_changes })),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::Await { tx, items } => match set.in_the_way(tx, items).and_then(|other| set.held.wait(&other)) {
            Some(receiver) => Answer::After(receiver),
            None => Answer::Now(Ok(PeerReply::Done)),
        },
        PeerCall::Confirm { gfid, place } => {
            // Its coordinator may have committed what this set has not done yet.
            match set.held.mover(gfid, place).and_then(|tx| set.held.wait(&tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(confirm(set, gfid, place)),
            }
        }
        PeerCall::HasDir { dir } => match set.takes_entries(dir) {
            Ok(Err(tx)) => match set.held.wait(&tx) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Err(Errno::EAGAIN.into())),
            },
            Ok(Ok(has_it)) => Answer::Now(Ok(PeerReply::HasDir { has_it, closings: set.closings })),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::MakeCopies { copies, .. } if set.place_holder(copies).is_some() => {
            match set.place_holder(copies).and_then(|tx| set.held.wait(&tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Ok(PeerReply::Busy)),
            }
        }
        // Its coordinator may have committed what this set has not done yet.
        PeerCall::Describe { dir, is_patient: true } if set.held.moves(dir).is_some() => {
            match set.held.moves(dir).and_then(|tx| set.held.wait(&tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Err(Errno::EAGAIN.into())),
            }
        }
        PeerCall::Describe { dir, .. } => match set.takes_entries(dir) {
            Ok(Err(tx)) => match set.held.wait(&tx) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Err(Errno::ENOENT.into())),
            },
            Ok(Ok(true)) => Answer::Now(describe(set, context, dir)),
            Ok(Ok(false)) => Answer::Now(Err(Errno::ENOENT.into())),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::LockRenames { tx, coordinator } => {
            let lock = [rename_lock()];
            match set.held.blocker(tx, &lock).and_then(|blocker| set.held.wait(&blocker)) {
                Some(receiver) => Answer::After(receiver),
                // With a record: a process of this set that comes after it would give it to another, and both would move
                // a directory below the other's.
                None => Answer::Now(hold(set, context, *tx, *coordinator, lock.to_vec()).map(|()| PeerReply::Done)),
            }
        }
        other => Answer::Now(serve_now(set, context, other)),
    }
}

/// What was looked at, as other sets are told.
pub(super) fn old_of(look: Look) -> Old {
    match look {
        Look::Native(meta) => Old::Native(meta.gfid.0, meta.kind),
        Look::Claim(claim) => Old::Claim(claim),
        Look::Absent | Look::Held(_) => Old::Absent,
    }
}

/// The key of the volume's lock on directory renames: no object has this gfid.
fn rename_lock() -> Item {
    Item::Close { gfid: [0; 16] }
}

fn serve_now(set: &mut SetEngine, context: &Context, call: &PeerCall) -> Result<PeerReply, Stop> {
    match call {
        PeerCall::MakeCopies { closings, copies } => make_copies(set, context, *closings, copies),
        PeerCall::GetAttr { gfid } => match set.store().attr(gfid) {
            Ok(attr) => Ok(PeerReply::Attr(Some(Box::new(attr)))),
            Err(Errno::ESTALE | Errno::ENOENT) => Ok(PeerReply::Attr(None)),
            Err(error) => Err(error.into()),
        },
        PeerCall::Finish { tx, is_committed, items } => {
            set.finish_part(context, tx, *is_committed, items).map(|()| PeerReply::DoneIn { life: set.life })
        }
        PeerCall::Release { tx } => set.release_part(context, tx).map(|()| PeerReply::DoneIn { life: set.life }),
        // Sleeps on the disk, with nothing locked: `serve_peer` answers it.
        PeerCall::Barrier | PeerCall::Elastic(_) | PeerCall::Stripe(_) => Err(Errno::EPROTO.into()),
        PeerCall::Ask { tx } if set.transit().withheld.get(tx) == Some(&Withheld::Recovered) => Err(Stop::UNAVAILABLE),
        PeerCall::Ask { tx } => Ok(PeerReply::Tx(match tx {
            tx if set.transit().withheld.contains_key(tx) => TxState::Undecided,
            tx if set.committed.contains_key(tx) => TxState::Committed,
            tx if set.is_undecided(tx) => TxState::Undecided,
            _ => TxState::Unknown,
        })),
        PeerCall::Touch { dir, set: from, touch, subdirs } => {
            let step = Step::TouchFrom { gfid: dir.0, set: *from, touch: *touch, subdirs: *subdirs };
            set.commit_repeatable(context.now, step)?;
            serve_now(set, context, &PeerCall::GetAttr { gfid: *dir })
        }
        PeerCall::DropClaim { place, gfid, name_changes } => {
            let is_it = set.name_changes == *name_changes
                && set.store().claim(&place.parent(), &place.name)?.is_some_and(|claim| claim.gfid == gfid.0);
            if is_it && set.held.name_holder(place).is_none() {
                let step = Step::DropClaim { place: place.clone(), gfid: gfid.0 };
                set.commit(None, context.now, vec![step], Default::default())?;
            }
            Ok(PeerReply::Done)
        }
        PeerCall::Reclaim { place, old, claim } => {
            let is_it = old_of(set.look_below(&place.parent(), &place.name)?) == *old;
            if !is_it || set.held.name_holder(place).is_some() {
                return Ok(PeerReply::Busy);
            }
            let items = vec![Item::Name { place: place.clone(), new: Some(*claim), old: *old }];
            let (tx, rests) = (TxId([0; 16]), vec![None]);
            let step = Step::Finish { tx, is_committed: true, items, rests, parts: 0, is_parked: false };
            set.name_changes += 1;
            set.commit(None, context.now, vec![step], Default::default())?;
            Ok(PeerReply::Done)
        }
        PeerCall::AccessAcl { gfid } => super::namespace::acl_rights::read(set.store(), gfid).map_err(Stop::from),
        PeerCall::Inherit { copy } => inheritance::inherit(set, context.now, copy),
        PeerCall::Follow { dir, to, position } => {
            set.follow(context.now, dir, to, *position)?;
            Ok(PeerReply::Done)
        }
        PeerCall::UnlockRenames { tx } => set.finish_part(context, tx, false, &[]).map(|()| PeerReply::Done),
        PeerCall::Outbox { by, after } => Ok(set.tell_outbox(*by, *after)),
        PeerCall::MakeLostAndFound { denied } => lost_and_found::make_lost_and_found(set, context.now, *denied),
        PeerCall::Prepare { .. } | PeerCall::Await { .. } | PeerCall::Describe { .. } => Err(Errno::EPROTO.into()),
        PeerCall::Look { .. } | PeerCall::HasDir { .. } | PeerCall::LockRenames { .. } => Err(Errno::EPROTO.into()),
        PeerCall::Confirm { .. } => Err(Errno::EPROTO.into()),
    }
}

impl SetEngine {
    /// Moves this set's copy of a directory to where its home has it.
    pub(super) fn follow(&mut self, now: Timestamp, dir: &Gfid, to: &Place, position: Position) -> Result<(), Stop> {
        // What has lost the name and does not know yet is in the way: then the copy stays.
        let is_free = self.native(&to.parent(), &to.name)?.is_none();
        if is_free && self.store().has_dir(dir)? && self.store().has_dir(&to.parent())? {
            let step = Step::Follow { gfid: dir.0, to: to.clone(), position };
            self.commit(None, now, vec![step], Default::default())?;
        }
        Ok(())
    }

    /// Another transaction because of which these items cannot be prepared now.
    fn in_the_way(&mut self, tx: &TxId, items: &[Item]) -> Option<TxId> {
        let mut others = Vec::new();
        for item in items {
            match item {
                // A closed directory takes no name.
                Item::Name { place, .. } => others.extend(self.closer_of(&place.parent())),
                // Also where the directory is not: a claim below it needs no copy of it.
                Item::Close { gfid } => others.extend(self.held.holders_in(&Gfid(*gfid))),
                Item::Move { to, .. } => {
                    others.extend(self.leaving(to).map(|(_, other)| other));
                    others.extend(self.closer_of(&to.parent()));
                }
                Item::Drop { place, .. } => others.extend(self.closer_of(&place.parent())),
                Item::Handover { .. } => {}
            }
        }
        self.held.blocker(tx, items).or(others.into_iter().find(|other| other != tx))
    }

    /// The transaction that will take away what is still where a copy is to be: the directory's home knows
    /// that it is committed, this set does not yet.
    fn place_holder(&mut self, copies: &[(Place, CopyOf)]) -> Option<TxId> {
        if self.held.is_empty() {
            return None;
        }
        copies.iter().find_map(|(place, _)| self.leaving(place).map(|(_, tx)| tx))
    }

    /// The object that another transaction has still to take from a place, before `comes` may be put there.
    pub(super) fn awaited_at(&mut self, tx: &TxId, place: &Place, comes: Option<Gfid>) -> Option<[u8; 16]> {
        let dropped = comes.and_then(|gfid| Some((gfid.0, self.held.dropper(&gfid, place)?)));
        self.leaving(place).into_iter().chain(dropped).find(|(_, other)| other != tx).map(|(gfid, _)| gfid)
    }

    /// The object of this set that is still at a place, and the transaction that will take it away from
    /// there: it may be committed, and the name given to another one.
    pub(super) fn leaving(&mut self, place: &Place) -> Option<([u8; 16], TxId)> {
        if self.held.is_empty() {
            return None;
        }
        let there = self.native(&place.parent(), &place.name).ok()??;
        let tx = self.held.name_holder(place).or_else(|| self.held.object_holder(&there.gfid))?;
        Some((there.gfid.0, tx))
    }
}

/// Makes copies of directories for who has asked their homes. `Busy`: a closing came
/// in between, so that the homes must be asked again.
fn make_copies(
    set: &mut SetEngine,
    context: &Context,
    closings: u64,
    copies: &[(Place, CopyOf)],
) -> Result<PeerReply, Stop> {
    if closings != set.closings {
        return Ok(PeerReply::Busy);
    }
    for (place, copy) in copies {
        // Another one may have made it meanwhile; what is closed is asked for again.
        match set.takes_entries(&Gfid(copy.gfid))? {
            Ok(true) => continue,
            Ok(false) => {}
            Err(_) => return Ok(PeerReply::Busy),
        }
        // What a home said of a place may be old: then another object can be there by now.
        if !set.store().has_dir(&place.parent())? || set.native(&place.parent(), &place.name)?.is_some() {
            return Ok(PeerReply::Busy);
        }
        if set.store().has_dir(&Gfid(copy.gfid))? {
            // It lies there, and the look at its name has given it back the handle that a loss of power had left behind.
            continue;
        }
        let step = Step::Copy { place: place.clone(), copy: copy.clone() };
        set.commit(None, context.now, vec![step], Default::default())?;
        *set.unflushed_homes.entry(copy.home).or_default() += 1;
    }
    Ok(PeerReply::Done)
}

/// Whether an object of this set bears a name. An exchange or a replacement that is under way has not
/// happened yet: its coordinator decides, and whoever holds the name knows of it.
fn confirm(set: &mut SetEngine, gfid: &Gfid, place: &Place) -> Result<PeerReply, Stop> {
    if !set.store().bears(gfid, &place.parent(), &place.name)? {
        return Ok(if set.held.may_give_back(gfid, place) { PeerReply::Busy } else { PeerReply::Attr(None) });
    }
    match set.store().attr(gfid) {
        // The object is named and its home has lost it: damage, which is not the same as absence.
        Err(Errno::ESTALE) => {
            let path = set.store().shown_path(&place.parent(), &place.name);
            set.store().report_damage(format!("{path}: object {gfid} has no handle"));
            Err(Errno::EIO.into())
        }
        // The copy of a directory that has another home by now.
        Ok(attr) if attr.home != set.id && set.transit().has_moves() => Ok(PeerReply::Attr(None)),
        other => Ok(PeerReply::Attr(Some(Box::new(other?)))),
    }
}

fn describe(set: &mut SetEngine, context: &Context, dir: &Gfid) -> Result<PeerReply, Stop> {
    let meta = set.store().meta(dir)?;
    if meta.kind != Kind::Directory || meta.home != set.id {
        return Err(Errno::ENOENT.into());
    }
    let (parent, name) = set.disk().dir_place(dir)?.ok_or(Errno::ENOENT)?;
    let parent = ObjectRef { gfid: parent, home: home_of_dir(set, context, &parent)? };
    let copy = describe_copy(set, dir, &meta)?;
    Ok(PeerReply::Described(Box::new(Described { parent, name, copy })))
}

/// The home of a directory that this set has, as home or as a copy.
fn home_of_dir(set: &mut SetEngine, context: &Context, dir: &Gfid) -> Result<SetId, Stop> {
    if *dir == Gfid::ROOT { Ok(context.root_home) } else { Ok(set.store().meta(dir)?.home) }
}

/// What copies of a directory have of it.
pub(super) fn describe_copy(set: &mut SetEngine, dir: &Gfid, meta: &Meta) -> Result<CopyOf, Stop> {
    let attr = set.store().attr(dir)?;
    Ok(CopyOf {
        gfid: dir.0,
        home: set.id,
        position: meta.position,
        perm: attr.perm,
        uid: attr.uid,
        gid: attr.gid,
        project: attr.project,
        default_acl: set.store().default_acl(dir)?,
    })
}

pub(super) fn prepare(
    set: &mut SetEngine,
    context: &Context,
    tx: TxId,
    coordinator: SetId,
    items: &[Item],
) -> Result<PeerReply, Stop> {
    if set.held.len() >= HELD_MAX || set.held.would_delay_undoing(items) {
        // Its client asks again; barriers make room, and let go what the undoing waits for.
        return Err(Stop::UNAVAILABLE);
    }
    if set.in_the_way(&tx, items).is_some() {
        return Ok(PeerReply::Busy);
    }
    let (mut olds, mut held) = (Vec::new(), Vec::new());
    for item in items {
        match item {
            Item::Name { place, new, .. } => {
                set.transit().check_owner(set.id, place)?;
                let old = old_of(set.look_below(&place.parent(), &place.name)?);
                olds.push(old);
                held.push(Item::Name { place: place.clone(), new: *new, old });
            }
            Item::Close { gfid } => {
                let dir = Gfid(*gfid);
                set.closings += 1;
                if !set.store().has_dir(&dir)? {
                    // Claims that were denied and left go with the directory.
                    if set.store().has_claims(&dir)? {
                        held.push(item.clone());
                    }
                    continue;
                }
                if set.has_entries(&dir)? {
                    return Err(Errno::ENOTEMPTY.into());
                }
                held.push(item.clone());
            }
            Item::Move { gfid, from, to } => {
                let own: Vec<Gfid> = set.leaving(to).map(|(gfid, _)| Gfid(gfid)).into_iter().collect();
                set.check_way(to, &own)?;
                // It may have been unlinked since its coordinator asked.
                if !set.store().bears(&Gfid(*gfid), &from.parent(), &from.name)? {
                    return Ok(PeerReply::Busy);
                }
                // Its coordinator has seen to it that the directory is here.
                match set.takes_entries(&to.parent())? {
                    Ok(true) => held.push(item.clone()),
                    Err(closing) if closing == tx => held.push(item.clone()),
                    Ok(false) | Err(_) => return Ok(PeerReply::Busy),
                }
            }
            Item::Handover { gfid, role: Role::Redirect(_) } => {
                // A copy that is on its way here names the old home.
                set.closings += 1;
                held.extend(set.store().has_dir(&Gfid(*gfid))?.then(|| item.clone()));
            }
            Item::Drop { .. } | Item::Handover { .. } => held.push(item.clone()),
        }
    }
    let is_held = !held.is_empty();
    if is_held {
        hold(set, context, tx, coordinator, held)?;
    }
    Ok(PeerReply::Prepared { olds, is_held })
}

/// Holds items, with a record of it where this set may outlive its coordinator.
pub(super) fn hold(
    set: &mut SetEngine,
    context: &Context,
    tx: TxId,
    coordinator: SetId,
    items: Vec<Item>,
) -> Result<(), Stop> {
    let has_record = coordinator != set.id && context.needs_record(set.id, coordinator);
    if has_record {
        let part = set.held.get(&tx).map_or(0, |holding| holding.parts);
        let step = Step::Prepare { tx, part, coordinator, items: items.clone() };
        set.commit(None, context.now, vec![step], Default::default())?;
    }
    set.held.hold(tx, coordinator, items, u16::from(has_record));
    Ok(())
}
