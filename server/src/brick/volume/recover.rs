//! The start of a volume, and what goes on in the background: transactions that a crash cut are finished
//! or undone before anybody is served; barriers let go what other disks were waited for (PROTOCOL 5, 8).

use super::elastic::{Site, departure};
use super::peer_call::TxState;
use super::stripes::reaper;
use super::{PeerCall, PeerReply, State, Volume};
use crate::brick::effect::{Effect, Item, Outcome, Step};
use crate::brick::set::Stage;
use crate::brick::store::BrickStore;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId, TxId};
use futures::future::join_all;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Orphans that are deleted in one tick: half a second's work, so that the next one is not late.
const SWEEP_MAX: usize = 4_096;
/// Those that are deleted while others wait.
const SWEEP_TURN: usize = 32;
/// Transactions that are looked after together: they share their messages, and a program waits behind no more.
const TRANSACTIONS_TURN: usize = 16;

impl Volume {
    /// Settles what an earlier process of any node has left between the sets. `last` are the effects of the sets of
    /// this node that homes may not have been told of (`replay::untold`).
    /// What cannot be told now is told with the next barrier.
    pub async fn recover(&self, last: Vec<(SetId, Effect)>) {
        self.lock().finish_again();
        self.end_doubts().await;
        self.settle_all().await;
        for (set, effect) in last {
            if let Ok(engine) = self.lock().set(set) {
                engine.note_touches(&effect, true);
            }
        }
        self.tell_all_touches().await;
    }

    async fn tell_all_touches(&self) {
        let sets: Vec<SetId> = self.lock().set_ids().collect();
        for set in sets {
            self.tell_homes(set, true).await;
        }
    }

    /// Asks what became of transactions that others decide, and tells others of what was decided here: an
    /// answer, an abort or a finish may have been lost on its way. Programs wait for these, so they have a turn every
    /// second, however long barriers take.
    pub async fn settle_unfinished(&self) {
        let sets: Vec<SetId> = self.lock().open_sets().map(|engine| engine.id).collect();
        for set in sets {
            if let Err(error) = departure::resume(Site { volume: self, set }).await {
                tracing::info!(%set, "moves that were interrupted cannot be completed yet: {error}");
            }
        }
        self.settle_held(false).await;
        let committed = self.lock().finishing();
        for (set, tx) in committed {
            self.finish(set, tx).await;
        }
    }

    /// Those too that are finished here: a coordinator that lost power takes them back.
    async fn settle_all(&self) {
        self.settle_unfinished().await;
        self.settle_held(true).await;
    }

    /// A coordinator that is away is asked for one turn, not for each of its transactions.
    async fn settle_held(&self, are_finished: bool) {
        let mut held = self.lock().held_for_others(are_finished);
        held.sort_by_key(|(set, _, coordinator)| (*set, *coordinator));
        for of_pair in held.chunk_by(|one, other| (one.0, one.2) == (other.0, other.2)) {
            for some in of_pair.chunks(TRANSACTIONS_TURN) {
                let settled = join_all(some.iter().copied().map(|holder| self.settle(holder))).await;
                if let Some(error) = settled.iter().find_map(|settled| settled.err()) {
                    let (set, _, coordinator) = some[0];
                    tracing::warn!(%set, %coordinator, "transactions are waiting for their coordinator: {error}");
                }
                if settled.iter().all(|settled| *settled == Err(Errno::EHOSTDOWN)) {
                    break;
                }
            }
        }
    }

    async fn settle(&self, (set, tx, coordinator): Holder) -> Result<(), Errno> {
        let has_record = self.lock().peer_context().needs_record(set, coordinator);
        match self.is_committed(tx, coordinator).await? {
            // Its coordinator finishes it. A set without a record cannot know that it has done so already, and would do
            // it again over what has become of the name since (N3, N5).
            Some(true) if !has_record => Ok(()),
            Some(true) if self.lock().set(set)?.held.get(&tx).is_none_or(|holding| holding.is_finished) => Ok(()),
            // Its record may be a part of what it has to do: the outbox tells all of it.
            Some(true) if self.lock().set(set)?.is_asking() => Ok(()),
            Some(is_committed) => self.settle_as((set, tx, coordinator), is_committed, Vec::new()).await,
            None => Ok(()),
        }
    }

