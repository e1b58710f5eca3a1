//! The log of the checksums that have changed since the last checkpoint. After a crash it tells a written piece from a
//! rotten one, because only the former matches a logged checksum.
//!
//! A record precedes its change, and a replica's sync makes both durable. So a kill loses no record, and a power loss only
//! those of unsynced changes. Each checkpoint begins a new *segment*, and deletes the earlier ones when it ends.
//! The newest synced records may be only in the attributes of their segment (`crate::tail`).

use super::candidates::Candidates;
use super::directory::{Directory, SEAL_BYTES};
use super::pieces::Sum;
use crate::fs::File;
use crate::limit::Limit;
use crate::tail::{self, Tail};
use brickfs_common::errno::Errno;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

const PREFIX: &str = "recent-";
/// A segment takes no more records than this, apart from the carried ones. A quarter of it asks for a checkpoint.
const SEGMENT_BYTES_MAX: u64 = 32 << 20;
/// Repeated crashes can leave more than this, which is then not read.
const READ_BYTES_MAX: u64 = 4 * SEGMENT_BYTES_MAX;
/// A segment grows by zeros, so that most records are on the disk without a commit of the file system's journal.
const GROWTH_BYTES: Limit<u64> = Limit { real: 64 << 10, small: 4 << 10 };

/// What a change does to the checksums of a file.
#[derive(Serialize, Deserialize)]
pub enum Item<'a> {
    /// The pieces from this one on get these checksums.
    Sums(u64, Cow<'a, [Sum]>),
    Zeros(Range<u64>),
    /// The pieces may have any content.
    Unknown(Range<u64>),
    /// The file gets this size.
    Size(u64),
}

impl Item<'_> {
    pub fn single(piece: u64, sum: Sum) -> Item<'static> {
        Item::Sums(piece, vec![sum].into())
    }
}

/// A file's gfid and one change of it.
pub type Record<'a> = ([u8; 16], Vec<Item<'a>>);

pub fn name_of(number: u64) -> String {
    format!("{PREFIX}{number}")
}

/// The numbers of the segments among the names in a ledger.
pub fn numbers_in(names: &[String]) -> BTreeSet<u64> {
    names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect()
}

/// The bytes of some records in any segment.
pub fn encode<'a>(dir: &Directory, records: impl Iterator<Item = Record<'a>>) -> Result<Vec<u8>, Errno> {
    Ok(records.map(|record| dir.encode(PREFIX, &record)).collect::<Result<Vec<_>, _>>()?.concat())
}

#[derive(Default)]
struct Segment {
    number: u64,
    /// It is created with the first record.
    file: Option<Arc<File>>,
    tail: Arc<Tail>,
    length: u64,
    /// The length of the records that it has taken over from earlier segments.
    carried: u64,
    /// A change has no record in it.
    has_gap: bool,
}

/// The log of one ledger.
pub struct Recent {
    dir: Directory,
    current: Segment,
    /// The segment before it, until a checkpoint has ended.
    previous: Option<Segment>,
    /// The segments of earlier processes.
    inherited: BTreeSet<u64>,
}

impl Recent {
    /// `names` are those in the ledger. Segments before `first` are obsolete.
    pub fn new(dir: Directory, names: &[String], first: u64) -> Recent {
        let inherited = numbers_in(names);
        let number = inherited.last().map_or(first, |last| first.max(last + 1));
        Recent { dir, current: Segment { number, ..Segment::default() }, previous: None, inherited }
    }

    /// Adds the inherited records from the segment `first` on. Returns whether all segments could be read.
    pub fn read_into(&self, first: u64, candidates: &mut Candidates) -> bool {
        let mut total = 0;
        for number in self.inherited.range(first..) {
            let read = || tail::read_with_tail(&self.dir.open(&name_of(*number), OFlags::RDONLY).ok()?).ok();
            let Some(bytes) = (total < READ_BYTES_MAX).then(read).flatten() else { return false };
            let mut rest = &bytes[..];
            while let Some(body) = self.dir.unseal(PREFIX, rest) {
                let Ok(record) = postcard::from_bytes(body) else { return false };
                candidates.add(&record);
                rest = &rest[SEAL_BYTES + body.len()..];
            }
            total += bytes.len() as u64;
        }
        true
    }

    /// Logs a change. Check `has_gap` afterwards.
    pub fn append(&mut self, record: &Record<'_>) {
        self.current.has_gap |= self.new_bytes() >= SEGMENT_BYTES_MAX
            || self.dir.encode(PREFIX, record).and_then(|bytes| self.write(bytes)).is_err();
    }

    fn write(&mut self, mut bytes: Vec<u8>) -> Result<(), Errno> {
        let Segment { number, file, tail, length, .. } = &mut self.current;
        let file = match file {
            Some(file) => file,
            None => file.insert(self.dir.open(&name_of(*number), OFlags::WRONLY | OFlags::CREATE)?.into()),
        };
        let end = *length + bytes.len() as u64;
        if end > length.next_multiple_of(GROWTH_BYTES.get()) {
            bytes.resize((end.next_multiple_of(GROWTH_BYTES.get()) - *length) as usize, 0);
        }
        file.write_all_at(&bytes, *length)?;
        tail.note_append(*number, *length, &bytes[..(end - *length) as usize]);
        *length = end;
        Ok(())
    }

    fn new_bytes(&self) -> u64 {
        self.current.length - self.current.carried
    }

    pub fn needs_checkpoint(&self) -> bool {
        self.new_bytes() >= SEGMENT_BYTES_MAX / 4
    }

    /// Records that data has changed before the log began.
    pub fn note_gap(&mut self) {
        self.current.has_gap = true;
    }

    /// Whether a change that no checkpoint covers has no record.
    pub fn has_gap(&self) -> bool {
        self.previous.iter().chain([&self.current]).any(|segment| segment.has_gap)
    }

    /// The files that a sync has to include. Each holds its own tail.
    pub fn files(&self) -> Vec<(Arc<File>, Arc<Tail>)> {
        self.previous.iter().chain([&self.current]).filter_map(|it| Some((it.file.clone()?, it.tail.clone()))).collect()
    }

    /// Begins a segment with the candidates that are still needed. After a failed checkpoint, that has been done already.
    pub fn begin_checkpoint(&mut self, candidates: &Candidates) {
        let is_unused = self.current.file.is_none() && !self.current.has_gap && self.inherited.is_empty();
        if self.previous.is_some() || (is_unused && candidates.is_empty()) {
            return;
        }
        let next = Segment { number: self.current.number + 1, ..Segment::default() };
        self.previous = Some(std::mem::replace(&mut self.current, next));
        if !candidates.is_empty() {
            self.current.has_gap = encode(&self.dir, candidates.records()).and_then(|it| self.write(it)).is_err();
            self.current.carried = self.current.length;
        }
    }

    /// The file that has to be synced before the checkpoint ends.
    pub fn with_carried(&self) -> Option<Arc<File>> {
        self.current.file.clone().filter(|_| self.current.carried > 0)
    }

    /// Deletes the earlier segments, and returns the number of the remaining one.
    pub fn end_checkpoint(&mut self) -> u64 {
        let previous = self.previous.take().filter(|segment| segment.file.is_some()).map(|segment| segment.number);
        for number in std::mem::take(&mut self.inherited).into_iter().chain(previous) {
            // The header says that a segment which stays is obsolete.
            self.dir.remove(&name_of(number)).ok();
        }
        self.current.number
    }
}
