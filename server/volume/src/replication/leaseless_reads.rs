//! Reads without a lease, the one exception to R5 (PROTOCOL 24). In a cluster of two nodes, one has the only vote. While it
//! is unreachable no set can change, so the other node serves reads from its own replicas, primary or not. They are stale
//! if the voter is only partitioned away and still takes writes.
//!
//! ```text
//! the voter is silent, and every set has a good replica here ─▶ all clients get the offer (`VolumeNews::stands_in`)
//! a client with `FEATURE_STAND_IN` reads ─▶ its request gets a handle for which every local replica counts as primary
//! the voter answers again ─▶ the offer is withdrawn
//! ```
//!
//! The handle (`Volume::without_lease`) belongs to one request. Transactions, barriers and other clients never use such a
//! replica, and the request cannot change it, because every effect needs `Replica::order`.

use crate::namespace::listing::Snapshots;
use crate::{State, Volume};
use brickfs_common::ids::{SetId, TxId};
use brickfs_common::volume_spec::reads_without_lease;
use brickfs_records::effect::{Claim, Item, Place};
use brickfs_set as set;
use brickfs_set::Stop;
use brickfs_set::replication::status::is_good_copy;
use std::sync::atomic::Ordering;

/// Whether this node offers reads without a lease.
pub fn stands_in(volume: &Volume) -> bool {
    volume.shared.stands_in.load(Ordering::Relaxed)
}

/// Makes the offer or takes it back; true if clients have to hear of it. Called several times a second.
pub fn look_at_stand_in(volume: &Volume, is_voter_lost: bool) -> bool {
    let before = stands_in(volume);
    if !(is_voter_lost || before) {
        return false;
    }
    let mut state = volume.lock();
    let stands_in = is_voter_lost && can_stand_in(&mut state) && (before || begin_to_stand_in(&mut state).is_ok());
    volume.shared.stands_in.store(stands_in, Ordering::Relaxed);
    let volume = &state.map.name;
    match (before, stands_in) {
        (false, true) => {
            tracing::warn!(%volume, "the only voter is unreachable: serving reads from local replicas, which may be stale")
        }
        (true, false) => tracing::info!(%volume, "no longer serving reads without a lease"),
        _ => (),
    }
    before != stands_in
}

/// All sets or none: a listing needs them all. Where each goes on alone here there is nothing to stand in for.
fn can_stand_in(state: &mut State) -> bool {
    reads_without_lease(&state.map.options)
        && state.map.sets.iter().any(|set| set.in_sync.len() > 1)
        && state.set_ids().all(|set| state.brick(set).is_some_and(|engine| is_good_copy(engine)))
}

/// Reads from the bricks what only a primary keeps in memory.
fn begin_to_stand_in(state: &mut State) -> Result<(), Stop> {
    state.snapshots = Snapshots::new();
    Ok(state.bricks().filter(|engine| !engine.leads()).try_for_each(|engine| {
        engine.read_loss()?;
        set::transactions::load(engine)
    })?)
}

/// The claim that a transaction gives a name which it holds, if the copy of its coordinator here has the commit. Nobody
/// can finish it now, and the object has lost its old name already (N1).
pub fn committed_claim(state: &mut State, set: SetId, tx: TxId, at: &Place) -> Result<Option<Claim>, Stop> {
    let Some(holding) = state.set(set)?.held().get(&tx) else { return Ok(None) };
    let coordinator = holding.coordinator;
    let claim = holding.items.iter().find_map(|item| match item {
        Item::Name { place, new, .. } if place == at => *new,
        _ => None,
    });
    let is_committed = state.set(coordinator)?.coordinator().commitment(&tx).is_some();
    Ok(claim.filter(|_| is_committed))
}
