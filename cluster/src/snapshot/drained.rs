//! The bricks of sets that `remove-brick` has retired while snapshots had images on them. They take no part in the live
//! volume, and serve those images until the last one is deleted.
//!
//! ```text
//! live ── commit ──▶ drained ── its last snapshot is deleted, or drop-brick ──▶ forgotten
//!   ▲                   │
//!   └───────────────────┘ one of its snapshots is restored
//! ```
//!
//! A drained set is kept as a `SetMap` whose `in_sync` lists the bricks that are available.

use super::healing;
use crate::command::snapshot::SnapshotRefusal;
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_common::snapshot::Snapshot;
use std::borrow::Cow;
use std::path::Path;

impl VolumeState {
    /// The map in which to look for images: drained sets have their bricks in it.
    pub fn map_with_drained(&self) -> Cow<'_, VolumeMap> {
        join(&self.map, &self.drained_sets)
    }

    /// The volume with that map.
    pub fn with_drained(&self) -> Cow<'_, VolumeState> {
        let mut volume = Cow::Borrowed(self);
        self.drained_sets.iter().for_each(|set| put(&mut volume.to_mut().map, set.clone()));
        volume
    }
}

/// See `VolumeState::map_with_drained`.
pub(crate) fn join<'a>(map: &'a VolumeMap, drained_sets: &[SetMap]) -> Cow<'a, VolumeMap> {
    let mut map = Cow::Borrowed(map);
    drained_sets.iter().for_each(|set| put(map.to_mut(), set.clone()));
    map
}

fn put(map: &mut VolumeMap, set: SetMap) {
    if let Some(place) = map.sets.get_mut(usize::from(set.id.0)) {
        *place = set;
    }
}

/// Every drained brick of the cluster, with its volume's name.
pub fn bricks(state: &ClusterState) -> impl Iterator<Item = (&str, &MemberMap)> {
    state.volumes.iter().flat_map(|(name, volume)| {
        volume.drained_sets.iter().flat_map(|set| &set.members).map(|member| (name.as_str(), member))
    })
}

/// Refuses a command that a drained brick stands in the way of.
pub(crate) fn refuse(state: &ClusterState, is_in_the_way: impl Fn(&MemberMap) -> bool) -> Result<(), SnapshotRefusal> {
    match bricks(state).find(|(_, brick)| is_in_the_way(brick)) {
        Some((volume, it)) => Err(SnapshotRefusal::Drained(volume.to_owned(), format!("{}:{}", it.node_name, it.path))),
        None => Ok(()),
    }
}

/// Refuses a new brick that overlaps a drained one.
pub fn check_path(state: &ClusterState, node: NodeId, path: &str) -> Result<(), SnapshotRefusal> {
    refuse(state, |it| {
        it.node == node && (Path::new(path).starts_with(&it.path) || Path::new(&it.path).starts_with(path))
    })
}

/// How many snapshots include a set.
pub fn count_snapshots(volume: &VolumeState, set: SetId) -> usize {
    volume.snapshots.all.iter().filter(|snapshot| snapshot.sets().any(|id| id == set)).count()
}

/// Changes the drained sets, and forgets those that are left without a brick.
pub(crate) fn edit(sets: &mut Vec<SetMap>, change: impl FnMut(&mut SetMap)) {
    sets.iter_mut().for_each(change);
    sets.retain(|set| !set.is_retired());
}

/// Records the sets that a command has just retired, if snapshots need them. A set that was given up before its drain
/// had ended is dead, and so are its images.
pub(crate) fn keep_retired(before: &VolumeMap, after: &mut VolumeState) {
    for (old, new) in before.sets.iter().zip(&after.map.sets) {
        let was_drained = before.is_leaving(old.id) && !before.is_moving();
        if was_drained && !old.is_retired() && new.is_retired() && count_snapshots(after, old.id) > 0 {
            let first = SetMap::first(old.id, old.members.clone());
            after.drained_sets.push(SetMap { epoch: new.epoch, in_sync: old.in_sync.clone(), ..first });
        }
    }
}

pub(crate) fn set_available(sets: &mut Vec<SetMap>, brick: BrickId, is_available: bool) {
    edit(sets, |set| {
        let is_listed = |it: &BrickId| if *it == brick { is_available } else { set.in_sync.contains(it) };
        set.in_sync = set.members.iter().map(|member| member.brick).filter(is_listed).collect();
    });
}

pub(crate) fn forget(sets: &mut Vec<SetMap>, brick: BrickId) {
    edit(sets, |set| {
        set.members.retain(|member| member.brick != brick);
        set.in_sync.retain(|it| *it != brick);
    });
}

/// The volume in which the drained sets of a snapshot are live again, as its restore needs them.
pub(crate) fn rejoined(volume: &VolumeState, snapshot: &Snapshot) -> VolumeState {
    let is_needed = |set: &SetMap| snapshot.sets().any(|id| id == set.id);
    let (needed, others): (Vec<_>, Vec<_>) = volume.drained_sets.iter().cloned().partition(is_needed);
    let (mut volume, least) = (volume.clone(), volume.map.live_sets().find_map(|set| set.least));
    needed.into_iter().for_each(|set| put(&mut volume.map, SetMap { least, ..set }));
    volume.drained_sets = others;
    volume
}

/// The volume with all sets that take part in the restore in progress.
pub fn for_restore(volume: &VolumeState) -> VolumeState {
    let snapshot = volume.snapshots.restoring.as_ref().and_then(|restore| volume.snapshots.find(&restore.name));
    snapshot.map_or_else(|| volume.clone(), |snapshot| rejoined(volume, snapshot))
}

/// Whether fewer bricks of a drained set's group are available than its coded data needs.
fn lacks_fragments(volume: &VolumeState, with_drained: &VolumeMap, set: SetId) -> bool {
    volume.coding.is_some_and(|coding| {
        let group = coding.geometry.group(with_drained, set).into_iter().flatten();
        group.filter(|(set, member)| set.in_sync.contains(&member.brick)).count() < coding.geometry.data().into()
    })
}

/// One fault for each drained brick that snapshots need, and that is unavailable or lacks images. Nothing heals it.
pub(crate) fn faults(volume: &VolumeState) -> Vec<Fault> {
    let (all, mut faults) = (volume.with_drained(), Vec::new());
    for set in volume.drained_sets.iter().filter(|set| count_snapshots(volume, set.id) > 0) {
        let consequence = if lacks_fragments(volume, &all.map, set.id) {
            "; too few bricks of its group are left to read their erasure-coded files"
        } else {
            ""
        };
        for member in &set.members {
            let brick = format!("the removed brick {}:{}", member.node_name, member.path);
            if !set.in_sync.contains(&member.brick) {
                faults.push(Fault::new(
                    Cause::DrainedBrickDown,
                    format!("{brick} holds images of snapshots, and is unavailable{consequence}"),
                ));
            } else if let Some(snapshot) = healing::missing(&all, set.id, member).first() {
                faults.push(Fault::new(
                    Cause::DrainedImageMissing,
                    format!("{brick} lacks its image of snapshot '{}'", snapshot.name),
                ));
            }
        }
    }
    faults
}
