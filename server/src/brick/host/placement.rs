//! Divides the bricks that a volume has on this node into shards, one for each file system. Bricks on one file system hang
//! together, so a finer division would isolate nothing. The datasets of a ZFS pool count as one, which also lets their
//! shard count the space of the pool once.
//!
//! Bricks without replicas must share a shard whenever they share a device. They keep no records of their transactions
//! with each other then, and every later start has to come to the same conclusion.
//!
//! A brick is placed when a map first names it on this node, and keeps its shard until the volume is closed. So no two
//! shards ever open one brick, even if they follow different maps. A set's calls go to the shard of its newest brick
//! (`handover`). The shard of its former brick may lag behind, which is as safe as a node that does.

use super::opening::receive_for;
use super::{Context, Shard, lock};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::fop::CallHeader;
use brickfs_common::ids::{BrickId, ClientId, NodeId, SetId};
use brickfs_common::volume_spec::reads_without_lease;
use brickfs_host::zfs::Dataset;
use brickfs_store::fs::File;
use brickfs_store::images::btrfs::device_of;
use brickfs_volume::{Slot, Volume};
use rustix::fs::OFlags;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// How long a replica's disk may take to name its device. A shard that waits this long over a map is not stalled yet.
const DEVICE_PATIENCE: Duration = Duration::from_secs(3);

/// Stands for the device of a first shard whose bricks were placed without a look at their disks.
const UNKNOWN_DEVICE: u64 = u64::MAX;

/// The shard of each brick and each set.
pub(super) struct Placement {
    node: NodeId,
    /// The cluster had two nodes when the volume was opened.
    is_pair: bool,
    /// The device of each shard. It is held while a shard is added, and taken before `bricks`, `sets` and `Served::life`.
    devices: Mutex<Vec<u64>>,
    /// The shard of each brick that has been here. It only grows.
    bricks: Mutex<HashMap<BrickId, usize>>,
    /// The shard that gets the calls of each set that has had a brick here, and the newest state that is known to say so.
    sets: Mutex<BTreeMap<SetId, (usize, u64)>>,
    /// The unreplicated sets whose bricks did not open with the volume, and why.
    failures: OnceLock<Vec<(SetId, String)>>,
    /// The set of each result that the effect logs held when the volume was opened.
    results: OnceLock<HashMap<(ClientId, u64), SetId>>,
}

fn device_or_pool(brick: &Path) -> io::Result<u64> {
    let dir = File::open_with(brick, OFlags::DIRECTORY)?;
    let dataset = dir.as_linux().ok().and_then(Dataset::of);
    dataset.map_or_else(|| device_of(brick), |dataset| Ok(xxh3_64(dataset.pool().as_bytes())))
}

/// The device of this node's brick in each of the sets. Waits for their disks, but only briefly for those of replicas.
fn devices_of(sets: &[&SetMap], context: &Context) -> Vec<Option<u64>> {
    let (lane, (sender, results)) = (context.scheduler.lane(sets.len()), mpsc::sync_channel(sets.len()));
    for set in sets {
        let Some(member) = set.member_on(context.node) else { continue };
        let (id, path, sender) = (set.id, member.path.clone(), sender.clone());
        lane.spawn(Box::new(move || sender.send((id, device_or_pool(path.as_ref()).ok())).unwrap_or(())));
    }
    drop(sender);
    let found: BTreeMap<SetId, Option<u64>> = match sets.iter().all(|set| set.members.len() > 1) {
        true => receive_for(&results, DEVICE_PATIENCE).into_iter().collect(),
        false => results.iter().collect(),
    };
    // A replica whose disk is missing or hangs may be on any device, so it gets a number that no device has.
    let unknown = |set: &SetMap| (set.members.len() > 1).then(|| rand::random::<u64>() | 1 << 63);
    sets.iter().map(|&set| found.get(&set.id).copied().flatten().or(unknown(set))).collect()
}

impl Placement {
    fn new(node: NodeId, is_pair: bool) -> Placement {
        let (devices, bricks, sets, failures, results) = Default::default();
        Placement { node, is_pair, devices, bricks, sets, failures, results }
    }

    /// Looks at the bricks. `is_pair` says that the cluster has two nodes.
    pub fn find(map: &VolumeMap, context: &Context, is_pair: bool) -> Placement {
        let placement = Placement::new(context.node, is_pair);
        placement.follow(map, context, false, |_| ());
        placement
    }

