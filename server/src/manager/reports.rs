//! What `brickctl` shows of the node, the cluster and the volumes, put together from the state and from what the nodes
//! say of themselves and of each other.

use crate::manager::Manager;
use crate::manager::client_paths;
use crate::manager::majority::find_no_majority;
use crate::manager::node::{CommandError, Node, now_ms};
use crate::manager::peers::look::Look;
use crate::manager::peers::reach::Sight;
use crate::manager::raft::{RaftStatus, Role};
use brickfs_common::cluster::admin::{BrickReport, NodeInfo, PeerInfo, VolumeStatus};
use brickfs_common::cluster::command::cared_for;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::cluster::report::{
    ClusterReport, DEGRADED_SHOWN, NoMajority, NodeReport, RaftMemberReport, RaftNode, RaftReport, RaftRole,
    Unreachable,
};
use brickfs_common::cluster::set_report::SetReport;
use brickfs_common::cluster::state::{ClusterState, NodeState, VolumeState};
use brickfs_common::cluster::voters::count_voters;
use brickfs_common::ids::NodeId;
use std::collections::BTreeMap;

type Looks = BTreeMap<NodeId, Look>;

/// How the cluster is, as this node and those that it reaches see it.
pub async fn cluster_report(node: &Node) -> Result<ClusterReport, CommandError> {
    let state = node.state()?;
    let looks = look_at_all(node).await;
    let report = compute_report(&state, node.id, &looks);
    // Bad news do not wait for a leader; good ones need its word (see `read_index::unconfirmed`).
    if !report.healthy {
        return Ok(report);
    }
    Ok(match node.read_index().await {
        true => compute_report(&*node.state()?, node.id, &looks),
        false => ClusterReport { healthy: false, may_be_old: true, ..report },
    })
}

/// Whether too few voters are there for anybody to lead.
async fn no_majority(node: &Node) -> Option<NoMajority> {
    if node.member.status().led_by().is_some() {
        return None;
    }
    let state = node.state().ok()?;
    find_no_majority(&state, node.id, &look_at_all(node).await, now_ms())
}

/// How Raft stands on each node.
pub async fn raft_report(node: &Node) -> Result<RaftReport, CommandError> {
    let state = node.state()?;
    Ok(compute_raft_report(&state, &look_at_all(node).await))
}

pub(super) async fn look_at_all(node: &Node) -> Looks {
    let mut looks = node.peers.look_at_all().await;
    // After the others, so that what they did not answer is in it.
    looks.insert(node.id, node.look());
    looks
}

/// The nodes by name.
pub fn peer_list(node: &Node) -> Result<Vec<PeerInfo>, CommandError> {
    let state = node.state()?;
    let info = |(id, node): (&NodeId, &NodeState)| PeerInfo {
        name: node.name.clone(),
        id: *id,
        role: node.role,
        addresses: node.addresses.clone(),
        bricks_count: state.bricks().filter(|(_, brick)| brick.node == *id).count(),
        joined_ms: node.joined_ms,
        certificate_ends_ms: node.certificates.last().map(|certificate| certificate.ends_ms),
    };
    let mut peers: Vec<PeerInfo> = state.nodes.iter().map(info).collect();
    peers.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(peers)
}

/// The report of node `own`, whose own look is among `looks`.
fn compute_report(state: &ClusterState, own: NodeId, looks: &Looks) -> ClusterReport {
    let mine = looks.get(&own).map(|look| &look.raft);
    let leader = mine.and_then(RaftStatus::led_by).and_then(|leader| state.nodes.get(&leader));
    let voters = mine.map(|raft| raft.voters.clone()).unwrap_or_default();
    let mut nodes: Vec<NodeReport> = state
        .nodes
        .iter()
        .map(|(id, node)| NodeReport {
            name: node.name.clone(),
            id: *id,
            role: node.role,
            addresses: node.addresses.clone(),
            is_voter: voters.contains(id),
            is_reachable: looks.contains_key(id),
            unreachable_from: unreachable_from(state, looks, *id),
            version: looks.get(id).map(|look| look.version.clone()),
            protocol: looks.get(id).map(|look| look.protocol),
            certificate_ends_ms: node.certificates.last().map(|certificate| certificate.ends_ms),
        })
        .collect();
    nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let is_seen = nodes.iter().all(|node| node.is_reachable && node.unreachable_from.is_empty());
    let works = looks.values().all(|look| look.raft.role != Role::Stopped);
    // A node that was removed votes until another one does in its place.
    let votes =
        voters.len() == count_voters(state.nodes.len()) && voters.iter().all(|voter| state.nodes.contains_key(voter));
    let degraded: Vec<String> = cared_for(state)
        .filter(|(_, set)| !set.is_whole())
        .filter_map(|(volume, set)| Some(format!("{} set {}", state.volume_by_id(volume)?.map.name, set.id)))
        .collect();
    ClusterReport {
        cluster: state.cluster,
        version: state.cluster_version,
        answered_by: name_of(state, own),
        leader: leader.map(|leader| leader.name.clone()),
        no_majority: find_no_majority(state, own, looks, now_ms()),
        healthy: leader.is_some() && is_seen && votes && works && degraded.is_empty(),
        may_be_old: false,
        degraded_count: degraded.len(),
        degraded_sets: degraded.into_iter().take(DEGRADED_SHOWN).collect(),
        nodes,
    }
}

