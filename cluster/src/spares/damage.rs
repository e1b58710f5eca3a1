//! Sums up the damage that the replicas of a set report, to tell whether a former brick may still help.

use super::fit::working;
use super::former::{Former, Role};
use crate::coding::Group;
use crate::health::ObservedVolume;
use crate::snapshot::healing::{holds, missing};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::health::{BrickStatus, Cause};
use brickfs_common::scrub::damage::is_unreadable;
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

fn unreadable_files(status: &BrickStatus) -> impl Iterator<Item = String> {
    status.faults.iter().filter(|fault| fault.cause == Cause::UnreadableFiles).map(|fault| fault.message.clone())
}

fn damaged_images(status: &BrickStatus, only_unreadable: bool) -> impl Iterator<Item = String> {
    let damage = status.image_damage.iter().filter(move |it| it.unreadable || !only_unreadable);
    damage.map(|it| format!("{} {} {} {}", it.snapshot, it.gfid, it.start, it.end))
}

/// A digest of the data that no working replica can read, if there is any. It includes the snapshots of which only a
/// predecessor has an image.
pub(super) fn unreadable(volume: &ObservedVolume, set: &SetMap) -> Option<u64> {
    let mut found = BTreeSet::new();
    let all_lack_files = working(volume, set).all(|status| unreadable_files(status).next().is_some());
    for status in working(volume, set) {
        let marks = status.marks.iter().filter(|mark| is_unreadable(**mark, set, &volume.bricks));
        found.extend(marks.map(|mark| format!("{} {} {}", mark.gfid, mark.start, mark.end)));
        found.extend(unreadable_files(status).filter(|_| all_lack_files));
        found.extend(damaged_images(status, true));
    }
    let lost = Group::of(&volume.state, set.id).into_iter().flat_map(|group| group.lost(&volume.bricks));
    found.extend(lost.map(|(_, mark)| format!("{} {} {}", mark.gfid, mark.start, mark.end)));
    let (map, snapshots) = (&volume.state.map, &volume.state.snapshots.all);
    for former in Former::of_set(&volume.state, set.id).iter().filter(|it| it.role == Role::Predecessor) {
        let lost = snapshots.iter().filter(|it| holds(it, &former.member) && it.copies(map, set.id).next().is_none());
        found.extend(lost.map(|snapshot| snapshot.name.clone()));
    }
    (!found.is_empty()).then(|| xxh3_64(Vec::from_iter(found).join("\n").as_bytes()))
}

/// Whether every member works, as the cluster state and its node say.
pub(super) fn all_work(volume: &ObservedVolume, set: &SetMap) -> bool {
    set.is_whole() && set.members.iter().all(|member| volume.outage(member).is_none())
}

/// Whether no member can repair another: all work, have all images, and report the same damage or none.
pub(super) fn is_settled(volume: &ObservedVolume, set: &SetMap) -> bool {
    let summary = |status: &BrickStatus| {
        let bytes = status.ledger.as_ref().map_or(0, |ledger| ledger.damaged_bytes);
        let lines = BTreeSet::from_iter(unreadable_files(status).chain(damaged_images(status, false)));
        (bytes, status.marks.clone(), lines)
    };
    all_work(volume, set)
        && Group::of(&volume.state, set.id).is_none_or(|group| group.is_settled(volume))
        && set.members.iter().all(|member| missing(&volume.state, set.id, member).is_empty())
        && BTreeSet::from_iter(working(volume, set).map(summary)).len() == 1
}