    /// The sets whose bricks on this node have no shard yet, and those bricks.
    fn unplaced<'a>(&self, map: &'a VolumeMap) -> impl Iterator<Item = (&'a SetMap, BrickId)> {
        let here = map.sets.iter().filter_map(|set| Some((set, set.member_on(self.node)?.brick)));
        here.filter(|(_, brick)| !lock(&self.bricks).contains_key(brick))
    }

    /// Whether a map names a replica on this node that has no shard yet.
    pub fn has_new_replica(&self, map: &VolumeMap) -> bool {
        self.unplaced(map).any(|(set, _)| set.members.len() > 1)
    }

    /// Places the bricks that are new here. Each shard calls this before it takes over the map.
    /// `add_shard` gets the index of each further shard, before any brick is placed there.
    pub fn follow(&self, map: &VolumeMap, context: &Context, is_first_stalled: bool, add_shard: impl Fn(usize)) {
        let (new, bricks): (Vec<&SetMap>, Vec<BrickId>) = self.unplaced(map).unzip();
        // Reads without a lease look at all local replicas under one lock (PROTOCOL 24).
        let may_stand_in =
            self.is_pair && reads_without_lease(&map.options) && map.live_sets().any(|set| set.members.len() > 1);
        // A brick that replaces one in a shard which hangs matters more.
        let is_rescue = is_first_stalled && new.iter().any(|set| lock(&self.sets).contains_key(&set.id));
        if is_rescue {
            let mut devices = lock(&self.devices);
            if devices.is_empty() {
                devices.push(UNKNOWN_DEVICE);
            }
        }
        let devices = if may_stand_in && self.count() == 1 && !is_rescue {
            vec![None; new.len()]
        } else {
            devices_of(&new, context)
        };
        for ((set, brick), device) in new.iter().zip(bricks).zip(devices) {
            self.place(set.id, brick, device, &add_shard);
        }
    }

    /// Places a brick, unless another thread has. Without a device it joins the first shard.
    fn place(&self, set: SetId, brick: BrickId, device: Option<u64>, add_shard: impl Fn(usize)) {
        let mut devices = lock(&self.devices);
        if lock(&self.bricks).contains_key(&brick) {
            return;
        }
        if let Some(device) = device.filter(|device| !devices.contains(device)) {
            // The first shard exists even on a node without bricks.
            if !devices.is_empty() {
                add_shard(devices.len());
            }
            devices.push(device);
        }
        let index = devices.iter().position(|it| Some(*it) == device).unwrap_or(0);
        lock(&self.sets).entry(set).or_insert((index, 0));
        lock(&self.bricks).insert(brick, index);
    }

    /// A shard has a set's brick by the state `applied`. Returns the shard that the set has to be taken from, if any.
    pub fn confirm(&self, set: SetId, index: usize, applied: u64) -> Option<usize> {
        let mut sets = lock(&self.sets);
        let (current, since) = sets.get_mut(&set).filter(|(_, since)| *since < applied)?;
        if *current == index {
            *since = applied;
        }
        Some(*current).filter(|current| *current != index)
    }

    /// Sends a set's calls to a shard, unless a newer state has decided that already.
    pub fn direct(&self, set: SetId, index: usize, applied: u64) {
        if let Some(entry) = lock(&self.sets).get_mut(&set).filter(|(_, since)| *since < applied) {
            *entry = (index, applied);
        }
    }

    /// The shard of this node's brick of a set, once it is placed.
    pub fn index_of_brick(&self, set: &SetMap) -> Option<usize> {
        lock(&self.bricks).get(&set.member_on(self.node)?.brick).copied()
    }

    /// Whether a shard has had sets, and all of them have moved to other shards.
    pub fn is_vacated(&self, index: usize) -> bool {
        let has_had_bricks = lock(&self.bricks).values().any(|it| *it == index);
        has_had_bricks && lock(&self.sets).values().all(|(it, _)| *it != index)
    }

    /// The number of shards, which is at least 1.
    pub fn count(&self) -> usize {
        lock(&self.devices).len().max(1)
    }

    /// The shard that answers for a set, also if that only means saying that the set is elsewhere.
    pub fn index_of(&self, set: SetId) -> usize {
        lock(&self.sets).get(&set).map_or(0, |(index, _)| *index)
    }

    /// Tells all shards which unreplicated bricks have not opened. Those stay closed in this run, so no fsync should wait for them.
    pub fn share_failures(&self, map: &VolumeMap, shards: &[Arc<Shard>]) {
        let mut failures = Vec::new();
        for set in map.live_sets().filter(|set| set.members.len() == 1) {
            if let Slot::Failed(reason) = &shards[self.index_of(set.id)].volume.lock().sets[usize::from(set.id.0)] {
                failures.push((set.id, reason.clone()));
            }
        }
        self.failures.get_or_init(|| failures);
        shards.iter().for_each(|shard| self.tell_failures(&shard.volume));
    }

    /// Tells one shard what `share_failures` has found.
    pub fn tell_failures(&self, volume: &Volume) {
        for (set, reason) in self.failures.get().into_iter().flatten() {
            volume.lock().sets[usize::from(set.0)] = Slot::Failed(reason.clone());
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
        let (placement, added) = (Placement::new(NodeId([1; 16]), false), Mutex::new(Vec::new()));
        assert_eq!(placement.count(), 1);
        for (set, device) in (0..).zip([None, Some(7), Some(3), Some(7), None, Some(9), Some(3)]) {
            placement.place(SetId(set), BrickId([set as u8; 16]), device, |index| lock(&added).push(index));
        }
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 100].map(|set| placement.index_of(SetId(set))), [0, 0, 1, 0, 0, 2, 1, 0]);
        assert_eq!((placement.count(), lock(&added).clone()), (3, vec![1, 2]));
    }

    #[test]
    fn a_brick_is_placed_after_its_shard_exists_and_stays_there() {
        let (placement, brick) = (Placement::new(NodeId([1; 16]), false), BrickId([0; 16]));
        placement.place(SetId(1), BrickId([1; 16]), Some(7), |_| panic!("the first shard exists"));
        placement.place(SetId(0), brick, Some(3), |_| assert_eq!(placement.index_of(SetId(0)), 0));
        placement.place(SetId(0), brick, Some(5), |_| panic!("the brick has a shard"));
        assert_eq!(placement.index_of(SetId(0)), 1);
    }

    #[test]
    fn a_shard_that_lags_behind_does_not_take_a_set_back() {
        let (placement, set) = (Placement::new(NodeId([1; 16]), false), SetId(0));
        placement.place(set, BrickId([1; 16]), Some(7), |_| ());
        placement.place(set, BrickId([2; 16]), Some(3), |_| ());
        assert_eq!((placement.index_of(set), placement.confirm(set, 1, 6)), (0, Some(0)));
        placement.direct(set, 1, 6);
        assert_eq!((placement.confirm(set, 1, 9), placement.confirm(set, 0, 8)), (None, None));
        placement.direct(set, 0, 8);
        assert_eq!((placement.index_of(set), placement.is_vacated(0)), (1, true));
    }
}
