//! statfs: adds up the file systems of a volume's bricks.

use crate::{State, done};
use brickfs_common::attr::StatFs;
use brickfs_common::fop::{Answer, FopReply};
use brickfs_common::ids::NodeId;
use brickfs_replication::space::DiskReport;
use brickfs_set::Stop;
use brickfs_set::replication::disks::{SetDisks, disks_of};
use std::collections::HashMap;

/// The space of the sets that this node leads, without the reserve. Each set counts with its fullest replica, and each
/// file system once (PROTOCOL 40).
pub fn stat_fs(state: &mut State, request: u64) -> Result<FopReply, Stop> {
    let sets = state.open_sets().map(|engine| disks_of(engine, None)).collect::<Result<Vec<_>, _>>()?;
    let mut space = sum_space(&sets);
    // Erasure-coded data takes less space than its replicas.
    if let Some(coding) = state.world.volume_state().and_then(|it| it.coding).filter(|coding| coding.is_on) {
        for bytes in [&mut space.total_bytes, &mut space.free_bytes, &mut space.available_bytes] {
            *bytes = coding.geometry.capacity(*bytes);
        }
    }
    Ok(FopReply { result: Ok(Answer::Space(space)), ..done(request) })
}

/// The free bytes of a disk plus `more`, without its reserve.
pub fn above_reserve(disk: &DiskReport, more: u64) -> u64 {
    disk.free.bytes.saturating_add(more).saturating_sub(disk.free.reserve_bytes)
}

fn sum_space(sets: &[SetDisks]) -> StatFs {
    let inodes = |figure: fn(&DiskReport) -> u64| usable(sets, |disk| (disk.total_inodes > 0).then(|| figure(disk)));
    StatFs {
        total_bytes: usable(sets, |disk| Some(disk.total_bytes)),
        free_bytes: usable(sets, |disk| Some(above_reserve(disk, disk.privileged_bytes))),
        available_bytes: usable(sets, |disk| Some(above_reserve(disk, 0))),
        total_inodes: inodes(|disk| disk.total_inodes),
        free_inodes: inodes(|disk| disk.free.inodes),
    }
}

/// How much of one resource the sets can use together. Each set in turn takes as much as all its disks have left. A disk
/// whose `amount` is `None` sets no limit.
fn usable(sets: &[SetDisks], amount: impl Fn(&DiskReport) -> Option<u64>) -> u64 {
    let mut taken: HashMap<(Option<NodeId>, u64), u64> = HashMap::new();
    let mut sum = 0u64;
    for disks in sets {
        let left = |(node, disk): &(Option<NodeId>, DiskReport)| match taken.get(&(*node, disk.device)) {
            Some(taken) => Some(amount(disk)?.saturating_sub(*taken)),
            None => amount(disk),
        };
        let share = disks.iter().filter_map(left).min().unwrap_or(0);
        for (node, disk) in disks {
            let taken = taken.entry((*node, disk.device)).or_default();
            *taken = taken.saturating_add(share);
        }
        sum = sum.saturating_add(share);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_replication::space::{FreeSpace, FsLimits};

    fn disk(node: u8, device: u64, bytes: u64) -> (Option<NodeId>, DiskReport) {
        let free = FreeSpace { bytes, inodes: u64::MAX, reserve_bytes: 10, reserve_inodes: 0 };
        let limits = FsLimits::NONE;
        let report = DiskReport { device, total_bytes: 1000, privileged_bytes: 0, total_inodes: 0, free, limits };
        (Some(NodeId([node; 16])), report)
    }

    #[test] // PROTOCOL 40
    fn a_set_counts_with_its_fullest_replica_and_a_shared_disk_once() {
        let available = |sets: &[SetDisks]| sum_space(sets).available_bytes;
        assert_eq!(available(&[vec![disk(1, 1, 500), disk(2, 1, 110)]]), 100);
        let shared_primary = [vec![disk(1, 1, 510), disk(2, 1, 410)], vec![disk(1, 1, 510), disk(3, 1, 410)]];
        assert_eq!(available(&shared_primary), 500);
        let shared_backup = [vec![disk(1, 1, 510), disk(2, 1, 410)], vec![disk(1, 2, 510), disk(2, 1, 410)]];
        assert_eq!(available(&shared_backup), 400);
        assert_eq!((sum_space(&shared_backup).total_bytes, sum_space(&shared_backup).free_inodes), (1000, 0));
    }
}
