//! statfs on a striped volume. A striped file takes equal shares of the sets of its group, so each set counts with no more
//! than the fullest set of that group has.

use super::pieces::{self, Action};
use crate::data::disks;
use crate::{PeerReply, Volume};
use brickfs_common::capacity;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::stripes::Stripes;
use brickfs_replication::space::DiskReport;
use brickfs_set::Stop;
use brickfs_set::replication::disks::SetDisks;
use futures::future::join_all;
use std::collections::BTreeSet;

/// A stripe group: the disks of its sets, and how many of the sets are led here.
struct Group {
    sets: Vec<SetDisks>,
    led: u64,
}

/// The space of the sets that are led here. The client adds up the answers of all nodes.
pub async fn stat_fs(volume: &Volume, stripes: Stripes, request: u64) -> Result<FopReply, Stop> {
    let (mut reply, led) = {
        let mut state = volume.lock();
        let led: BTreeSet<SetId> = state.open_sets().map(|engine| engine.id()).collect();
        (disks::stat_fs(&mut state, request)?, led)
    };
    // Groups that share a disk take it in the same order on every node. Later groups do not matter here.
    let map = volume.lock().map.clone();
    let firsts = map.sets_in_use().filter(|set| set.0.is_multiple_of(stripes.count) && Some(set) <= led.last());
    let ask = |first: SetId| {
        let led = stripes.group_with(first).filter(|set| led.contains(set)).count() as u64;
        let sets = join_all(stripes.group_with(first).map(|set| disks_of(volume, set)));
        async move { Group { sets: sets.await, led } }
    };
    let asked: Vec<_> = firsts.map(ask).collect();
    let groups = join_all(asked).await;
    if let Ok(Answer::Space(space)) = &mut reply.result {
        space.total_bytes = usable(&groups, |disk| disk.total_bytes);
        space.free_bytes = usable(&groups, |disk| disks::above_reserve(disk, disk.privileged_bytes));
        space.available_bytes = usable(&groups, |disk| disks::above_reserve(disk, 0));
    }
    Ok(reply)
}

/// A set that does not answer has no disks, and so does not limit the others.
async fn disks_of(volume: &Volume, home: SetId) -> SetDisks {
    match pieces::send(volume, ObjectRef { gfid: Gfid::ROOT, home }, Action::Disks).await {
        Ok(PeerReply::Disks(disks)) => disks,
        _ => Vec::new(),
    }
}

fn usable(groups: &[Group], amount: impl Fn(&DiskReport) -> u64) -> u64 {
    capacity::usable(groups.iter().map(|group| capacity::Group {
        bricks: group.sets.iter().flatten().map(|(node, disk)| ((*node, disk.device), amount(disk))).collect(),
        sets: group.led,
    }))
}
