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
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, Item, Old, Place};
use brickfs_set::transactions::{participant, power_loss};
use brickfs_set::{SetEngine, Stop};
use futures::future::join_all;

/// Brings sets of this node that lost power as far as others can be asked.
pub async fn end_doubts(volume: &Volume) {
    let begin = |engine: &mut SetEngine| power_loss::start_attempt(engine).then_some(engine.id());
    let doubtful: Vec<SetId> = volume.lock().open_sets().filter_map(begin).collect();
    for set in doubtful {
        let ended = end_doubt(volume, set).await;
        // It may have lost its lead meanwhile, and get it again.
        if let Some(engine) = volume.lock().bricks().find(|engine| engine.id() == set) {
            let ended = if engine.leads() { ended } else { Err((set, Stop::UNAVAILABLE)) };
            power_loss::end_attempt(engine, ended);
        }
    }
}

/// Returns when no set of this node has anything left to hear.
pub async fn wait_until_settled(volume: &Volume) {
    let receivers: Vec<_> = volume.lock().open_sets().filter_map(power_loss::wait_until_settled).collect();
    // A set that is stopped drops the senders.
    join_all(receivers).await;
}

/// `Err` is the set that cannot be asked yet.
async fn end_doubt(volume: &Volume, set: SetId) -> Result<(), (SetId, Stop)> {
    let here = |error| (set, error);
    if volume.lock().set(set).map_err(here)?.is_asking() {
        ask_and_redo(volume, set).await?;
        power_loss::end_asking(volume.lock().set(set).map_err(here)?);
    }
    let contested = volume.lock().set(set).and_then(power_loss::contested).map_err(here)?;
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
    let kept = volume.lock().set(set).map_err(here)?.held().decided_elsewhere(set);
    let mut is_delayed = false;
    for (tx, coordinator) in kept {
        let decided =
            transactions::is_committed(volume, tx, coordinator).await.map_err(|error| (coordinator, error))?;
        let items = lost.iter().find(|(told, ..)| *told == tx).map_or(Vec::new(), |(.., items)| items.clone());
        if let Some(is_committed) = decided
            && let Err(error) = transactions::settle_as(volume, (set, tx, coordinator), is_committed, items).await
        {
            // It stays held, and is tried again with each barrier.
            tracing::warn!(%set, %tx, "cannot complete a transaction after a power loss: {error}");
            is_delayed |= error.is_retry();
        }
    }
    {
        let mut state = volume.lock();
        let context = state.peer_context();
        let engine = state.set(set).map_err(here)?;
        let reported = lost.clone();
        lost.retain(|(tx, other, _)| engine.held().get(tx).is_none() && context.needs_record(set, *other));
        if is_delayed && !lost.is_empty() {
            // A lost part that needs one of the held names would be given up for good.
            return Err(here(Stop::UNAVAILABLE));
        }
        power_loss::redo_lost(engine, &context, lost).map_err(here)?;
        power_loss::check_records(engine, &reported).map_err(here)?;
        held.retain(|(_, tx)| !engine.coordinator().knows(tx));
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
        if engine.store().claim(&place.parent(), &place.name).map_err(|error| here(error.into()))? == Some(claim) {
            break;
        }
        return participant::replace_claim(engine, now, place, Old::Absent, Some(claim)).map_err(here);
    }
    Ok(())
}

/// Whether a set that could not be asked, or could not do something, may be able to later.
pub fn may_pass(error: Stop) -> bool {
    matches!(error, Stop::Retry(_) | Stop::Failed(Errno::EIO | Errno::EPROTO | Errno::EAGAIN))
}
