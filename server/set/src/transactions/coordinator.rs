//! The transactions that this set decides. One that it does not know counts as aborted (presumed abort).
//!
//! ```text
//! begin ─▶ undecided ── decide ─▶ Finishing ── all finished ─▶ Finished ── barrier ─▶ Flushed
//!              │                                                                         │ barrier, all released
//!              └─ abort ─▶ (forgotten) ◀────────────── barrier ────────────── Released ◀─┘
//! ```
//! If a participant restarts between its answer and the barrier, it may have lost its work. The transaction then goes
//! back one stage.

use super::Context;
use crate::admission::transit::Withheld;
use crate::{SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Commitment, Item, Outcome, Participant, Step};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Transactions in one page of `outbox`: a few hundred KiB with the longest names.
const PAGE: usize = 256;

/// What became of a transaction, as its coordinator knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxState {
    /// It is committed.
    Committed,
    /// It is not decided yet.
    Undecided,
    /// Nothing is known of it, and it will never be committed (presumed abort).
    Unknown,
}

/// The transactions that a set has begun and not yet forgotten.
#[derive(Default)]
pub struct Coordinator {
    undecided: BTreeMap<TxId, Undecided>,
    committed: BTreeMap<TxId, Committed>,
}

#[derive(Default)]
struct Undecided {
    /// The sets that were asked to prepare.
    asked: BTreeSet<SetId>,
    /// One of them has lost power since, so the transaction must not commit.
    is_void: bool,
}

struct Committed {
    commitment: Commitment,
    stage: Stage,
    /// A task is telling the participants to finish.
    is_busy: bool,
    /// The life in which each participant carried out its latest order.
    lives: BTreeMap<SetId, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Finishing,
    Finished,
    /// Durable on all sets, and recorded as such. No participant is told to finish again, not even after a restart:
    /// one that has released the transaction would repeat it over later changes.
    Flushed,
    Released,
}

impl Committed {
    fn new(commitment: Commitment, is_flushed: bool) -> Committed {
        let stage = if is_flushed { Stage::Flushed } else { Stage::Finishing };
        Committed { commitment, stage, is_busy: false, lives: BTreeMap::new() }
    }

    fn repeat_last_order(&mut self) {
        self.stage = if self.stage < Stage::Flushed { Stage::Finishing } else { Stage::Flushed };
    }
}

/// A transaction as it was before a barrier. The barrier covers only what had happened by then.
pub struct AwaitingBarrier {
    /// The transaction.
    pub tx: TxId,
    /// The sets that have to be flushed besides the coordinator.
    pub participants: Vec<SetId>,
    stage: Stage,
}

impl AwaitingBarrier {
    /// Whether the participants may release the transaction after the barrier.
    pub fn is_releasable(&self) -> bool {
        self.stage == Stage::Flushed
    }
}

impl Coordinator {
    pub(super) fn restored(records: Vec<(TxId, Commitment, bool)>) -> Coordinator {
        let restore = |(tx, commitment, is_flushed)| (tx, Committed::new(commitment, is_flushed));
        Coordinator { undecided: BTreeMap::new(), committed: records.into_iter().map(restore).collect() }
    }

    /// Whether a transaction has begun and is neither aborted nor forgotten.
    pub fn knows(&self, tx: &TxId) -> bool {
        self.committed.contains_key(tx) || self.undecided.contains_key(tx)
    }

    /// `Retry` unless the transaction may still commit.
    pub fn check_undecided(&self, tx: &TxId) -> Result<(), Stop> {
        self.undecided.get(tx).filter(|undecided| !undecided.is_void).map(drop).ok_or(Stop::UNAVAILABLE)
    }

    /// The record of a committed transaction.
    pub fn commitment(&self, tx: &TxId) -> Option<&Commitment> {
        self.committed.get(tx).map(|it| &it.commitment)
    }

    /// The number of such records.
    pub fn records(&self) -> usize {
        self.committed.len()
    }

    /// Whether every transaction is decided, and durable on all its sets.
    pub fn is_quiet(&self) -> bool {
        self.undecided.is_empty() && self.before(Stage::Flushed).next().is_none()
    }

    /// The committed transactions that some participant has yet to finish.
    pub fn unfinished(&self) -> impl Iterator<Item = (TxId, &Commitment)> {
        self.before(Stage::Finished)
    }

    /// The objects that have left this set, and may not be durable at their destinations.
    pub fn unflushed_departures(&self) -> impl Iterator<Item = Gfid> {
        self.before(Stage::Flushed).filter_map(|(_, commitment)| Some(commitment.handover()?.1))
    }

    fn before(&self, stage: Stage) -> impl Iterator<Item = (TxId, &Commitment)> {
        self.committed.iter().filter(move |(_, it)| it.stage < stage).map(|(tx, it)| (*tx, &it.commitment))
    }

