//! Lets only one shard of the node have a replica open at a time.
//!
//! A brick passes between an annex and an ordinary shard, in both directions. Each of them follows the maps at its own pace,
//! may skip some, and may hang. So a shard opens only the replicas that it *holds*, and the others stay about to be opened.
//!
//! ```text
//! free ─▶ a shard's map names it ─▶ held ─▶ that shard has closed it, for a newer map or a stop ─▶ free
//! ```
//!
//! Nobody waits here. A shard that is refused gets a signal when a brick becomes free.

use super::lock;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, ClientId, NodeId, VolumeId};
use brickfs_host::client_lease::client_lease;
use brickfs_volume::Volume;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::watch;

/// A snapshot is a volume of its own, with the brick IDs of its origin.
type Key = (VolumeId, BrickId);
/// The signal that makes a shard look for bricks to open. It also identifies the shard.
type Signal = watch::Sender<()>;

/// The holders of all replicas of a node. Its lock is taken last.
#[derive(Default)]
pub(super) struct Holders(Mutex<Table>);

#[derive(Default)]
struct Table {
    held: HashMap<Key, Signal>,
    refused: Vec<Signal>,
    /// The mounts that each brick's previous holder knew, and when. They count for one client lease.
    clients: HashMap<Key, (Instant, Vec<ClientId>)>,
}

/// One shard's part of `Holders`.
pub(super) struct Holder {
    all: Arc<Holders>,
    node: NodeId,
    volume: VolumeId,
    signal: Signal,
}

impl Holder {
    pub fn new(all: &Arc<Holders>, node: NodeId, volume: VolumeId, signal: Signal) -> Holder {
        Holder { all: all.clone(), node, volume, signal }
    }

    fn replica_of(&self, set: &SetMap) -> Option<BrickId> {
        set.member_on(self.node).filter(|_| set.members.len() > 1).map(|member| member.brick)
    }

    /// Whether the shard may open its brick of a set. A brick without replicas never changes its holder.
    pub fn may_open(&self, set: &SetMap) -> bool {
        let is_own = |holder: &Signal| holder.same_channel(&self.signal);
        self.replica_of(set).is_none_or(|brick| lock(&self.all.0).held.get(&(self.volume, brick)).is_some_and(is_own))
    }

    /// Takes the free replicas of the sets that the shard `serves`. Returns the mounts that were left with them.
    pub fn take(&self, map: &VolumeMap, serves: impl Fn(&SetMap) -> bool) -> Vec<ClientId> {
        let wanted: Vec<_> = map.sets.iter().filter(|set| serves(set)).filter_map(|set| self.replica_of(set)).collect();
        let (table, mut clients) = (&mut *lock(&self.all.0), Vec::new());
        table.clients.retain(|_, (since, _)| since.elapsed() < client_lease());
        for key in wanted.into_iter().map(|brick| (self.volume, brick)) {
            if table.held.entry(key).or_insert_with(|| self.signal.clone()).same_channel(&self.signal) {
                clients.extend(table.clients.remove(&key).into_iter().flat_map(|(_, clients)| clients));
            } else if !table.refused.iter().any(|it| it.same_channel(&self.signal)) {
                table.refused.push(self.signal.clone());
            }
        }
        clients
    }

    /// Frees the bricks that the shard has closed, and takes those that its map has added. No brick may be opening meanwhile.
    pub fn follow(&self, volume: &Volume) {
        let mut state = volume.lock();
        if state.is_stopped {
            return;
        }
        // A shard closes its former bricks before it takes over a map.
        let map = state.map.clone();
        let mut kept: Vec<BrickId> = state.bricks().filter_map(|engine| Some(engine.replaceable_brick()?.0)).collect();
        kept.extend(map.sets.iter().filter_map(|set| self.replica_of(set)));
        self.release(&kept, &[]);
        for client in self.take(&map, |set| volume.world().serves(set)) {
            state.clients.note_leased_elsewhere(client);
        }
    }

    /// Frees all bricks but the `kept` ones, and leaves some mounts for their next holders.
    pub fn release(&self, kept: &[BrickId], clients: &[ClientId]) {
        let table = &mut *lock(&self.all.0);
        let is_over = |key: &Key, holder: &mut Signal| holder.same_channel(&self.signal) && !kept.contains(&key.1);
        for (key, _) in table.held.extract_if(is_over) {
            table.clients.insert(key, (Instant::now(), clients.to_vec()));
            table.refused.drain(..).for_each(|signal| signal.send_replace(()));
        }
    }
}

/// For a shard whose opening has panicked.
impl Drop for Holder {
    fn drop(&mut self) {
        self.release(&[], &[]);
    }
}
