//! The geometry of striped files: which piece holds a byte, what the pieces are called, and where they belong.
//! `docs/internals/stripes.md` describes the protocol.
//!
//! A striped file has S + 1 pieces. Piece 0, the *head*, is the file itself and holds block 0. Pieces 1 to S, the *parts*,
//! are files without names that take the other blocks in turn and pack them without gaps.
//!
//! ```text
//! S = 3     block   0  1  2  3  4  5  6  7
//!           piece   0  1  2  3  1  2  3  1
//! ```

use crate::attr::{Attr, Kind};
use crate::cluster::map::VolumeMap;
use crate::fop::ObjectRef;
use crate::ids::{Gfid, SetId};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Most replica sets in a stripe group.
pub const COUNT_MAX: u16 = 32;
/// The block size of a volume that was created without one.
pub const BLOCK_BYTES_DEFAULT: u64 = 1 << 20;
/// The block sizes that a volume can have. It must also be a multiple of the smallest.
pub const BLOCK_BYTES: RangeInclusive<u64> = 64 << 10..=64 << 20;
/// The largest file, in bytes: what ext4 with 4 KiB blocks takes.
pub const FILE_BYTES_MAX: u64 = 16 << 40;

/// A mode of `Fop::Fallocate` on a striped volume, which the kernel never sends. It cuts a piece at the start of the range,
/// and fails with EBUSY if the piece goes on beyond the range. It also fails if another client has changed the piece:
/// `CallHeader::fence` must be the piece's current `FopReply::others`.
pub const DISCARD_TAIL: i32 = 1 << 16;
/// As `DISCARD_TAIL`, but it also fails unless the range reads as zeros.
pub const DISCARD_ZERO_TAIL: i32 = 1 << 17;
/// `CallHeader::fence` of an empty write to a striped file. The offset in the answer is the file's fencing token, or 0 before
/// cluster version 7. A change under a lock has the token as its `fence`, and fails with ENOLCK once that is outdated.
pub const FENCE_GET_TOKEN: u64 = 1;
/// The same, but the home first replaces the token. The client has given up a change that may still be on its way.
pub const FENCE_NEW_TOKEN: u64 = 2;
/// Feature of a client: it repeats a truncation during which a set has lost power, so the truncation need not be synced.
pub const FEATURE_UNSYNCED_TRUNCATION: u64 = 256;

/// The byte of a gfid that has the piece's number, and its bits there. The inode number does not depend on it.
const PIECE_AT: usize = 7;
const PIECE_BITS: u8 = 0x3f;

/// The number of a piece: 0 for the head.
pub type Piece = u8;

/// The piece that a gfid names. It has a meaning only in a striped volume.
pub fn piece_of(gfid: Gfid) -> Piece {
    gfid.0[PIECE_AT] & PIECE_BITS
}

/// The gfid of another piece of the same file.
pub fn with_piece(mut gfid: Gfid, piece: Piece) -> Gfid {
    gfid.0[PIECE_AT] = gfid.0[PIECE_AT] & !PIECE_BITS | piece & PIECE_BITS;
    gfid
}

/// What a regular file's attributes say about its stripes. It travels in `Attr::rdev`, for which such a file has no use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Marker {
    /// The file is not striped, or the attributes are those of all its pieces together.
    Whole = 0,
    /// Size, blocks and times are those of one piece, or leave out a part that did not answer.
    Partial = 1,
    /// As `Partial`, and the file is being widened or truncated.
    Resizing = 2,
}

impl Marker {
    /// The marker in these attributes.
    pub fn of(attr: &Attr) -> Marker {
        match (attr.kind, attr.rdev) {
            (Kind::File, 1) => Marker::Partial,
            (Kind::File, 2) => Marker::Resizing,
            _ => Marker::Whole,
        }
    }
}

/// Whether attributes leave out pieces of their file.
pub fn is_partial(attr: &Attr) -> bool {
    Marker::of(attr) != Marker::Whole
}

/// How a volume stripes its files. It is fixed when the volume is created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stripes {
    /// Replica sets in a stripe group, and parts of a file.
    pub count: u16,
    /// The block size.
    pub block_bytes: u64,
}

/// A range of a file that lies within one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The piece that holds it.
    pub piece: Piece,
    /// Its offset in that piece.
    pub local: u64,
    /// Its offset in the file.
    pub offset: u64,
    /// Its length.
    pub length: u64,
}

