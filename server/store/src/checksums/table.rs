//! A *table*: the rows of the gfids with a common prefix. It is one file, which is read and replaced as a whole.
//!
//! The 16,384 *top tables* have prefixes of 14 bits. A table that grows too large is split into 16 *parts*, which are tables
//! with four more bits, and then holds only their totals. A part without files is never read, whatever the disk has.

use super::directory::Directory;
use super::intents::REGION_PIECES;
use super::pieces::{ALL, PIECE_BYTES, Ranges, Sum, length_in};
use crate::limit::Limit;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// The ledger's subdirectory for all tables but the top ones. It is never listed.
pub const PARTS_DIR: &str = "parts";
const TOP_BITS: u8 = 14;
const PART_BITS: u8 = 4;
const PARTS: usize = 1 << PART_BITS;
/// A table is split if it exceeds both. The 64 pieces of a striped file have nearly the same gfid, and so stay together.
const SPLIT_BYTES: Limit<u64> = Limit { real: 16 << 10, small: 64 };
const SPLIT_ROWS: Limit<u64> = Limit { real: 64, small: 4 };
/// A row without its lists: on the disk, and in memory with the overhead of the map and the allocator.
const STORED_ROW_BYTES: u64 = 26;
const ROW_BYTES: u64 = 240;
/// More ranges without checksums are merged in one row.
const UNKNOWN_RANGES_MAX: usize = 1024;

/// What the ledger knows of one file. `sums` maintains `head`, `tail` and `pages`.
#[derive(Default, Serialize, Deserialize)]
pub struct Row {
    pub size: u64,
    /// The pieces without checksums. If they reach to the end of `ALL`, the size is unknown too.
    pub unknown: Ranges,
    /// Those of them whose stored checksums are still candidates. The table stores these after its rows.
    #[serde(skip)]
    pub doubted: Ranges,
    /// The checksums of the first pieces.
    pub head: Vec<Sum>,
    /// The checksum of a partial last piece. After a crash, its page may have that of a later append.
    pub tail: Sum,
    /// The pages that hold the checksums of later pieces. All others stand for zeros.
    pub pages: Ranges,
    /// The size at the last checkpoint. A change below it needs an intent.
    #[serde(skip)]
    pub stored_size: u64,
}

impl Row {
    pub fn knows_size(&self) -> bool {
        !self.unknown.contains(ALL.end - 1)
    }

    /// Whether its write intents name regions instead of the whole file.
    pub fn is_large(&self) -> bool {
        self.size > REGION_PIECES.get() * PIECE_BYTES
    }

    /// Drops the checksums of some pieces.
    pub fn forget(&mut self, pieces: Range<u64>) {
        self.doubted.remove(pieces.clone());
        self.unknown.insert(pieces);
        self.limit_unknown();
    }

    /// Turns the checksums of some pieces into candidates.
    pub fn doubt(&mut self, pieces: Range<u64>) {
        let mut start = pieces.start;
        for unknown in self.unknown.within(pieces.clone()).chain(Some(pieces.end..pieces.end)) {
            self.doubted.insert(start..unknown.start);
            start = unknown.end;
        }
        self.unknown.insert(pieces);
    }

    /// Records that some pieces have checksums.
    pub fn trust(&mut self, pieces: Range<u64>) {
        self.doubted.remove(pieces.clone());
        self.unknown.remove(pieces);
    }

    pub fn limit_unknown(&mut self) {
        if self.unknown.all().len() > UNKNOWN_RANGES_MAX {
            let mut gaps = self.unknown.coarsen(UNKNOWN_RANGES_MAX - UNKNOWN_RANGES_MAX / 16);
            gaps.retain(|gap| self.doubted.contains(gap.start - 1) || self.doubted.contains(gap.end));
            self.doubted.insert_all(gaps);
        }
    }
}

/// Sums over rows.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Totals {
    pub files: u64,
    pub large_files: u64,
    pub bytes: u64,
    pub unknown_bytes: u64,
    list_bytes: u64,
}

