//! Restores the transactions that a set has forgotten in a power loss, before it answers for names again (PROTOCOL 8). The
//! other sets report the transactions that they committed with it, and those that they have prepared for it.
//!
//! ```text
//! power loss ─▶ Asking ── all sets have reported; lost parts are redone, unknown transactions aborted ─▶ Naming
//!                 │                                                                                        │
//!                 └─ a set does not answer: again at the next barrier                                      ▼
//!   Settled ◀── for each name that several of these transactions changed, the homes have said which object has it
//! ```
//! While Asking, the set answers neither lookups nor questions about its objects' names; while Naming, it answers the
//! latter. Callers retry. Access by gfid, decided transactions and barriers continue. Other sets can answer
//! each question of a state while they are in that state or an earlier one, so there is no deadlock.
//!
//! A redo overwrites nothing newer. A participant keeps its record until the coordinator has durably noted that all sets
//! have flushed. So a set without the record of an unflushed transaction has lost it and everything after it, and it has
//! changed no name since its start. If a settled set has no record, the message is a late duplicate. A transaction that was
//! undecided when its coordinator was asked is aborted, because the participant may have forgotten its prepare.

use super::transactions;
use crate::brick::records::effect::{Claim, Item, Old, Place, Step};
use crate::brick::set::{SetEngine, Stage, Stop};
use crate::brick::volume::namespace::transaction::Tx;
use crate::brick::volume::peer::{Context, hold};
use crate::brick::volume::{PeerCall, PeerReply, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use futures::future::join_all;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// Transactions in one answer: some hundred KiB with the longest names.
const PAGE: usize = 256;

/// A transaction that is being decided.
#[derive(Default)]
pub struct Undecided {
    /// Who was asked to prepare it.
    asked: Vec<SetId>,
    /// One of them has lost power since: it is not to be committed.
    is_void: bool,
}

/// What a set has to hear after a loss of power.
#[derive(Default)]
pub struct Doubt {
    stage: Certainty,
    /// Others are being asked.
    is_busy: bool,
    /// It was reported that it waits.
    is_reported: bool,
    /// Who waits until it is settled.
    waiters: Vec<oneshot::Sender<()>>,
}

/// See the file's head.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Certainty {
    #[default]
    Settled,
    Naming,
    Asking,
}

/// A transaction that a set has lost: who decided it, what it means here.
type Lost = (TxId, SetId, Vec<Item>);

/// A set is going to be asked to prepare a transaction.
pub fn note_asked(volume: &Volume, tx: &Tx, set: SetId) {
    if let Ok(engine) = volume.lock().set(tx.set)
        && let Some(undecided) = engine.undecided.get_mut(&tx.id)
        && !undecided.asked.contains(&set)
    {
        undecided.asked.push(set);
    }
}

/// Brings sets of this node that lost power as far as others can be asked.
pub async fn end_doubts(volume: &Volume) {
    let begin = |engine: &mut SetEngine| engine.begin_doubt().then_some(engine.id);
    let doubtful: Vec<SetId> = volume.lock().open_sets().filter_map(begin).collect();
    for set in doubtful {
        let ended = end_doubt(volume, set).await;
        // It may have lost its lead meanwhile, and get it again.
        if let Some(engine) = volume.lock().bricks().find(|engine| engine.id == set) {
            let ended = if engine.leads() { ended } else { Err((set, Stop::UNAVAILABLE)) };
            engine.end_doubt(ended);
        }
    }
}

/// Returns when no set of this node has anything left to hear.
pub async fn wait_until_settled(volume: &Volume) {
    let receivers: Vec<_> = volume.lock().open_sets().filter_map(SetEngine::wait_until_settled).collect();
    // A set that is stopped drops the senders.
    join_all(receivers).await;
}

/// `Err` is the set that cannot be asked yet.
async fn end_doubt(volume: &Volume, set: SetId) -> Result<(), (SetId, Stop)> {
    let here = |error| (set, error);
    if volume.lock().set(set).map_err(here)?.doubt.stage == Certainty::Asking {
        ask_and_redo(volume, set).await?;
        volume.lock().set(set).map_err(here)?.doubt.stage = Certainty::Naming;
    }
    let contested = volume.lock().set(set).and_then(SetEngine::contested).map_err(here)?;
    for (place, claims) in contested {
        settle_name(volume, set, place, claims).await?;
    }
    Ok(())
}

