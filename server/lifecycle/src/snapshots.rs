//! The work on a brick's images that does not need the volume to be started: deleting those that the cluster no longer
//! wants, and copying one for a restore. These functions wait for disks.

use anyhow::{Context as _, ensure};
use brickfs_cluster::command::snapshot_restore::lacking_sources;
use brickfs_cluster::mirror::Role;
use brickfs_cluster::state::VolumeState;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, NodeId, VolumeId};
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_common::snapshot::{Restore, derive_id};
use brickfs_common::volume_spec::reserve_percent;
use brickfs_replication::key::KeySet;
use brickfs_store::condition::BrickCondition as _;
use brickfs_store::format::BrickIdentity;
use brickfs_store::fs::anchors::Anchor;
use brickfs_store::images::reservations::Reservations;
use brickfs_store::images::{self, swap};
use brickfs_store::posix::copies::clone::TreeClone;
use brickfs_store::renew::find_brick;
use brickfs_store::{BrickStore as _, Space, format, fs};
use std::path::Path;

/// Deletes the images and the previous contents that this node's bricks no longer need. It goes on after an error, and
/// returns the first.
pub fn collect_garbage(volume: &VolumeState, node: NodeId) -> anyhow::Result<()> {
    let (snapshots, mut result) = (&volume.snapshots, Ok(()));
    for member in volume.with_drained().bricks().filter(|member| member.node == node) {
        let brick = Path::new(&member.path);
        // Another disk may be mounted there.
        if !format::read_identity(brick).is_ok_and(|it| it.is_some_and(|it| it.brick == member.brick)) {
            continue;
        }
        // An open brick may be displaced, and then only its own anchor leads to it.
        let Some(_anchor) = Anchor::share(brick).or_else(|| format::anchor(brick, member.brick).ok()) else { continue };
        for dir in [IMAGES_DIR, images::HEALING_DIR, swap::PREVIOUS_DIR] {
            let is_garbage = |number| match dir {
                swap::PREVIOUS_DIR => number <= snapshots.dropped_up_to,
                _ => snapshots.is_garbage(number),
            };
            result = result.and(remove_numbered(&brick.join(dir), is_garbage));
        }
    }
    result
}

fn remove_numbered(dir: &Path, is_garbage: impl Fn(u64) -> bool) -> anyhow::Result<()> {
    let all = images::numbered(dir.to_owned()).with_context(|| format!("cannot list {}", dir.display()))?;
    let mut result = Ok(());
    for (_, path) in all.into_iter().filter(|(number, _)| is_garbage(*number)) {
        result = result.and(images::remove(&path).with_context(|| format!("cannot delete {}", path.display())));
    }
    result
}

/// The images that the cluster expects of this node's bricks, and that they do not have. They may have been deleted by
/// hand, or after the backup that the cluster state comes from.
pub fn find_missing(volume: &VolumeState, node: NodeId) -> Vec<(u64, BrickId)> {
    let (map, mut missing) = (&*volume.map_with_drained(), Vec::new());
    for (set, member) in map.live_sets().filter_map(|set| Some((set, set.member_on(node)?))) {
        let brick = Path::new(&member.path);
        let is_it = |found: BrickIdentity| {
            // A drained brick keeps its volume ID through a restore.
            let is_of_volume = found.volume == map.id || volume.map.is_retired(set.id);
            is_of_volume && (found.brick, found.incarnation) == (member.brick, member.incarnation)
        };
        let is_mounted = || format::read_identity(brick).is_ok_and(|found| found.is_some_and(is_it));
        let held = volume.snapshots.all.iter().filter(|it| it.copies(map, set.id).any(|holder| holder == member));
        let is_gone = |number: &u64| {
            is_mounted() && matches!(fs::exists(images::path_of(brick, *number)), Ok(false)) && is_mounted()
        };
        missing.extend(held.map(|it| it.number).filter(is_gone).map(|number| (number, member.brick)));
    }
    missing
}

/// The images that this node's bricks have given up but still store, and whose sets have no other left to heal them from.
pub fn find_last_remains(volume: &VolumeState, node: NodeId) -> Vec<(u64, &MemberMap)> {
    let (map, mut remains) = (&volume.map, Vec::new());
    for (set, member) in map.live_sets().filter_map(|set| Some((set, set.member_on(node)?))) {
        for snapshot in volume.snapshots.all.iter().filter(|it| it.copies(map, set.id).next().is_none()) {
            let was_given_up = snapshot.holders.iter().flatten().any(|holder| *holder == (member.brick, 0));
            let image = images::path_of(Path::new(&member.path), snapshot.number);
            let is_it = |found: BrickIdentity| found.volume == snapshot.id;
            if was_given_up && format::read_identity(&image).is_ok_and(|found| found.is_some_and(is_it)) {
                remains.push((snapshot.number, member));
            }
        }
    }
    remains
}