impl Totals {
    pub fn of(row: &Row) -> Totals {
        let lists = size_of_val(&row.head[..]) + size_of_val(row.pages.all()) + size_of_val(row.unknown.all());
        let unknown_bytes = row.unknown.all().iter().map(|pieces| length_in(pieces, row.size)).sum();
        Totals {
            files: 1,
            large_files: row.is_large().into(),
            bytes: row.size,
            unknown_bytes,
            list_bytes: lists as u64,
        }
    }

    pub fn sum(all: impl IntoIterator<Item = Totals>) -> Totals {
        all.into_iter().fold(Totals::default(), |sum, next| sum.combine(next, u64::saturating_add))
    }

    fn combine(self, other: Totals, by: fn(u64, u64) -> u64) -> Totals {
        Totals {
            files: by(self.files, other.files),
            large_files: by(self.large_files, other.large_files),
            bytes: by(self.bytes, other.bytes),
            unknown_bytes: by(self.unknown_bytes, other.unknown_bytes),
            list_bytes: by(self.list_bytes, other.list_bytes),
        }
    }
}

/// The prefix of a table's gfids. Shorter ones sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableId {
    bits: u8,
    prefix: u128,
}

impl TableId {
    fn of(gfid: &Gfid, bits: u8) -> TableId {
        TableId { bits, prefix: u128::from_be_bytes(gfid.0) >> (128 - bits) }
    }

    pub fn top(number: u16) -> TableId {
        TableId { bits: TOP_BITS, prefix: number.into() }
    }

    pub fn top_of(gfid: &Gfid) -> TableId {
        TableId::of(gfid, TOP_BITS)
    }

    pub fn parse_top(name: &str) -> Option<TableId> {
        let number = u16::from_str_radix(name.strip_suffix(".rows")?, 16).ok()?;
        Some(TableId::top(number)).filter(|id| number >> TOP_BITS == 0 && id.name() == name)
    }

    /// The number of the top table that includes this one.
    pub fn top_number(self) -> u16 {
        (self.prefix >> (self.bits - TOP_BITS)) as u16
    }

    pub fn parent(self) -> Option<TableId> {
        (self.bits > TOP_BITS).then(|| TableId { bits: self.bits - PART_BITS, prefix: self.prefix >> PART_BITS })
    }

    pub fn part_of(self, gfid: &Gfid) -> TableId {
        TableId::of(gfid, self.bits + PART_BITS)
    }

    pub fn parts(self) -> impl DoubleEndedIterator<Item = TableId> {
        (0..PARTS as u128)
            .map(move |it| TableId { bits: self.bits + PART_BITS, prefix: (self.prefix << PART_BITS) | it })
    }

    fn index(self) -> usize {
        self.prefix as usize % PARTS
    }

    pub fn is_as_deep_as(self, other: TableId) -> bool {
        self.bits == other.bits
    }

    pub fn first(self) -> Gfid {
        Gfid((self.prefix << (128 - self.bits)).to_be_bytes())
    }

    pub fn gfids(self) -> RangeInclusive<[u8; 16]> {
        self.first().0..=(u128::from_be_bytes(self.first().0) | (u128::MAX >> self.bits)).to_be_bytes()
    }

    /// The directory of its file.
    pub fn dir(self) -> &'static str {
        if self.bits == TOP_BITS { "." } else { PARTS_DIR }
    }

    /// The path of its file. A part has one more digit than its parent.
    pub fn name(self) -> String {
        let name = format!("{:0digits$x}.rows", self.prefix, digits = usize::from(self.bits.div_ceil(4)));
        if self.bits == TOP_BITS { name } else { format!("{PARTS_DIR}/{name}") }
    }

    /// What seals the table once it is split.
    fn split_place(self) -> String {
        format!("{}/split", self.name())
    }
}

/// See the file's header.
#[derive(Default)]
pub struct Table {
    /// Empty once it is split.
    rows: BTreeMap<[u8; 16], Row>,
    parts: Option<Box<[Totals; PARTS]>>,
    totals: Totals,
}

