//! The header of a fragment, which says what the fragment holds and how to verify it.
//!
//! ```text
//!   0        8         9                              128                        end - 8
//!   ├ magic ─┼ version ┼ key, geometry, index, rows ──┼ hashes ──────┼ zeros ────┼ checksum ┤ cells, in row order
//! ```
//!
//! The size depends only on the geometry, so a brick can write cells before it knows the header.

use crate::{FragmentKey, RowSet};
use brickfs_common::coding::Geometry;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// The size of a stored header is a multiple of this. The first block is enough for `stored_bytes_of`.
pub const BLOCK_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"BFSFRAGM";
const VERSION: u8 = 1;
/// The fields before the hashes take at most 89 bytes.
const HASHES_AT: usize = 128;
const HASH_BYTES: usize = size_of::<u64>();

/// Describes one fragment. The headers on the bricks of a group differ only in `index`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The name of the fragment.
    pub key: FragmentKey,
    /// The code.
    pub geometry: Geometry,
    /// Which cell of each row the fragment has. The data cells come first, and then the parity cells.
    pub index: u8,
    /// The rows of which it has a cell.
    pub rows: RowSet,
    /// The xxh3 of all cells of those rows, row after row. With them, a reader can also verify the cells that it decodes.
    pub hashes: Vec<u64>,
}

/// Why a header is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadHeader {
    /// The bytes are not those that were stored.
    #[error("the header of the fragment is damaged")]
    Damaged,
    /// Another release has written it.
    #[error("the fragment has format version {0}, and this release reads version {VERSION}")]
    Version(u8),
    /// The index, the rows or the number of hashes do not fit the geometry.
    #[error("the header of the fragment does not fit its geometry")]
    Inconsistent,
}

/// The fields before the hashes, which are stored with postcard.
type Fields = (FragmentKey, Geometry, u8, RowSet);

/// The size of a stored header, and so the offset of the first cell.
pub fn stored_bytes(geometry: Geometry) -> usize {
    let hashes = usize::from(geometry.segment_rows()) * usize::from(geometry.width());
    (HASHES_AT + hashes * HASH_BYTES + HASH_BYTES).next_multiple_of(BLOCK_BYTES)
}

/// The size of the stored header that begins with these bytes. Only `Header::decode` verifies them.
pub fn stored_bytes_of(start: &[u8]) -> Result<usize, BadHeader> {
    fields_of(start).map(|(_, geometry, ..)| stored_bytes(geometry))
}

fn fields_of(stored: &[u8]) -> Result<Fields, BadHeader> {
    match stored.get(..HASHES_AT).and_then(|start| start.strip_prefix(MAGIC)) {
        Some([VERSION, fields @ ..]) => postcard::from_bytes(fields).map_err(|_| BadHeader::Damaged),
        Some([version, ..]) => Err(BadHeader::Version(*version)),
        _ => Err(BadHeader::Damaged),
    }
}

impl Header {
    /// The stored form. A header can come from the network, so this validates it.
    pub fn encode(&self) -> Result<Vec<u8>, BadHeader> {
        self.validate()?;
        let fields: Fields = (self.key, self.geometry, self.index, self.rows);
        let mut stored = [&MAGIC[..], &[VERSION], &postcard::to_vec(&fields).expect("a vector grows")].concat();
        stored.resize(HASHES_AT, 0);
        stored.extend(self.hashes.iter().flat_map(|hash| hash.to_le_bytes()));
        stored.resize(stored_bytes(self.geometry) - HASH_BYTES, 0);
        stored.extend(xxh3_64(&stored).to_le_bytes());
        Ok(stored)
    }

    /// Reads exactly one stored header.
    pub fn decode(stored: &[u8]) -> Result<Header, BadHeader> {
        let (key, geometry, index, rows) = fields_of(stored)?;
        let (body, checksum) = stored.split_last_chunk().ok_or(BadHeader::Damaged)?;
        if stored.len() != stored_bytes(geometry) || xxh3_64(body) != u64::from_le_bytes(*checksum) {
            return Err(BadHeader::Damaged);
        }
        let hashes = body[HASHES_AT..].as_chunks().0.iter().map(|hash| u64::from_le_bytes(*hash));
        let hashes = hashes.take(rows.len() * usize::from(geometry.width())).collect();
        let header = Header { key, geometry, index, rows, hashes };
        header.validate().map(|()| header)
    }