    /// Asks the coordinator; `None` if it is not decided.
    pub(super) async fn is_committed(&self, tx: TxId, coordinator: SetId) -> Result<Option<bool>, Errno> {
        match self.peer(coordinator, PeerCall::Ask { tx }).await? {
            PeerReply::Tx(TxState::Committed) => Ok(Some(true)),
            PeerReply::Tx(TxState::Unknown) => Ok(Some(false)),
            PeerReply::Tx(TxState::Undecided) => Ok(None),
            _ => Err(Errno::EPROTO),
        }
    }

    /// Does on a set of this node what was decided of a transaction that it holds; `items` as its coordinator has them, if
    /// that is known.
    pub(super) async fn settle_as(&self, holder: Holder, is_committed: bool, items: Vec<Item>) -> Result<(), Errno> {
        let (set, tx, coordinator) = holder;
        self.peer(set, PeerCall::Finish { tx, is_committed, items }).await?;
        if is_committed {
            self.note_finished_by(coordinator, tx, set);
        }
        self.tell_touches(set).await;
        Ok(())
    }

    /// A participant has finished a transaction. One that shares this set's fate keeps no record of its own:
    /// what it has done is written off here, and on the disk too where others keep the transaction alive.
    pub(super) fn note_finished_by(&self, set: SetId, tx: TxId, by: SetId) {
        let mut state = self.lock();
        let context = state.peer_context();
        let Ok(engine) = state.set(set) else { return };
        let Some(committed) = engine.committed.get(&tx) else { return };
        let outlives = |other: &SetId| context.needs_record(*other, set);
        if outlives(&by) {
            return;
        }
        let mut rest = committed.commitment.clone();
        rest.participants.retain(|(other, _)| *other != by);
        let at = engine.next_stamp(context.now);
        let written = match rest.participants.iter().any(|(other, _)| outlives(other)) {
            true => engine.store.apply(&Step::Commit { tx, commitment: rest.clone() }, &at),
            false => Ok(()),
        };
        match written {
            Ok(()) => drop(engine.committed.get_mut(&tx).map(|committed| committed.commitment = rest)),
            Err(error) => tracing::warn!(%set, %tx, "cannot record that a set has finished a transaction: {error}"),
        }
    }

    /// Whether a participant was written off, and must not be told to finish again.
    pub(super) fn is_written_off(&self, set: SetId, tx: TxId, by: SetId) -> bool {
        let mut state = self.lock();
        let committed = state.set(set).ok().and_then(|engine| engine.committed.get(&tx));
        committed.is_some_and(|committed| committed.commitment.participants.iter().all(|(other, _)| *other != by))
    }

    /// All participants of a transaction have finished it.
    pub(super) fn note_finished(&self, set: SetId, tx: TxId) {
        let mut state = self.lock();
        let context = state.peer_context();
        let Ok(engine) = state.set(set) else { return };
        let Some(committed) = engine.committed.get_mut(&tx) else { return };
        committed.stage = Stage::Finished;
        let shares_fate = |(other, _): &(SetId, _)| !context.needs_record(*other, set);
        if committed.commitment.participants.iter().all(shares_fate) {
            // One journal keeps all of it in order, or nothing.
            engine.forget(&tx, &context);
        }
    }

