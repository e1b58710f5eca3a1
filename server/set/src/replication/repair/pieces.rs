//! The two steps of a repair on one brick, and the choice of sources between them.

use super::{Chunk, keys_of, range_of};
use crate::SetEngine;
use crate::replication::ordered_query::prefetch;
use crate::replication::shard::Shard;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::replicate::position::Position;
use brickfs_replication::compare::Topic;
use brickfs_replication::heal::vote::{Ballot, winners};
use brickfs_replication::message::{Message, Stream, ToPrimary};
use brickfs_store::checksums::{DAMAGED, PIECE_BYTES, Sum, sum_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Adjacent pieces with their good data, which is shorter at the end of the file.
type Run = (Range<u64>, Vec<u8>);

/// The content of `ToMember::Repair`, after the chunk.
#[derive(Serialize, Deserialize)]
pub(super) enum Step {
    /// Answered with a `Piece` for each piece of the chunk, and the file's modification time.
    Fetch,
    /// Answered with whether it has succeeded.
    Store(Vec<Run>, Mtimes),
}

/// An edit on a brick changes the file's modification time too.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Mtimes {
    /// The times that the replicas had. Any other comes from a later write, and stays.
    pub fetched: Vec<Timestamp>,
    /// That of an intact replica.
    pub good: Option<Timestamp>,
}

impl Step {
    pub fn topic(self, chunk: Chunk) -> Option<Topic> {
        postcard::to_allocvec(&(chunk, self)).ok().map(|content| Topic::Repair(content.into()))
    }
}

/// What a replica has of one piece.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Piece {
    /// Without `is_verified` it has no checksum yet.
    Good { data: Bytes, is_verified: bool },
    /// With the checksum that it should have.
    Damaged(Option<Sum>),
    /// The file cannot be opened.
    Missing,
}

/// Performs a step on a backup.
pub fn answer(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, from): (Stream, BrickId),
    number: u64,
    content: &[u8],
) {
    let answer = match postcard::from_bytes::<(Chunk, Step)>(content) {
        Ok((chunk, Step::Fetch)) if prefetch(shard, engine, (stream, from), number, &keys_of(chunk)) => return,
        Ok((chunk, Step::Fetch)) => postcard::to_allocvec(&fetch(engine, chunk)),
        Ok((chunk, Step::Store(runs, mtimes))) => postcard::to_allocvec(&store(engine, chunk.0, &runs, &mtimes)),
        Err(error) => Err(error),
    };
    if let Some(replica) = engine.replica() {
        let content = answer.ok().map(Bytes::from);
        replica.tell(from, Message::ToPrimary(stream, ToPrimary::Compared { number, content }));
    }
}

/// Reads and verifies a chunk. It skips marked pieces, because a bad sector can take seconds to fail.
pub(super) fn fetch(engine: &mut SetEngine, chunk: Chunk) -> (Vec<Piece>, Option<Timestamp>) {
    let mtime = engine.store.open_file(&chunk.0).and_then(|file| file.mtime()).ok();
    let (checksums, gfid) = (engine.disk().checksums(), &chunk.0);
    // An empty range checks only the size. Reading the pieces meets any error again.
    checksums.verify(gfid, 0..0).ok();
    let read = |start: u64| {
        let range = start..start.saturating_add(PIECE_BYTES);
        let damaged = || Piece::Damaged(checksums.known_sum(gfid, start));
        if checksums.is_damaged(gfid, range.clone()) {
            return damaged();
        }
        match checksums.read_source(gfid, range.clone()) {
            Ok(source) => Piece::Good { data: source.data, is_verified: source.is_covered },
            Err(DAMAGED) => damaged(),
            Err(_) if checksums.verify(gfid, range).is_ok_and(|marks| !marks.is_empty()) => damaged(),
            Err(_) => Piece::Missing,
        }
    };
    (range_of(chunk).step_by(PIECE_BYTES as usize).map(read).collect(), mtime)
}

/// Overwrites the marked pieces among these. A replica whose disk refuses that leaves its set.
pub(super) fn store(engine: &mut SetEngine, gfid: Gfid, runs: &[Run], mtimes: &Mtimes) -> bool {
    let set = engine.id;
    for (range, data) in runs {
        if !engine.disk().checksums().is_damaged(&gfid, range.clone()) {
            continue;
        }
        match restore_mtime(engine, gfid, mtimes).and_then(|()| engine.store.repair_data(&gfid, range.clone(), data)) {
            Ok(0) => {}
            Ok(_) => tracing::warn!(%set, %gfid, ?range, "damaged data was repaired from another replica"),
            Err(error) => {
                tracing::warn!(%set, %gfid, ?range, "damaged data cannot be repaired: {error}");
                engine.disk_failed("a repair", error);
                return false;
            }
        }
    }
    true
}

