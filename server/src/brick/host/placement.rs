//! Divides the bricks that a volume has on this node into shards, one for each file system. Bricks on one file system hang
//! together, so a finer division would isolate nothing.
//!
//! Bricks without replicas must share a shard whenever they share a device. They keep no records of their transactions
//! with each other then, and every later start has to come to the same conclusion.
//!
//! The shards are made when the volume is opened. A set that is added later joins the shard of its device, or else the
//! first shard, until the next time.

use super::{Shard, lock};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::fop::CallHeader;
use brickfs_common::ids::{ClientId, NodeId, SetId};
use brickfs_common::volume_spec::reads_without_lease;
use brickfs_store::images::btrfs::device_of;
use brickfs_volume::Slot;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};

/// The shard of each set.
#[derive(Default)]
pub(super) struct Placement {
    /// The device of each shard.
    devices: Vec<u64>,
    /// The shard of each set. It only grows.
    shards: Mutex<Vec<usize>>,
    /// The set of each result that the effect logs held when the volume was opened.
    results: OnceLock<HashMap<(ClientId, u64), SetId>>,
}

/// The device of each set's brick from set `first` on, if this node has one. Waits for their disks.
fn devices_of(map: &VolumeMap, node: NodeId, first: usize) -> Vec<Option<u64>> {
    // A replica whose disk is missing may return on any device, so it gets a number that no device has.
    let unknown = |set: &SetMap| (set.members.len() > 1).then_some(u64::MAX - u64::from(set.id.0));
    map.sets.iter().skip(first).map(|set| device_of(set.member_on(node)?.path.as_ref()).ok().or(unknown(set))).collect()
}

impl Placement {
    /// Looks at the bricks. `is_pair` says that the cluster has two nodes.
    pub fn find(map: &VolumeMap, node: NodeId, is_pair: bool) -> Placement {
        // Reads without a lease look at all local replicas under one lock (PROTOCOL 24).
        if is_pair && reads_without_lease(&map.options) && map.live_sets().any(|set| set.members.len() > 1) {
            return Placement::default();
        }
        Placement::of(&devices_of(map, node, 0))
    }

    fn of(bricks: &[Option<u64>]) -> Placement {
        let mut placement = Placement::default();
        for device in bricks.iter().flatten() {
            if !placement.devices.contains(device) {
                placement.devices.push(*device);
            }
        }
        placement.add(0, bricks);
        placement
    }

    /// Places the sets that a map adds. Each shard calls this before it takes over the map.
    pub fn follow(&self, map: &VolumeMap, node: NodeId) {
        if self.count() > 1 {
            let first = lock(&self.shards).len();
            self.add(first, &devices_of(map, node, first));
        }
    }

    /// Places the sets from `first` on, unless another thread has.
    fn add(&self, first: usize, bricks: &[Option<u64>]) {
        let shard_of = |brick: &Option<u64>| self.devices.iter().position(|it| Some(*it) == *brick).unwrap_or(0);
        let mut shards = lock(&self.shards);
        let placed = shards.len() - first;
        shards.extend(bricks.iter().skip(placed).map(shard_of));
    }

    /// The number of shards, which is at least 1.
    pub fn count(&self) -> usize {
        self.devices.len().max(1)
    }

    /// The shard that answers for a set, also if that only means saying that the set is elsewhere.
    pub fn index_of(&self, set: SetId) -> usize {
        lock(&self.shards).get(usize::from(set.0)).copied().unwrap_or(0)
    }

    /// Tells all shards which unreplicated bricks have not opened. Those stay closed in this run, so no fsync should wait for them.
    pub fn share_failures(&self, map: &VolumeMap, shards: &[Arc<Shard>]) {
        for set in map.live_sets().filter(|set| set.members.len() == 1) {
            let at = usize::from(set.id.0);
            let reason = match &shards[self.index_of(set.id)].volume.lock().sets[at] {
                Slot::Failed(reason) => reason.clone(),
                Slot::Open(_) | Slot::Elsewhere => continue,
            };
            shards.iter().for_each(|shard| shard.volume.lock().sets[at] = Slot::Failed(reason.clone()));
        }
    }

    /// Notes where the earlier process has stored its results. A name operation may have run on any unreplicated set that
    /// was served together with the addressed one.
    pub fn find_results(&self, map: &VolumeMap, shards: &[Arc<Shard>]) {
        let mut found = HashMap::new();
        for set in map.live_sets().filter(|set| set.members.len() == 1 && shards.len() > 1) {
            let results = shards[self.index_of(set.id)].volume.lock().clients.kept_results(set.id);
            let results = results.iter().filter(|result| result.outcome.written.is_none() && !result.outcome.aborted);
            found.extend(results.filter_map(|result| Some(((result.client()?, result.request), set.id))));
        }
        self.results.get_or_init(|| found);
    }

    /// Readdresses a retry whose result is in another shard. Only that shard can count a created file as open.
    pub fn follow_result(&self, client: ClientId, header: &mut CallHeader) {
        let set = self.results.get().and_then(|results| results.get(&(client, header.request)));
        if let Some(set) = set.filter(|set| self.index_of(**set) != self.index_of(SetId(header.set))) {
            header.set = set.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bricks_share_a_shard_exactly_if_they_share_a_device() {
        let placement = Placement::of(&[None, Some(7), Some(3), Some(7), None, Some(9), Some(3)]);
        assert_eq!((placement.count(), lock(&placement.shards).clone()), (3, vec![0, 0, 1, 0, 0, 2, 1]));
        assert_eq!(placement.index_of(SetId(100)), 0);
        assert_eq!((Placement::of(&[None]).count(), Placement::default().count()), (1, 1));
    }

    #[test]
    fn an_added_set_joins_the_shard_of_its_device_and_stays_there() {
        let placement = Placement::of(&[Some(7), Some(3)]);
        placement.add(2, &[Some(3), Some(5)]);
        placement.add(2, &[None, None, Some(3)]);
        assert_eq!(*lock(&placement.shards), [0, 1, 1, 0, 1]);
    }
}