    /// Lets go what was only waited for because of other disks. Called every few seconds; may sleep.
    pub async fn pass_barriers(&self) {
        self.end_doubts().await;
        self.settle_all().await;
        self.mend_strays();
        self.tell_all_touches().await;
        self.pass_on_untold().await;
        let mut waiting = self.lock().waiting_for_barriers();
        let mut sets: Vec<SetId> =
            waiting.iter().flat_map(|(set, _, _, others)| others.iter().copied().chain([*set])).collect();
        sets.sort_unstable();
        sets.dedup();
        let mut lives = BTreeMap::new();
        for set in sets {
            match self.flush_set(set).await {
                Ok(life) => drop(lives.insert(set, life)),
                Err(error) => tracing::warn!(%set, "a barrier failed: {error}"),
            }
        }
        waiting.retain(|(set, _, _, others)| others.iter().chain([set]).all(|involved| lives.contains_key(involved)));
        for of_set in waiting.chunk_by(|one, other| one.0 == other.0) {
            for some in of_set.chunks(TRANSACTIONS_TURN) {
                let passes: Vec<_> = some
                    .iter()
                    .map(|(set, tx, stage, others)| self.pass_stage((*set, *tx, *stage), others, &lives))
                    .collect();
                join_all(passes).await;
                // Each stage is an effect, and replies to programs wait for all that are on their way.
                if !self.settle_reply(some[0].0).await {
                    break;
                }
            }
        }
    }

    /// All sets of a transaction have passed a barrier, in these lives.
    async fn pass_stage(&self, (set, tx, stage): (SetId, TxId, Stage), others: &[SetId], lives: &BTreeMap<SetId, u64>) {
        if stage != Stage::Flushed {
            let mut state = self.lock();
            let context = state.peer_context();
            let Ok(engine) = state.set(set) else { return };
            let Some(committed) = engine.committed.get_mut(&tx).filter(|committed| committed.stage == stage) else {
                return;
            };
            let is_flushed = others.iter().all(|other| committed.lives.get(other) == lives.get(other));
            match (stage, is_flushed) {
                (Stage::Released, true) => engine.forget(&tx, &context),
                (_, true) => engine.note_flushed(&tx, &context),
                // Some set has started anew in between, and may have lost what it had done.
                (Stage::Released, false) => committed.stage = Stage::Flushed,
                (_, false) => committed.stage = Stage::Finishing,
            }
            return;
        }
        for other in others {
            let done = self.tell(set, *other, PeerCall::Release { tx }).await;
            if let Err(error) = self.note_life(set, tx, *other, done) {
                tracing::warn!(set = %other, %tx, "cannot yet release the objects that a transaction parked: {error}");
                return;
            }
        }
        if let Ok(engine) = self.lock().set(set)
            && let Some(committed) = engine.committed.get_mut(&tx)
        {
            committed.stage = Stage::Released;
        }
    }

    /// Notes in which life a set has done what a transaction wants of it.
    pub(super) fn note_life(
        &self,
        set: SetId,
        tx: TxId,
        by: SetId,
        done: Result<PeerReply, Errno>,
    ) -> Result<(), Errno> {
        let PeerReply::DoneIn { life } = done? else { return Err(Errno::EPROTO) };
        if let Some(committed) = self.lock().set(set)?.committed.get_mut(&tx) {
            committed.lives.insert(by, life);
        }
        Ok(())
    }

    /// Flushes a set's disk, outside of the volume's lock; answers the life in which it did.
    async fn flush_set(&self, set: SetId) -> Result<u64, Errno> {
        if !self.is_here(set) {
            return match self.peer(set, PeerCall::Barrier).await? {
                PeerReply::DoneIn { life } => Ok(life),
                _ => Err(Errno::EPROTO),
            };
        }
        self.flush_own(set).await
    }

    /// Flushes a set that is asked on this node.
    pub(super) async fn flush_own(&self, set: SetId) -> Result<u64, Errno> {
        let is_replicated = self.lock().is_replicated(set);
        if is_replicated { self.flush_replicated(set).await } else { self.flush_here(set) }
    }

    /// Flushes a set of this node, with nothing locked meanwhile; answers its life.
    pub(super) fn flush_here(&self, set: SetId) -> Result<u64, Errno> {
        let (flusher, applied) = {
            let mut state = self.lock();
            let engine = state.set(set)?;
            (engine.store.flusher(), engine.applied)
        };
        let flushed = flusher();
        let mut state = self.lock();
        let engine = state.set(set)?;
        if let Err(error) = flushed {
            // Told once: the next fsync would not hear of it (R8).
            engine.fail("a barrier", error);
            return Err(error);
        }
        engine.flushed = engine.flushed.max(applied);
        Ok(engine.life)
    }

