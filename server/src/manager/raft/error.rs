//! Why a command has no outcome, and why the members were not changed.

use crate::manager::raft::types::Types;
use brickfs_common::ids::NodeId;
use openraft::errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError};

/// Why a command has no outcome.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead. The command was not done and never will be by this call.
    #[error("this node is not the Raft leader")]
    NotLeader {
        /// Who does, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// The deadline passed and a quorum does not answer. The command may still be done.
    #[error("too few voters answer")]
    NoQuorum,
    /// The deadline passed. The command may still be done.
    #[error("the cluster did not answer in time")]
    Deadline,
    /// This member lost the lead while the command was under way. The command may still be done.
    #[error("the Raft leader has changed")]
    Replaced,
    /// The member has ended. The command may still be done.
    #[error("Raft has stopped on this node")]
    Stopped,
}

/// Why the members were not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// As of a command.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// Another change is not committed yet.
    #[error("another membership change is in progress")]
    InProgress,
    /// A voter has to be a learner first.
    #[error("node {0} is not a learner")]
    NoLearner(NodeId),
    /// No cluster without voters.
    #[error("a cluster needs a voter")]
    NoVoters,
    /// openraft has another objection.
    #[error("{0}")]
    Refused(String),
}

/// Why openraft did not commit an entry.
pub type WriteError = RaftError<Types, ClientWriteError<Types>>;

/// What openraft says of a command.
pub fn propose_error(error: WriteError) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader: forward.leader_id }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::Replaced,
        // Commands have no preconditions, and do not change the members.
        RaftError::APIError(ClientWriteError::PreconditionFailed(_) | ClientWriteError::ChangeMembershipError(_))
        | RaftError::Fatal(_) => ProposeError::Stopped,
    }
}

/// What openraft says of a change of the members.
pub fn change_error(error: WriteError) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_) => ChangeError::InProgress,
            ChangeMembershipError::LearnerNotFound(missing) => ChangeError::NoLearner(missing.node_id),
            ChangeMembershipError::EmptyMembership(_) => ChangeError::NoVoters,
            other => ChangeError::Refused(other.to_string()),
        },
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => ChangeError::InProgress,
        other => propose_error(other).into(),
    }
}

/// Whether the leader has refused an entry only because it has not heard from a quorum lately, or since its election.
pub fn awaits_quorum(error: &WriteError) -> bool {
    match error.api_error() {
        Some(ClientWriteError::ForwardToLeader(forward)) => forward.reason == ForwardReason::LeaseExpired,
        Some(ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_))) => true,
        _ => false,
    }
}
