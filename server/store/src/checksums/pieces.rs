//! Pieces, their checksums, and sets of piece numbers.

use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64;

/// The bytes that one checksum covers. It is the usual page size, so verification reads no extra data from the disk.
pub const PIECE_BYTES: u64 = 4096;
/// The same, as an index.
pub const PIECE: usize = PIECE_BYTES as usize;
/// The numbers of all pieces that a file can have.
pub const ALL: Range<u64> = 0..u64::MAX.div_ceil(PIECE_BYTES);

/// The checksum of a piece.
pub type Sum = [u8; 4];
/// The checksum of zeros, and so of a hole.
pub const ZEROS: Sum = [0; 4];
/// Stands for a checksum that has to be computed again.
pub const UNKNOWN: Sum = [1, 0, 0, 0];
/// Matches no data: the piece is damaged, and its right checksum is not known.
pub const POISON: Sum = [2, 0, 0, 0];

/// The checksum of up to one piece of data, padded with zeros.
pub fn sum_of(data: &[u8]) -> Sum {
    static OF_ZEROS: LazyLock<u64> = LazyLock::new(|| xxh3_64(&[0; PIECE]));
    if data.len() < PIECE {
        return sum_at(0, data);
    }
    match ((xxh3_64(data) ^ *OF_ZEROS) as u32).to_le_bytes() {
        UNKNOWN | POISON => [3, 0, 0, 0],
        sum => sum,
    }
}

/// The checksum of a piece that has `data` at `offset`, and zeros around it.
pub fn sum_at(offset: usize, data: &[u8]) -> Sum {
    let mut piece = [0; PIECE];
    piece[offset..offset + data.len()].copy_from_slice(data);
    sum_of(&piece)
}

/// The checksums of data that begins with a piece.
pub fn sums_of(data: &[u8]) -> Vec<Sum> {
    data.chunks(PIECE).map(sum_of).collect()
}

/// The pieces that a range of bytes touches.
pub fn pieces_of(bytes: &Range<u64>) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES) }
}

/// The bytes of some pieces.
pub fn bytes_of(pieces: &Range<u64>) -> Range<u64> {
    pieces.start.saturating_mul(PIECE_BYTES)..pieces.end.saturating_mul(PIECE_BYTES)
}

/// How many bytes of some pieces a file of `size` has.
pub fn length_in(pieces: &Range<u64>, size: u64) -> u64 {
    let bytes = bytes_of(pieces);
    bytes.end.min(size).saturating_sub(bytes.start)
}

/// The range of a single piece.
pub fn only(piece: u64) -> Range<u64> {
    piece..piece + 1
}

/// A set of numbers, as ascending ranges with gaps between them.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ranges(Vec<Range<u64>>);

impl Ranges {
    pub fn all(&self) -> &[Range<u64>] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The parts of the set that lie in a range.
    pub fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let rest = &self.0[self.0.partition_point(|own| own.end <= range.start)..];
        rest.iter().map(move |own| own.start.max(range.start)..own.end.min(range.end)).take_while(|it| !it.is_empty())
    }

    pub fn contains(&self, number: u64) -> bool {
        self.covers(only(number))
    }

    pub fn covers(&self, range: Range<u64>) -> bool {
        self.within(range.clone()).next() == Some(range)
    }

    pub fn insert(&mut self, new: Range<u64>) {
        if !new.is_empty() {
            let first = self.0.partition_point(|own| own.end < new.start);
            let end = self.0.partition_point(|own| own.start <= new.end);
            let merged = self.0[first..end].iter().fold(new, |all, own| all.start.min(own.start)..all.end.max(own.end));
            self.0.splice(first..end, Some(merged));
        }
    }

    pub fn remove(&mut self, old: Range<u64>) {
        let first = self.0.partition_point(|own| own.end <= old.start);
        let end = self.0.partition_point(|own| own.start < old.end);
        if first < end && !old.is_empty() {
            let rests = [self.0[first].start..old.start, old.end..self.0[end - 1].end];
            self.0.splice(first..end, rests.into_iter().filter(|rest| !rest.is_empty()));
        }
    }

    /// Adds any number of ranges at once.
    pub fn insert_all(&mut self, new: impl IntoIterator<Item = Range<u64>>) {
        self.0.extend(new);
        self.0.sort_unstable_by_key(|range| range.start);
        self.0.dedup_by(|next, last| (next.start <= last.end).then(|| last.end = last.end.max(next.end)).is_some());
    }

    /// Fills the smallest gaps until at most so many ranges are left, and returns those gaps.
    pub fn coarsen(&mut self, most: usize) -> Vec<Range<u64>> {
        let mut gaps = Vec::from_iter(self.0.windows(2).map(|it| it[0].end..it[1].start));
        gaps.sort_by_key(|gap| gap.end - gap.start);
        gaps.truncate(self.0.len().saturating_sub(most));
        self.insert_all(gaps.clone());
        gaps
    }
}