impl Stripes {
    /// The numbers of a file's parts.
    pub fn parts(self) -> RangeInclusive<Piece> {
        1..=self.count as Piece
    }

    /// The numbers of the head and the parts.
    pub fn pieces(self) -> RangeInclusive<Piece> {
        0..=self.count as Piece
    }

    /// Whether a range lies within the head.
    pub fn is_in_head(self, offset: u64, length: u64) -> bool {
        offset.saturating_add(length) <= self.block_bytes
    }

    /// The piece that holds a byte of the file.
    pub fn piece_at(self, offset: u64) -> Piece {
        (offset / self.block_bytes).checked_sub(1).map_or(0, |block| (block % u64::from(self.count)) as Piece + 1)
    }

    /// How many of the file's first `size` bytes lie in a piece.
    pub fn share(self, piece: Piece, size: u64) -> u64 {
        let Some(index) = piece.checked_sub(1) else { return size.min(self.block_bytes) };
        let (rest, round) = (size.saturating_sub(self.block_bytes), u64::from(self.count) * self.block_bytes);
        let last = (rest % round).saturating_sub(u64::from(index) * self.block_bytes).min(self.block_bytes);
        rest / round * self.block_bytes + last
    }

    /// The offset in the file of a byte of a piece.
    pub fn offset_of(self, piece: Piece, local: u64) -> u64 {
        if piece == 0 {
            return local;
        }
        let block = (local / self.block_bytes).saturating_mul(self.count.into()).saturating_add(piece.into());
        block.saturating_mul(self.block_bytes).saturating_add(local % self.block_bytes)
    }

    /// The least size of a file whose piece has this size.
    pub fn size_by(self, piece: Piece, local_size: u64) -> u64 {
        local_size.checked_sub(1).map_or(0, |last| self.offset_of(piece, last).saturating_add(1))
    }

    /// Splits a range at the block boundaries.
    pub fn split(self, mut offset: u64, length: u64) -> impl Iterator<Item = Extent> {
        let end = offset.saturating_add(length);
        std::iter::from_fn(move || {
            let length = (end - offset).min(self.block_bytes - offset % self.block_bytes);
            let piece = self.piece_at(offset);
            let extent = Extent { piece, local: self.share(piece, offset), offset, length };
            offset += length;
            (length > 0).then_some(extent)
        })
    }

    /// The stripe group of a set.
    pub fn group_of(self, set: SetId) -> u16 {
        set.0 / self.count
    }

    /// The sets of the group that a set belongs to.
    pub fn group_with(self, set: SetId) -> impl Iterator<Item = SetId> {
        let first = self.group_of(set) * self.count;
        (first..first + self.count).map(SetId)
    }

    /// The set that comes `steps` after `set` in its group, counting in a circle.
    fn turn(self, set: SetId, steps: u16) -> SetId {
        SetId(self.group_of(set) * self.count + (set.0 % self.count + steps) % self.count)
    }

    /// A piece of a file, on the set where it belongs. After a move it may be elsewhere until a rebalance has run.
    pub fn piece(self, file: ObjectRef, piece: Piece) -> ObjectRef {
        ObjectRef { gfid: with_piece(file.gfid, piece), home: self.turn(file.home, piece.into()) }
    }

    /// The file that a part belongs to, if the part is on the set where it belongs.
    pub fn file_of(self, part: ObjectRef) -> ObjectRef {
        let steps = self.count - u16::from(piece_of(part.gfid)) % self.count;
        ObjectRef { gfid: with_piece(part.gfid, 0), home: self.turn(part.home, steps) }
    }
}

impl VolumeMap {
    /// Whether a gfid names a part of a striped file.
    pub fn is_part(&self, gfid: Gfid) -> bool {
        self.stripes.is_some() && piece_of(gfid) != 0
    }

    /// Where a part is created or moved to. A group that is being removed takes none.
    pub fn place_of_part(&self, stripes: Stripes, file: ObjectRef, part: Piece) -> ObjectRef {
        let stays = |set: &SetId| self.is_in_use(*set) && !self.is_leaving(*set);
        let other_group = self.sets_in_use().find(stays).filter(|_| !stays(&file.home));
        let home = other_group.map_or(file.home, |first| stripes.turn(first, file.home.0 % stripes.count));
        stripes.piece(ObjectRef { home, ..file }, part)
    }
}