async fn ask_and_redo(volume: &Volume, set: SetId) -> Result<(), (SetId, Stop)> {
    let here = |error| (set, error);
    let others: Vec<SetId> = volume.lock().set_ids().filter(|other| *other != set).collect();
    let answers = join_all(others.iter().map(|other| ask_outbox(volume, *other, set))).await;
    let (mut lost, mut held) = (Vec::new(), Vec::new());
    for (other, answer) in others.into_iter().zip(answers) {
        for (tx, told) in answer.map_err(|error| (other, error))? {
            match told {
                Some(items) => lost.push((tx, other, items)),
                None => held.push((other, tx)),
            }
        }
    }
    // What it has kept a record of came before all that it lost.
    let kept = volume.lock().set(set).map_err(here)?.held.decided_elsewhere(set);
    for (tx, coordinator) in kept {
        let decided =
            transactions::is_committed(volume, tx, coordinator).await.map_err(|error| (coordinator, error))?;
        let items = lost.iter().find(|(told, ..)| *told == tx).map_or(Vec::new(), |(.., items)| items.clone());
        if let Some(is_committed) = decided
            && let Err(error) = transactions::settle_as(volume, (set, tx, coordinator), is_committed, items).await
        {
            // It stays held, and is tried again with each barrier.
            tracing::warn!(%set, %tx, "cannot complete a transaction after a power loss: {error}");
        }
    }
    {
        let mut state = volume.lock();
        let context = state.peer_context();
        let engine = state.set(set).map_err(here)?;
        lost.retain(|(tx, other, _)| engine.held.get(tx).is_none() && context.needs_record(set, *other));
        engine.redo_lost(&context, lost).map_err(here)?;
        held.retain(|(_, tx)| !engine.committed.contains_key(tx) && !engine.undecided.contains_key(tx));
    }
    for (other, tx) in held {
        let off = PeerCall::Finish { tx, is_committed: false, items: Vec::new() };
        match volume.tell(set, other, off).await {
            Ok(_) => {}
            Err(error) if may_pass(error) => return Err((other, error)),
            // Nothing of it is here, whatever becomes of it there.
            Err(error) => {
                tracing::warn!(set = %other, %tx, "cannot roll back a transaction after a power loss: {error}")
            }
        }
    }
    Ok(())
}

async fn ask_outbox(volume: &Volume, other: SetId, by: SetId) -> Result<Vec<(TxId, Option<Vec<Item>>)>, Stop> {
    let (mut all, mut after) = (Vec::new(), TxId([0; 16]));
    loop {
        let PeerReply::Outbox { told, is_end } = volume.peer(other, PeerCall::Outbox { by, after }).await? else {
            return Err(Errno::EPROTO.into());
        };
        match told.last() {
            Some((last, _)) if *last > after => after = *last,
            Some(_) => return Err(Errno::EPROTO.into()),
            None => return Ok(all),
        }
        all.extend(told);
        if is_end {
            return Ok(all);
        }
    }
}

/// Several transactions have claimed a name, in an order that this set has forgotten: of the objects one bears it.
async fn settle_name(volume: &Volume, set: SetId, place: Place, claims: Vec<Claim>) -> Result<(), (SetId, Stop)> {
    let here = |error| (set, error);
    for claim in claims {
        let ask = PeerCall::Confirm { gfid: Gfid(claim.gfid), place: place.clone() };
        let answer = volume.peer(claim.home, ask).await.map_err(|error| (claim.home, error))?;
        if !matches!(answer, PeerReply::Attr(Some(_))) {
            continue;
        }
        let mut state = volume.lock();
        let now = state.now();
        let engine = state.set(set).map_err(here)?;
        return engine.put_claim(now, place, claim).map_err(here);
    }
    Ok(())
}

/// Whether a set that could not be asked, or could not do something, may be able to later.
pub fn may_pass(error: Stop) -> bool {
    matches!(error, Stop::Retry(_) | Stop::Failed(Errno::EIO | Errno::EPROTO | Errno::EAGAIN))
}

