//! Raft's messages to and from the other members. openraft's messages become bytes here; how the bytes
//! travel is the `PeerLink`'s affair.
//!
//! A message is JSON, except for a piece of a snapshot (`snapshot_transfer`). So is a reply, which is a `Result`. Nodes of
//! different releases exchange both during an upgrade.

use crate::manager::raft::snapshot_transfer::{self, decode_piece};
use crate::manager::raft::types::{LogId, Snapshot, SnapshotMeta, Types, Vote};
use brickfs_common::ids::NodeId;
use bytes::Bytes;
use openraft::EmptyNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::testing::blank_ent;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Largest message. A piece of a snapshot and the entries of one message are each limited to 1 MiB, so only
/// a single large entry comes near it.
pub const MESSAGE_MAX_BYTES: usize = 4 << 20;
/// How long a node that cannot be reached is left alone: less than an election, so that a node that comes
/// back hears of its leader before it makes an election of its own.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(250);

/// The kinds of messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftCall {
    /// Entries, or a heartbeat.
    Append,
    /// A request for a vote.
    Vote,
    /// A piece of a snapshot.
    Snapshot,
}

/// Why a call got no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LinkError {
    /// There is no connection: nothing was sent.
    #[error("node {0} cannot be reached")]
    Unreachable(NodeId),
    /// The reply did not come in time: the call may have been done.
    #[error("node {0} did not reply in time")]
    Timeout(NodeId),
    /// The connection broke or the other side failed: the call may have been done.
    #[error("the call to node {0} failed: {1}")]
    Broken(NodeId, String),
}

/// Why a message that came in was not handled.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReceiveError {
    /// It is above `MESSAGE_MAX_BYTES`.
    #[error("a Raft message of {0} bytes is above the limit of {MESSAGE_MAX_BYTES}")]
    TooLarge(usize),
    /// It does not decode.
    #[error("a Raft message does not decode: {0}")]
    Malformed(String),
    /// This node has lost its log, so its vote could elect a leader that lacks committed entries.
    #[error("this node is recovering its cluster store and cannot vote yet")]
    Recovering,
    /// The leader's log differs from the committed entries here.
    #[error("the leader's log contradicts entries that this node has committed")]
    Diverged,
    /// The earlier pieces of this snapshot have not arrived.
    #[error("a piece of the snapshot is missing")]
    PieceMissing,
}

/// Connections to the other nodes.
#[tonic::async_trait]
pub trait PeerLink: Send + Sync + 'static {
    /// Sends one message to a node and waits for its reply, at most for `timeout`. The reply is what the
    /// other node's `RaftMember::receive` returned.
    async fn call(&self, to: NodeId, call: RaftCall, body: Bytes, timeout: Duration) -> Result<Bytes, LinkError>;
}

/// Makes the connections that openraft asks for.
pub struct Network {
    link: Arc<dyn PeerLink>,
}

/// One connection.
pub struct Connection {
    to: NodeId,
    link: Arc<dyn PeerLink>,
    /// The last append that got no answer: the entry before it, and how many entries it had.
    unanswered: Option<(Option<LogId>, usize)>,
}

impl Network {
    /// Connections over this link.
    pub fn new(link: Arc<dyn PeerLink>) -> Network {
        Network { link }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, _node: &EmptyNode) -> Connection {
        Connection { to: target, link: self.link.clone(), unanswered: None }
    }
}

