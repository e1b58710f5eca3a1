//! Sends a snapshot in pieces, and puts it together again.
//!
//! A message is the length of its JSON head (4 bytes, big-endian), the head, and then the piece as it is. Pieces come in
//! order, but may come twice. After any failure the leader starts a new transfer.

use crate::manager::raft::network::{ReceiveError, decode};
use crate::manager::raft::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, Vote};
use serde::{Deserialize, Serialize};

/// Largest piece of a snapshot.
pub const SNAPSHOT_PIECE_BYTES: usize = 1 << 20;
/// Largest snapshot that a member accepts.
const SNAPSHOT_MAX_BYTES: usize = 1 << 30;

/// Describes a piece. All releases have these fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Head {
    /// The vote of the sender.
    pub vote: Vote,
    meta: Transfer,
    offset: usize,
    /// Always empty, because the piece would be four times as large in JSON.
    data: [u8; 0],
    done: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Transfer {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    snapshot_id: String,
}

/// The messages of a new transfer.
pub fn encode(vote: Vote, snapshot: &Snapshot) -> impl Iterator<Item = serde_json::Result<Vec<u8>>> {
    let SnapshotMeta { last_log_id, last_membership } = snapshot.meta.clone();
    let meta = Transfer { last_log_id, last_membership, snapshot_id: format!("{:x}", rand::random::<u128>()) };
    let data = &snapshot.snapshot;
    (0..data.len().max(1)).step_by(SNAPSHOT_PIECE_BYTES).map(move |offset| {
        let end = data.len().min(offset + SNAPSHOT_PIECE_BYTES);
        let head = serde_json::to_vec(&Head { vote, meta: meta.clone(), offset, data: [], done: end == data.len() })?;
        Ok([&(head.len() as u32).to_be_bytes()[..], &head, &data[offset..end]].concat())
    })
}

/// Splits a message into its head and its piece.
pub fn decode_piece(body: &[u8]) -> Result<(Head, &[u8]), ReceiveError> {
    let cut = || ReceiveError::Malformed("it is truncated".to_owned());
    let (len, rest) = body.split_first_chunk::<4>().ok_or_else(cut)?;
    let (head, piece) = rest.split_at_checked(u32::from_be_bytes(*len) as usize).ok_or_else(cut)?;
    Ok((decode(head)?, piece))
}

/// The snapshot that is arriving.
#[derive(Default)]
pub struct Assembly {
    transfer: Option<(Vote, Transfer)>,
    data: Vec<u8>,
}

impl Assembly {
    /// Adds a piece, and returns the snapshot if that was the last one.
    pub fn add(&mut self, head: Head, piece: &[u8]) -> Result<Option<Snapshot>, ReceiveError> {
        let transfer = Some((head.vote, head.meta.clone()));
        if self.transfer != transfer && head.offset == 0 {
            *self = Assembly { transfer, data: Vec::new() };
        } else if self.transfer != transfer || head.offset > self.data.len() {
            return Err(ReceiveError::PieceMissing);
        }
        let new = piece.get(self.data.len() - head.offset..).unwrap_or_default();
        if self.data.len() + new.len() > SNAPSHOT_MAX_BYTES {
            *self = Assembly::default();
            return Err(ReceiveError::Malformed(format!("the snapshot is larger than {SNAPSHOT_MAX_BYTES} bytes")));
        }
        self.data.extend_from_slice(new);
        let meta = SnapshotMeta { last_log_id: head.meta.last_log_id, last_membership: head.meta.last_membership };
        Ok(head.done.then(|| Snapshot { meta, snapshot: std::mem::take(self).data }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::NodeId;

    /// The data and the messages of a transfer with three pieces.
    fn transfer() -> (Vec<u8>, Vec<Vec<u8>>) {
        let data = rand::random_iter().take(2 * SNAPSHOT_PIECE_BYTES + 5).collect();
        let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: data };
        let messages = encode(Vote::new(3, NodeId::from(1)), &snapshot).map(Result::unwrap).collect();
        (snapshot.snapshot, messages)
    }

    fn add(assembly: &mut Assembly, message: &[u8]) -> Result<Option<Vec<u8>>, ReceiveError> {
        let (head, piece) = decode_piece(message)?;
        Ok(assembly.add(head, piece)?.map(|snapshot| snapshot.snapshot))
    }

    #[test]
    fn repeated_and_late_pieces_change_nothing() {
        let ((data, messages), mut assembly) = (transfer(), Assembly::default());
        for number in [0, 0, 1, 0, 1] {
            assert_eq!(add(&mut assembly, &messages[number]), Ok(None));
        }
        assert!(add(&mut assembly, &messages[2]) == Ok(Some(data)));
    }

    #[test]
    fn a_gap_or_a_piece_of_another_transfer_is_refused() {
        let ((_, abandoned), (data, messages), mut assembly) = (transfer(), transfer(), Assembly::default());
        assert_eq!(add(&mut assembly, &abandoned[0]), Ok(None));
        assert_eq!(add(&mut assembly, &messages[0]), Ok(None));
        assert_eq!(add(&mut assembly, &abandoned[1]), Err(ReceiveError::PieceMissing));
        assert_eq!(add(&mut assembly, &messages[2]), Err(ReceiveError::PieceMissing));
        assert_eq!(add(&mut assembly, &messages[1]), Ok(None));
        assert!(add(&mut assembly, &messages[2]) == Ok(Some(data)));
    }

    #[test]
    fn a_truncated_head_is_refused() {
        let (_, messages) = transfer();
        for len in [0, 3, 4, 20] {
            assert!(matches!(decode_piece(&messages[0][..len]), Err(ReceiveError::Malformed(_))), "{len}");
        }
        assert!(decode_piece(&[0xff; 8]).is_err());
    }
}