/// A set of this node that may answer for names: `Retry` while it may have lost what others decided, and
/// during the freeze of a layout change.
pub fn settled(state: &mut State, set: SetId) -> Result<&mut SetEngine, Stop> {
    let engine = state.set(set)?;
    match engine.doubt.stage {
        Certainty::Settled if !engine.transit().is_frozen() => Ok(engine),
        Certainty::Settled | Certainty::Naming | Certainty::Asking => Err(Stop::UNAVAILABLE),
    }
}

impl SetEngine {
    /// Power may have been lost since this set was closed.
    pub fn note_lost_power(&mut self) {
        self.in_doubt = true;
        self.doubt.stage = Certainty::Asking;
    }

    /// Whether it knows everything that other sets decided.
    pub fn is_settled(&self) -> bool {
        self.doubt.stage == Certainty::Settled
    }

    /// Whether it has still to hear what others decided.
    pub fn is_asking(&self) -> bool {
        self.doubt.stage == Certainty::Asking
    }

    /// Names and objects are prepared one after the other, and the power may have kept the first record alone: what else a
    /// committed transaction means here is held again. Without it half an exchange would be done.
    pub fn hold_lost_parts(&mut self, context: &Context, tx: &TxId, items: &[Item]) -> Result<(), Stop> {
        let kept = self.held.get(tx).filter(|holding| self.is_asking() && holding.parts > 0 && !holding.is_finished);
        let Some(kept) = kept else { return Ok(()) };
        let coordinator = kept.coordinator;
        let mut lost: Vec<Item> = items.iter().filter(|item| !kept.items.contains(item)).cloned().collect();
        lost.retain(|item| self.can_be_done(item).unwrap_or(true));
        if lost.is_empty() || self.held.blocker(tx, &lost).is_some() {
            return Ok(());
        }
        hold(self, context, *tx, coordinator, lost)
    }

    /// Nobody is to wait for what another member hears now.
    pub fn forget_waiters(&mut self) {
        self.doubt.waiters.clear();
    }

    fn begin_doubt(&mut self) -> bool {
        self.doubt.stage != Certainty::Settled && !std::mem::replace(&mut self.doubt.is_busy, true)
    }

    fn end_doubt(&mut self, ended: Result<(), (SetId, Stop)>) {
        self.doubt.is_busy = false;
        match ended {
            Ok(()) => {
                tracing::info!(set = %self.id, "power-loss recovery: the other sets' transactions have been recovered");
                self.doubt.stage = Certainty::Settled;
                for waiter in self.doubt.waiters.drain(..) {
                    // Whoever has gone meanwhile needs no waking.
                    waiter.send(()).ok();
                }
            }
            Err((of, error)) if !std::mem::replace(&mut self.doubt.is_reported, true) => tracing::warn!(
                set = %self.id, %of,
                "power-loss recovery: name operations wait until another set reports its transactions: {error}"
            ),
            Err((of, error)) => {
                tracing::debug!(set = %self.id, %of, "name operations are still waiting for another set: {error}")
            }
        }
    }

