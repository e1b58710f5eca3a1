//! The two steps of a repair on one brick.

use super::choice::{Piece, Run};
use super::{Chunk, keys_of, range_of};
use crate::SetEngine;
use crate::replication::ordered_query::prefetch;
use crate::replication::shard::Shard;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::compare::Topic;
use brickfs_replication::message::{Message, Stream, ToPrimary};
use brickfs_store::checksums::{DAMAGED, Inspected, PIECE_BYTES, Verdict};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The content of `ToMember::Repair`, after the chunk.
#[derive(Serialize, Deserialize)]
pub(super) enum Step {
    /// Answered with a `Piece` for each piece of the chunk, and the file's modification time.
    Fetch,
    /// Answered with whether it has succeeded.
    Store(Vec<Run>, Mtimes),
    /// The same, with the offsets of the pieces that nothing confirms. Since cluster version 9.
    StoreUnverified(Vec<Run>, Mtimes, Vec<u64>),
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
        self.encode(chunk).map(Topic::Repair)
    }

    pub fn encode(self, chunk: Chunk) -> Option<Bytes> {
        postcard::to_vec(&(chunk, self)).ok().map(Bytes::from)
    }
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
        Ok((chunk, Step::Fetch)) => postcard::to_vec(&fetch(engine, chunk)).ok(),
        Ok((chunk, Step::Store(runs, mtimes))) => postcard::to_vec(&store(engine, chunk.0, &runs, &mtimes, &[])).ok(),
        Ok((chunk, Step::StoreUnverified(runs, mtimes, unverified))) => {
            postcard::to_vec(&store(engine, chunk.0, &runs, &mtimes, &unverified)).ok()
        }
        Err(_) => None,
    };
    if let Some(replica) = engine.replica() {
        let content = answer.map(Bytes::from);
        replica.tell(from, Message::ToPrimary(stream, ToPrimary::Compared { number, content }));
    }
}

/// Reads and verifies a chunk. It skips marked pieces, because a bad sector can take seconds to fail.
pub(super) fn fetch(engine: &mut SetEngine, chunk: Chunk) -> (Vec<Piece>, Option<Timestamp>) {
    let mtime = engine.store.open_file(&chunk.0).and_then(|file| file.mtime()).ok();
    let (checksums, gfid) = (engine.disk().checksums(), &chunk.0);
    // An empty range checks only the size. Reading the pieces meets any error again.
    checksums.verify(gfid, 0..0).ok();
    checksums.make_room_to_settle(gfid, range_of(chunk));
    let read = |start: u64| {
        if checksums.is_in_doubt(gfid, start) {
            let is_marked = checksums.is_damaged(gfid, start..start + 1);
            return checksums.inspect(gfid, start).map_or(Piece::Missing, |piece| doubted_piece(piece, is_marked));
        }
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

fn doubted_piece(Inspected { data, verdict, sum, is_copy, .. }: Inspected, is_marked: bool) -> Piece {
    match verdict {
        // The repair clears a mark that a crash has left on good data.
        Verdict::Good if is_marked => Piece::Provisional(data),
        Verdict::Good | Verdict::Unknown => Piece::Good { data, is_verified: verdict == Verdict::Good },
        Verdict::Damaged if is_copy => Piece::Copied(data, sum),
        Verdict::Damaged => Piece::Doubted(sum),
        Verdict::Unconfirmed => Piece::Unconfirmed(data),
        Verdict::Provisional => Piece::Provisional(data),
    }
}

/// Overwrites the marked pieces among these. A replica whose disk refuses that leaves its set.
pub(super) fn store(engine: &mut SetEngine, gfid: Gfid, runs: &[Run], mtimes: &Mtimes, unverified: &[u64]) -> bool {
    let set = engine.id;
    if engine.disk().checksums().note_unverified(&gfid, unverified).is_err() {
        return false;
    }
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