impl Table {
    fn with_rows(mut rows: BTreeMap<[u8; 16], Row>) -> Table {
        rows.values_mut().for_each(|row| row.stored_size = row.size);
        Table { totals: Totals::sum(rows.values().map(Totals::of)), rows, parts: None }
    }

    pub fn decode(dir: &Directory, id: TableId, bytes: &[u8]) -> Option<Table> {
        let with_doubts = |(mut rows, doubted): (BTreeMap<[u8; 16], Row>, Vec<Ranges>)| {
            rows.values_mut().zip(doubted).for_each(|(row, doubted)| row.doubted = doubted);
            Table::with_rows(rows)
        };
        dir.decode_pair(&id.name(), bytes).map(with_doubts).or_else(|| {
            let parts: Box<[Totals; PARTS]> = dir.decode(&id.split_place(), bytes)?;
            Some(Table { totals: Totals::sum(*parts), rows: BTreeMap::new(), parts: Some(parts) })
        })
    }

    /// Its file for a checkpoint. An empty table has none, and is no longer split.
    pub fn snapshot(&mut self, dir: &Directory, id: TableId) -> Result<Option<Vec<u8>>, Errno> {
        self.rows.values_mut().for_each(|row| row.stored_size = row.size);
        self.parts.take_if(|_| self.totals.files == 0);
        self.encode(dir, id)
    }

    pub fn encode(&self, dir: &Directory, id: TableId) -> Result<Option<Vec<u8>>, Errno> {
        match &self.parts {
            Some(parts) => dir.encode(&id.split_place(), parts).map(Some),
            None if self.rows.values().any(|row| !row.doubted.is_empty()) => {
                let doubted = Vec::from_iter(self.rows.values().map(|row| &row.doubted));
                dir.encode(&id.name(), &(&self.rows, doubted)).map(Some)
            }
            None => (!self.rows.is_empty()).then(|| dir.encode(&id.name(), &self.rows)).transpose(),
        }
    }

    pub fn rows(&self) -> &BTreeMap<[u8; 16], Row> {
        &self.rows
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub fn memory(&self) -> u64 {
        match &self.parts {
            Some(parts) => ROW_BYTES + size_of_val(&**parts) as u64,
            None => (1 + self.totals.files) * ROW_BYTES + self.totals.list_bytes,
        }
    }

    /// Changes a row, or a new empty one.
    pub fn update(&mut self, gfid: &Gfid, change: impl FnOnce(&mut Row)) {
        let before = self.rows.get(&gfid.0).map(Totals::of).unwrap_or_default();
        let row = self.rows.entry(gfid.0).or_default();
        change(row);
        self.totals = Totals::sum([self.totals.combine(before, u64::saturating_sub), Totals::of(row)]);
    }

    pub fn remove(&mut self, gfid: &Gfid) -> Option<Row> {
        self.rows.remove(&gfid.0).inspect(|row| self.totals = self.totals.combine(Totals::of(row), u64::saturating_sub))
    }

    pub fn is_split(&self) -> bool {
        self.parts.is_some()
    }

    pub fn is_too_large(&self) -> bool {
        let Totals { files, list_bytes, .. } = self.totals;
        !self.is_split() && files > SPLIT_ROWS.get() && files * STORED_ROW_BYTES + list_bytes > SPLIT_BYTES.get()
    }

    /// Moves its rows into parts, and returns those that have any. Call it only before `snapshot`.
    pub fn split(&mut self, id: TableId) -> Vec<(TableId, Table)> {
        let parts = id.parts().rev().map(|part| (part, Table::with_rows(self.rows.split_off(&part.first().0))));
        let parts: Vec<_> = parts.filter(|(_, table)| table.totals.files > 0).collect();
        parts.iter().for_each(|(part, table)| self.set_part(*part, table.totals));
        parts
    }

    pub fn part(&self, part: TableId) -> Totals {
        self.parts.as_ref().map(|parts| parts[part.index()]).unwrap_or_default()
    }

    pub fn set_part(&mut self, part: TableId, totals: Totals) {
        let parts = self.parts.get_or_insert_default();
        parts[part.index()] = totals;
        self.totals = Totals::sum(**parts);
    }
}