#[derive(Debug, thiserror::Error)]
#[error(
    "it has too little free space for a copy of its image and the space that its files had reserved: delete files or other snapshots"
)]
struct LacksSpace;

/// An image has damaged metadata. If that is of files only, `stage_restore` accepts it from a set's last source.
#[derive(Debug, thiserror::Error)]
#[error("its image is damaged: restore another snapshot")]
pub struct DamagedImage;

/// Whether `stage_restore` has failed because the disk is too full.
pub fn lacks_space(error: &anyhow::Error) -> bool {
    error.is::<LacksSpace>()
        || error.downcast_ref::<Errno>() == Some(&Errno::ENOSPC)
        || error.downcast_ref::<rustix::io::Errno>() == Some(&rustix::io::Errno::NOSPC)
        || error.downcast_ref::<std::io::Error>().is_some_and(|it| it.kind() == std::io::ErrorKind::StorageFull)
}

/// The percentage of a disk that a restore leaves free. `None` if it may take the last block.
fn reserve_for_restore(volume: &VolumeState) -> Option<u8> {
    let percent = reserve_percent(&volume.map.options);
    match volume.mirrors.role() {
        // The volume has no other contents to start with.
        Some(Role::Discarded) => None,
        // A takeover deletes the previous contents at once.
        Some(role) if role.is_target() => Some(percent / 2),
        _ => Some(percent),
    }
}

/// Prepares a brick's new contents beside its images: a copy of its image, or an empty brick if it has none. It gives up
/// when it `is_cancelled`.
pub fn stage_restore(
    (volume, restore): (&VolumeState, &Restore),
    (set, member): (&SetMap, &MemberMap),
    is_cancelled: impl Fn() -> bool,
) -> anyhow::Result<()> {
    let (map, brick) = (&volume.map, Path::new(&member.path));
    // Empty replicas must get the same times, so these come from the restore's number, which counts milliseconds.
    let now = Timestamp { sec: (restore.number / 1_000) as i64, nsec: 0 };
    // A brick of a drained set still has the volume ID from before later restores.
    let is_own = |found: BrickIdentity| {
        found.volume != map.id && (found.brick, found.incarnation) == (member.brick, member.incarnation)
    };
    // This completes an earlier restore after which the volume was not started.
    if let Err(error) = find_brick(map, set, member, volume.missed_restore, now)
        && !format::read_identity(brick)?.is_some_and(is_own)
    {
        return Err(error);
    }
    let _anchor = format::anchor(brick, member.brick)?;
    let copy = images::path_of(brick, restore.number);
    if swap::is_marked(&copy)? {
        // The process that marked it may have died before its sync.
        return images::seal(&copy);
    } else if fs::exists(&copy)? {
        images::remove(&copy)?;
    }
    let snapshot = volume.snapshots.find(&restore.name).context("the snapshot is gone")?;
    let reserve = reserve_for_restore(volume);
    let check_space = |space: Space| {
        ensure!(reserve.is_none_or(|percent| !images::is_short(space, percent)), LacksSpace);
        Ok(())
    };
    let has_image = snapshot.copies(map, set.id).any(|holder| holder == member);
    let image = has_image.then(|| images::open(&images::path_of(brick, snapshot.number), set.id)).transpose()?;
    image.iter().try_for_each(|image| check_space(image.space()?))?;
    let identity = BrickIdentity {
        volume: VolumeId(derive_id(map.id.0, restore.number)),
        incarnation: member.incarnation + 1,
        is_root_home: snapshot.root_home == set.id,
        ..BrickIdentity::of(map, set, member)
    };
    fs::create_dir_all(&brick.join(IMAGES_DIR))?;
    let has_checksums = image.as_ref().is_some_and(|image| image.checksums().is_on());
    let mut clone = images::create(&copy, &identity, now, has_checksums)?;
    if let Some(mut image) = image {
        clone.keep_damaged_names();
        if lacking_sources(volume, &[member.brick].into()).is_some() {
            clone.keep_damaged_records();
        }
        let reserved = Reservations::load(&image.path)?;
        let mut run_pass = |clone: &mut TreeClone| {
            while clone.step(&mut image)? {
                ensure!(!is_cancelled(), "the restore was cancelled");
                check_space(image.space()?)?;
            }
            Ok(())
        };
        run_pass(&mut clone)?;
        clone.begin_pass(KeySet::default());
        run_pass(&mut clone)?;
        ensure!(clone.last_error().is_none(), DamagedImage);
        clone.begin_reserving(&reserved);
        run_pass(&mut clone)?;
        if !volume.quotas.all.is_empty() {
            image.estimate_usage(&copy, &is_cancelled)?;
        }
    }
    clone.finish()?;
    images::note_coding(&copy, brick)?;
    images::seal(&copy)?;
    Ok(swap::mark(&copy, restore.number)?)
}