fn restore_mtime(engine: &mut SetEngine, gfid: Gfid, mtimes: &Mtimes) -> Result<(), Errno> {
    let file = engine.store.open_writable(&gfid)?;
    let own = file.mtime()?;
    let Some(good) = mtimes.good.filter(|good| *good != own && mtimes.fetched.contains(&own)) else { return Ok(()) };
    engine.recall_all_leases();
    file.set_mtime(good)
}

/// The good data for the pieces that are damaged on some replica. `start` is the offset of the first piece.
pub(super) fn choose(start: u64, copies: &[(BrickId, Vec<Piece>)]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for index in 0..copies.iter().map(|(_, copy)| copy.len()).min().unwrap_or(0) {
        let pieces: Vec<(BrickId, &Piece)> = copies.iter().map(|(brick, copy)| (*brick, &copy[index])).collect();
        let is_needed = pieces.iter().any(|(_, piece)| matches!(piece, Piece::Damaged(_)));
        let Some(data) = is_needed.then(|| source(&pieces)).flatten() else { continue };
        let offset = start + index as u64 * PIECE_BYTES;
        match runs.last_mut().filter(|(range, _)| range.end == offset) {
            Some((range, run)) => {
                if !data.is_empty() {
                    // A write beyond the chunk may have extended the file on only some replicas so far.
                    run.resize((offset - range.start) as usize, 0);
                    run.extend_from_slice(data);
                }
                range.end += PIECE_BYTES;
            }
            None => runs.push((offset..offset + PIECE_BYTES, data.to_vec())),
        }
    }
    runs
}

/// The version that matches the checksum of a damaged copy, or else the one that most verified copies have. Other copies
/// count only if no replica has a checksum.
fn source<'a>(pieces: &[(BrickId, &'a Piece)]) -> Option<&'a Bytes> {
    let is_expected = |data: &Bytes| pieces.iter().any(|(_, piece)| **piece == Piece::Damaged(Some(sum_of(data))));
    for (_, piece) in pieces {
        if let Piece::Good { data, .. } = *piece
            && is_expected(data)
        {
            return Some(data);
        }
    }
    let has_checksum =
        pieces.iter().any(|(_, it)| matches!(it, Piece::Good { is_verified: true, .. } | Piece::Damaged(Some(_))));
    let mut sources = pieces.iter().filter_map(|(brick, piece)| match *piece {
        Piece::Good { data, is_verified } if *is_verified || !has_checksum || data.is_empty() => Some((*brick, data)),
        _ => None,
    });
    let trimmed = |data: &'a Bytes| &data[..data.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)];
    let right = winners(sources.clone().map(|(brick, data)| (brick, Ballot::Has(Position::default(), trimmed(data)))));
    sources.find(|(brick, _)| right.contains(brick)).map(|(_, data)| data)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each replica's piece: a capital is verified, `!` is damaged, `=` too but should be `A`, and `-` is missing.
    fn chosen(pieces: &str) -> Option<u8> {
        let piece = |letter: u8| match letter {
            b'!' => Piece::Damaged(None),
            b'=' => Piece::Damaged(Some(sum_of(b"A"))),
            b'-' => Piece::Missing,
            _ => Piece::Good { data: vec![letter].into(), is_verified: letter.is_ascii_uppercase() },
        };
        let copies: Vec<_> =
            pieces.bytes().zip(0..).map(|(it, index)| (BrickId([index; 16]), vec![piece(it)])).collect();
        choose(0, &copies).pop().map(|(_, data)| data[0])
    }

    #[test]
    fn one_good_copy_suffices_unless_an_equally_good_one_contradicts_it() {
        assert_eq!(["!A", "A!!", "!bbA", "!-A", "!BAA"].map(chosen), [Some(b'A'); 5]);
        assert_eq!(chosen("!a"), Some(b'a'));
        assert_eq!(["!!", "!-", "!AB", "AA"].map(chosen), [None; 4]);
    }

    #[test]
    fn the_checksum_of_the_damaged_copy_breaks_ties_and_rejects_unverified_sources() {
        assert_eq!(["=BA", "=b", "=B"].map(chosen), [Some(b'A'), None, Some(b'B')]);
    }
}