/// Reads a block size such as `65536`, `64K`, `64KiB`, `4M` or `4 MB`. All units are powers of 1,024.
pub fn parse_block_size(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let (digits, unit) = lower.split_at(lower.find(|c: char| !c.is_ascii_digit()).unwrap_or(lower.len()));
    let factor: Option<u64> = match unit.trim_start() {
        "" | "b" => Some(1),
        "k" | "kb" | "kib" => Some(1 << 10),
        "m" | "mb" | "mib" => Some(1 << 20),
        _ => None,
    };
    let bytes = digits.parse::<u64>().ok().zip(factor).and_then(|(number, factor)| number.checked_mul(factor));
    bytes.filter(|bytes| is_block_size(*bytes)).ok_or_else(|| BLOCK_SIZE_RULE.to_owned())
}

/// What `is_block_size` asks for, for messages.
pub const BLOCK_SIZE_RULE: &str = "the block size must be a multiple of 64KiB from 64KiB to 64MiB, such as 4MiB";

/// Whether a volume can have this block size.
pub fn is_block_size(bytes: u64) -> bool {
    BLOCK_BYTES.contains(&bytes) && bytes.is_multiple_of(*BLOCK_BYTES.start())
}

/// The answer to `brickctl volume locate`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Location {
    /// The path in the volume.
    pub path: String,
    /// The object.
    pub gfid: Gfid,
    /// The block size, if the file is striped.
    pub block_bytes: Option<u64>,
    /// The object itself, and then the parts of a striped file.
    pub pieces: Vec<PieceLocation>,
}

/// Where one piece is stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PieceLocation {
    /// Its number.
    pub piece: Piece,
    /// Its replica set; `None` if the piece is missing.
    pub set: Option<SetId>,
    /// Its size in bytes.
    pub bytes: u64,
    /// The file or directory on each brick of the set, as `NODE:/PATH`.
    pub files: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: Stripes = Stripes { count: 3, block_bytes: 4 };

    #[test]
    fn the_pieces_hold_every_byte_once_and_without_gaps() {
        let mut sizes = [0; 4];
        for offset in 0..100 {
            let piece = THREE.piece_at(offset);
            let local = sizes[usize::from(piece)];
            assert_eq!((THREE.share(piece, offset), THREE.offset_of(piece, local)), (local, offset));
            sizes[usize::from(piece)] += 1;
            let size = THREE.pieces().map(|piece| THREE.size_by(piece, sizes[usize::from(piece)])).max();
            assert_eq!(size, Some(offset + 1));
            assert!(THREE.pieces().all(|piece| THREE.share(piece, offset + 1) == sizes[usize::from(piece)]));
        }
    }

    #[test]
    fn a_range_is_split_at_block_boundaries() {
        let split: Vec<_> = THREE.split(3, 15).map(|it| (it.piece, it.local, it.offset, it.length)).collect();
        assert_eq!(split, [(0, 3, 3, 1), (1, 0, 4, 4), (2, 0, 8, 4), (3, 0, 12, 4), (1, 4, 16, 2)]);
        assert_eq!((THREE.split(9, 0).count(), THREE.split(u64::MAX - 1, 9).count()), (0, 1));
    }

    #[test]
    fn the_parts_take_one_set_of_the_group_each_and_lead_back_to_their_file() {
        let file = ObjectRef { gfid: with_piece(Gfid([0xff; 16]), 0), home: SetId(4) };
        let parts: Vec<ObjectRef> = THREE.parts().map(|part| THREE.piece(file, part)).collect();
        assert_eq!(parts.iter().map(|part| part.home.0).collect::<Vec<_>>(), [5, 3, 4]);
        assert_eq!(parts[1].gfid.hex(), "ffffffffffffffc2ffffffffffffffff", "bricks store this");
        assert!(parts.iter().all(|part| THREE.file_of(*part) == file));
    }

    #[test]
    fn block_sizes_are_read_as_people_type_them() {
        for text in ["65536", "64k", "64KB", " 64 KiB "] {
            assert_eq!(parse_block_size(text), Ok(65_536), "{text}");
        }
        assert_eq!(parse_block_size("64M"), Ok(64 << 20));
        for text in ["", "0", "32K", "128M", "100K", "1.5M", "-1M", "1G", "M", "99999999999999999999M"] {
            assert!(parse_block_size(text).is_err(), "{text}");
        }
    }
}
