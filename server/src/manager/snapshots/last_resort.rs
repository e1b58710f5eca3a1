//! Decides whether a full brick costs its volume the newest snapshot. If other data fills the disk, deleting that snapshot
//! would leave the volume without any, and gain nothing.

use brickfs_common::cluster::map::MemberMap;
use brickfs_common::cluster::state::VolumeState;
use brickfs_common::ids::NodeId;
use brickfs_common::snapshot::healing::holds;
use brickfs_common::snapshot::{Snapshot, schedule};
use brickfs_common::volume_spec::reserve_percent;
use brickfs_store::images::{held, is_short};
use brickfs_store::{Space, fs};
use std::path::Path;

/// Whether the schedule has failed on a brick of this node that would have room without `newest`. It waits for the disk.
pub(super) fn makes_room(volume: &VolumeState, node: NodeId, newest: &Snapshot) -> bool {
    let reason = schedule::failure(volume).map_or("", |it| it.reason.as_str());
    let has_failed = |it: &&MemberMap| it.node == node && reason.contains(&format!("{}:{} ", it.node_name, it.path));
    let full = volume.members().find(has_failed).filter(|member| holds(newest, member));
    full.and_then(|member| has_room_without_newest(volume, member)) == Some(true)
}

fn has_room_without_newest(volume: &VolumeState, member: &MemberMap) -> Option<bool> {
    let (brick, reserve) = (Path::new(&member.path), reserve_percent(&volume.map.options));
    let disk = fs::fstatvfs(&fs::File::open(brick).ok()?).ok()?;
    let space_with = |freed: u64| Space {
        total_bytes: disk.f_blocks * disk.f_frsize,
        free_bytes: disk.f_bfree * disk.f_frsize + freed,
        available_bytes: disk.f_bavail * disk.f_frsize + freed,
        ..Space::default()
    };
    let mut numbers = volume.snapshots.all.iter().rev().filter(|it| holds(it, member)).map(|it| it.number);
    Some(
        is_short(space_with(0), reserve)
            && !is_short(space_with(held::by_newest(brick, numbers.next()?, numbers.next()).ok()?), reserve),
    )
}
