//! What a node tells another of itself: its release, how its Raft member stands, and which nodes it reaches.

use crate::manager::peers::reach::Sight;
use crate::manager::raft::RaftStatus;
use brickfs_common::ids::{BrickId, NodeId};
use brickfs_common::versions::Versions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One node, as it sees itself. Nodes of other releases may send more or less of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Look {
    /// The node.
    pub node: NodeId,
    /// Version of its `brickd`.
    pub version: String,
    /// The peer protocol versions that it speaks.
    #[serde(default = "first_version")]
    pub protocol: Versions,
    /// Whether it has the authority's key.
    pub has_key: bool,
    /// Its Raft member.
    pub raft: RaftStatus,
    /// How many commands have made its state.
    pub commands: u64,
    /// How it sees the others.
    pub sights: Vec<Sight>,
    /// How its cluster store is.
    #[serde(default)]
    pub store: StoreLook,
    /// During a CA rotation, the clients that are connected to it under the old CA.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub old_ca_clients: BTreeSet<NodeId>,
    /// Its replicas whose disks are missing or hang.
    #[serde(default)]
    pub unserved: Vec<BrickId>,
    /// It is about to exit.
    #[serde(default)]
    pub is_stopping: bool,
}

fn first_version() -> Versions {
    Versions::FIRST
}

/// The condition of a node's cluster store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreLook {
    /// How long its recent syncs took at most, in milliseconds.
    pub sync_ms: u64,
    /// It was lost, and the node has not caught up yet.
    pub is_recovering: bool,
    /// Its file system is full.
    pub is_full: bool,
}
