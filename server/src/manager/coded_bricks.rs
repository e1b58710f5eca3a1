//! What an erasure-coded volume demands of new bricks, and of old ones that are given up.

use crate::manager::brick_path::{BrickPath, parse_brick};
use anyhow::{Context as _, bail};
use brickfs_cluster::coding::{Group, arrange};
use brickfs_cluster::snapshot::healing::is_working;
use brickfs_cluster::spares::brick_name;
use brickfs_cluster::state::VolumeState;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_host::disks::share_disk;
use brickfs_store::fragments::check_file_system;
use brickfs_store::fs::File;
use std::fmt::Display;
use std::path::Path;

/// The bricks as typed, in an order that puts the replicas of each set on different nodes if there is one.
pub fn arranged(geometry: Geometry, bricks: &[String]) -> Vec<String> {
    let mut bricks = bricks.to_vec();
    // A brick that does not parse is refused later.
    arrange(&mut bricks, geometry, |text| parse_brick(text).map(|brick: BrickPath| brick.node).unwrap_or_default());
    bricks
}

/// Whether a directory of this node, which need not exist yet, is on a file system that cannot store fragments.
pub fn has_small_xattrs(path: &Path) -> anyhow::Result<bool> {
    let existing = if path.try_exists()? { path } else { path.parent().unwrap_or(path) };
    let checked = File::open(existing).map_err(Errno::from).and_then(|dir| check_file_system(&dir));
    match checked {
        Err(Errno::EOPNOTSUPP) => Ok(true),
        checked => checked.map(|()| false).with_context(|| format!("cannot examine {}", existing.display())),
    }
}

/// Refuses the first of these bricks that comes with `true`, which means that it cannot store fragments.
pub fn refuse_small_xattrs(bricks: impl IntoIterator<Item = (impl Display, bool)>) -> anyhow::Result<()> {
    if let Some((brick, _)) = bricks.into_iter().find(|(_, is_unfit)| *is_unfit) {
        bail!("brick {brick} is on ext4, whose extended attributes are too small for erasure coding: use XFS or btrfs");
    }
    Ok(())
}

/// The refusal of two bricks of a group on one disk.
pub fn refuse_shared_disk(brick: impl Display, other: impl Display) -> anyhow::Result<()> {
    bail!("brick {brick} is on the same disk as {other} of its group, so both would fail together: use another disk")
}

/// Refuses a new brick of this node if it could not store its group's fragments, or is on the disk of another set's brick there.
pub fn check_new_brick(volume: &VolumeState, set: &SetMap, member: &MemberMap, force: bool) -> anyhow::Result<()> {
    let Some(group) = Group::of(volume, set.id) else { return Ok(()) };
    let path = Path::new(&member.path);
    refuse_small_xattrs([(brick_name(member), has_small_xattrs(path)?)])?;
    let others = group.sets.iter().filter(|it| it.id != set.id).flat_map(SetMap::bricks);
    for other in others.filter(|it| it.node == member.node && !force) {
        if share_disk(path, Path::new(&other.path)).context("cannot read the mount table")? {
            return refuse_shared_disk(brick_name(member), brick_name(other));
        }
    }
    Ok(())
}

/// Refuses to give up an absent brick without which coded data cannot be restored.
pub fn check_dispensable(volume: &VolumeState, set: &SetMap, member: &MemberMap, force: bool) -> anyhow::Result<()> {
    if !force && !is_working(set, member.brick) && Group::of(volume, set.id).is_some_and(|it| it.needs(member.brick)) {
        bail!(
            "the other bricks of its group cannot be rebuilt without the fragments on {}: bring it back; if it is lost for \
             good, --force gives up the erasure-coded data that needs it",
            brick_name(member)
        );
    }
    Ok(())
}

/// Refuses to reset a working brick that its group needs. The brick would not count until others could confirm its fragments,
/// so not even `--force` allows that.
pub fn check_resettable(volume: &VolumeState, set: &SetMap, member: &MemberMap, force: bool) -> anyhow::Result<()> {
    check_dispensable(volume, set, member, force)?;
    if is_working(set, member.brick) && Group::of(volume, set.id).is_some_and(|it| it.needs(member.brick)) {
        bail!(
            "{} works, and its group has no other brick to spare: first bring back or reset the bricks that 'brickctl volume \
             status {}' names",
            brick_name(member),
            volume.map.name
        );
    }
    Ok(())
}
