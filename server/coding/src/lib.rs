//! The erasure code and its formats, without I/O. `docs/internals/coding.md` explains the protocol.
//!
//! ```text
//!   file     ├──────── segment 0 ────────┼──────── segment 1 ────────┼─ tail ─┤
//!   segment  ├ row ┼ row ┼ row ┼ ...     ┤       coded rows are holes in the file; its `map` lists them
//!   row      ├ cell 0 ┼ cell 1 ┤ + parity cells
//!   fragment   one brick's cell of each coded row of a segment, behind a `header`
//! ```

pub mod codec;
pub mod header;
pub mod map;
mod rows;

pub use rows::RowSet;

use brickfs_common::coding::Geometry;
use brickfs_common::ids::{Gfid, SetId};
use serde::{Deserialize, Serialize};

/// Identifies one attempt to code a segment. It is random, so the fragments of two attempts never mix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct FragmentId(pub [u8; 16]);

impl FragmentId {
    /// The position in the group of the brick that keeps the cells with this index. The ID rotates the indexes, so that all
    /// bricks have their share of the data cells, which are the ones that get read.
    pub fn position_of(self, geometry: Geometry, index: u8) -> usize {
        (usize::from(u16::from_le_bytes([self.0[0], self.0[1]])) + usize::from(index)) % usize::from(geometry.width())
    }

    /// The inverse of `position_of`.
    pub fn index_at(self, geometry: Geometry, position: usize) -> u8 {
        let width = usize::from(geometry.width());
        ((position + width - self.position_of(geometry, 0)) % width) as u8
    }
}

/// The name of a fragment. It is the same on all bricks of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct FragmentKey {
    /// The set that stores the file.
    pub set: SetId,
    /// The file.
    pub gfid: Gfid,
    /// The number of the segment in the file.
    pub segment: u32,
    /// The attempt.
    pub id: FragmentId,
}
