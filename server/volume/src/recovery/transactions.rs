//! Completes or aborts the transactions that a crash or a lost message has interrupted, at the start and in the background.
//! Barriers then release and forget the transactions that are durable on all their sets (PROTOCOL 5, 8).

use super::{outbox, scan};
use crate::namespace::{directories, inheritance, transaction};
use crate::rebalance::{Site, departure};
use crate::{PeerCall, PeerReply, State, Volume, replication};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, TxId};
use brickfs_records::effect::{Effect, Item};
use brickfs_set::Stop;
use brickfs_set::directories::touches;
use brickfs_set::replication::durability;
use brickfs_set::transactions::coordinator::{AwaitingBarrier, TxState};
use brickfs_set::transactions::{coordinator, participant};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Transactions that are looked after together: they share their messages, and a program waits behind no more.
const TRANSACTIONS_TURN: usize = 16;

/// Settles what an earlier process of any node has left between the sets. `last` are the effects of the sets of
/// this node that homes may not have been told of (`replay::untold`).
/// What cannot be told now is told with the next barrier.
pub async fn recover(volume: &Volume, last: Vec<(SetId, Effect)>) {
    volume.lock().open_sets().for_each(coordinator::repeat_orders);
    outbox::end_doubts(volume).await;
    settle_all(volume).await;
    for (set, effect) in last {
        if let Ok(engine) = volume.lock().set(set) {
            touches::note(engine, &effect, true);
        }
    }
    tell_all_touches(volume).await;
}

async fn tell_all_touches(volume: &Volume) {
    let sets: Vec<SetId> = volume.lock().set_ids().collect();
    for set in sets {
        directories::tell_homes(volume, set, true).await;
    }
}

/// Asks what became of transactions that others decide, and tells others of what was decided here: an
/// answer, an abort or a finish may have been lost on its way. Programs wait for these, so they have a turn every
/// second, however long barriers take.
pub async fn settle_unfinished(volume: &Volume) {
    let sets: Vec<SetId> = volume.lock().open_sets().map(|engine| engine.id()).collect();
    for set in sets {
        if let Err(error) = departure::resume(Site { volume, set }).await {
            tracing::info!(%set, "moves that were interrupted cannot be completed yet: {error}");
        }
    }
    settle_held(volume, false).await;
    let committed = finishing(&mut volume.lock());
    for (set, tx) in committed {
        transaction::finish(volume, set, tx).await;
    }
}

/// Those too that are finished here: a coordinator that lost power takes them back.
async fn settle_all(volume: &Volume) {
    settle_unfinished(volume).await;
    settle_held(volume, true).await;
}

/// A coordinator that is away is asked for one turn, not for each of its transactions.
async fn settle_held(volume: &Volume, are_finished: bool) {
    let mut held = held_for_others(&mut volume.lock(), are_finished);
    held.sort_by_key(|(set, _, coordinator)| (*set, *coordinator));
    for of_pair in held.chunk_by(|one, other| (one.0, one.2) == (other.0, other.2)) {
        for some in of_pair.chunks(TRANSACTIONS_TURN) {
            let settled = join_all(some.iter().copied().map(|holder| settle(volume, holder))).await;
            if let Some(error) = settled.iter().find_map(|settled| settled.err()) {
                let (set, _, coordinator) = some[0];
                tracing::warn!(%set, %coordinator, "transactions are waiting for their coordinator: {error}");
            }
            if settled.iter().all(|settled| matches!(settled, Err(Stop::Retry(_)))) {
                break;
            }
        }
    }
}

async fn settle(volume: &Volume, (set, tx, coordinator): Holder) -> Result<(), Stop> {
    let has_record = volume.lock().peer_context().needs_record(set, coordinator);
    match is_committed(volume, tx, coordinator).await? {
        // Its coordinator finishes it. A set without a record cannot know that it has done so already, and would do
        // it again over what has become of the name since (N3, N5).
        Some(true) if !has_record => Ok(()),
        Some(true) if volume.lock().set(set)?.held().get(&tx).is_none_or(|holding| holding.is_finished) => Ok(()),
        // Its record may be a part of what it has to do: the outbox tells all of it.
        Some(true) if volume.lock().set(set)?.is_asking() => Ok(()),
        Some(is_committed) => settle_as(volume, (set, tx, coordinator), is_committed, Vec::new()).await,
        None => Ok(()),
    }
}

