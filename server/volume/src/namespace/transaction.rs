//! The two-phase commit between sets (PROTOCOL 5, 7, 8): the messages that a coordinator sends. The state is in
//! `set::transactions`.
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
use crate::{PeerCall, PeerReply, State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Commitment, Effect, Item, Old, Participant, Step};
use brickfs_set::Stop;
use brickfs_set::directories::touches;
use brickfs_set::transactions::coordinator;
use futures::future::join_all;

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

/// A new transaction of a set. The first attempt tries, later ones wait.
pub fn begin(volume: &Volume, set: SetId, attempt: usize) -> Result<Tx, Stop> {
    let id = TxId(volume.world().random_id());
    coordinator::begin(volume.lock().set(set)?, id);
    Ok(Tx { id, set, participants: Vec::new(), is_patient: attempt > 0 })
}

/// Call this before a set is asked to prepare.
pub fn enlist(volume: &Volume, tx: &Tx, set: SetId) {
    if let Ok(engine) = volume.lock().set(tx.set) {
        coordinator::enlist(engine, &tx.id, set);
    }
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
    enlist(volume, tx, set);
    let answer = volume.peer(set, call).await;
    tx.take_in(set, items, answer)
}

/// Closes a directory on all sets but `home` that have it, all at once; ENOTEMPTY if any has entries (PROTOCOL 9).
pub async fn close_copies(volume: &Volume, tx: &mut Tx, dir: Gfid, home: SetId) -> Result<(), NotPrepared> {
    let sets: Vec<SetId> = volume.lock().map.sets_in_use().filter(|set| *set != home).collect();
    let items = vec![Item::Close { gfid: dir.0 }];
    let (id, coordinator) = (tx.id, tx.set);
    sets.iter().for_each(|set| enlist(volume, tx, *set));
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
    asker: brickfs_set::Asker,
    time: brickfs_common::attr::Timestamp,
    mut steps: Vec<Step>,
    outcome: brickfs_records::effect::Outcome,
) -> Result<Effect, Stop> {
    let others: Vec<Participant> = tx.participants.iter().filter(|(set, _)| *set != tx.set).cloned().collect();
    let engine = state.settled(tx.set)?;
    engine.coordinator().check_undecided(&tx.id)?;
    let position = engine.next_stamp(time).position;
    let change = steps.iter().find_map(|step| step.change(position));
    let commitment = Commitment { participants: others, change };
    if !commitment.participants.is_empty() {
        steps.insert(0, Step::Commit { tx: tx.id, commitment: commitment.clone() });
    }
    let effect = state.commit(tx.set, Some(asker), time, steps, outcome)?;
    let engine = state.set(tx.set)?;
    coordinator::decide(engine, tx.id, commitment);
    // The operation waits for other sets before it reports these. A snapshot must know meanwhile that they are owed.
    touches::note(engine, &effect, true);
    Ok(effect)
}

/// Takes a transaction back on everybody who may hold something.
pub async fn abort(volume: &Volume, tx: Tx) {
    if let Ok(engine) = volume.lock().set(tx.set) {
        coordinator::abort(engine, &tx.id);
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

fn begin_to_finish(volume: &Volume, set: SetId, tx: TxId) -> Option<Vec<Participant>> {
    coordinator::start_finishing(volume.lock().set(set).ok()?, &tx)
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
    if let Ok((engine, context)) = volume.lock().set_in_context(set) {
        coordinator::end_finishing(engine, &context, &tx, is_done);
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
    if volume.lock().set(set).is_ok_and(|engine| engine.coordinator().is_written_off(&tx, to)) {
        return true;
    }
    // The commit has to be on all replicas first, or a failover could lose it.
    let done = volume.tell(set, to, PeerCall::Finish { tx, is_committed: true, items }).await;
    if let Err(error) = acknowledge(volume, set, tx, to, done) {
        // An unreachable set is reported elsewhere, and not for each transaction.
        if !error.is_retry() {
            tracing::warn!(%set, %to, %tx, "a set could not finish a transaction yet: {error}");
        }
        return false;
    }
    write_off(volume, set, tx, to);
    true
}

/// Takes in a participant's answer to `Finish` or `Release`.
pub fn acknowledge(
    volume: &Volume,
    set: SetId,
    tx: TxId,
    by: SetId,
    done: Result<PeerReply, Stop>,
) -> Result<(), Stop> {
    let PeerReply::DoneIn { life } = done? else { return Err(Errno::EPROTO.into()) };
    coordinator::acknowledge(volume.lock().set(set)?, &tx, by, life);
    Ok(())
}

/// A participant has finished a transaction. Does nothing unless the coordinator `set` is in this shard.
pub fn write_off(volume: &Volume, set: SetId, tx: TxId, by: SetId) {
    if let Ok((engine, context)) = volume.lock().set_in_context(set) {
        coordinator::write_off(engine, &context, tx, by);
    }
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
