//! The checks before a volume is resized that need an answer from its bricks: whether the sets are up, whether an old
//! mount is connected, and which file systems the bricks use.

use crate::manager::{BrickOrder, Manager};
use anyhow::{anyhow, bail};
use brickfs_cluster::resize_plan::{Disk, Disks};
use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::elastic::RunState;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_set::Stop;
use brickfs_store::format::read_identity;
use brickfs_store::fs::{self, File};
use brickfs_store::unreadable::is_damage;
use std::collections::BTreeSet;
use std::path::Path;

/// The file systems of a volume's bricks. Bricks that are missing, or whose node does not answer, are left out.
fn disks(manager: &Manager, volume: &VolumeState) -> anyhow::Result<Disks> {
    let order = BrickOrder::Disks { volume: volume.map.id, applied: manager.state()?.applied };
    let nodes: BTreeSet<NodeId> = volume.members().map(|member| member.node).collect();
    let away = manager.unreachable_among(nodes.iter().copied())?;
    let asked = nodes.into_iter().filter(|node| !away.contains(node));
    let answers = manager.give::<Vec<(BrickId, Disk)>>(asked.map(|node| (node, order.clone())).collect())?;
    Ok(answers.into_iter().flatten().flatten().collect())
}

/// Refuses if a set could not take part in a layout change or a run, or if a connected mount would misread the
/// result. Returns the file systems of the bricks.
pub(super) fn check_sets_ready(manager: &Manager, volume: &VolumeState) -> anyhow::Result<Disks> {
    let (map, disks) = (&volume.map, disks(manager, volume)?);
    let is_down = |set: &&SetMap| !disks.contains_key(&set.primary) || (volume.started && set.is_read_only());
    if let Some(set) = map.live_sets().find(is_down) {
        if set.is_read_only() && disks.contains_key(&set.primary) && !set.held.contains_key(&set.primary) {
            bail!("{} is read-only: {}", describe_set(map, set.id), advice_for_read_only(map));
        }
        return Err(set_is_down(map, set.id));
    }
    if volume.started {
        let facts = manager.bricks.host().set_facts(map.id).map_err(|failure| set_failed(map, failure))?;
        if facts.values().any(|set| set.old_mounts > 0) {
            bail!(
                "volume '{}' is mounted by a brickfs that is too old to follow a layout change: upgrade brickfs on \
                 all clients and mount the volume again",
                map.name
            );
        }
    }
    Ok(disks)
}

/// Refuses to give up a set whose files could still be saved. A set whose drain has ended may be given up although it
/// is up: that is the only way past a file that cannot be read.
pub(super) fn check_beyond_saving(
    manager: &Manager,
    volume: &VolumeState,
    leaving: &BTreeSet<SetId>,
) -> anyhow::Result<()> {
    let (map, disks) = (&volume.map, disks(manager, volume)?);
    let (served, _) = manager.statuses(volume)?;
    let is_served = |brick: &BrickId| {
        disks.contains_key(brick) && served.iter().any(|it| it.brick == *brick && it.online && it.error.is_none())
    };
    let has_ended = map.run().is_some_and(|run| matches!(run.state, RunState::Completed | RunState::Failed));
    let is_drained = |set: &SetMap| has_ended && map.is_leaving(set.id);
    for set in map.live_sets().filter(|set| leaving.contains(&set.id) && !is_drained(set)) {
        let is_survivor = |member: &&MemberMap| set.in_sync.contains(&member.brick) && is_served(&member.brick);
        let Some(survivor) = set.members.iter().find(is_survivor) else { continue };
        if set.is_read_only() {
            bail!(
                "{} is read-only, but {}:{} still has its files, and 'force' would lose them: {}",
                describe_set(map, set.id),
                survivor.node_name,
                survivor.path,
                advice_for_read_only(map)
            );
        }
        bail!(
            "{} is up, and 'force' would lose its files: use 'start' to move them to the other sets, then 'commit'; \
             if 'start' cannot read the set, repair its file system first (see docs/repairs.md)",
            describe_set(map, set.id)
        );
    }
    Ok(())
}

fn advice_for_read_only(map: &VolumeMap) -> String {
    format!("see 'brickctl volume status {}', and bring back or replace the bricks that the set lacks", map.name)
}

/// The file systems of this node's bricks of a volume. A directory that does not hold its brick, such as the mount point
/// of a missing disk, is left out.
pub fn disks_here(state: &ClusterState, node: NodeId, volume: VolumeId) -> Vec<(BrickId, Disk)> {
    let examine = |member: &MemberMap| {
        let path = Path::new(&member.path);
        read_identity(path).ok()?.filter(|identity| identity.brick == member.brick)?;
        Some((member.brick, disk_at(node, path).ok()?))
    };
    let members = state.volume_by_id(volume).into_iter().flat_map(VolumeState::members);
    members.filter(|member| member.node == node).filter_map(examine).collect()
}

pub(super) fn disk_at(node: NodeId, path: &Path) -> std::io::Result<Disk> {
    let space = fs::fstatvfs(&File::open(path)?)?;
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let device = brickfs_store::images::btrfs::device_of(path)?;
    let free_inodes = (space.f_files > 0).then_some(space.f_ffree);
    Ok(Disk { node, device, total_bytes: bytes(space.f_blocks), available_bytes: bytes(space.f_bavail), free_inodes })
}

fn describe_set(map: &VolumeMap, set: SetId) -> String {
    let bricks = map.sets.get(usize::from(set.0)).map(SetMap::brick_names).unwrap_or_default();
    format!("set {set} of volume '{}' ({})", map.name, bricks.join(" "))
}

fn set_is_down(map: &VolumeMap, set: SetId) -> anyhow::Error {
    anyhow!(
        "{} is down: see 'brickctl volume status {}' and bring it back, or give it up with remove-brick's 'force'",
        describe_set(map, set),
        map.name
    )
}

/// The error for a set that has not answered a question.
pub(super) fn set_failed(map: &VolumeMap, (set, errno): (SetId, Stop)) -> anyhow::Error {
    let (set, name) = (describe_set(map, set), &map.name);
    if matches!(errno, Stop::Failed(errno) if is_damage(errno)) {
        return anyhow!(
            "{set} cannot read some of its files or directories ({errno}): repair the file system of the brick that \
             'brickctl volume status {name}' reports (see docs/repairs.md), and try again"
        );
    }
    anyhow!("{set} is down or does not answer ({errno}): see 'brickctl volume status {name}' and try again")
}
