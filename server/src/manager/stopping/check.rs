//! Whether a node can be stopped now. Only fresh answers count, and a node or brick that gives none counts as failed.

use super::plan::{Conditions, fault_of, is_served, remaining};
use super::{ask_nodes, ask_replicas, sets_on};
use crate::manager::create::node_names;
use crate::manager::node::{look_at_all, name_of};
use crate::manager::peers::look::Look;
use crate::manager::{BrickOrder, Manager};
use anyhow::Context as _;
use brickfs_cluster::coding::Group;
use brickfs_cluster::state::ClusterState;
use brickfs_cluster::stop_report::{REASONS_SHOWN, StopReason, StopReport};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::NodeId;
use brickfs_common::volume_spec::shorten;
use std::collections::BTreeMap;

/// The verdict on the named node, or on this one.
pub fn run(manager: &Manager, name: Option<&str>) -> anyhow::Result<StopReport> {
    let state = manager.state()?;
    let target = name.map_or(Ok(manager.node.id), |name| {
        let unknown = || format!("there is no node '{}'; the nodes are {}", shorten(name), node_names(&state));
        state.node_by_name(name).with_context(unknown)
    })?;
    let applied = manager.node.member.status().applied;
    let groups = || groups_on(&state, target);
    let neighbours = || groups().flat_map(|(map, group)| group.sets.iter().map(move |set| (map, set)));
    let sets = || sets_on(&state, target).chain(neighbours());
    // Nothing else notices at once that an idle disk has failed. A node that does not know this order answers the next one.
    ask_nodes::<()>(manager, sets(), |volume| BrickOrder::TestDisks { volume })?;
    let conditions = ask_replicas(manager, &state, sets())?;
    let node = manager.node.clone();
    let mut looks = manager.block_on(async move { look_at_all(&node).await })?;
    looks.retain(|node, _| *node != target && state.nodes.contains_key(node));

    // Last, so that the leader confirms the state that was examined.
    let node = manager.node.clone();
    let is_confirmed = manager.block_on(async move { node.read_index().await })?;
    let (newest, raft) = (manager.state()?, manager.node.member.status());
    let is_same = sets_on(&state, target).map(|(_, set)| set).eq(sets_on(&newest, target).map(|(_, set)| set));
    let mut reasons = Vec::new();
    if !is_confirmed {
        reasons.push(reason("unconfirmed", "no Raft leader confirms the cluster state; see 'brickctl cluster status'"));
    } else if !is_same || raft.is_changing_voters {
        reasons.push(reason("unconfirmed", "the membership is changing: try again"));
    }
    reasons.extend(check_majority(&state, target, &Vec::from_iter(raft.voters), applied, &looks));
    reasons.extend(check_connections(&state, &looks));
    reasons.extend(sets_on(&state, target).filter_map(|(map, set)| check_set(map, set, target, &conditions)));
    reasons.extend(groups().filter_map(|(map, group)| check_group(map, group, target, &conditions)));
    let reasons_count = reasons.len();
    reasons.truncate(REASONS_SHOWN);
    Ok(StopReport { node: name_of(&state, target), safe: reasons_count == 0, reasons, reasons_count })
}

fn reason(kind: &str, message: &str) -> StopReason {
    StopReason { kind: kind.to_owned(), volume: None, set: None, message: message.to_owned() }
}

/// `others` are the answers of the nodes that would remain. A voter whose disk hangs answers too,
/// but has not reached `applied`.
fn check_majority(
    state: &ClusterState,
    target: NodeId,
    voters: &[NodeId],
    applied: Option<u64>,
    others: &BTreeMap<NodeId, Look>,
) -> Option<StopReason> {
    if voters == [target] {
        let message = "it is the only voter, so no failover or configuration change is possible while it is down";
        return Some(reason("majority", message));
    }
    let works = |look: &Look| {
        look.raft.fault.is_none() && look.raft.applied >= applied && !look.store.is_recovering && !look.is_stopping
    };
    let (working, missing): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|voter| others.get(*voter).is_some_and(works));
    let missing: Vec<String> = missing.into_iter().map(|voter| name_of(state, voter)).collect();
    let (count, all) = (working.len(), voters.len());
    let message = format!("without {}, {count} of {all} voters would remain, which is no majority", missing.join(", "));
    (2 * count <= all).then(|| reason("majority", &message))
}

/// The remaining nodes must not depend on the stopping one to reach each other.
fn check_connections(state: &ClusterState, others: &BTreeMap<NodeId, Look>) -> Option<StopReason> {
    others.values().find_map(|look| {
        let reaches = |node: NodeId| look.sights.iter().any(|sight| sight.node == node && sight.is_reachable);
        let unreached = others.keys().find(|node| **node != look.node && !reaches(**node))?;
        Some(reason("partition", &format!("{} cannot reach {}", name_of(state, look.node), name_of(state, *unreached))))
    })
}

fn check_set(map: &VolumeMap, set: &SetMap, target: NodeId, conditions: &Conditions) -> Option<StopReason> {
    let leaving = set.member_on(target)?.brick;
    let (count, needed) = (remaining(set, leaving, conditions).len(), set.min_in_sync());
    let (kind, text) = if set.members.len() == 1 && set.primary == leaving {
        ("unreplicated", "it has no other replica, so its files would be unavailable".to_owned())
    } else if count < needed {
        let describe = |other: &MemberMap| {
            Some(format!("; {}:{} {}", other.node_name, other.path, fault_of(set, other.brick, conditions)?))
        };
        let faults: String = set.members.iter().filter(|other| other.brick != leaving).filter_map(describe).collect();
        ("replicas", format!("min-in-sync is {needed}, but {count} would remain{faults}"))
    } else if !is_served(set, conditions) {
        ("replicas", format!("its primary is not ready; see 'brickctl volume status {}', or try again", map.name))
    } else {
        return None;
    };
    let message = format!("volume {}, set {}: {text}", map.name, set.id);
    Some(StopReason { volume: Some(map.name.clone()), set: Some(set.id), ..reason(kind, &message) })
}

/// The erasure-coded groups of started volumes that have a brick on the node.
fn groups_on(state: &ClusterState, node: NodeId) -> impl Iterator<Item = (&VolumeMap, Group<'_>)> {
    let started = state.volumes.values().filter(|volume| volume.started);
    let groups = started.flat_map(|volume| Group::all(volume).map(|group| (&volume.map, group)));
    groups.filter(move |(_, group)| group.members().any(|member| member.node == node))
}

fn check_group(map: &VolumeMap, group: Group<'_>, target: NodeId, conditions: &Conditions) -> Option<StopReason> {
    let serves = |member: &&MemberMap| {
        conditions.get(&member.brick).is_some_and(|it| {
            it.is_intact && !it.lacks_fragments && it.readiness.is_none_or(|readiness| !readiness.is_stopping)
        })
    };
    let count = group.available().filter(|member| member.node != target).filter(serves).count();
    let (needed, set) = (usize::from(group.geometry.data()), group.sets[0].id);
    let message = format!(
        "volume {}, set {set}: coded data needs {needed} bricks of its group with all their fragments, but {count} would remain",
        map.name
    );
    (count < needed).then(|| StopReason {
        volume: Some(map.name.clone()),
        set: Some(set),
        ..reason("fragments", &message)
    })
}