/// The answer to entries or to a heartbeat.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Appended {
    /// All entries are stored.
    Success,
    /// The entry before them is not there.
    Conflict,
    /// The sender no longer leads.
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for Appended {
    fn from(result: AppendResult<Types>) -> Appended {
        match result {
            Ok(_) => Appended::Success,
            Err(AppendError::Conflict { .. }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        }
    }
}

impl Connection {
    async fn call<R: DeserializeOwned>(
        &self,
        call: RaftCall,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<R, RPCError<Types>> {
        let reply = self.link.call(self.to, call, body.into(), limit).await.map_err(|error| match error {
            LinkError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            LinkError::Timeout(_) | LinkError::Broken(..) => RPCError::Network(NetworkError::new(&error)),
        })?;
        // The form of an error depends on the release.
        let reply: Result<R, serde_json::Value> = serde_json::from_slice(&reply).map_err(network_error)?;
        reply.map_err(|error| RPCError::Unreachable(Unreachable::from_string(format!("node {}: {error}", self.to))))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        limit: Duration,
    ) -> Result<SnapshotResponse<Types>, RPCError<Types>> {
        let mut response = SnapshotResponse::new(vote);
        for body in snapshot_transfer::encode(vote, &snapshot) {
            response = self.call(RaftCall::Snapshot, body.map_err(network_error)?, limit).await?;
            if response.vote > vote {
                break;
            }
        }
        Ok(response)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        // openraft waits one heartbeat for the answer. A node with a slower disk can only answer a repetition in time, and
        // only if that brings no further entries to sync.
        if let Some((_, count)) = self.unanswered.filter(|(before, _)| *before == rpc.prev_log_id) {
            rpc.entries.truncate(count);
        }
        let mut body = serde_json::to_vec(&rpc).map_err(network_error)?;
        while body.len() > MESSAGE_MAX_BYTES && rpc.entries.len() > 1 {
            rpc.entries.truncate(rpc.entries.len() / 2);
            body = serde_json::to_vec(&rpc).map_err(network_error)?;
        }
        if !rpc.entries.is_empty() {
            self.unanswered = Some((rpc.prev_log_id, rpc.entries.len()));
        }
        let appended = self.call(RaftCall::Append, body, option.hard_ttl()).await?;
        self.unanswered = None;
        match (appended, rpc.prev_log_id) {
            (Appended::Success, _) => Ok(Ok(rpc.last_log_id())),
            (Appended::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Appended::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Appended::Conflict, None) => Err(NetworkError::from_string("a conflict before the first entry").into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, option.hard_ttl()) => Ok(sent?),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let body = serde_json::to_vec(&rpc).map_err(network_error)?;
        self.call(RaftCall::Vote, body, option.hard_ttl()).await
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE)))
    }
}

/// Asks one voter, and returns whether it granted the vote.
pub async fn ask_for_vote(link: &dyn PeerLink, to: NodeId, request: VoteRequest<Types>, limit: Duration) -> bool {
    let Ok(body) = serde_json::to_vec(&request) else { return false };
    let Ok(reply) = link.call(to, RaftCall::Vote, body.into(), limit).await else { return false };
    let reply = decode::<Result<VoteResponse<Types>, serde_json::Value>>(&reply);
    matches!(reply, Ok(Ok(response)) if response.vote_granted)
}

/// Reads bytes as each kind of message, for a fuzzer.
pub fn decode_raft_message(body: &[u8]) {
    drop((decode::<AppendEntriesRequest<Types>>(body), decode::<VoteRequest<Types>>(body), decode_piece(body)));
}

/// One message of each kind, for it to begin with.
pub fn raft_messages() -> Vec<Vec<u8>> {
    let (vote, entries) = (Vote::new(3, NodeId::from(1)), vec![blank_ent::<Types>(3, NodeId::from(1), 0)]);
    let append = AppendEntriesRequest::<Types> { vote, prev_log_id: None, entries, leader_commit: None };
    let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: vec![1] };
    let messages = [serde_json::to_vec(&append), serde_json::to_vec(&VoteRequest::<Types>::new(vote, None))];
    messages.into_iter().chain(snapshot_transfer::encode(vote, &snapshot)).flatten().collect()
}

/// Reads the JSON of a message.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, ReceiveError> {
    serde_json::from_slice(body).map_err(|error| ReceiveError::Malformed(error.to_string()))
}

/// The reply to a message. openraft fails only after it has ended, and every release understands this form of that.
pub fn encode_reply<T: Serialize, E>(result: Result<T, E>) -> Result<Bytes, ReceiveError> {
    let reply = result.map_err(|_| serde_json::json!({ "Fatal": "Stopped" }));
    serde_json::to_vec(&reply).map(Bytes::from).map_err(|error| ReceiveError::Malformed(error.to_string()))
}

fn network_error(error: serde_json::Error) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&error))
}
