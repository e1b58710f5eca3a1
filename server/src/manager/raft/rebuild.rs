//! Checks a store before Raft starts, and builds a new one around a saved cluster state (see `manager::recovery`).

use crate::manager::cluster_db::ClusterDb;
use crate::manager::raft::applied::Applied;
use crate::manager::raft::log_store::LogStore;
use crate::manager::raft::reset::finish_forgetting;
use crate::manager::raft::state_machine::{Published, StateMachine};
use crate::manager::raft::types::{LeaderId, LogId, StoredMembership, Vote};
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::NodeId;
use openraft::Membership;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Where a rebuilt log begins: above the terms and entries of all nodes, so that each accepts it as a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogStart {
    /// The term.
    pub term: u64,
    /// The index.
    pub index: u64,
}

/// Reads the whole store and returns its cluster state.
pub fn check_store(db: &ClusterDb) -> anyhow::Result<Published> {
    futures::executor::block_on(finish_forgetting(db))?;
    LogStore::open(db)?;
    StateMachine::stored_state(db)
}

/// Fills an empty store. `node` is the only voter, and gives the other nodes their votes back once they have caught up.
pub fn rebuild_store(db: &ClusterDb, node: NodeId, state: Arc<ClusterState>, start: LogStart) -> anyhow::Result<()> {
    let last = Some(LogId::new(LeaderId { term: start.term, node_id: node }, start.index));
    let nodes: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
    let membership = StoredMembership::new(last, Membership::new_with_defaults(vec![BTreeSet::from([node])], nodes));
    LogStore::open(db)?.put_vote(&Vote::new(start.term, node))?;
    StateMachine::store(db, &Applied { state: Some(state), last, membership, ..Applied::default() })?;
    Ok(db.sync_blocking()?)
}