fn unreachable_from(state: &ClusterState, looks: &Looks, node: NodeId) -> Vec<Unreachable> {
    let says = |look: &Look| {
        let sight = look.sights.iter().find(|sight| sight.node == node && !sight.is_reachable)?;
        let Sight { age_ms, reason, .. } = sight.clone();
        Some(Unreachable { from: name_of(state, look.node), for_ms: age_ms, reason })
    };
    let members = looks.values().filter(|look| state.nodes.contains_key(&look.node));
    members.filter_map(says).collect()
}

fn compute_raft_report(state: &ClusterState, looks: &Looks) -> RaftReport {
    let leading = looks.values().find(|look| look.raft.role == Role::Leader && look.raft.leader == Some(look.node));
    let mut nodes: Vec<RaftNode> = state
        .nodes
        .iter()
        .map(|(id, node)| RaftNode {
            name: node.name.clone(),
            raft: looks.get(id).map(|look| member_report(state, look)),
            lag: leading.and_then(|look| look.raft.followers.get(id)).map(|follower| follower.lag),
        })
        .collect();
    nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    RaftReport { nodes }
}

fn member_report(state: &ClusterState, look: &Look) -> RaftMemberReport {
    let RaftStatus { term, last_log, last_log_term, committed, applied, snapshot, .. } = look.raft;
    RaftMemberReport {
        role: match look.raft.role {
            Role::Leader => RaftRole::Leader,
            Role::Candidate => RaftRole::Candidate,
            Role::Follower => RaftRole::Follower,
            Role::Learner => RaftRole::Learner,
            Role::Stopped => RaftRole::Stopped,
        },
        term,
        voted_for: look.raft.voted_for.map(|node| name_of(state, node)),
        leader: look.raft.led_by().map(|node| name_of(state, node)),
        last_log,
        last_log_term,
        committed,
        applied,
        snapshot,
        commands: look.commands,
        fault: look.raft.fault.clone(),
    }
}

/// A node's name, or its id where it is not a member.
pub(super) fn name_of(state: &ClusterState, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
}

pub(super) fn node_info(manager: &Manager) -> NodeInfo {
    NodeInfo {
        cluster: manager.node.credentials.identity().who().cluster,
        node: manager.node.id,
        name: manager.node.name(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
    }
}

pub(super) fn volume_status(manager: &Manager, volume: &VolumeState) -> anyhow::Result<VolumeStatus> {
    let (served, silent) = if volume.started { manager.statuses(volume)? } else { Default::default() };
    let absent = |node: NodeId| match silent.get(&node) {
        Some(reason) => format!("its node does not answer: {reason}"),
        None if volume.started => "not opened".to_owned(),
        None => "the volume is stopped".to_owned(),
    };
    let mut bricks = Vec::new();
    for set in &volume.map.sets {
        for member in set.bricks() {
            let status = served.iter().find(|status| status.brick == member.brick);
            let left = served.iter().flat_map(|status| &status.left).find(|(brick, _)| *brick == member.brick);
            bricks.push(BrickReport {
                node: member.node_name.clone(),
                path: member.path.clone(),
                set: set.id,
                brick: member.brick,
                online: status.is_some_and(|status| status.online),
                error: match status {
                    Some(status) => status.error.clone(),
                    None => Some(absent(member.node)),
                },
                total_bytes: status.map_or(0, |status| status.total_bytes),
                free_bytes: status.map_or(0, |status| status.free_bytes),
                full: status.is_some_and(|status| status.is_full),
                damage: status.map_or_else(Vec::new, |status| status.damage.clone()),
                mending: status.is_some_and(|status| status.is_mending),
                heal_sent_bytes: status.map_or(0, |status| status.heal_sent_bytes),
                left: left.map(|(_, count)| *count),
            });
        }
    }
    let are_well = bricks.iter().all(|b| b.online && !b.full && b.error.is_none() && b.damage.is_empty());
    let node = manager.node.clone();
    let no_majority = manager.block_on(async move { no_majority(&node).await })?;
    let is_whole = volume.map.sets.iter().all(SetMap::is_whole);
    let broken_paths = client_paths::broken_paths(manager, volume, &silent)?;
    Ok(VolumeStatus {
        name: volume.map.name.clone(),
        started: volume.started,
        healthy: volume.started && are_well && is_whole && no_majority.is_none() && broken_paths.is_empty(),
        may_be_old: false,
        sets: set_reports(volume, &bricks, no_majority.is_some(), manager.bricks.stands_in(volume.map.id)),
        bricks,
        no_majority,
        broken_paths,
    })
}

/// The sets of several bricks, with what follows for them where nobody can lead the cluster.
fn set_reports(volume: &VolumeState, bricks: &[BrickReport], is_leaderless: bool, stands_in: bool) -> Vec<SetReport> {
    let is_away = |name: &str| bricks.iter().any(|at| !at.online && format!("{}:{}", at.node, at.path) == name);
    let several = volume.map.sets.iter().filter(|set| set.members.len() > 1);
    let mut reports: Vec<SetReport> = several.map(SetReport::from).collect();
    for report in &mut reports {
        if !is_leaderless {
            // A reset needs somebody who leads.
            report.advise(&volume.map.name);
        } else if volume.started {
            report.wait_for(is_away);
            if stands_in {
                report.note_stand_in();
            }
        }
    }
    reports
}