/// Asks the coordinator; `None` if it is not decided.
pub async fn is_committed(volume: &Volume, tx: TxId, coordinator: SetId) -> Result<Option<bool>, Stop> {
    match volume.peer(coordinator, PeerCall::Ask { tx }).await? {
        PeerReply::Tx(TxState::Committed) => Ok(Some(true)),
        PeerReply::Tx(TxState::Unknown) => Ok(Some(false)),
        PeerReply::Tx(TxState::Undecided) => Ok(None),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Does on a set of this node what was decided of a transaction that it holds; `items` as its coordinator has them, if
/// that is known.
pub async fn settle_as(volume: &Volume, holder: Holder, is_committed: bool, items: Vec<Item>) -> Result<(), Stop> {
    let (set, tx, coordinator) = holder;
    volume.peer(set, PeerCall::Finish { tx, is_committed, items }).await?;
    if is_committed {
        transaction::write_off(volume, coordinator, tx, set);
    }
    directories::tell_touches(volume, set).await;
    Ok(())
}

/// Lets go what was only waited for because of other disks. Called every few seconds; may sleep.
pub async fn pass_barriers(volume: &Volume) {
    outbox::end_doubts(volume).await;
    settle_all(volume).await;
    scan::mend_strays(volume);
    tell_all_touches(volume).await;
    inheritance::pass_on_untold(volume).await;
    let mut waiting = Vec::new();
    for engine in volume.lock().open_sets() {
        waiting.extend(engine.coordinator().awaiting_barrier().map(|it| (engine.id(), it)));
    }
    let sets: BTreeSet<SetId> =
        waiting.iter().flat_map(|(set, it)| it.participants.iter().chain([set])).copied().collect();
    let mut lives = BTreeMap::new();
    for set in sets {
        match flush_set(volume, set).await {
            Ok(life) => drop(lives.insert(set, life)),
            Err(error) => tracing::warn!(%set, "a barrier failed: {error}"),
        }
    }
    waiting.retain(|(set, it)| it.participants.iter().chain([set]).all(|involved| lives.contains_key(involved)));
    for of_set in waiting.chunk_by(|one, other| one.0 == other.0) {
        for some in of_set.chunks(TRANSACTIONS_TURN) {
            let passes: Vec<_> = some.iter().map(|(set, it)| pass_stage(volume, *set, it, &lives)).collect();
            join_all(passes).await;
            // Each stage is an effect, and replies to programs wait for all that are on their way.
            if !replication::driver::settle_reply(volume, some[0].0).await {
                break;
            }
        }
    }
}

/// All sets of a transaction have passed a barrier, in these lives.
async fn pass_stage(volume: &Volume, set: SetId, waiting: &AwaitingBarrier, lives: &BTreeMap<SetId, u64>) {
    if !waiting.is_releasable() {
        if let Ok((engine, context)) = volume.lock().set_in_context(set) {
            coordinator::pass_barrier(engine, context.now, waiting, lives);
        }
        return;
    }
    let tx = waiting.tx;
    for other in &waiting.participants {
        let done = volume.tell(set, *other, PeerCall::Release { tx }).await;
        if let Err(error) = transaction::acknowledge(volume, set, tx, *other, done) {
            tracing::warn!(set = %other, %tx, "cannot yet release the objects that a transaction parked: {error}");
            return;
        }
    }
    if let Ok(engine) = volume.lock().set(set) {
        coordinator::end_releasing(engine, &tx);
    }
}

/// Flushes a set's disk, outside of the volume's lock; answers the life in which it did.
async fn flush_set(volume: &Volume, set: SetId) -> Result<u64, Stop> {
    if !volume.is_here(set) {
        return match volume.peer(set, PeerCall::Barrier).await? {
            PeerReply::DoneIn { life } => Ok(life),
            _ => Err(Errno::EPROTO.into()),
        };
    }
    flush_own(volume, set).await
}

/// Flushes a set that is asked on this node.
pub async fn flush_own(volume: &Volume, set: SetId) -> Result<u64, Stop> {
    durability::flush_set(volume, set)?.finish().await?;
    Ok(volume.lock().set(set)?.life())
}

/// A transaction that a set holds for another: that set, itself, its coordinator.
type Holder = (SetId, TxId, SetId);

/// What is held for others, and is finished here or is not.
fn held_for_others(state: &mut State, are_finished: bool) -> Vec<Holder> {
    let mut held = Vec::new();
    for engine in state.open_sets() {
        let mut elsewhere = engine.held().decided_elsewhere(engine.id());
        elsewhere.retain(|(tx, _)| engine.held().is_finished(tx) == are_finished);
        held.extend(elsewhere.into_iter().map(|(tx, coordinator)| (engine.id(), tx, coordinator)));
    }
    held
}

/// Own transactions that others have still to finish.
fn finishing(state: &mut State) -> Vec<(SetId, TxId)> {
    let mut committed = Vec::new();
    for engine in state.open_sets() {
        committed.extend(engine.coordinator().unfinished().map(|(tx, _)| (engine.id(), tx)));
    }
    committed
}

/// A set that shares the fate of a coordinator has no record of what it holds for it: after a restart the
/// coordinator's record says so, until the set has finished.
pub fn hold_again(state: &mut State) {
    let context = state.peer_context();
    let mut to_hold = Vec::new();
    for engine in state.open_sets() {
        for (tx, commitment) in engine.coordinator().unfinished() {
            let no_record = commitment.participants.iter().filter(|(set, _)| !context.needs_record(*set, engine.id()));
            to_hold.extend(no_record.map(|(set, items)| (*set, tx, engine.id(), items.clone())));
        }
    }
    for (set, tx, coordinator, items) in to_hold {
        if let Ok(engine) = state.set(set) {
            participant::hold_again(engine, tx, coordinator, items);
        }
    }
}
