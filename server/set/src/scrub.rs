//! A brick's part in a scrub: it verifies all its files against their checksums, a batch at a time and without the
//! shard's lock. The store marks what is damaged, and the set repairs that by itself.

use super::SetEngine;
use super::replication::shard::{Shard, ShardState as _};
use super::replication::status::has_all_data;
use brickfs_common::errno::Errno;
use brickfs_common::health::BrickStatus;
use brickfs_common::ids::SetId;
use brickfs_common::scrub::Cursor;
use brickfs_common::scrub::damage::{LedgerStatus, MARKS_SHOWN, Mark};
use brickfs_store::checksums::{Checksums, PIECE_BYTES, Status};
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Walker};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

/// A batch ends after this much data or this many objects.
const BATCH_BYTES: u64 = 32 << 20;
const BATCH_OBJECTS: Limit<usize> = Limit { real: 256, small: 32 };
/// It also ends after so many steps of the walker, which may find nothing.
const BATCH_WALKS: usize = 16;

/// The result of one batch.
#[derive(Debug, Default)]
pub struct Batch {
    /// The non-empty files that it has finished.
    pub files: u64,
    /// The data that it has verified.
    pub bytes: u64,
    /// All data on the brick.
    pub total_bytes: u64,
    /// The brick has got new marks meanwhile.
    pub found_damage: bool,
    /// The first error that made it skip something.
    pub error: Option<String>,
    /// Where the next batch begins; `None` at the end of the brick.
    pub next: Option<Cursor>,
}

/// Reads one brick from a cursor to its end.
pub struct Reader {
    cursor: Cursor,
    listed: VecDeque<Found>,
    walker: Option<Walker>,
    shortage: Option<Errno>,
}

impl Reader {
    /// A reader that begins at `cursor`.
    pub fn new(cursor: Cursor) -> Reader {
        Reader { cursor, listed: VecDeque::new(), walker: None, shortage: None }
    }

    /// The lack of descriptors or memory, if that is why the last step gave no batch.
    pub fn take_shortage(&mut self) -> Option<Errno> {
        self.shortage.take()
    }

    /// Verifies the next batch, which waits for the disk. `None` if the brick cannot be scrubbed now.
    pub fn step(&mut self, shard: &impl Shard, set: SetId) -> Option<Batch> {
        let ((checksums, brick), start) = (open(shard, set)?, self.cursor);
        let Status { is_on, problem, found_pieces, data_bytes, .. } = checksums.status();
        if !is_on {
            return problem.map(|problem| Batch { error: Some(problem), ..Batch::default() });
        }
        let mut batch = Batch { error: problem, total_bytes: data_bytes, ..Batch::default() };
        let result = self.read(&checksums, &brick, &mut batch);
        if result.is_err_and(is_transient) || !checksums.is_on() || open(shard, set).is_none() {
            // A batch also proves nothing if the brick was closed or lost its ledger meanwhile.
            *self = Reader { shortage: result.err().filter(|error| is_transient(*error)), ..Reader::new(start) };
            return None;
        }
        if let Err(error) = result {
            (batch.error, batch.next) = (Some(format!("cannot list its files: {error}")), None);
        }
        Some(Batch { found_damage: checksums.status().found_pieces != found_pieces, ..batch })
    }

    fn read(&mut self, checksums: &Checksums, brick: &Path, batch: &mut Batch) -> Result<(), Errno> {
        let walker =
            self.walker.get_or_insert_with(|| Walker::new(brick, &[Area::Files, Area::Orphans], self.cursor.gfid));
        let (mut objects, mut walks) = (0, 0);
        while let Some(gfid) = self.listed.front().map(|found| found.gfid).or(walker.position()) {
            let offset = if gfid == self.cursor.gfid { self.cursor.offset } else { 0 };
            self.cursor = Cursor { gfid, offset };
            if objects == BATCH_OBJECTS.get() || walks == BATCH_WALKS || batch.bytes >= BATCH_BYTES {
                batch.next = Some(self.cursor);
                break;
            }
            if self.listed.is_empty() {
                (self.listed, walks) = (walker.step(BATCH_OBJECTS.get())?.into(), walks + 1);
                continue;
            }
            objects += 1;
            match checksums.scrub(&gfid, offset, BATCH_BYTES) {
                Ok(scrubbed) => {
                    batch.bytes += scrubbed.bytes;
                    if let Some(next) = scrubbed.next {
                        self.cursor.offset = next;
                        continue;
                    }
                    batch.files += u64::from(offset > 0 || scrubbed.bytes > 0);
                }
                Err(error) if is_transient(error) => return Err(error),
                Err(error) => {
                    batch.error.get_or_insert_with(|| format!("cannot verify <gfid:{gfid}>: {error}"));
                }
            }
            self.listed.pop_front();
        }
        Ok(())
    }
}

/// Whether an error says only that the process lacks descriptors or memory.
pub fn is_transient(error: Errno) -> bool {
    matches!(error.0, libc::EMFILE | libc::ENFILE | libc::ENOMEM)
}

/// Access to a brick that has all the data of its set, and whose ledger is complete or has failed.
fn open(shard: &impl Shard, set: SetId) -> Option<(Checksums, PathBuf)> {
    let mut state = shard.lock();
    let engine = state.brick(set)?;
    let (store, ledger) = (engine.disk(), engine.disk().checksums().status());
    let is_settled = if ledger.is_on { !ledger.is_rebuilding } else { ledger.problem.is_some() };
    (has_all_data(engine) && is_settled).then(|| (store.checksums().clone(), store.path().to_owned()))
}

/// All damaged ranges of a brick, in order.
pub fn marks(checksums: &Checksums) -> Vec<Mark> {
    let damaged = checksums.damaged().into_iter();
    damaged.map(|(gfid, range)| Mark { gfid, start: range.start, end: range.end }).collect()
}

/// Adds the ledger to the status of a brick that should have one.
pub fn describe(engine: &SetEngine, status: &mut BrickStatus) {
    let checksums = engine.disk().checksums();
    let (ledger, mut marks) = (checksums.status(), marks(checksums));
    let damaged_bytes = marks.iter().map(|mark| mark.end - mark.start).fold(0, u64::saturating_add);
    let is_hashing = ledger.covered_bytes.saturating_add(damaged_bytes) < ledger.data_bytes;
    let unverified = checksums.unverified();
    status.ledger = Some(LedgerStatus {
        building: ledger.is_rebuilding || !ledger.is_on || is_hashing,
        error: ledger.problem,
        data_bytes: ledger.data_bytes,
        checksummed_bytes: ledger.covered_bytes,
        damaged_bytes,
        damaged_ranges: marks.len(),
        repaired_bytes: ledger.repaired_pieces * PIECE_BYTES + engine.coding().holdings().with(|it| it.repaired_bytes),
        unverified_bytes: unverified.iter().map(|(_, range)| range.end - range.start).fold(0, u64::saturating_add),
    });
    marks.truncate(MARKS_SHOWN);
    status.marks = marks;
    let shown = unverified.into_iter().take(MARKS_SHOWN);
    status.unverified = shown.map(|(gfid, range)| Mark { gfid, start: range.start, end: range.end }).collect();
}
