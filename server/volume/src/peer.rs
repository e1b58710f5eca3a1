//! What sets ask of each other: questions about objects, and the parts of a transaction (PROTOCOL 5-9).
//! A set of this node is asked by a plain call; the answer is there when the call returns. A set of another
//! node is asked through `World::send`. A set that is asked never asks a third one.

use super::peer_call::{Described, PeerCall, PeerReply};
use super::rebalance::{Site, calls, late_claims, retired};
use super::{Volume, coding, quotas, snapshots};
use crate::namespace::unreadable_names;
use crate::namespace::{directories, listing, prefetch};
use crate::recovery::{lost_and_found, transactions};
use crate::replication;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::{CopyOf, Item, Place, Step};
use brickfs_set as set;
use brickfs_set::directories::inherited::describe_copy;
use brickfs_set::directories::{inherited, touches};
use brickfs_set::leases::recalls;
use brickfs_set::quotas::outside_names;
use brickfs_set::replication::{durability, replies};
use brickfs_set::transactions::participant::{Prepared, old_of};
use brickfs_set::transactions::power_loss::Phase;
use brickfs_set::transactions::{Context, OpenObjects, coordinator, outcome, participant, power_loss};
use brickfs_set::{Look, SetEngine, Stop};
use brickfs_transport::round_trips::{self, Leg, RoundTrip};
use futures::future::BoxFuture;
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
    ///
    /// The future is boxed so that its code is compiled once, and not with each caller.
    pub(super) fn peer(&self, to: SetId, call: PeerCall) -> BoxFuture<'_, Result<PeerReply, Stop>> {
        Box::pin(self.route_peer_call(to, call))
    }

    async fn route_peer_call(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        // Other sets are told of these answers by `peer`; and the lock on directory renames is what puts renames in order
        // that have no keys in common.
        let is_passed_on = matches!(
            call,
            PeerCall::Barrier
                | PeerCall::SyncNames
                | PeerCall::LockRenames { .. }
                | PeerCall::Describe { .. }
                | PeerCall::Ask { .. }
        );
        if replies::may_confirm_later(&mut *self.lock(), to) && !is_passed_on {
            return self.answer_here(to, &call).await;
        }
        if self.is_here(to) {
            // The client's reply waits for all other recalls of this shard.
            let subjects =
                matches!(call, PeerCall::Prepare { coordinator, .. } if coordinator != to).then(|| call.subjects());
            let answer = self.serve_here(to, call).await;
            if let Some(subjects) = subjects {
                self.await_recalls(subjects).await?;
            }
            return answer;
        }
        let map = self.lock().map.clone();
        if map.is_retired(to) {
            return retired::answer(&map, &call);
        }
        let traced = RoundTrip::start(Leg::OtherSet).map(|trip| (trip, call.clone()));
        let call = match self.author {
            Some(author) if call.has_author() && self.world().cluster_version() >= CLUSTER_VERSION_0_3 => {
                call.with_author(author)
            }
            _ => call,
        };
        let answer = self.world().send(to, call).await;
        if let Some((trip, call)) = traced {
            trip.end(&call);
        }
        answer
    }

    /// Tells a set to do something for good because of what another one, led here, has done: that is on all its members
    /// before (R10). Only that set is waited for: one that waits for a dead member holds up nobody else.
    pub(super) async fn tell(&self, by: SetId, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        let is_in_one_log = by == to && replies::may_confirm_later(&mut *self.lock(), to);
        if !is_in_one_log && !replication::driver::settle_reply(self, by).await {
            return Err(Stop::UNAVAILABLE);
        }
        if !self.is_here(to) {
            let recalls = self.leases().wait(|table| table.awaited_about(|| call.subjects()));
            let has_waited = !recalls.is_over();
            recalls.end().await?;
            // That can outlast the primary's term, and the call would then undo what its successor has told.
            if has_waited && !replication::driver::settle_reply(self, by).await {
                return Err(Stop::UNAVAILABLE);
            }
        }
        self.peer(to, call).await
    }

    /// Waits until no mount can use a cached state from before this shard's changes of the subjects. Acknowledgements
    /// depend on no request, so the caller may hold names.
    pub(super) async fn await_recalls(&self, subjects: Vec<Gfid>) -> Result<(), Stop> {
        self.leases().wait(|table| table.awaited_about(|| subjects)).end().await
    }

    /// Answers a call of another node to a set of this one.
    pub async fn serve_peer(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        let (call, author) = call.split_author();
        if usize::from(to.0) >= self.lock().map.sets.len() {
            // The set was added, and this node has not heard of it yet.
            return Err(Stop::UNAVAILABLE);
        }
        if let PeerCall::Snapshot(call) = call {
            return snapshots::serve(self, to, call).await.map(PeerReply::Snapshot);
        }
        if let PeerCall::Fragment(call) = call {
            return Box::pin(coding::serve(self, to, *call)).await.map(|reply| PeerReply::Fragment(Box::new(reply)));
        }
        if let PeerCall::Prepare { coordinator, .. } | PeerCall::LockRenames { coordinator, .. } = &call
            && *coordinator == to
        {
            // The caller is a former primary of this set. Only the coordinator itself releases its own set's locks, so
            // these would be held forever.
            return Err(Stop::UNAVAILABLE);
        }
        if let PeerCall::Finish { tx, is_committed: true, .. } = &call {
            let mut state = self.lock();
            let engine = state.set(to)?;
            // Without a record this is a late duplicate, unless a power loss has erased the record.
            if engine.held().get(tx).is_none() {
                return power_loss::require(engine, Phase::Naming).map(|()| PeerReply::DoneIn { life: engine.life() });
            }
        }
        if let Some(read) = prefetch::for_peer_call(self, to, &call) {
            read.await;
        }
        let subjects = call.subjects();
        let answer = Volume { author, ..self.clone() }.serve_here(to, call).await;
        self.await_recalls(subjects).await.and(answer)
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
        if matches!(call, PeerCall::SyncNames) {
            return match self.is_here(to) {
                true => durability::sync_names(self, to).await.map(|()| PeerReply::Done),
                false => Err(Stop::UNAVAILABLE),
            };
        }
        let answer = self.answer_here(to, &call).await;
        let span = tracing::trace_span!(target: round_trips::TARGET, "answer", ?call);
        if replication::driver::settle_reply(self, to).instrument(span).await { answer } else { Err(Stop::UNAVAILABLE) }
    }

    /// Answers a call of a rebalance or about quotas. These futures are large, so they are boxed. `answer_here` itself is
    /// not, because it checks each read and write of a client whose root is squashed.
    fn answer_boxed<'a>(&'a self, to: SetId, call: &'a PeerCall) -> Option<BoxFuture<'a, Result<PeerReply, Stop>>> {
        match call {
            PeerCall::Elastic(call) => Some(Box::pin(async move {
                calls::serve(Site { volume: self, set: to }, call)
                    .await
                    .map(|reply| PeerReply::Elastic(Box::new(reply)))
            })),
            PeerCall::Quota(call) => Some(Box::pin(async move {
                quotas::calls::serve(self, to, call).await.map(|reply| PeerReply::Quota(Box::new(reply)))
            })),
            _ => None,
        }
    }

    /// What a set of this node says now; it may still be lost.
    pub(super) async fn answer_here(&self, to: SetId, call: &PeerCall) -> Result<PeerReply, Stop> {
        if let Some(answer) = self.answer_boxed(to, call) {
            return answer.await;
        }
        loop {
            let unknown_parent;
            let answer = {
                let mut state = self.lock();
                unknown_parent = state.set(to).ok().and_then(|set| late_claims::unknown_parent(set, call));
                let context = state.peer_context();
                match state.set(to) {
                    Ok(set) => match serve_for(self.author, set, &context, call) {
                        Answer::Now(Err(Stop::Failed(error))) => Answer::Now(Err(match call {
                            PeerCall::Look { .. } | PeerCall::Confirm { .. } | PeerCall::GetAttr { .. } => {
                                set.judge_read_error(error)
                            }
                            _ => set.judge_error(error),
                        })),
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
                    if let (Some(dir), Ok(PeerReply::Done)) = (unknown_parent, &result) {
                        late_claims::verify_later(self, to, dir);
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
        if me.lock().set(set).is_ok_and(|engine| !touches::due(engine, false).is_empty()) {
            self.world().spawn(Box::pin(async move { drop(directories::tell_touches(&me, set).await) }));
        }
    }
}

impl super::State {
    pub(super) fn peer_context(&mut self) -> Context {
        Context {
            now: self.now(),
            root_home: self.map.root_home,
            cluster_version: self.world.cluster_version(),
            devices: self.devices.clone(),
            opens: OpenObjects { author: self.author, ..self.clients.opens() },
        }
    }
}

fn serve_for(author: Option<ClientId>, set: &mut SetEngine, context: &Context, call: &PeerCall) -> Answer {
    recalls::act_for(set, author.filter(|_| call.has_author()));
    let answer = serve(set, context, call);
    recalls::act_for(set, None);
    answer
}

fn serve(set: &mut SetEngine, context: &Context, call: &PeerCall) -> Answer {
    if let Err(error) = power_loss::require(set, call.needed_phase()).and_then(|()| set.admit_peer_call(call.access()))
    {
        return Answer::Now(Err(error));
    }
    match call {
        PeerCall::Prepare { tx, coordinator, items, is_patient } => {
            if let Some(blocker) = set.held().blocker(tx, items) {
                return match participant::wait(set, &blocker) {
                    Some(receiver) if *is_patient => Answer::After(receiver),
                    _ => Answer::Now(Ok(PeerReply::Busy)),
                };
            }
            Answer::Now(participant::prepare(set, context, *tx, *coordinator, items).map(|prepared| match prepared {
                Some(Prepared { olds, is_held }) => PeerReply::Prepared { olds, is_held },
                None => PeerReply::Busy,
            }))
        }
        PeerCall::Look { place } => match set.look(&place.parent(), &place.name) {
            Ok(Look::Held(tx)) => wait_or_fail(set, &tx, Errno::EAGAIN),
            Ok(look) => Answer::Now(Ok(PeerReply::Name { old: old_of(look), name_changes: set.name_changes() })),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::Await { tx, items } => {
            match participant::in_the_way(set, tx, items).and_then(|other| participant::wait(set, &other)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Ok(PeerReply::Done)),
            }
        }
        PeerCall::Confirm { gfid, place } => {
            // Its coordinator may have committed what this set has not done yet.
            match set.held().mover(gfid, place).and_then(|tx| participant::wait(set, &tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(confirm(set, gfid, place)),
            }
        }
        PeerCall::HasDir { dir } => match set.takes_entries(dir) {
            Ok(Err(tx)) => wait_or_fail(set, &tx, Errno::EAGAIN),
            Ok(Ok(has_it)) => Answer::Now(Ok(PeerReply::HasDir { has_it, closings: set::directories::closings(set) })),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::MakeCopies { copies, .. } if participant::place_holder(set, copies).is_some() => {
            match participant::place_holder(set, copies).and_then(|tx| participant::wait(set, &tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Ok(PeerReply::Busy)),
            }
        }
        // Its coordinator may have committed what this set has not done yet.
        PeerCall::Describe { dir, is_patient: true } if set.held().moves(dir).is_some() => {
            match set.held().moves(dir).and_then(|tx| participant::wait(set, &tx)) {
                Some(receiver) => Answer::After(receiver),
                None => Answer::Now(Err(Errno::EAGAIN.into())),
            }
        }
        PeerCall::Describe { dir, .. } => match set.takes_entries(dir) {
            Ok(Err(tx)) => wait_or_fail(set, &tx, Errno::ENOENT),
            Ok(Ok(true)) => Answer::Now(describe(set, context, dir)),
            Ok(Ok(false)) => Answer::Now(Err(Errno::ENOENT.into())),
            Err(error) => Answer::Now(Err(error)),
        },
        PeerCall::LockRenames { tx, coordinator } => {
            let lock = [rename_lock()];
            match set.held().blocker(tx, &lock).and_then(|blocker| participant::wait(set, &blocker)) {
                Some(receiver) => Answer::After(receiver),
                // With a record: a process of this set that comes after it would give it to another, and both would move
                // a directory below the other's.
                None => Answer::Now(
                    participant::hold(set, context, *tx, *coordinator, lock.to_vec()).map(|()| PeerReply::Done),
                ),
            }
        }
        other => Answer::Now(serve_now(set, context, other)),
    }
}

fn wait_or_fail(set: &mut SetEngine, tx: &TxId, errno: Errno) -> Answer {
    participant::wait(set, tx).map_or(Answer::Now(Err(errno.into())), Answer::After)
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
            outcome::finish(set, context, tx, *is_committed, items).map(|()| PeerReply::DoneIn { life: set.life() })
        }
        PeerCall::Release { tx } => outcome::release(set, context, tx).map(|()| PeerReply::DoneIn { life: set.life() }),
        // Sleeps on the disk, with nothing locked: `serve_peer` answers it.
        PeerCall::Barrier | PeerCall::Elastic(_) | PeerCall::Stripe(_) | PeerCall::Quota(_) | PeerCall::Snapshot(_) => {
            Err(Errno::EPROTO.into())
        }
        PeerCall::Image(_) | PeerCall::SyncNames | PeerCall::Fragment(_) => Err(Errno::EPROTO.into()),
        PeerCall::Ask { tx } => coordinator::state_of(set, tx).map(PeerReply::Tx),
        PeerCall::Touch { dir, set: from, touch, subdirs } => {
            let step = Step::TouchFrom { gfid: dir.0, set: *from, touch: *touch, subdirs: *subdirs };
            set.commit_repeatable(context.now, step)?;
            serve_now(set, context, &PeerCall::GetAttr { gfid: *dir })
        }
        PeerCall::DropClaim { place, gfid, name_changes } => {
            let is_it = set.name_changes() == *name_changes
                && set.store().claim(&place.parent(), &place.name)?.is_some_and(|claim| claim.gfid == gfid.0);
            if is_it && set.held().name_holder(place).is_none() {
                let step = Step::DropClaim { place: place.clone(), gfid: gfid.0 };
                set.commit(None, context.now, vec![step], Default::default())?;
            }
            Ok(PeerReply::Done)
        }
        PeerCall::Reclaim { place, old, claim } => {
            let is_it = old_of(set.look_below(&place.parent(), &place.name)?) == *old;
            if !is_it || set.held().name_holder(place).is_some() {
                return Ok(PeerReply::Busy);
            }
            participant::replace_claim(set, context.now, place.clone(), *old, Some(*claim))?;
            Ok(PeerReply::Done)
        }
        PeerCall::AccessAcl { gfid } => super::namespace::acl_rights::read(set.store(), gfid).map_err(Stop::from),
        PeerCall::Inherit { copy } => {
            Ok(if inherited::update_copy(set, context.now, copy)? { PeerReply::Done } else { PeerReply::Busy })
        }
        PeerCall::Follow { dir, to, position } => {
            set::directories::follow(set, context.now, dir, to, *position)?;
            Ok(PeerReply::Done)
        }
        PeerCall::UnlockRenames { tx } => outcome::finish(set, context, tx, false, &[]).map(|()| PeerReply::Done),
        PeerCall::Outbox { by, after } => {
            let (told, is_end) = coordinator::outbox(set, *by, *after);
            Ok(PeerReply::Outbox { told, is_end })
        }
        PeerCall::MakeLostAndFound { denied } => lost_and_found::make_lost_and_found(set, context.now, *denied),
        PeerCall::Prepare { .. } | PeerCall::Await { .. } | PeerCall::Describe { .. } => Err(Errno::EPROTO.into()),
        PeerCall::Look { .. } | PeerCall::HasDir { .. } | PeerCall::LockRenames { .. } => Err(Errno::EPROTO.into()),
        PeerCall::Confirm { .. } | PeerCall::PrepareFor { .. } | PeerCall::TouchFor { .. } => Err(Errno::EPROTO.into()),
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
    if closings != set::directories::closings(set) {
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
        durability::note_directory_copy(set, copy.home);
    }
    Ok(PeerReply::Done)
}

/// Whether an object of this set bears a name. An exchange or a replacement that is under way has not
/// happened yet: its coordinator decides, and whoever holds the name knows of it.
fn confirm(set: &mut SetEngine, gfid: &Gfid, place: &Place) -> Result<PeerReply, Stop> {
    if !set.store().bears(gfid, &place.parent(), &place.name)? {
        unreadable_names::check_denial(set, gfid, place)?;
        return Ok(if set.held().may_give_back(gfid, place) { PeerReply::Busy } else { PeerReply::Attr(None) });
    }
    outside_names::note_seen(set, &place.parent(), gfid);
    match set.store().attr(gfid) {
        // The object is named and its home has lost it: damage, which is not the same as absence.
        Err(Errno::ESTALE) => {
            let path = set.store().shown_path(&place.parent(), &place.name);
            set.store().report_damage(format!("{path}: object {gfid} has no handle"));
            Err(Errno::EIO.into())
        }
        // The copy of a directory that has another home by now.
        Ok(attr) if attr.home != set.id() && set.transit().has_moves() => Ok(PeerReply::Attr(None)),
        other => Ok(PeerReply::Attr(Some(Box::new(other?)))),
    }
}

fn describe(set: &mut SetEngine, context: &Context, dir: &Gfid) -> Result<PeerReply, Stop> {
    let meta = set.store().meta(dir)?;
    if meta.kind != Kind::Directory || meta.home != set.id() {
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
