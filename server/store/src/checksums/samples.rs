//! Combines what several images have of the same pieces. One image may supply a piece's checksum, and another its data.

use super::pieces::{PIECE_BYTES, POISON, Sum, UNKNOWN, length_in, only, sum_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most pieces in a sample: 1 MiB.
pub const SAMPLE_PIECES: u64 = 256;

/// Consecutive pieces of a file as one image has them, unverified. It travels as postcard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub(super) actual_size: u64,
    pub(super) expected_size: Option<u64>,
    /// The stored checksum and the bytes of each piece. An unreadable piece has no bytes.
    pub(super) pieces: Vec<(Sum, Bytes)>,
}

/// What some samples say about their pieces.
pub struct Merged {
    pub(super) size: u64,
    /// The number of each piece below the size, and its right content if that was found.
    pub(super) pieces: Vec<(u64, Option<Bytes>)>,
}

impl Merged {
    /// Where the checksums of two samples disagree, those of the earlier one count.
    pub fn of(samples: &[Sample], pieces: Range<u64>) -> Merged {
        let size = samples.iter().find_map(|it| it.expected_size).or(samples.first().map(|it| it.actual_size));
        let size = size.unwrap_or(u64::MAX);
        let merge = |(index, piece): (usize, u64)| {
            let copies: Vec<_> = samples.iter().filter_map(|sample| sample.pieces.get(index)).collect();
            (piece, choose(&copies, length_in(&only(piece), size) as usize))
        };
        Merged {
            size,
            pieces: (pieces.start..pieces.end.min(size.div_ceil(PIECE_BYTES))).enumerate().map(merge).collect(),
        }
    }

    /// From the first to the last byte whose content was not found.
    pub fn missing(&self) -> Option<Range<u64>> {
        let mut missing = self.pieces.iter().filter(|(_, data)| data.is_none()).map(|(piece, _)| *piece);
        let first = missing.next()?;
        Some(first * PIECE_BYTES..self.size.min((missing.next_back().unwrap_or(first) + 1).saturating_mul(PIECE_BYTES)))
    }

    /// The content, if it is complete.
    pub fn into_data(self) -> Option<Vec<u8>> {
        Some(self.pieces.into_iter().map(|(_, data)| data).collect::<Option<Vec<_>>>()?.concat())
    }
}

fn choose(copies: &[&(Sum, Bytes)], length: usize) -> Option<Bytes> {
    let readable = || copies.iter().filter(|it| it.1.len() >= length).map(|it| (it.0, it.1.slice(..length)));
    if let Some(known) = copies.iter().map(|it| it.0).find(|sum| ![UNKNOWN, POISON].contains(sum)) {
        return readable().map(|(_, data)| data).find(|data| sum_of(data) == known);
    }
    // Once a checksum is lost, data that never had one counts only if a second image agrees.
    let needed = if copies.iter().any(|it| it.0 == POISON) { 2 } else { 1 };
    let mut unchecked = readable().filter(|(sum, _)| *sum == UNKNOWN).map(|(_, data)| data);
    unchecked.find(|data| readable().filter(|(_, other)| other == data).count() >= needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge(copies: &[(Sum, &'static str)]) -> Option<Vec<u8>> {
        let sample = |&(sum, data): &(Sum, &'static str)| Sample {
            actual_size: 4,
            expected_size: None,
            pieces: vec![(sum, data.into())],
        };
        Merged::of(&Vec::from_iter(copies.iter().map(sample)), 0..1).into_data()
    }

    #[test]
    fn a_checksum_of_one_image_verifies_the_data_of_another() {
        let (sum, good) = (sum_of(b"good"), Some(b"good".to_vec()));
        assert_eq!(merge(&[(POISON, "good"), (sum, "evil")]), good);
        assert_eq!(merge(&[(sum, ""), (UNKNOWN, "evil"), (POISON, "good")]), good);
        assert_eq!(merge(&[(sum, "evil"), (sum_of(b"evil"), "evil")]), None);
    }

    #[test]
    fn data_passes_unverified_only_if_it_never_had_a_checksum() {
        assert!(merge(&[(UNKNOWN, ""), (UNKNOWN, "good")]).is_some());
        assert!(merge(&[(POISON, "good"), (UNKNOWN, "good")]).is_some());
        assert_eq!(merge(&[(POISON, "good"), (UNKNOWN, "evil")]), None);
        assert_eq!(merge(&[(POISON, "evil"), (POISON, "evil")]), None);
        assert_eq!(merge(&[]), None);
    }
}
