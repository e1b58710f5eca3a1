//! Reads without a lease, the one exception to R5 (PROTOCOL 24). Of two nodes one has the only vote. While that one is lost
//! nobody can change a set, so the other one *stands in*: it answers reads of clients that cannot reach the voter either, from
//! its own copies, whoever leads them. They are old if the voter lives behind a cut and is written.
//!
//! ```text
//!   the voter is silent, every set has a good copy here ─▶ the offer goes to all clients (`VolumeNews::stands_in`)
//!   a client greets with `FEATURE_STAND_IN` ─▶ its reads run in a scope in which every copy here counts as led
//!   the voter is heard ─▶ the offer is taken back, and reads need their primaries again
//! ```
//!
//! The scope belongs to one call, not to the volume: transactions, barriers and other clients never see a copy that has no lease,
//! and decide nothing on it. Nor can the call itself change one, for every effect needs `Replica::order`.

use super::listing::Snapshots;
use super::{State, Volume};
use crate::brick::effect::{Claim, Item, Place};
use crate::brick::set::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, TxId};
use brickfs_common::volume_spec::reads_without_lease;
use std::sync::atomic::Ordering;

impl Volume {
    /// Whether this node offers reads without a lease.
    pub fn stands_in(&self) -> bool {
        self.shared.stands_in.load(Ordering::Relaxed)
    }

    /// Makes the offer or takes it back; true if clients have to hear of it. Called several times a second.
    pub fn look_at_stand_in(&self, is_voter_lost: bool) -> bool {
        let before = self.stands_in();
        if !self.has_replicas() || !(is_voter_lost || before) {
            return false;
        }
        let mut state = self.lock();
        let stands_in = is_voter_lost && state.can_stand_in() && (before || state.begin_to_stand_in().is_ok());
        self.shared.stands_in.store(stands_in, Ordering::Relaxed);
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
}

impl State {
    /// All sets or none: a listing needs them all. Where each goes on alone here there is nothing to stand in for.
    fn can_stand_in(&mut self) -> bool {
        reads_without_lease(&self.map.options)
            && self.map.sets.iter().any(|set| set.in_sync.len() > 1)
            && self.set_ids().all(|set| self.replicated(set).is_some_and(|engine| is_good_copy(engine)))
    }

    /// Reads from the bricks what only a primary keeps in memory.
    fn begin_to_stand_in(&mut self) -> Result<(), Errno> {
        self.snapshots = Snapshots::new();
        self.bricks().filter(|engine| !engine.leads()).try_for_each(|engine| {
            engine.loss = engine.store.loss()?;
            engine.read_transactions()
        })
    }
}

/// Whether a brick has all that was acknowledged, as far as this node can know (R4, R7, R8, PROTOCOL 19).
fn is_good_copy(engine: &SetEngine) -> bool {
    let Some(replica) = &engine.replica else { return false };
    let map = replica.member.map();
    let is_in_sync = map.in_sync.contains(&replica.me) && !map.held.contains_key(&replica.me);
    is_in_sync && engine.failed.is_none() && !engine.in_doubt && !replica.is_to_be_made_good()
}

impl State {
    /// The claim that a transaction gives a name which it holds, if the copy of its coordinator here has the commit. Nobody
    /// can finish it now, and the object has lost its old name already (N1).
    pub(super) fn committed_claim(&mut self, set: SetId, tx: TxId, at: &Place) -> Result<Option<Claim>, Errno> {
        let Some(holding) = self.set(set)?.held.get(&tx) else { return Ok(None) };
        let coordinator = holding.coordinator;
        let claim = holding.items.iter().find_map(|item| match item {
            Item::Name { place, new, .. } if place == at => *new,
            _ => None,
        });
        let is_committed = self.set(coordinator)?.committed.contains_key(&tx);
        Ok(claim.filter(|_| is_committed))
    }
}
