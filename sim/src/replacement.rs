//! The operator's `replace-brick`. It runs as with `--no-compare`, so it may give up the last good copy of a page.

use super::cluster::{Cluster, Event};
use super::disk::brick_path;
use super::faults::PHASE_MS;
use super::manager;
use super::process::{node_id, node_index};
use brickfs_cluster::coding::Group;
use brickfs_cluster::command::spare::{Purpose, SpareAction};
use brickfs_cluster::command::{BrickAt, Command, NewBrick, ReplaceBrick};
use brickfs_cluster::snapshot::healing::is_working;
use brickfs_cluster::spares::former::Former;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, SetId};
use tokio::time::sleep;

/// The attempts at one replacement. Most refusals last only until a fault begins or ends.
const ATTEMPTS: usize = 20;

/// Starts to replace a set's brick on node `from` by a new brick on node `to`. False if that is refused.
pub fn start(cluster: &Cluster, set: SetId, from: usize, to: usize) -> bool {
    let ((version, map), index) = (cluster.manager.map(), usize::from(set.0));
    let Some(old) = map.sets[index].member_on(node_id(from)) else { return false };
    if from == to && map.sets[index].in_sync.contains(&old.brick) {
        // The host would serve the new brick as if on another node, and the simulator has no host.
        return false;
    }
    // The map's version sets the ID and the path apart from those of the node's earlier bricks.
    let (mut brick, path) = (manager::brick_id(to, index), brick_path(to, index).with_extension(version.to_string()));
    brick.0[8..].copy_from_slice(&version.to_be_bytes());
    let new = NewBrick { brick, node: node_id(to), path: path.display().to_string(), weight: 1 };
    let old = BrickAt { volume: map.id, brick: old.brick, now_ms: 0 };
    let command = Command::ReplaceBrick(ReplaceBrick { old, new });
    if cluster.nodes[to].process().is_none() || !cluster.manager.accepts(&command) {
        return false;
    }
    cluster.nodes[to].format_at(cluster, index, (brick, &path), cluster.clock.now());
    cluster.count(Event::Replacement, 1);
    manager::commit_now(cluster, command)
}

/// Brings a replaced brick back a while after its successor has joined, as the leader does for its data.
async fn bring_back(cluster: &Cluster, old: BrickId) {
    for _ in 0..ATTEMPTS {
        sleep(cluster.up_to(600)).await;
        let volume = cluster.manager.volume();
        let Some(former) = Former::find(&volume, old) else { continue };
        let place = BrickAt { volume: volume.map.id, brick: former.place, now_ms: 0 };
        let action = SpareAction::Readmit { old: place, former: old, purpose: Purpose::Return };
        if manager::commit(cluster, Command::Spare(action)).await {
            return cluster.count(Event::Return, 1);
        }
    }
}

/// Whether `brickctl` would refuse to give up an absent brick, because its group needs its fragments.
fn needs_force(cluster: &Cluster, set: &SetMap, node: usize) -> bool {
    let volume = cluster.manager.volume();
    let absent = set.member_on(node_id(node)).filter(|old| !is_working(set, old.brick));
    absent.zip(Group::of(&volume, set.id)).is_some_and(|(old, group)| group.needs(old.brick))
}

/// Starts the scenario's replacements at random moments.
pub async fn operate(cluster: &Cluster) {
    for _ in 0..cluster.scenario.replacements {
        sleep(cluster.up_to(PHASE_MS / cluster.scenario.replacements)).await;
        for _ in 0..ATTEMPTS {
            let map = cluster.manager.map().1;
            let set = cluster.rng().pick(&Vec::from_iter(map.live_sets()));
            let from = node_index(set.members[cluster.below(set.members.len())].node);
            let is_free = |node: &usize| *node == from || set.member_on(node_id(*node)).is_none();
            let to = cluster.rng().pick(&Vec::from_iter((0..cluster.nodes.len()).filter(is_free)));
            if !needs_force(cluster, set, from) && start(cluster, set.id, from, to) {
                // The simulator keeps one brick of a set on each node.
                if let Some(old) = set.member_on(node_id(from)).filter(|_| from != to && cluster.scenario.seed % 2 == 1)
                {
                    bring_back(cluster, old.brick).await;
                }
                break;
            }
            sleep(cluster.up_to(300)).await;
        }
    }
}