    /// Ends what silent clients hold and deletes orphans that nobody has open. Called every second.
    pub fn tick(&self) {
        let mut state = self.lock();
        let led_elsewhere: Vec<SetId> =
            state.bricks().filter(|engine| !engine.leads()).map(|engine| engine.id).collect();
        for (gfid, home) in state.clients.end_silent(Instant::now(), &led_elsewhere) {
            state.delete_if_orphan(ObjectRef { gfid, home });
        }
        if state.clients.is_grace() || std::mem::replace(&mut state.are_orphans_swept, true) {
            return;
        }
        let orphans = state.orphans_to_delete();
        drop(state);
        self.sweep(&orphans);
    }

    /// Deletes orphans, a few at a time: every file that was removed in a grace time is one. What is left is for the next
    /// tick.
    fn sweep(&self, orphans: &[ObjectRef]) {
        for turn in orphans[..orphans.len().min(SWEEP_MAX)].chunks(SWEEP_TURN) {
            let begun = Instant::now();
            let mut state = self.lock();
            turn.iter().for_each(|orphan| state.delete_if_orphan(*orphan));
            if !state.are_orphans_swept {
                return;
            }
            drop(state);
            // What serves programs has the lock for at least as long.
            std::thread::sleep(begun.elapsed());
        }
        if orphans.len() > SWEEP_MAX {
            self.lock().are_orphans_swept = false;
        }
    }
}

/// A transaction that a set holds for another: that set, itself, its coordinator.
type Holder = (SetId, TxId, SetId);

/// A transaction on its way through the barriers: its set, itself, its stage, the other sets.
type Waiting = (SetId, TxId, Stage, Vec<SetId>);

impl State {
    /// What is held for others, and is finished here or is not.
    fn held_for_others(&mut self, are_finished: bool) -> Vec<Holder> {
        let mut held = Vec::new();
        for engine in self.open_sets() {
            let mut elsewhere = engine.held.decided_elsewhere(engine.id);
            elsewhere.retain(|(tx, _)| engine.held.get(tx).is_some_and(|holding| holding.is_finished == are_finished));
            held.extend(elsewhere.into_iter().map(|(tx, coordinator)| (engine.id, tx, coordinator)));
        }
        held
    }

    /// Own transactions that others have still to finish.
    fn finishing(&mut self) -> Vec<(SetId, TxId)> {
        let mut committed = Vec::new();
        for engine in self.open_sets() {
            let unfinished = engine.committed.iter().filter(|(_, c)| c.stage == Stage::Finishing);
            committed.extend(unfinished.map(|(tx, _)| (engine.id, *tx)));
        }
        committed
    }

    /// A set that shares the fate of a coordinator has no record of what it holds for it: after a restart the
    /// coordinator's record says so, until the set has finished.
    pub(super) fn hold_again(&mut self) {
        let context = self.peer_context();
        let mut to_hold = Vec::new();
        for engine in self.open_sets() {
            let unfinished = engine.committed.iter().filter(|(_, committed)| committed.stage == Stage::Finishing);
            for (tx, committed) in unfinished {
                let no_record =
                    committed.commitment.participants.iter().filter(|(set, _)| !context.needs_record(*set, engine.id));
                to_hold.extend(no_record.map(|(set, items)| (*set, *tx, engine.id, items.clone())));
            }
        }
        for (set, tx, coordinator, items) in to_hold {
            if let Ok(engine) = self.set(set)
                && engine.held.get(&tx).is_none()
                && engine.held.blocker(&tx, &items).is_none()
            {
                engine.held.hold(tx, coordinator, items, 0);
            }
        }
    }

