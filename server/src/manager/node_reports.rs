//! What the nodes say about themselves and about each other, for the reports and the verdict on health.

use crate::manager::majority::find_no_majority;
use crate::manager::node::{CommandError, Looks, Node, look_at_all, name_of, now_ms};
use crate::manager::peers::lock;
use crate::manager::peers::look::Look;
use crate::manager::peers::reach::Sight;
use crate::manager::raft::{RaftStatus, Role};
use crate::manager::ticks::every;
use brickfs_cluster::admin::PeerInfo;
use brickfs_cluster::health::{Observed, ObservedRaft};
use brickfs_cluster::report::{NodeReport, RaftMemberReport, RaftNode, RaftReport, RaftRole, Unreachable};
use brickfs_cluster::spares;
use brickfs_cluster::state::{ClusterState, NodeState};
use brickfs_cluster::voters::count_voters;
use brickfs_common::ids::NodeId;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl Node {
    /// Follows the progress of all nodes in the Raft log, until it is dropped.
    pub(super) async fn watch_log_progress(self: Arc<Self>) {
        let mut ticks = every(PROGRESS_INTERVAL);
        loop {
            ticks.tick().await;
            let others = self.peers.last_looks().into_iter().map(|look| look.raft);
            let statuses: Vec<RaftStatus> = others.chain([self.member.status()]).collect();
            lock(&self.log_progress).note(&statuses, Instant::now());
        }
    }
}

/// How Raft stands on each node.
pub async fn raft_report(node: &Node) -> Result<RaftReport, CommandError> {
    let state = node.state()?;
    Ok(compute_raft_report(&state, &look_at_all(node).await))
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

/// The nodes and Raft as node `own` sees them. Its own look is among `looks`.
pub(super) fn observe_nodes(state: &ClusterState, own: &Node, looks: &Looks, is_confirmed: bool) -> Observed {
    let mine = looks.get(&own.id).map(|look| &look.raft);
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
    let stopped = looks.values().filter(|look| look.raft.role == Role::Stopped);
    let stuck = looks.values().filter(|look| lock(&own.log_progress).is_stuck(&look.raft, Instant::now()));
    let raft = ObservedRaft {
        leader: leader.map(|leader| leader.name.clone()),
        no_majority: find_no_majority(state, own.id, looks, now_ms()),
        stopped_on: stopped.map(|look| name_of(state, look.node)).collect(),
        stuck_on: stuck.map(|look| name_of(state, look.node)).collect(),
        full_on: looks.values().filter(|look| look.store.is_full).map(|look| name_of(state, look.node)).collect(),
        // A node that was removed votes until another one does in its place.
        are_voters_changing: voters.len() != count_voters(state.nodes.len())
            || voters.iter().any(|voter| !state.nodes.contains_key(voter)),
        is_confirmed,
    };
    Observed { raft, nodes, volumes: Vec::new(), spare_faults: spares::report::faults(state), now_ms: now_ms() }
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
