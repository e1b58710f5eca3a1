//! What the members agree on, in openraft's terms: the content of an entry and what applying it gave.

use crate::manager::CommandId;
use brickfs_cluster::command::Command;
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::NodeId;
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use std::fmt;

openraft::declare_raft_types!(
    /// The types of this project's Raft. Addresses are in the cluster state, so a node has no data here.
    pub Types:
        D = Change,
        R = Outcome,
        NodeId = NodeId,
        Node = openraft::EmptyNode,
);

pub type Entry = alias::EntryOf<Types>;
pub type LogId = alias::LogIdOf<Types>;
pub type LeaderId = alias::CommittedLeaderIdOf<Types>;
pub type Vote = alias::VoteOf<Types>;
pub type StoredMembership = alias::StoredMembershipOf<Types>;
pub type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;
pub type Metrics = openraft::RaftMetrics<Types>;

/// A command as it is proposed. The leader sets the time, so that applying it needs no clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    /// Made by who asks; a command with a known one is answered without running again.
    pub id: CommandId,
    /// What to change.
    pub command: Command,
    /// The leader's clock, milliseconds since its machine was started.
    pub time_ms: u64,
}

/// What an entry changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The first state of a new cluster. It is an entry, so that a member that follows the log from its
    /// beginning gets it like one that installs a snapshot. Without effect where a state is.
    Found(Box<ClusterState>),
    /// A command.
    Run(Proposal),
}

impl fmt::Display for Change {
    /// openraft logs this. It leaves out the content, which may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Found(_) => f.write_str("the first state"),
            Change::Run(proposal) => write!(f, "command {:032x}", u128::from_be_bytes(proposal.id)),
        }
    }
}

/// What applying a command gave, the same on every member and for every repetition of the command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outcome {
    /// How many commands had made the state when this one was applied, itself included.
    pub number: u64,
    /// Why the command was refused, in one line; `None` if it was done.
    pub refusal: Option<String>,
}
