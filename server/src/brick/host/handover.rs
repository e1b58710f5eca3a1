//! Moves the calls of a set to the shard of its new brick, when one brick of this node has replaced another.
//!
//! To the mounts this is a failover: their sessions end, and they announce their open files and locks to the new shard. That
//! shard has to know whom to believe and to wait for. It learns this from the old shard, unless that one hangs, and from the
//! annex that has filled the brick (`holders`).

use super::placement::Placement;
use super::{Served, Shard};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{NodeId, SetId};
use brickfs_volume::sessions::{leases, locks};
use futures::executor::block_on;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sets whose primary has moved between two bricks of this node, each with the first epoch that shows it.
///
/// A mount repeats its handshake by itself only if the primary's node changes. The new primary would wait a whole client lease
/// for it, and grant no lock meanwhile. So its sessions are ended until its handshake names that epoch.
#[derive(Default)]
pub(super) struct LocalFailovers(BTreeMap<SetId, u64>);

impl LocalFailovers {
    /// Notes those between two maps, and returns whether there are any.
    pub fn note(&mut self, node: NodeId, before: &VolumeMap, now: &VolumeMap) -> bool {
        let leads = |set: &SetMap| set.member(set.primary).is_some_and(|member| member.node == node);
        let moved = before.sets.iter().zip(&now.sets).filter(|(old, new)| old.primary != new.primary);
        let moved: Vec<_> =
            moved.filter(|(old, new)| leads(old) && leads(new)).map(|(_, it)| (it.id, it.epoch)).collect();
        self.0.extend(moved.iter().copied());
        !moved.is_empty()
    }

    /// Whether a handshake with these epochs is from before one of them.
    pub fn outdate(&self, epochs: &[u64]) -> bool {
        self.0.iter().any(|(set, since)| epochs.get(usize::from(set.0)).is_some_and(|epoch| epoch < since))
    }
}

/// Directs the sets whose bricks a map gives to a shard there. Call it before the shard takes over that map. Returns whether
/// a set has come from another shard, so that the sessions have to end.
pub(super) fn receive_sets(
    served: &Served,
    placement: &Arc<Placement>,
    (index, shard): (usize, &Shard),
    (applied, map): (u64, &VolumeMap),
) -> bool {
    let mut has_moved = false;
    for set in map.sets.iter().filter(|set| placement.index_of_brick(set) == Some(index)).map(|set| set.id) {
        let Some(from) = placement.confirm(set, index, applied) else { continue };
        let asked = served.shards()[from].ask(|volume| volume.lock().clients.with_lease());
        let (clients, volume, placement) =
            (block_on(asked).unwrap_or_default(), shard.volume.clone(), placement.clone());
        // Handshakes run on the worker too. So each one either covers the set, or leaves its client expected.
        let moved = shard.spawn_cancellable(async move {
            let mut state = volume.lock();
            leases::inherit(&mut state, &clients);
            state.clients.expect(clients);
            locks::look_at_grace(&mut state);
            placement.direct(set, index, applied);
        });
        has_moved |= block_on(moved).is_ok();
    }
    has_moved
}
