//! The work on a brick's images that does not need the volume to be started: deleting those that the cluster no longer
//! wants, and copying one for a restore. These functions wait for disks.

use crate::brick::store::format::BrickIdentity;
use crate::brick::store::images::{self, swap};
use crate::brick::store::posix::copies::clone::TreeClone;
use crate::brick::store::renew::find_brick;
use crate::brick::store::{format, fs};
use anyhow::{Context as _, ensure};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::cluster::state::VolumeState;
use brickfs_common::ids::{NodeId, VolumeId};
use brickfs_common::replicate::key::KeySet;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_common::snapshot::{Restore, derive_id};
use std::path::Path;

/// Deletes the images and the previous contents that this node's bricks no longer need. It goes on after an error, and
/// returns the first.
pub fn collect_garbage(volume: &VolumeState, node: NodeId) -> anyhow::Result<()> {
    let (snapshots, mut result) = (&volume.snapshots, Ok(()));
    for member in volume.members().filter(|member| member.node == node) {
        let brick = Path::new(&member.path);
        // Another disk may be mounted there.
        if !format::read_identity(brick).is_ok_and(|it| it.is_some_and(|it| it.brick == member.brick)) {
            continue;
        }
        let mut garbage = images::numbered(brick.join(IMAGES_DIR))?;
        garbage.retain(|(number, _)| snapshots.is_garbage(*number, member.brick));
        let previous = images::numbered(brick.join(swap::PREVIOUS_DIR))?;
        for (_, path) in garbage.into_iter().chain(previous.into_iter().filter(|it| it.0 <= snapshots.dropped_up_to)) {
            result = result.and(images::remove(&path).with_context(|| format!("cannot delete {}", path.display())));
        }
    }
    result
}

/// Prepares a brick's new contents beside its images: a copy of its image, or an empty brick if it has none. It gives up
/// when it `is_cancelled`.
pub fn stage_restore(
    (volume, restore): (&VolumeState, &Restore),
    (set, member): (&SetMap, &MemberMap),
    now: Timestamp,
    is_cancelled: impl Fn() -> bool,
) -> anyhow::Result<()> {
    let (map, brick) = (&volume.map, Path::new(&member.path));
    // This completes an earlier restore after which the volume was not started.
    find_brick(map, set, member, now)?;
    let copy = images::path_of(brick, restore.number);
    if swap::is_marked(&copy) {
        return Ok(());
    } else if fs::exists(&copy)? {
        images::remove(&copy)?;
    }
    let snapshot = volume.snapshots.find(&restore.name).context("the snapshot is gone")?;
    let identity = BrickIdentity {
        volume: VolumeId(derive_id(map.id.0, restore.number)),
        incarnation: member.incarnation + 1,
        is_root_home: snapshot.root_home == set.id,
        ..BrickIdentity::of(map, set, member)
    };
    fs::create_dir_all(&brick.join(IMAGES_DIR))?;
    let mut clone = TreeClone::new(images::create(&copy, &identity, now)?);
    if snapshot.copies(map, set.id).any(|holder| holder == member) {
        let mut image = images::open(&images::path_of(brick, snapshot.number), set.id)?;
        for _ in 0..2 {
            while clone.step(&mut image)? {
                ensure!(!is_cancelled(), "the restore was cancelled");
            }
            clone.last_error().inspect(|_| clone.begin_pass(KeySet::default()));
        }
        ensure!(!clone.step(&mut image)?, "its image is damaged: restore another snapshot");
    }
    drop(clone);
    images::seal(&copy)?;
    Ok(swap::mark(&copy, restore.number)?)
}