    /// The transactions that the next barrier advances.
    pub fn awaiting_barrier(&self) -> impl Iterator<Item = AwaitingBarrier> {
        self.committed.iter().filter(|(_, it)| it.stage != Stage::Finishing).map(|(tx, it)| {
            let participants = it.commitment.participants.iter().map(|(set, _)| *set).collect();
            AwaitingBarrier { tx: *tx, participants, stage: it.stage }
        })
    }

    /// Whether `write_off` has removed a participant, which must then not be told to finish again.
    pub fn is_written_off(&self, tx: &TxId, participant: SetId) -> bool {
        self.commitment(tx).is_some_and(|it| it.participants.iter().all(|(other, _)| *other != participant))
    }
}

fn committed<'a>(set: &'a mut SetEngine, tx: &TxId) -> Option<&'a mut Committed> {
    set.transactions.coordinator.committed.get_mut(tx)
}

/// Begins a transaction.
pub fn begin(set: &mut SetEngine, tx: TxId) {
    set.transactions.coordinator.undecided.insert(tx, Undecided::default());
}

/// Call this before a participant is asked to prepare. If it loses power from now on, the transaction cannot commit.
pub fn enlist(set: &mut SetEngine, tx: &TxId, participant: SetId) {
    if let Some(undecided) = set.transactions.coordinator.undecided.get_mut(tx) {
        undecided.asked.insert(participant);
    }
}

/// Gives up a transaction and leaves its locks to the participants. Returns whether it was undecided.
pub fn abandon(set: &mut SetEngine, tx: &TxId) -> bool {
    set.transactions.coordinator.undecided.remove(tx).is_some()
}

/// Gives up a transaction and unlocks what it holds on this set.
pub fn abort(set: &mut SetEngine, tx: &TxId) {
    abandon(set, tx);
    set.transactions.held.release(tx);
}

/// The effect that commits a change of names has been applied. Unlocks the names on this set.
pub fn decide(set: &mut SetEngine, tx: TxId, commitment: Commitment) {
    set.transactions.coordinator.undecided.remove(&tx);
    set.transactions.held.release(&tx);
    set.transactions.name_changes += 1;
    if !commitment.participants.is_empty() {
        set.transactions.coordinator.committed.insert(tx, Committed::new(commitment, false));
    }
}

/// Commits a handover. Other sets do not learn of it before it is durable here.
pub fn decide_handover(
    set: &mut SetEngine,
    now: Timestamp,
    tx: TxId,
    participants: Vec<Participant>,
) -> Result<(), Stop> {
    let commitment = Commitment { participants, change: None };
    set.commit(None, now, vec![Step::Commit { tx, commitment: commitment.clone() }], Outcome::default())?;
    set.transactions.coordinator.undecided.remove(&tx);
    set.withhold(tx, Withheld::Flushing);
    set.transactions.coordinator.committed.insert(tx, Committed::new(commitment, false));
    Ok(())
}

/// Takes back a committed handover whose destination has lost the object.
pub fn cancel_handover(set: &mut SetEngine, now: Timestamp, tx: TxId, gfid: Gfid) -> Result<(), Stop> {
    set.commit(None, now, vec![Step::Forget { tx }], Outcome::default())?;
    set.transactions.coordinator.committed.remove(&tx);
    set.end_departure(tx, gfid);
    Ok(())
}

/// Answers a participant that asks for the outcome.
pub fn state_of(set: &SetEngine, tx: &TxId) -> Result<TxState, Stop> {
    match set.transit().withheld.get(tx) {
        Some(Withheld::Recovered) => Err(Stop::UNAVAILABLE),
        Some(_) => Ok(TxState::Undecided),
        None if set.coordinator().commitment(tx).is_some() => Ok(TxState::Committed),
        None if set.coordinator().check_undecided(tx).is_ok() => Ok(TxState::Undecided),
        None => Ok(TxState::Unknown),
    }
}

/// The participants that the caller has to tell of a commit before it calls `end_finishing`. Only one caller at a time
/// gets them, because a late order could overwrite later changes.
pub fn start_finishing(set: &mut SetEngine, tx: &TxId) -> Option<Vec<Participant>> {
    if set.transit().withheld.contains_key(tx) {
        return None;
    }
    let committed = committed(set, tx)?;
    let is_due = committed.stage == Stage::Finishing && !std::mem::replace(&mut committed.is_busy, true);
    is_due.then(|| committed.commitment.participants.clone())
}

/// A participant has finished or released a transaction in this life.
pub fn acknowledge(set: &mut SetEngine, tx: &TxId, participant: SetId, life: u64) {
    if let Some(committed) = committed(set, tx) {
        committed.lives.insert(participant, life);
    }
}

