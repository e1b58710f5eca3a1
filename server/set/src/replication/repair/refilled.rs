//! Asks the bricks that are being refilled, before a piece is accepted unverified. One may have got the piece before it rotted.
//!
//! Such a brick may lack any write, so its piece counts only if it has the checksum that the primary expects.

use super::choice::Piece;
use super::pieces::Step;
use super::{Chunk, range_of};
use crate::replication::Replica;
use crate::replication::ordered_query::{Query, mailbox};
use crate::replication::shard::{Shard, ShardState as _};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::SetId;
use brickfs_replication::compare::Topic;
use brickfs_store::checksums::{PIECE_BYTES, Sum, sum_of};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long after it has opened a replica waits for a refilled brick that does not answer. Waiting until that brick is in
/// sync would make a lone replica refuse its last writes for the whole refill.
const START_PATIENCE: Duration = Duration::from_secs(30);
/// How long a repair repeats a query that a connected brick has not answered.
const QUERY_PATIENCE: Duration = Duration::from_secs(2);

/// What the refilled bricks contribute to a repair.
#[derive(Default)]
pub(super) struct Offered {
    /// The right pieces, by their offsets.
    pub pieces: BTreeMap<u64, Bytes>,
    /// A brick has not answered, and is still waited for.
    pub is_incomplete: bool,
}

/// Whether the set has refilled bricks, and the replica still waits for them.
pub(super) fn are_awaited(replica: &Replica) -> bool {
    !replica.member.map().fresh.is_empty() && replica.compares.repairs.opened.elapsed() < START_PATIENCE
}

/// `None` if the repair has to be repeated. `waited` is the time since its first attempt.
pub(super) async fn ask(shard: &impl Shard, set: SetId, chunk: Chunk, waited: Duration) -> Option<Offered> {
    let (receive, answers) = mailbox();
    let query: Query<(Vec<Piece>, Option<Timestamp>)> = {
        let mut state = shard.lock();
        let engine = state.set(set).ok()?;
        if engine.replica().is_none_or(|replica| replica.member.map().fresh.is_empty()) {
            return Some(Offered::default());
        }
        let topic = Topic::Refilled(Step::Fetch.encode(chunk)?);
        Query::send(engine, (&[], &topic), |_| Default::default(), receive)?
    };
    let answers = query.wait(shard, set, answers, Duration::ZERO).await;
    let answers = answers.or_else(|| (waited >= QUERY_PATIENCE).then(Vec::new))?;
    let mut state = shard.lock();
    let engine = state.set(set).ok()?;
    let (replica, checksums) = (engine.replica()?, engine.disk().checksums());
    let all = answers.iter().flat_map(|(_, (copy, _))| range_of(chunk).step_by(PIECE_BYTES as usize).zip(copy));
    let pieces = all
        .filter_map(|(offset, piece)| Some((offset, if_right(piece, checksums.known_sum(&chunk.0, offset)?)?)))
        .collect();
    let has_all = replica.member.map().fresh.iter().all(|brick| answers.iter().any(|(from, _)| from == brick));
    Some(Offered { pieces, is_incomplete: !has_all && are_awaited(replica) && !checksums.is_waived(&chunk.0) })
}

/// A piece that has the expected checksum, padded with zeros because the file may still be shorter on that brick.
fn if_right(piece: &Piece, expected: Sum) -> Option<Bytes> {
    let mut data = piece.data().filter(|data| sum_of(data) == expected)?.to_vec();
    data.resize(PIECE_BYTES as usize, 0);
    Some(data.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_counts_only_with_the_expected_checksum_and_is_whole_even_if_the_file_is_short() {
        let (piece, right) =
            (Piece::Good { data: "new".into(), is_verified: true }, [&b"new"[..], &[0; 4093]].concat());
        assert_eq!(if_right(&piece, sum_of(b"newer")), None);
        assert_eq!(if_right(&piece, sum_of(&right)), Some(right.into()));
    }
}