    fn validate(&self) -> Result<(), BadHeader> {
        let is_valid = self.index < self.geometry.width()
            && self.rows.iter().last().is_some_and(|last| last < self.geometry.segment_rows())
            && self.hashes.len() == self.rows.len() * usize::from(self.geometry.width());
        if is_valid { Ok(()) } else { Err(BadHeader::Inconsistent) }
    }

    /// The hashes of all cells of some consecutive rows. `None` unless the fragment has each of these rows.
    pub fn hashes_of(&self, rows: Range<u16>) -> Option<&[u64]> {
        let (first, width) = (self.rows.rank(rows.start), usize::from(self.geometry.width()));
        let hashes = self.hashes.get(first * width..(first + rows.len()) * width)?;
        rows.into_iter().all(|row| self.rows.contains(row)).then_some(hashes)
    }

    /// Whether these bytes are the fragment's cell with this rank.
    pub fn matches(&self, rank: usize, cell: &[u8]) -> bool {
        self.hashes.get(rank * usize::from(self.geometry.width()) + usize::from(self.index)) == Some(&xxh3_64(cell))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FragmentId;
    use brickfs_common::ids::{Gfid, SetId};

    fn header() -> Header {
        Header {
            key: FragmentKey { set: SetId(3), gfid: Gfid([0xaa; 16]), segment: 300, id: FragmentId([0xbb; 16]) },
            geometry: Geometry::new(2, 1).unwrap(),
            index: 2,
            rows: RowSet::from_iter([1, 8]),
            hashes: (1..=6).collect(),
        }
    }

    #[test]
    fn a_header_keeps_its_golden_bytes() {
        let mut golden = [
            &b"BFSFRAGM\x01\x03"[..],
            &[0xaa; 16],
            b"\xac\x02",
            &[0xbb; 16],
            b"\x02\x01\x80\x80\x04\x80\x02\x02\x02\x01",
        ]
        .concat();
        golden.resize(128, 0);
        golden.extend((1..=6).flat_map(|hash| [hash, 0, 0, 0, 0, 0, 0, 0]));
        golden.resize(8184, 0);
        golden.extend(0x6b1a_7681_acf3_737f_u64.to_le_bytes());
        assert!(header().encode().unwrap() == golden);
        assert_eq!(Header::decode(&golden), Ok(header()));
    }

    #[test]
    fn the_size_depends_only_on_the_geometry() {
        let key = FragmentKey { set: SetId(u16::MAX), segment: u32::MAX, ..header().key };
        for (code, size) in [("2+1", 8192), ("4+2", 16384), ("16+4", 45056)] {
            let geometry = Geometry::parse(code).unwrap();
            for rows in [1, 256] {
                let hashes = vec![u64::MAX; usize::from(rows) * usize::from(geometry.width())];
                let header = Header { key, geometry, index: 0, rows: (256 - rows..256).collect(), hashes };
                let stored = header.encode().unwrap();
                assert_eq!((stored.len(), stored_bytes_of(&stored[..BLOCK_BYTES])), (size, Ok(size)));
                assert_eq!(Header::decode(&stored), Ok(header));
            }
        }
    }

    #[test]
    fn any_damage_is_noticed() {
        let mut stored = header().encode().unwrap();
        for at in 0..stored.len() {
            stored[at] ^= 1 << (at % 8);
            assert!(Header::decode(&stored).is_err(), "byte {at}");
            stored[at] ^= 1 << (at % 8);
            assert_eq!(Header::decode(&stored[..at]), Err(BadHeader::Damaged), "{at} bytes");
        }
        stored[8] = 2;
        assert_eq!(Header::decode(&stored), Err(BadHeader::Version(2)));
    }

    #[test]
    fn a_header_that_does_not_fit_its_geometry_is_neither_stored_nor_read() {
        let short = Header { geometry: header().geometry.with_sizes(64, 9).unwrap(), ..header() };
        for wrong in [
            Header { index: 3, ..header() },
            Header { hashes: vec![0; 5], ..header() },
            Header { rows: RowSet::default(), hashes: Vec::new(), ..header() },
            Header { rows: RowSet::from_iter([1, 9]), ..short.clone() },
        ] {
            assert_eq!(wrong.encode(), Err(BadHeader::Inconsistent), "{wrong:?}");
        }
        // These are the index, and the bitmap's byte for rows 8 to 15.
        for (at, value) in [(48, 3), (50, 2)] {
            let mut stored = short.encode().unwrap();
            stored.truncate(BLOCK_BYTES - HASH_BYTES);
            stored[at] = value;
            stored.extend(xxh3_64(&stored).to_le_bytes());
            assert_eq!(Header::decode(&stored), Err(BadHeader::Inconsistent), "byte {at}");
        }
    }
}
