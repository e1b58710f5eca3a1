//! Copies the sealed image of a snapshot to another brick. The receiver asks, and any holder of the image can answer.
//!
//! ```text
//! Start ─▶ each object by gfid, a file with a description of its data ─▶ the names of each directory ─▶ End
//! ```
//!
//! The receiver takes the described data from files that it has already, which shares their blocks, and asks for the rest.
//!
//! | module | job |
//! |---|---|
//! | `export` | answers a `Query` |
//! | `sharing` | finds the blocks that two images share, without reading them |
//! | `import` | applies the answer |
//!
//! These types travel as postcard, so the order of their variants and fields is the format.

pub mod export;
pub mod import;
pub(crate) mod sharing;

use crate::checksums::Sum;
use crate::limit::Limit;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::Key;
use bytes::Bytes;
use ring::digest::SHA256;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::Range;

/// The data under one digest.
const CELL_BYTES: Limit<usize> = Limit { real: 64 << 10, small: 4 << 10 };

/// The ledger's checksums are too short to prove that data is equal.
type Digest = [u8; 32];

fn digest_of(data: &[u8]) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(ring::digest::digest(&SHA256, data).as_ref());
    digest
}

/// How far a transfer has come. It means the same on all images of a set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Position {
    /// Before everything.
    #[default]
    Start,
    /// After this object.
    Objects(Option<Gfid>),
    /// At this offset of a file.
    Data(Gfid, u64),
    /// After the names of this directory.
    Directories(Option<Gfid>),
    /// After this name.
    Names(Gfid, Vec<u8>),
    /// After everything.
    End,
}

impl Position {
    /// The estimated share of the work before it.
    pub fn progress(&self) -> f64 {
        let share = |gfid: &Gfid| u128::from_be_bytes(gfid.0) as f64 / u128::MAX as f64;
        match self {
            Position::Start | Position::Objects(None) => 0.0,
            Position::Objects(Some(gfid)) | Position::Data(gfid, _) => 0.8 * share(gfid),
            Position::Directories(None) => 0.8,
            Position::Directories(Some(gfid)) | Position::Names(gfid, _) => 0.8 + 0.2 * share(gfid),
            Position::End => 1.0,
        }
    }
}

/// What the receiver still needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cursor {
    /// Data before the position. The position does not move until all of it has been sent.
    wanted: VecDeque<(Gfid, Range<u64>)>,
    position: Position,
}

/// Asks for the next `Batch`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    cursor: Cursor,
    /// The number of another image that both bricks have.
    pub base: Option<u64>,
    /// No holder has the next item intact. Without this, damage ends the batch, and gives EIO if it comes first.
    pub accepts_damage: bool,
}

/// The answer to a `Query`.
#[derive(Serialize, Deserialize)]
pub struct Batch {
    items: Vec<Item>,
    next: Cursor,
}

#[derive(Serialize, Deserialize)]
enum Item {
    /// An object or a name, as `read_key` encodes it.
    State(Key, Bytes),
    /// The state of an object again. It restores the times and capabilities that its data or its names have changed.
    Closing(Gfid, Bytes),
    /// A range that is the same as in the base, with the digest of its stored checksums.
    Unchanged(Gfid, Range<u64>, Option<u128>),
    /// A range of verified data, with a digest for each `CELL_BYTES`.
    Digests(Gfid, Range<u64>, Vec<Digest>),
    /// Verified data at an offset.
    Data(Gfid, u64, Bytes),
    /// Damaged pieces: the offset, the right checksum if it is known, and the bytes if they are readable.
    Damaged(Gfid, Vec<(u64, Option<Sum>, Bytes)>),
    /// A name whose metadata is unreadable.
    DamagedName(Gfid, Vec<u8>),
    /// A range that fallocate(2) has reserved in the image of a subvolume.
    Reserved(Gfid, Range<u64>),
    /// The file in which other images list such ranges.
    Reservations(Bytes),
}