/// Removes a finished participant that keeps no record of its own, and so could not recognise a repeated order. The
/// record on the brick is rewritten if other participants keep the transaction alive.
pub fn write_off(set: &mut SetEngine, context: &Context, tx: TxId, participant: SetId) {
    let (here, at) = (set.id, set.next_stamp(context.now));
    let has_record = |other: SetId| context.needs_record(other, here);
    let committed = set.transactions.coordinator.committed.get_mut(&tx);
    let Some(committed) = committed.filter(|_| !has_record(participant)) else { return };
    let mut rest = committed.commitment.clone();
    rest.participants.retain(|(other, _)| *other != participant);
    if rest.participants.iter().any(|(other, _)| has_record(*other))
        && let Err(error) = set.store.apply(&Step::Commit { tx, commitment: rest.clone() }, &at)
    {
        return tracing::warn!(set = %here, %tx, "cannot record that a set has finished a transaction: {error}");
    }
    committed.commitment = rest;
}

/// Ends the round that `start_finishing` has begun.
pub fn end_finishing(set: &mut SetEngine, context: &Context, tx: &TxId, have_all_finished: bool) {
    let here = set.id;
    let Some(committed) = committed(set, tx) else { return };
    committed.is_busy = false;
    if !have_all_finished {
        return;
    }
    committed.stage = Stage::Finished;
    // Sets on one file system need no barrier, because its journal keeps their changes in order.
    if committed.commitment.participants.iter().all(|(other, _)| !context.needs_record(*other, here)) {
        forget(set, context.now, tx);
    }
}

/// Advances a transaction after all its sets have passed a barrier in these `lives`.
pub fn pass_barrier(set: &mut SetEngine, now: Timestamp, waiting: &AwaitingBarrier, lives: &BTreeMap<SetId, u64>) {
    let tx = waiting.tx;
    let Some(known) = committed(set, &tx).filter(|known| known.stage == waiting.stage) else { return };
    if waiting.participants.iter().any(|other| known.lives.get(other) != lives.get(other)) {
        known.repeat_last_order();
    } else if known.stage == Stage::Released {
        forget(set, now, &tx);
    } else if let Err(error) = set.commit_repeatable(now, Step::Flushed { tx }) {
        tracing::warn!(set = %set.id, %tx, "cannot resolve a transaction yet: {error}");
    } else if let Some(known) = committed(set, &tx) {
        known.stage = Stage::Flushed;
    }
}

/// All participants have released a transaction.
pub fn end_releasing(set: &mut SetEngine, tx: &TxId) {
    if let Some(committed) = committed(set, tx) {
        committed.stage = Stage::Released;
    }
}

fn forget(set: &mut SetEngine, now: Timestamp, tx: &TxId) {
    match set.commit_repeatable(now, Step::Forget { tx: *tx }) {
        Ok(()) => drop(set.transactions.coordinator.committed.remove(tx)),
        Err(error) => tracing::warn!(set = %set.id, %tx, "cannot delete a transaction's record: {error}"),
    }
}

/// Repeats the orders that a restarted participant may have lost. One that has kept its record ignores them.
pub fn repeat_orders(set: &mut SetEngine) {
    set.transactions.coordinator.committed.values_mut().for_each(Committed::repeat_last_order);
}

/// For the simulator's planted bug.
#[cfg(feature = "simulated")]
pub fn lose_commits(set: &mut SetEngine) {
    set.transactions.coordinator.committed.clear();
}

/// A transaction with the asker's items if this set has committed it, and without if this set holds it for the asker.
pub type OutboxEntry = (TxId, Option<Vec<Item>>);

/// Answers a set that has lost power with a page of the transactions that it shares with this one, and whether that is
/// the last page. The undecided ones can no longer commit.
pub fn outbox(set: &mut SetEngine, by: SetId, after: TxId) -> (Vec<OutboxEntry>, bool) {
    for undecided in set.transactions.coordinator.undecided.values_mut() {
        undecided.is_void |= undecided.asked.contains(&by);
    }
    let part = |(tx, commitment): (TxId, &Commitment)| {
        let (_, items) = commitment.participants.iter().find(|(other, _)| *other == by)?;
        Some((tx, Some(items.clone())))
    };
    let unflushed = set.coordinator().before(Stage::Flushed);
    let public = unflushed.filter(|(tx, _)| *tx > after && !set.transit().withheld.contains_key(tx));
    let mut told: BTreeMap<_, _> = public.filter_map(part).take(PAGE + 1).collect();
    let held = set.held().decided_elsewhere(set.id).into_iter();
    told.extend(held.filter(|(tx, of)| *of == by && *tx > after).map(|(tx, _)| (tx, None)));
    let is_end = told.len() <= PAGE;
    (told.into_iter().take(PAGE).collect(), is_end)
}
