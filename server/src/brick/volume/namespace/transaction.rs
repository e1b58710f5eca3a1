//! The two-phase commit between sets (PROTOCOL 5, 7, 8): the coordinator's steps, and a participant's once the outcome is
//! known.
//!
//! ```text
//! coordinator:  begin -> lock, prepare the others -> commit (one effect, with a record) -> finish the others
//!                 -> [barriers] -> release -> [barriers] -> forget
//!                 \-> abort the others               (presumed abort: an unknown transaction was aborted)
//! ```
//!
//! The coordinator first tries to lock all names at once. If another transaction holds one, it releases them all and locks
//! them set by set in ascending order, waiting for each, which rules out deadlock. It never waits for an object or a
//! directory while it holds a lock.

use super::directories;
use crate::brick::records::effect::{Commitment, Effect, Item, Old, Participant, Place, Rest, Step};
use crate::brick::set::{Committed, Repair, SetEngine, Stage, Stop};
use crate::brick::volume::peer::Context;
use crate::brick::volume::rebalance::arrival;
use crate::brick::volume::recovery::{outbox, transactions};
use crate::brick::volume::{PeerCall, PeerReply, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use futures::future::join_all;
use std::collections::BTreeMap;

/// How often an operation starts anew because others were in the way, before its client is told to ask again later.
pub const ATTEMPTS_MAX: usize = 1000;

/// A transaction that this node coordinates.
pub struct Tx {
    pub id: TxId,
    /// The coordinator's set.
    pub set: SetId,
    /// Everybody who holds something, the coordinator's set among them.
    participants: Vec<Participant>,
    is_patient: bool,
}

/// Why a preparation did not succeed.
pub enum NotPrepared {
    /// A set refuses.
    Stopped(Stop),
    /// Something is in the way on this set: wait for it with nothing in hand, then start anew.
    Busy(SetId, Vec<Item>),
}

impl From<Errno> for NotPrepared {
    fn from(errno: Errno) -> NotPrepared {
        NotPrepared::Stopped(errno.into())
    }
}

impl From<Stop> for NotPrepared {
    fn from(stop: Stop) -> NotPrepared {
        NotPrepared::Stopped(stop)
    }
}

/// What a transaction has parked: the number of its item, the object, what becomes of a file.
type Parked = (u16, [u8; 16], Option<Rest>);

/// A new transaction of a set. The first attempt tries, later ones wait.
pub fn begin(volume: &Volume, set: SetId, attempt: usize) -> Result<Tx, Stop> {
    let id = TxId(volume.world().random_id());
    volume.lock().set(set)?.undecided.insert(id, Default::default());
    Ok(Tx { id, set, participants: Vec::new(), is_patient: attempt > 0 })
}

/// Holds names: (set, place, new claim). Answers what they were, in the same order.
pub async fn hold_names(volume: &Volume, tx: &mut Tx, names: Vec<(SetId, Item)>) -> Result<Vec<Old>, NotPrepared> {
    let mut groups: Vec<(SetId, Vec<usize>)> = Vec::new();
    for (index, (set, _)) in names.iter().enumerate() {
        match groups.iter_mut().find(|(known, _)| known == set) {
            Some((_, members)) => members.push(index),
            None => groups.push((*set, vec![index])),
        }
    }
    groups.sort_unstable();
    let mut olds = vec![Old::Absent; names.len()];
    for (set, members) in groups {
        let items = members.iter().map(|index| names[*index].1.clone()).collect();
        let got = prepare(volume, tx, set, items, tx.is_patient).await?;
        for (index, old) in members.into_iter().zip(got) {
            olds[index] = old;
        }
    }
    Ok(olds)
}

/// Prepares a set; answers what its names were.
pub async fn prepare(
    volume: &Volume,
    tx: &mut Tx,
    set: SetId,
    items: Vec<Item>,
    is_patient: bool,
) -> Result<Vec<Old>, NotPrepared> {
    let call = PeerCall::Prepare { tx: tx.id, coordinator: tx.set, items: items.clone(), is_patient };
    outbox::note_asked(volume, tx, set);
    let answer = volume.peer(set, call).await;
    tx.take_in(set, items, answer)
}

/// Closes a directory on all sets but `home` that have it, all at once; ENOTEMPTY if any has entries (PROTOCOL 9).
pub async fn close_copies(volume: &Volume, tx: &mut Tx, dir: Gfid, home: SetId) -> Result<(), NotPrepared> {
    let sets: Vec<SetId> = volume.lock().map.sets_in_use().filter(|set| *set != home).collect();
    let items = vec![Item::Close { gfid: dir.0 }];
    let (id, coordinator) = (tx.id, tx.set);
    sets.iter().for_each(|set| outbox::note_asked(volume, tx, *set));
    let prepare = |set: &SetId| {
        volume.peer(*set, PeerCall::Prepare { tx: id, coordinator, items: items.clone(), is_patient: false })
    };
    let answers = join_all(sets.iter().map(prepare)).await;
    let mut outcome = Ok(());
    for (set, answer) in sets.into_iter().zip(answers) {
        // All of them count: what is held has to be let go.
        outcome = outcome.and(tx.take_in(set, items.clone(), answer).map(drop));
    }
    outcome
}

/// Commits: `steps` on the coordinator's set, with a record of what the others have to do.
pub fn commit_tx(
    state: &mut State,
    tx: &Tx,
    asker: crate::brick::set::Asker,
    time: brickfs_common::attr::Timestamp,
    mut steps: Vec<Step>,
    outcome: crate::brick::records::effect::Outcome,
) -> Result<Effect, Stop> {
    let others: Vec<Participant> = tx.participants.iter().filter(|(set, _)| *set != tx.set).cloned().collect();
    let engine = outbox::settled(state, tx.set)?;
    engine.check_undecided(&tx.id)?;
    let position = engine.next_stamp(time).position;
    let change = steps.iter().find_map(|step| step.change(position));
    let commitment = Commitment { participants: others, change };
    let is_shared = !commitment.participants.is_empty();
    if is_shared {
        steps.insert(0, Step::Commit { tx: tx.id, commitment: commitment.clone() });
    }
    let effect = state.commit(tx.set, Some(asker), time, steps, outcome)?;
    let engine = state.set(tx.set)?;
    engine.undecided.remove(&tx.id);
    engine.held.release(&tx.id);
    engine.name_changes += 1;
    if is_shared {
        engine
            .committed
            .insert(tx.id, Committed { commitment, stage: Stage::Finishing, is_busy: false, lives: BTreeMap::new() });
    }
    Ok(effect)
}

/// Takes a transaction back on everybody who may hold something.
pub async fn abort(volume: &Volume, tx: Tx) {
    if let Ok(engine) = volume.lock().set(tx.set) {
        engine.undecided.remove(&tx.id);
        engine.held.release(&tx.id);
    }
    let tell = |(set, items): Participant| async move {
        let finish = PeerCall::Finish { tx: tx.id, is_committed: false, items };
        if let Err(error) = volume.peer(set, finish).await {
            tracing::info!(%set, "cannot tell a set that a transaction was aborted: {error}; it will ask");
        }
    };
    join_all(tx.participants.into_iter().filter(|(set, _)| *set != tx.set).map(tell)).await;
}

/// Aborts, and if something was in the way waits for it. `Ok`: start anew.
pub async fn abort_and_wait(volume: &Volume, tx: Tx, why: NotPrepared) -> Result<(), Stop> {
    let id = tx.id;
    abort(volume, tx).await;
    match why {
        NotPrepared::Stopped(stop) => Err(stop),
        NotPrepared::Busy(set, items) => volume.peer(set, PeerCall::Await { tx: id, items }).await.map(drop),
    }
}

/// The participants that are to be told of a commit now. One at a time: an order that comes late must not be carried
/// out over what came later.
fn begin_to_finish(volume: &Volume, set: SetId, tx: TxId) -> Option<Vec<Participant>> {
    let mut state = volume.lock();
    let engine = state.set(set).ok().filter(|engine| !engine.transit().withheld.contains_key(&tx))?;
    let committed = engine.committed.get_mut(&tx)?;
    let is_due = committed.stage == Stage::Finishing && !std::mem::replace(&mut committed.is_busy, true);
    is_due.then(|| committed.commitment.participants.clone())
}

/// As `finish`, but returns only when the participants have answered.
pub async fn finish_now(volume: &Volume, set: SetId, tx: TxId) {
    if let Some(participants) = begin_to_finish(volume, set, tx) {
        finish_all(volume, set, tx, participants).await;
    }
}

/// Tells the participants that a transaction is committed; objects first, names last, so that whoever
/// waits for a name finds its object in place. Done at once on this node, else in the background.
pub async fn finish(volume: &Volume, set: SetId, tx: TxId) {
    let me = volume.for_background();
    let Some(participants) = begin_to_finish(volume, set, tx) else { return };
    if participants.iter().all(|(set, _)| volume.is_here(*set)) {
        finish_all(&me, set, tx, participants).await;
    } else {
        volume.world().spawn(Box::pin(async move { finish_all(&me, set, tx, participants).await }));
    }
}

async fn finish_all(volume: &Volume, set: SetId, tx: TxId, participants: Vec<Participant>) {
    let sets: Vec<SetId> = participants.iter().map(|(to, _)| *to).collect();
    let is_done = finish_each(volume, set, tx, participants).await;
    if let Ok(engine) = volume.lock().set(set)
        && let Some(committed) = engine.committed.get_mut(&tx)
    {
        committed.is_busy = false;
    }
    if is_done {
        transactions::note_finished(volume, set, tx);
    }
    // Last, for it waits for other nodes: until the transaction is noted as finished, a restart finishes it again.
    for to in sets {
        directories::tell_touches(volume, to).await;
    }
}

/// Objects before names; one that is away keeps no names of the others held.
async fn finish_each(volume: &Volume, set: SetId, tx: TxId, participants: Vec<Participant>) -> bool {
    let holds_name = |(_, items): &Participant| items.iter().any(|item| matches!(item, Item::Name { .. }));
    let (last, first): (Vec<_>, Vec<_>) = participants.into_iter().partition(holds_name);
    // The copies of a removed directory do not depend on each other, and there can be one on every set.
    let only_closes = |(_, items): &Participant| items.iter().all(|item| matches!(item, Item::Close { .. }));
    let finish = |participant| finish_one(volume, set, tx, participant);
    let mut first = first.into_iter();
    let mut is_done = true;
    // The directory's home may be the first participant, and keeps its place.
    if let Some(participant) = first.next() {
        is_done &= finish(participant).await;
    }
    let (copies, others): (Vec<_>, Vec<_>) = first.partition(only_closes);
    is_done &= join_all(copies.into_iter().map(finish)).await.into_iter().all(|is_done| is_done);
    for participant in others.into_iter().chain(last) {
        is_done &= finish(participant).await;
    }
    is_done
}

/// Whether the participant has finished, or need not.
async fn finish_one(volume: &Volume, set: SetId, tx: TxId, (to, items): Participant) -> bool {
    if transactions::is_written_off(volume, set, tx, to) {
        return true;
    }
    // The commit has to be on all replicas first, or a failover could lose it.
    let done = volume.tell(set, to, PeerCall::Finish { tx, is_committed: true, items }).await;
    if let Err(error) = transactions::note_life(volume, set, tx, to, done) {
        // An unreachable set is reported elsewhere, and not for each transaction.
        if !error.is_retry() {
            tracing::warn!(%set, %to, %tx, "a set could not finish a transaction yet: {error}");
        }
        return false;
    }
    transactions::note_finished_by(volume, set, tx, to);
    true
}

impl Tx {
    /// What a set answers to its preparation; gives what its names were.
    fn take_in(
        &mut self,
        set: SetId,
        mut items: Vec<Item>,
        answer: Result<PeerReply, Stop>,
    ) -> Result<Vec<Old>, NotPrepared> {
        match answer {
            Ok(PeerReply::Prepared { olds, is_held }) => {
                let mut known = olds.iter();
                for item in &mut items {
                    if let (Item::Name { old, .. }, Some(seen)) = (item, known.next()) {
                        *old = *seen;
                    }
                }
                if is_held {
                    self.add(set, items);
                }
                Ok(olds)
            }
            Ok(PeerReply::Busy) => Err(NotPrepared::Busy(set, items)),
            Ok(_) => Err(Errno::EPROTO.into()),
            Err(error) => {
                // The order may have been carried out and its answer lost: it is to be undone too.
                self.add(set, items);
                Err(error.into())
            }
        }
    }

    fn add(&mut self, set: SetId, items: Vec<Item>) {
        match self.participants.iter_mut().find(|(known, _)| *known == set) {
            Some((_, known)) => known.extend(items),
            None => self.participants.push((set, items)),
        }
    }

    /// Makes a set the first in the record of the commit.
    pub fn put_first(&mut self, set: SetId) {
        self.participants.sort_by_key(|(other, _)| *other != set);
    }

    /// The claims that change on the coordinator's own set, as a step of its commit.
    pub fn own_claims(&self) -> Option<Step> {
        let own = self.participants.iter().filter(|(set, _)| *set == self.set).flat_map(|(_, items)| items);
        let changes_claim = |item: &&Item| match item {
            Item::Name { new, old, .. } => new.is_some() || matches!(old, Old::Claim(_)),
            _ => false,
        };
        // What else is at these names, the other steps of the commit take care of.
        let without_native = |item: Item| match item {
            Item::Name { place, new, old: Old::Native(..) } => Item::Name { place, new, old: Old::Absent },
            other => other,
        };
        let items: Vec<Item> = own.filter(changes_claim).cloned().map(without_native).collect();
        let rests = vec![None; items.len()];
        let finish = Step::Finish { tx: self.id, is_committed: true, items, rests, parts: 0, is_parked: false };
        matches!(&finish, Step::Finish { items, .. } if !items.is_empty()).then_some(finish)
    }
}

/// The items, in their places: an object that moves on in the same transaction (an exchange) is not taken
/// from its name as one is that is replaced.
fn without_moved(items: &[Item]) -> Vec<Item> {
    let moves =
        |gfid: &[u8; 16]| items.iter().any(|item| matches!(item, Item::Move { gfid: moved, .. } if moved == gfid));
    let without = |item: &Item| match item {
        Item::Name { place, new, old: Old::Native(gfid, _) } if moves(gfid) => {
            Item::Name { place: place.clone(), new: *new, old: Old::Absent }
        }
        other => other.clone(),
    };
    items.iter().map(without).collect()
}

impl SetEngine {
    /// A transaction is decided: does what it means here, or undoes it. What was prepared counts; for a
    /// commit whose preparation is lost, the coordinator's items do.
    pub fn finish_part(
        &mut self,
        context: &Context,
        tx: &TxId,
        is_committed: bool,
        items: &[Item],
    ) -> Result<(), Stop> {
        let is_committed = is_committed || arrival::has_names(self, tx);
        if is_committed {
            self.hold_lost_parts(context, tx, items)?;
        } else if self.is_final(tx) {
            return self.release_part(context, tx);
        }
        if is_committed || !self.held.call_off(tx) {
            return self.decide_part(context, tx, is_committed, items);
        }
        self.undo_called_off(context)
    }

    /// Whether a transaction that is done here stays done, although its coordinator does not know it: a handover, after
    /// which the object may have been written, or anything that a set decided before it was removed.
    fn is_final(&self, tx: &TxId) -> bool {
        self.held.get(tx).filter(|holding| holding.is_finished).is_some_and(|holding| {
            holding.items.iter().any(|item| matches!(item, Item::Handover { .. }))
                || self.transit().map.as_ref().is_some_and(|map| map.is_retired(holding.coordinator))
        })
    }

    /// A coordinator that lost power tells them off in any order, and each gives back what the one before it had made: the
    /// last one goes first (N2). One of another coordinator that came later is waited for, until it is undone or let go.
    fn undo_called_off(&mut self, context: &Context) -> Result<(), Stop> {
        while let Some(next) = self.held.next_off() {
            self.decide_part(context, &next, false, &[])?;
        }
        Ok(())
    }

    fn decide_part(&mut self, context: &Context, tx: &TxId, is_committed: bool, items: &[Item]) -> Result<(), Stop> {
        let (mut items, parts, coordinator) = match self.held.get(tx) {
            Some(holding) if holding.is_finished && is_committed => return Ok(()),
            Some(holding) => (without_moved(&holding.items), holding.parts, Some(holding.coordinator)),
            None if is_committed => (without_moved(items), 0, None),
            None => return Ok(()),
        };
        if !is_committed && parts == 0 {
            self.held.release(tx);
            self.note_arrivals(&items, false);
            return Ok(());
        }
        if self.in_doubt && parts == 0 {
            // A loss of power has brought entries back: a directory that has some stays, and so does an object whose new
            // place is taken, until the brick is looked through.
            items.retain(|item| self.can_be_done(item).unwrap_or(true));
        }
        let late = match is_committed {
            true => self.drop_lost_moves(&mut items).map(|()| Vec::new())?,
            false => self.spare_later(context, &mut items)?,
        };
        let is_parked = parts > 0 && is_committed;
        let mut changes = Vec::new();
        let mut rests = Vec::with_capacity(items.len());
        for item in &items {
            rests.push(self.choose_rest(context, item)?);
            if is_committed {
                self.entry_changes(item, &mut changes)?;
            }
        }
        tracing::debug!(set = %self.id, %tx, is_committed, ?items, "a transaction is decided");
        let mut steps = if is_committed { arrival::steps_to_finish(self, &items)? } else { Vec::new() };
        let handovers: Vec<Item> = items.iter().filter(|item| matches!(item, Item::Handover { .. })).cloned().collect();
        if !late.is_empty() {
            steps.push(Step::Release { tx: *tx, parts: 0, parked: late });
        }
        steps.push(Step::Finish { tx: *tx, is_committed, items, rests, parts, is_parked });
        steps.extend(self.recount_steps(&changes)?);
        self.name_changes += 1;
        let effect = self.commit(None, context.now, steps, Default::default())?;
        self.note_touches(&effect, false);
        self.note_arrivals(&handovers, is_committed);
        match coordinator {
            Some(_) if is_parked => self.held.finish(tx),
            _ => drop(self.held.release(tx)),
        }
        Ok(())
    }

    /// A power loss may have taken away what is to be moved: then the rest is done without it. Moves come
    /// last, so that what others park keeps its number.
    fn drop_lost_moves(&mut self, items: &mut Vec<Item>) -> Result<(), Stop> {
        while let Some(Item::Move { gfid, from, to }) = items.last() {
            let gfid = Gfid(*gfid);
            let mut borne = None;
            for place in [from, to] {
                if self.store().bears(&gfid, &place.parent(), &place.name)? {
                    borne = Some(place);
                }
            }
            let has_way = self.store().has_dir(&to.parent())?;
            if let Some(place) = borne.filter(|_| has_way) {
                if matches!(self.store().meta(&gfid), Err(Errno::ESTALE)) {
                    self.repair(Repair::FileHandle(&gfid, &place.parent(), &place.name))?;
                }
                break;
            }
            tracing::warn!(set = %self.id, %gfid, "the source or target of a move was lost: nothing is moved");
            items.pop();
        }
        Ok(())
    }

    /// What becomes of a file that an item takes a name from.
    fn choose_rest(&mut self, context: &Context, item: &Item) -> Result<Option<Rest>, Stop> {
        let (gfid, place) = match item {
            Item::Name { old: Old::Native(gfid, kind), place, .. } if *kind != Kind::Directory => (gfid, place),
            Item::Drop { gfid, place } => (gfid, place),
            _ => return Ok(None),
        };
        if !self.store().bears(&Gfid(*gfid), &place.parent(), &place.name)? {
            // Taken before a crash: what follows it may be missing.
            let rest = match self.store().link_count(&Gfid(*gfid)) {
                Ok(0) if context.opens.is_open(&Gfid(*gfid)) => Rest::Orphan,
                Ok(0) => Rest::Gone,
                Ok(_) | Err(Errno::ESTALE) => Rest::Linked,
                Err(error) => return Err(error.into()),
            };
            return Ok(Some(rest));
        }
        match self.rest_without(context, &Gfid(*gfid)) {
            // A power loss has kept the name alone.
            Err(Stop::Failed(Errno::ESTALE)) => {
                self.repair(Repair::FileHandle(&Gfid(*gfid), &place.parent(), &place.name))?
            }
            rest => return rest.map(Some),
        }
        self.rest_without(context, &Gfid(*gfid)).map(Some)
    }

    /// What becomes of a file of this set that loses one name.
    pub fn rest_without(&mut self, context: &Context, gfid: &Gfid) -> Result<Rest, Stop> {
        Ok(match self.store().link_count(gfid)? {
            0 | 1 if context.opens.is_open(gfid) => Rest::Orphan,
            0 | 1 => Rest::Gone,
            _ => Rest::Linked,
        })
    }

    /// The directories whose entries on this set an item changes, and by how many subdirectories.
    fn entry_changes(&mut self, item: &Item, changes: &mut Vec<(Gfid, i32)>) -> Result<(), Stop> {
        match item {
            Item::Name { old: Old::Native(_, kind), place, .. } if *kind != Kind::Directory => {
                changes.push((place.parent(), 0));
            }
            Item::Name { .. } => {}
            Item::Drop { place, .. } => changes.push((place.parent(), 0)),
            // Else it is done already.
            Item::Move { gfid, from, to } if self.store().bears(&Gfid(*gfid), &from.parent(), &from.name)? => {
                let is_dir = i32::from(self.store().meta(&Gfid(*gfid))?.kind == Kind::Directory);
                changes.extend([(from.parent(), -is_dir), (to.parent(), is_dir)]);
            }
            Item::Move { .. } | Item::Handover { .. } => {}
            Item::Close { gfid } => {
                let gfid = Gfid(*gfid);
                let is_home = self.store().has_dir(&gfid)? && self.store().meta(&gfid)?.home == self.id;
                if is_home && let Some((parent, _)) = self.disk().dir_place(&gfid)? {
                    changes.push((parent, -1));
                }
            }
        }
        Ok(())
    }

    /// What a transaction that is undone would give back to where something else has come since, or to a directory that
    /// is gone, is not given back: answers what of it is parked and goes.
    fn spare_later(&mut self, context: &Context, items: &mut [Item]) -> Result<Vec<Parked>, Stop> {
        let mut late = Vec::new();
        for (index, item) in items.iter_mut().enumerate() {
            if !self.is_taken(item)? {
                continue;
            }
            late.extend(self.parked_by(context, index, item)?);
            if let Item::Move { gfid, to, .. } = &*item
                && self.store().bears(&Gfid(*gfid), &to.parent(), &to.name)?
            {
                // It stays, at a name that is another's by now.
                self.strays.insert(to.clone());
            }
            *item = match item.clone() {
                Item::Name { place, new, .. } => Item::Name { place, new, old: Old::Absent },
                _ => Item::Name { place: Place { parent: [0; 16], name: Vec::new() }, new: None, old: Old::Absent },
            };
        }
        Ok(late)
    }

    /// Whether something else is where an item would give back what it took.
    fn is_taken(&mut self, item: &Item) -> Result<bool, Stop> {
        let (own, place) = match item {
            Item::Name { old: Old::Absent, .. } | Item::Handover { .. } => return Ok(false),
            Item::Name { old, new, place } => {
                let own = if let Old::Native(gfid, _) = old { Some(*gfid) } else { None };
                let is_later = |claim| Some(claim) != *new && *old != Old::Claim(claim);
                let has_no_way = own.is_some() && self.has_no_way(place)?;
                if has_no_way || self.store().claim(&place.parent(), &place.name)?.is_some_and(is_later) {
                    return Ok(true);
                }
                (own, place.clone())
            }
            Item::Drop { place, .. } | Item::Move { from: place, .. } if self.has_no_way(place)? => return Ok(true),
            Item::Drop { place, gfid } | Item::Move { gfid, from: place, .. } => (Some(*gfid), place.clone()),
            Item::Close { gfid } => match self.disk().dir_place(&Gfid(*gfid))? {
                Some((parent, name)) => (Some(*gfid), Place { parent: parent.0, name }),
                None => return Ok(false),
            },
        };
        let there = self.native(&place.parent(), &place.name)?;
        // A file that is there may be parked as well: rename(2) between two names of one file does nothing.
        Ok(there.is_some_and(|meta| Some(meta.gfid.0) != own || meta.kind != Kind::Directory))
    }

    /// Whether the directory of a place is not here, and no transaction may give it back.
    fn has_no_way(&mut self, place: &Place) -> Result<bool, Stop> {
        Ok(!self.store().has_dir(&place.parent())? && !self.held.concerns(&place.parent()))
    }

    /// What an item of a finished transaction has parked here, with what becomes of it when it goes.
    fn parked_by(&mut self, context: &Context, index: usize, item: &Item) -> Result<Option<Parked>, Stop> {
        let (gfid, is_file) = match item {
            Item::Name { old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => (gfid, true),
            Item::Drop { gfid, .. } => (gfid, true),
            Item::Close { gfid } => (gfid, false),
            _ => return Ok(None),
        };
        let rest = match is_file {
            true => match self.store().link_count(&Gfid(*gfid)) {
                Ok(0) if context.opens.is_open(&Gfid(*gfid)) => Some(Rest::Orphan),
                Ok(0) => Some(Rest::Gone),
                Ok(_) => Some(Rest::Linked),
                Err(Errno::ESTALE) => Some(Rest::Gone),
                Err(error) => return Err(error.into()),
            },
            false => None,
        };
        Ok(Some((index as u16, *gfid, rest)))
    }

    /// Lets go what a finished transaction has parked here.
    pub fn release_part(&mut self, context: &Context, tx: &TxId) -> Result<(), Stop> {
        let Some(holding) = self.held.get(tx) else { return Ok(()) };
        let (items, parts) = (without_moved(&holding.items), holding.parts);
        let mut parked = Vec::new();
        for (index, item) in items.iter().enumerate() {
            parked.extend(self.parked_by(context, index, item)?);
        }
        let step = Step::Release { tx: *tx, parts, parked };
        self.commit(None, context.now, vec![step], Default::default())?;
        self.held.release(tx);
        self.undo_called_off(context)
    }
}
