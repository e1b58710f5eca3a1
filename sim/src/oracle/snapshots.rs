//! Checks the images of snapshots on the disks, and restores one so that the other checks can inspect it as a volume.

use super::describe;
use crate::cluster::{Cluster, Event, lock};
use crate::manager::{self, VOLUME_NAME};
use crate::process::{Node, node_index};
use brickfs_cluster::command::Command;
use brickfs_cluster::command::snapshot::SnapshotAction;
use brickfs_cluster::command::snapshot_restore::lacking_sources;
use brickfs_cluster::snapshot::drained;
use brickfs_cluster::snapshot::healing::missing;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::snapshot::Snapshot;
use brickfs_lifecycle::snapshots::stage_restore;
use brickfs_store::renew::find_brick;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A snapshot in progress, or a brick that has other images than the cluster wants of it.
pub fn unrest(cluster: &Cluster) -> Option<String> {
    let volume = cluster.manager.volume();
    let check = |set: &SetMap, member: &MemberMap| {
        if let Some(snapshot) = missing(&volume, set.id, member).first() {
            return Some(format!("{} has not healed its image of {}", member.path, snapshot.name));
        }
        let held = volume.snapshots.all.iter().filter(|it| it.copies(&volume.map, set.id).any(|it| it == member));
        let wanted: BTreeSet<u64> = held.map(|it| it.number).collect();
        let found = cluster.nodes[node_index(member.node)].disks.lock().images(set.id);
        (found != wanted).then(|| format!("{} has the images {found:?}, not {wanted:?}", member.path))
    };
    let creating = volume.snapshots.creating.as_ref().map(|it| format!("a snapshot is being made: {it:?}"));
    creating.or_else(|| volume.map.live_sets().find_map(|set| set.members.iter().find_map(|it| check(set, it))))
}

/// Checks that the images of each set are equal, and need no recovery.
pub fn check_images(cluster: &Cluster, snapshot: &Snapshot) {
    let map = cluster.manager.volume().map_with_drained().into_owned();
    // The images keep the pages that disks have damaged. `Rot::check_restored` requires that no program gets those bytes.
    let damaged_pages: Vec<_> = cluster.nodes.iter().flat_map(|node| node.disks.lock().corrupted.clone()).collect();
    for set in snapshot.sets() {
        let (mut first, mut findings) = (None, Vec::new());
        for member in snapshot.copies(&map, set) {
            if super::coding::has_dead_disk(cluster, (node_index(member.node), set)) {
                continue;
            }
            let disks = cluster.nodes[node_index(member.node)].disks.lock();
            let Some(fs) = disks.image(set, snapshot.number) else {
                findings.push(format!("{} has no image", member.path));
                continue;
            };
            let records = [&fs.pending[..], &fs.commits, &fs.parked, &fs.strays].concat();
            findings.extend((!records.is_empty()).then(|| format!("the image on {} has {records:?}", member.path)));
            let lines = describe(&disks, set, &fs, &damaged_pages);
            let differences: Vec<_> = lines.symmetric_difference(first.get_or_insert(lines.clone())).collect();
            findings
                .extend((!differences.is_empty()).then(|| format!("the images of set {set} differ: {differences:#?}")));
        }
        findings.into_iter().for_each(|finding| cluster.fail(format!("snapshot {}: {finding}", snapshot.name)));
    }
}

/// Stops the volume, restores a snapshot and starts the volume. Half of the copies and swaps are interrupted once,
/// and some bricks miss the restore.
pub fn restore(cluster: &Arc<Cluster>, name: &str) {
    let command = |command: Command| assert!(manager::commit_now(cluster, command.clone()), "{command:?} is refused");
    cluster.nodes.iter().for_each(Node::kill);
    command(Command::StopVolume { name: VOLUME_NAME.into() });
    command(manager::snapshot(cluster, SnapshotAction::Restore { name: name.to_owned() }));
    let (volume, now) = (drained::for_restore(&cluster.manager.volume()), cluster.clock.now());
    let restore = volume.snapshots.restoring.as_ref().unwrap();
    for (set, member) in volume.map.live_sets().flat_map(|set| set.members.iter().map(move |member| (set, member))) {
        let node = &cluster.nodes[node_index(member.node)];
        let stage = || stage_restore((&volume, restore), (set, member), || false);
        interrupt(cluster, node, 600, stage);
        if cluster.is_one_in(4) && lacking_sources(&cluster.manager.volume(), &[member.brick].into()).is_none() {
            let (number, brick, reason) = (restore.number, member.brick, String::new());
            command(manager::snapshot(cluster, SnapshotAction::Skip { number, brick, reason }));
            continue;
        }
        if let Err(error) = node.disks.as_operator(stage) {
            return cluster.fail(format!("{} cannot be restored: {error:#}", member.path));
        }
        command(manager::snapshot(cluster, SnapshotAction::Staged { number: restore.number, brick: member.brick }));
    }
    super::coding::note_swapping(cluster, true);
    command(Command::StartVolume { name: VOLUME_NAME.into() });
    let map = cluster.manager.map().1;
    for (set, member) in map.live_sets().flat_map(|set| set.members.iter().map(move |member| (set, member))) {
        let node = &cluster.nodes[node_index(member.node)];
        let calls = if set.fresh.contains(&member.brick) { 150 } else { 50 };
        interrupt(cluster, node, calls, || find_brick(&map, set, member, volume.missed_restore, now));
    }
    for node in &cluster.nodes {
        *lock(&node.map) = cluster.manager.map();
        node.start(cluster);
    }
    cluster.count(Event::Restore, 1);
}

/// Perhaps runs `work` in a process that dies within so many calls, and perhaps takes the power along.
fn interrupt(cluster: &Cluster, node: &Node, calls: usize, work: impl FnOnce() -> anyhow::Result<()>) {
    if cluster.is_one_in(2) {
        let calls = cluster.below(calls) as u64;
        node.disks.as_operator(|| {
            node.disks.lock().process.die_after(calls);
            work().ok();
        });
        if cluster.is_one_in(2) {
            let mut disks = node.disks.lock();
            disks.devices().into_iter().for_each(|device| disks.lose_power(device, |count| cluster.below(count)));
        }
    }
}
