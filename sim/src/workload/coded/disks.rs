//! Disks that die for good, the operator who replaces them, and the scrub that has to restore harmed fragments.

use crate::cluster::{Cluster, Event};
use crate::faults::PHASE_MS;
use crate::manager::{self, VOLUME_NAME};
use crate::oracle::coding::{self, Brick};
use crate::process::{node_id, node_index};
use crate::replacement;
use brickfs_cluster::command::{ChangeSet, Command, SetAt};
use brickfs_common::ids::BrickId;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::{SetChange, apply_change};
use brickfs_common::scrub::ScrubAction;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Destroys a brick's disk, and restarts its node. It does nothing and returns false if the set cannot do without that replica.
pub fn destroy(cluster: &Arc<Cluster>, (node, id): Brick) -> bool {
    let map = cluster.manager.map().1;
    let set = &map.sets[usize::from(id.0)];
    let member = set.member_on(node_id(node)).expect("the brick exists");
    if set.in_sync.contains(&member.brick) || set.catching_up.contains(&member.brick) {
        // It leaves its set in the same instant, so that no other fault makes it the last replica in sync.
        let successor = set.successors(member.brick).next().map(|it| it.brick);
        let change = SetChange::RemoveMember { brick: member.brick, reason: LeaveReason::Lost, successor };
        if !apply_change(set, set.epoch, &change).is_ok_and(|next| !next.in_sync.contains(&member.brick)) {
            return false;
        }
        let set = SetAt { volume: map.id, set: id, epoch: set.epoch };
        assert!(manager::commit_now(cluster, Command::ChangeSet(ChangeSet { set, change, now_ms: 0 })));
    }
    tracing::info!("fault: the disk of set {id} on node {node} is lost for good");
    cluster.count(Event::DiskLost, 1);
    coding::note_dead_disk(cluster, (node, id));
    let machine = &cluster.nodes[node];
    machine.kill();
    // The other checks cannot read a path without any brick, so it gets an empty one that the cluster does not know.
    machine.format_at(cluster, id.0.into(), (BrickId([0xee; 16]), Path::new(&member.path)), cluster.clock.now());
    machine.start(cluster);
    true
}

/// Loses a disk at a random time, if its group can bear that, and replaces it a while later.
pub async fn lose_one(cluster: &Arc<Cluster>) {
    sleep(cluster.up_to(PHASE_MS)).await;
    let map = cluster.manager.map().1;
    let set = &map.sets[cluster.below(map.sets.len())];
    let from = node_index(set.members[cluster.below(set.members.len())].node);
    let incomplete = coding::incomplete(cluster, set.id);
    let can_bear =
        incomplete.len() < cluster.scenario.geometry().parity().into() && !incomplete.contains(&(from, set.id));
    if !can_bear || set.incoming.is_some() || !destroy(cluster, (from, set.id)) {
        return;
    }
    loop {
        sleep(cluster.up_to(2_000)).await;
        let map = cluster.manager.map().1;
        let is_free =
            |node: &usize| *node == from || map.sets[usize::from(set.id.0)].member_on(node_id(*node)).is_none();
        let to = cluster.rng().pick(&Vec::from_iter((0..cluster.nodes.len()).filter(is_free)));
        if replacement::start(cluster, set.id, from, to) {
            return;
        }
    }
}

/// Has all bricks verify their fragments, and waits for the end.
pub async fn scrub(cluster: &Cluster) {
    let (name, seen) = (VOLUME_NAME.to_owned(), cluster.manager.volume().scrub.map(|pass| pass.started_ms));
    assert!(manager::commit(cluster, Command::Scrub { name, action: ScrubAction::Start, seen, now_ms: 1 }).await);
    let volume = cluster.manager.volume();
    let pass = volume.scrub.expect("the scrub has started").started_ms;
    let is_done = |(node, set): Brick| {
        let server = cluster.nodes[node].process().and_then(|process| process.server());
        server.and_then(|it| brickfs_volume::coding::scrub(&it.volume, set, pass)).is_some_and(|it| it.is_done)
    };
    let bricks = || volume.map.sets.iter().flat_map(|set| set.members.iter().map(|it| (node_index(it.node), set.id)));
    while bricks().filter(|brick| !is_done(*brick)).count() > 0 {
        sleep(Duration::from_millis(200)).await;
    }
}