    /// A set of a node that comes back may have lost what it has finished and not flushed: it is told again.
    /// Where it has not, its own record keeps it from doing so again.
    fn finish_again(&mut self) {
        for engine in self.open_sets() {
            for committed in engine.committed.values_mut() {
                match committed.stage {
                    Stage::Finished => committed.stage = Stage::Finishing,
                    Stage::Released => committed.stage = Stage::Flushed,
                    Stage::Finishing | Stage::Flushed => {}
                }
            }
        }
    }

    fn waiting_for_barriers(&mut self) -> Vec<Waiting> {
        let mut waiting = Vec::new();
        for engine in self.open_sets() {
            let past = engine.committed.iter().filter(|(_, c)| c.stage != Stage::Finishing);
            waiting.extend(past.map(|(tx, c)| {
                (engine.id, *tx, c.stage, c.commitment.participants.iter().map(|(set, _)| *set).collect())
            }));
        }
        waiting
    }

    /// The orphans of the sets that are led here, without those that somebody has open.
    fn orphans_to_delete(&mut self) -> Vec<ObjectRef> {
        let (mut orphans, opens) = (Vec::new(), self.clients.opens());
        for home in self.set_ids().collect::<Vec<_>>() {
            let found = self.set(home).and_then(|engine| engine.store.orphans()).unwrap_or_default();
            let left = found.into_iter().filter(|gfid| !opens.is_open(gfid));
            let left = left.map(|gfid| ObjectRef { gfid, home });
            orphans.extend(left.filter(|orphan| !reaper::keeps(self, *orphan)));
        }
        orphans
    }

    /// Deletes an orphan that nobody has open, or may still say so.
    pub fn delete_if_orphan(&mut self, object: ObjectRef) {
        if self.clients.opens().is_open(&object.gfid) || reaper::keeps(self, object) {
            return;
        }
        let now = self.now();
        let Ok(engine) = self.set(object.home) else { return };
        match engine.delete_orphan(now, &object.gfid) {
            Ok(()) => {}
            // Too much is on its way to other members, or it is being healed there: the next tick looks again.
            Err(Errno::EHOSTDOWN) => self.are_orphans_swept = false,
            Err(error) => tracing::warn!(gfid = %object.gfid, "an orphan could not be deleted: {error}"),
        }
    }
}

impl crate::brick::set::SetEngine {
    /// Deletes an object without a name.
    pub(super) fn delete_orphan(&mut self, now: Timestamp, gfid: &Gfid) -> Result<(), Errno> {
        if self.held.hands_over(gfid) || self.transit.is_sealed(gfid) {
            return Ok(());
        }
        if self.replica.is_none() {
            return self.store.delete_orphan(gfid);
        }
        if !self.store.is_orphan(gfid) {
            return Ok(());
        }
        self.commit(None, now, vec![Step::DeleteOrphan { gfid: gfid.0 }], Outcome::default()).map(drop)
    }

    /// A step that is no effect where nobody else has to hear of it.
    fn apply_beside(&mut self, step: Step, now: Timestamp) -> Result<(), Errno> {
        match self.replica.is_some() {
            true => self.commit(None, now, vec![step], Outcome::default()).map(drop),
            false => self.store.apply(&step, &self.next_stamp(now)),
        }
    }

    /// Writes that a transaction is on the disks everywhere.
    fn note_flushed(&mut self, tx: &TxId, context: &super::peer::Context) {
        let written = self.apply_beside(Step::Flushed { tx: *tx }, context.now);
        match (written, self.committed.get_mut(tx)) {
            (Ok(()), Some(committed)) => committed.stage = Stage::Flushed,
            (Ok(()), None) => {}
            (Err(error), _) => tracing::warn!(set = %self.id, %tx, "cannot resolve a transaction yet: {error}"),
        }
    }

    /// Forgets a transaction that is on the disks everywhere. Not an effect: nothing depends on it.
    fn forget(&mut self, tx: &TxId, context: &super::peer::Context) {
        match self.apply_beside(Step::Forget { tx: *tx }, context.now) {
            Ok(()) => drop(self.committed.remove(tx)),
            Err(error) => tracing::warn!(set = %self.id, %tx, "cannot delete a transaction's record: {error}"),
        }
    }
}
