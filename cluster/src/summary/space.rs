//! The capacity of the cluster's disks and of each volume, from what the bricks report.

use crate::health::ObservedVolume;
use brickfs_common::capacity::{Group, usable};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::BrickStatus;
use brickfs_common::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A file system on a node.
type Disk = (NodeId, u64);

/// An amount of storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Space {
    /// Its size.
    pub total_bytes: u64,
    /// What is free above the reserve.
    pub free_bytes: u64,
    /// Whether the figures cover everything. They leave out what does not answer, or runs an older release.
    pub complete: bool,
}

fn measured<'a>(volume: &'a ObservedVolume, member: &MemberMap) -> Option<(Disk, &'a BrickStatus)> {
    let status = volume.bricks.get(&member.brick).filter(|status| status.online && status.total_bytes > 0)?;
    // An older release does not name the file system, which could then be counted twice.
    Some(((member.node, status.device?), status))
}

fn above_reserve(status: &BrickStatus) -> u64 {
    status.free_bytes.saturating_sub(status.reserve_bytes)
}

impl Space {
    /// The share that is not free, rounded up as `df` does.
    pub fn used_percent(&self) -> u64 {
        let used = u128::from(self.total_bytes.saturating_sub(self.free_bytes));
        (used * 100).div_ceil(u128::from(self.total_bytes.max(1))) as u64
    }

    pub(super) fn of_disks(volumes: &[ObservedVolume]) -> Space {
        let members = volumes.iter().flat_map(|volume| {
            volume.state.map.live_sets().flat_map(SetMap::bricks).map(move |member| measured(volume, member))
        });
        let bricks: Vec<_> = members.collect();
        let disks: BTreeMap<Disk, &BrickStatus> = bricks.iter().flatten().copied().collect();
        Space {
            total_bytes: disks.values().map(|disk| disk.total_bytes).fold(0, u64::saturating_add),
            free_bytes: disks.values().map(|disk| above_reserve(disk)).fold(0, u64::saturating_add),
            complete: bricks.iter().all(Option::is_some),
        }
    }

    pub(super) fn of_volume(volume: &ObservedVolume) -> Space {
        let (map, disks) = (&volume.state.map, |set: &SetMap| {
            // Writes do not wait for a brick that is out of sync.
            let in_sync = set.members.iter().filter(|member| set.in_sync.contains(&member.brick));
            Vec::from_iter(in_sync.filter_map(|member| measured(volume, member)))
        });
        let mut groups: BTreeMap<u16, Vec<&SetMap>> = BTreeMap::new();
        let width = map.stripes.map_or(1, |stripes| stripes.count);
        map.live_sets().for_each(|set| groups.entry(set.id.0 / width).or_default().push(set));
        let sum = |amount: fn(&BrickStatus) -> u64| {
            let plain = usable(groups.values().map(|sets| Group {
                bricks: sets.iter().flat_map(|set| disks(set)).map(|(disk, status)| (disk, amount(status))).collect(),
                sets: sets.len() as u64,
            }));
            volume.state.coding.filter(|it| it.is_on).map_or(plain, |it| it.geometry.capacity(plain))
        };
        Space {
            total_bytes: sum(|status| status.total_bytes),
            free_bytes: sum(above_reserve),
            complete: map.live_sets().all(|set| !disks(set).is_empty()),
        }
    }
}