    fn wait_until_settled(&mut self) -> Option<oneshot::Receiver<()>> {
        if self.doubt.stage == Certainty::Settled {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.doubt.waiters.push(sender);
        Some(receiver)
    }

    /// Whether an answer to this can be right: `Retry` if not yet.
    pub fn may_answer(&self, call: &PeerCall) -> Result<(), Stop> {
        let needed = match call {
            PeerCall::Confirm { .. } => Certainty::Naming,
            PeerCall::Look { .. } | PeerCall::Prepare { .. } | PeerCall::LockRenames { .. } => Certainty::Settled,
            PeerCall::Describe { .. } | PeerCall::HasDir { .. } | PeerCall::MakeCopies { .. } => Certainty::Settled,
            PeerCall::DropClaim { .. } | PeerCall::Reclaim { .. } | PeerCall::Follow { .. } => Certainty::Settled,
            PeerCall::MakeLostAndFound { .. } => Certainty::Settled,
            PeerCall::GetAttr { .. } | PeerCall::Touch { .. } | PeerCall::Inherit { .. } => Certainty::Asking,
            // What was let go would look like lost, were it asked for before and answered after that.
            PeerCall::Release { .. } => Certainty::Naming,
            PeerCall::AccessAcl { .. } => Certainty::Asking,
            PeerCall::Await { .. } | PeerCall::Finish { .. } => Certainty::Asking,
            PeerCall::Barrier | PeerCall::Ask { .. } | PeerCall::Outbox { .. } => Certainty::Asking,
            PeerCall::UnlockRenames { .. } | PeerCall::Elastic(_) | PeerCall::Stripe(_) => Certainty::Asking,
        };
        let is_reached = match self.doubt.stage {
            Certainty::Settled => needed != Certainty::Settled || !self.transit().is_frozen(),
            Certainty::Naming => needed != Certainty::Settled,
            Certainty::Asking => needed == Certainty::Asking,
        };
        if is_reached { Ok(()) } else { Err(Stop::UNAVAILABLE) }
    }

    /// What a set of another node is told that a transaction is committed, where this one has no record of it.
    pub fn finished_before(&self, tx: &TxId) -> Option<Result<PeerReply, Stop>> {
        match (self.held.get(tx), self.doubt.stage) {
            (Some(_), _) => None,
            (None, Certainty::Asking) => Some(Err(Stop::UNAVAILABLE)),
            (None, Certainty::Naming | Certainty::Settled) => Some(Ok(PeerReply::DoneIn { life: self.life })),
        }
    }

    /// Before a commit: `Retry` if somebody who prepared it may have forgotten that.
    pub fn check_undecided(&self, tx: &TxId) -> Result<(), Stop> {
        if self.is_undecided(tx) { Ok(()) } else { Err(Stop::UNAVAILABLE) }
    }

    /// Whether a transaction of this set may still be committed.
    pub fn is_undecided(&self, tx: &TxId) -> bool {
        self.undecided.get(tx).is_some_and(|undecided| !undecided.is_void)
    }

    /// Answers a set that lost power. Waits for nothing.
    pub fn tell_outbox(&mut self, by: SetId, after: TxId) -> PeerReply {
        for undecided in self.undecided.values_mut() {
            undecided.is_void |= undecided.asked.contains(&by);
        }
        let mut told = BTreeMap::new();
        // Its record of what is flushed is on its disk, or it has been let go.
        let open = self.committed.range(after..).filter(|(_, c)| matches!(c.stage, Stage::Finishing | Stage::Finished));
        for (tx, committed) in open.filter(|(tx, _)| **tx != after && !self.transit().withheld.contains_key(tx)) {
            let part = committed.commitment.participants.iter().find(|(set, _)| *set == by);
            if let Some((_, items)) = part {
                told.insert(*tx, Some(items.clone()));
                if told.len() > PAGE {
                    break;
                }
            }
        }
        let held = self.held.decided_elsewhere(self.id).into_iter();
        told.extend(held.filter(|(tx, of)| *of == by && *tx > after).map(|(tx, _)| (tx, None)));
        let is_end = told.len() <= PAGE;
        PeerReply::Outbox { told: told.into_iter().take(PAGE).collect(), is_end }
    }

    /// Does again what was lost. The order is not known: first what finds its objects where it is to take them from,
    /// and room where it is to put them.
    /// `Retry`: not all of it can be done now.
    fn redo_lost(&mut self, context: &Context, mut lost: Vec<Lost>) -> Result<(), Stop> {
        while !lost.is_empty() {
            let (count, mut left) = (lost.len(), Vec::new());
            for one in lost {
                // Each is judged by what those before it have left.
                match self.is_ready(&one.2).unwrap_or(true) {
                    true => self.redo_one(context, one)?,
                    false => left.push(one),
                }
            }
            if left.len() == count {
                return left.into_iter().try_for_each(|one| self.redo_one(context, one));
            }
            lost = left;
        }
        Ok(())
    }

    fn is_ready(&mut self, items: &[Item]) -> Result<bool, Stop> {
        for item in items {
            let (gfid, place) = match item {
                // Also where it is another name of the same file: who takes that one away came first.
                Item::Move { to, .. } if self.native(&to.parent(), &to.name)?.is_some() => return Ok(false),
                Item::Name { place, old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => (gfid, place),
                Item::Drop { place, gfid } | Item::Move { gfid, from: place, .. } => (gfid, place),
                Item::Close { .. } if !self.can_be_done(item)? => return Ok(false),
                Item::Name { .. } | Item::Close { .. } | Item::Handover { .. } => continue,
            };
            if !self.store().bears(&Gfid(*gfid), &place.parent(), &place.name)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// With a record, as if it were prepared now: its coordinator may yet lose power and take it back.
    fn redo_one(&mut self, context: &Context, (tx, coordinator, mut items): Lost) -> Result<(), Stop> {
        items.retain(|item| self.can_be_done(item).unwrap_or(true));
        if items.is_empty() {
            return Ok(());
        }
        tracing::info!(set = %self.id, %tx, %coordinator, "replayed after a power loss: {items:?}");
        let done = match self.held.blocker(&tx, &items) {
            Some(_) => Err(Errno::EAGAIN.into()),
            None => {
                hold(self, context, tx, coordinator, items).and_then(|()| self.finish_part(context, &tx, true, &[]))
            }
        };
        match done {
            Ok(()) => Ok(()),
            // Other members are being healed of it, or this one has no lease for a moment.
            Err(Stop::Retry(_)) => Err(Stop::UNAVAILABLE),
            Err(error) => {
                let line = format!("cannot replay transaction {tx} of set {coordinator} after a power loss: {error}");
                self.store().report_damage(line);
                Ok(())
            }
        }
    }

    /// What was lost with it may be in the way: a directory has entries again whose removal is lost too, or the place of
    /// an object is taken or gone. Looking through the brick puts that right.
    pub fn can_be_done(&mut self, item: &Item) -> Result<bool, Stop> {
        match item {
            Item::Close { gfid } => Ok(!self.store().has_dir(&Gfid(*gfid))? || !self.has_entries(&Gfid(*gfid))?),
            Item::Move { gfid, to, .. } => {
                let there = self.native(&to.parent(), &to.name)?;
                Ok(self.store().has_dir(&to.parent())? && there.is_none_or(|meta| meta.gfid.0 == *gfid))
            }
            Item::Name { .. } | Item::Drop { .. } | Item::Handover { .. } => Ok(true),
        }
    }

    /// Names that transactions of others have claimed here, which may not lead where they are to lead now.
    fn contested(&mut self) -> Result<Vec<(Place, Vec<Claim>)>, Stop> {
        let mut claims: BTreeMap<(Gfid, Vec<u8>), Vec<Claim>> = BTreeMap::new();
        for (tx, _) in self.held.decided_elsewhere(self.id) {
            let Some(holding) = self.held.get(&tx).filter(|holding| holding.is_finished) else { continue };
            for item in &holding.items {
                if let Item::Name { place, new: Some(claim), .. } = item {
                    let known = claims.entry((place.parent(), place.name.clone())).or_default();
                    if !known.contains(claim) {
                        known.push(*claim);
                    }
                }
            }
        }
        let mut contested = Vec::new();
        for ((parent, name), known) in claims {
            if known.len() > 1 || self.store().claim(&parent, &name)? != known.first().copied() {
                contested.push((Place { parent: parent.0, name }, known));
            }
        }
        Ok(contested)
    }

    /// A loss of power, here or of its dentry set, may have left something at a place that has been given away: `Retry`
    /// until that is mended, unless it is one of these.
    pub fn check_way(&mut self, place: &Place, known: &[Gfid]) -> Result<(), Stop> {
        match self.native(&place.parent(), &place.name)? {
            Some(meta) if !known.contains(&meta.gfid) => {
                self.strays.insert(place.clone());
                Err(Stop::UNAVAILABLE)
            }
            _ => Ok(()),
        }
    }

    fn put_claim(&mut self, now: brickfs_common::attr::Timestamp, place: Place, claim: Claim) -> Result<(), Stop> {
        if self.store().claim(&place.parent(), &place.name)? == Some(claim) {
            return Ok(());
        }
        let items = vec![Item::Name { place, new: Some(claim), old: Old::Absent }];
        let (tx, rests) = (TxId([0; 16]), vec![None]);
        self.name_changes += 1;
        let step = Step::Finish { tx, is_committed: true, items, rests, parts: 0, is_parked: false };
        self.commit(None, now, vec![step], Default::default()).map(drop)
    }
}
