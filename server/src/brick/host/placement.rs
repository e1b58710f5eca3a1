//! Divides the bricks that a replicated volume has on this node into shards, one for each file system. Bricks on one file
//! system hang together, so a finer division would isolate nothing.
//!
//! A volume without replicas has one shard. Its sets rely on being served together: on one device they keep no records of
//! their transactions with each other, and a request may store its result on another set than the one that it was sent to.
//! A restart that divided them differently would break both. Replica sets assume neither, because their primaries move.
//!
//! The division is made when the volume is opened. A brick that comes later belongs to the first shard until the next time.

use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{NodeId, SetId};
use brickfs_common::volume_spec::reads_without_lease;
use std::os::unix::fs::MetadataExt as _;

/// The shard of each set.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Placement(Vec<usize>);

impl Placement {
    /// Looks at the bricks, which waits for their disks. `is_pair` says that the cluster has two nodes.
    pub fn find(map: &VolumeMap, node: NodeId, is_pair: bool) -> Placement {
        let is_replicated = map.live_sets().all(|set| set.members.len() > 1);
        // Reads without a lease look at all local replicas under one lock (PROTOCOL 24).
        if !is_replicated || is_pair && reads_without_lease(&map.options) {
            return Placement::default();
        }
        Placement::of(map.sets.iter().map(|set| Some(std::fs::metadata(&set.member_on(node)?.path).ok()?.dev())))
    }

    /// From the device of each set's brick, if this node has one.
    fn of(devices: impl IntoIterator<Item = Option<u64>>) -> Placement {
        let mut known = Vec::new();
        let mut index_of = |device: u64| {
            known.iter().position(|other| *other == device).unwrap_or_else(|| {
                known.push(device);
                known.len() - 1
            })
        };
        Placement(devices.into_iter().map(|device| device.map_or(0, &mut index_of)).collect())
    }

    /// The number of shards, which is at least 1.
    pub fn count(&self) -> usize {
        self.0.iter().max().map_or(1, |last| last + 1)
    }

    /// The shard that answers for a set, also if that only means saying that the set is elsewhere.
    pub fn index_of(&self, set: SetId) -> usize {
        self.0.get(usize::from(set.0)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bricks_share_a_shard_exactly_if_they_share_a_device() {
        let placement = Placement::of([None, Some(7), Some(3), Some(7), None, Some(9), Some(3)]);
        assert_eq!((placement.count(), &placement), (3, &Placement(vec![0, 0, 1, 0, 0, 2, 1])));
        assert_eq!(placement.index_of(SetId(100)), 0);
        assert_eq!((Placement::of([None]).count(), Placement::default().count()), (1, 1));
    }
}
