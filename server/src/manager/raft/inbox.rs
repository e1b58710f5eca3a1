//! Hands the messages of other members to openraft.

use crate::manager::raft::log_store::LogStore;
use crate::manager::raft::member::Raft;
use crate::manager::raft::network::{Appended, MESSAGE_MAX_BYTES, RaftCall, ReceiveError, decode, encode_reply};
use crate::manager::raft::snapshot_transfer::{Assembly, decode_piece};
use crate::manager::raft::types::Types;
use bytes::Bytes;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest};
use std::sync::{Mutex, PoisonError};

/// The receiving side of a member.
pub struct Inbox {
    raft: Raft,
    log: LogStore,
    snapshot: Mutex<Assembly>,
}

impl Inbox {
    /// The inbox of this member.
    pub fn new(raft: Raft, log: LogStore) -> Inbox {
        Inbox { raft, log, snapshot: Mutex::default() }
    }

    /// Returns the reply to a message. With `is_retiring`, a leader votes for its successor although its lease still runs.
    pub async fn receive(&self, call: RaftCall, body: &[u8], is_retiring: bool) -> Result<Bytes, ReceiveError> {
        if body.len() > MESSAGE_MAX_BYTES {
            return Err(ReceiveError::TooLarge(body.len()));
        }
        let (own, leads) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.state == ServerState::Leader)
        };
        match call {
            RaftCall::Append => {
                let append: AppendEntriesRequest<Types> = decode(body)?;
                // openraft assumes that a current leader has every committed entry, and does not compare those.
                let mut ids = append.prev_log_id.iter().chain(append.entries.iter().map(|entry| &entry.log_id));
                if append.vote >= own && ids.any(|id| self.log.contradicts(id)) {
                    return Err(ReceiveError::Diverged);
                }
                encode_reply(self.raft.append_entries(append).await.map(Appended::from))
            }
            RaftCall::Vote => {
                let leadership_transfer_from = (leads && is_retiring).then_some(own);
                encode_reply(self.raft.vote(VoteRequest { leadership_transfer_from, ..decode(body)? }).await)
            }
            RaftCall::Snapshot => {
                let (head, piece) = decode_piece(body)?;
                let vote = head.vote;
                let add = || self.snapshot.lock().unwrap_or_else(PoisonError::into_inner).add(head, piece);
                // A former leader must not disturb the transfer of the current one.
                encode_reply(match if own > vote { None } else { add()? } {
                    Some(snapshot) => self.raft.install_full_snapshot(vote, snapshot).await,
                    None => Ok(SnapshotResponse::new(own)),
                })
            }
        }
    }
}
