//! The shape of a volume's erasure code: how many bricks hold data and parity, and which bricks those are.

use crate::cluster::map::{MemberMap, SetMap, VolumeMap};
use crate::ids::SetId;
use crate::volume_spec::REPLICA_MAX;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Most data bricks in a group. A row then has 1 MiB, which one effect can carry.
pub const DATA_MAX: u8 = 16;
/// Most rows in a segment.
pub const SEGMENT_ROWS_MAX: u16 = 256;
/// The size of a cell, unless a test has chosen a smaller one.
const CELL_BYTES: u32 = 64 << 10;

/// How file data is divided. A *row* has one *cell* for each data brick, and gets one more for each parity brick. The rows of
/// a *segment* are coded together, and each brick keeps its cells of them in one *fragment*.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct Geometry {
    data: u8,
    parity: u8,
    cell_bytes: u32,
    segment_rows: u16,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Unchecked {
    data: u8,
    parity: u8,
    cell_bytes: u32,
    segment_rows: u16,
}

impl TryFrom<Unchecked> for Geometry {
    type Error = &'static str;

    fn try_from(it: Unchecked) -> Result<Geometry, Self::Error> {
        let geometry = Geometry::new(it.data, it.parity).and_then(|new| new.with_sizes(it.cell_bytes, it.segment_rows));
        geometry.ok_or("the geometry of the erasure code is impossible")
    }
}

/// The smallest replica count that divides a group into sets which survive the loss of `parity` bricks.
fn replicas_for(data: u8, parity: u8) -> Option<u16> {
    let width = u16::from(data) + u16::from(parity);
    (u16::from(parity) + 1..=REPLICA_MAX).find(|replicas| width.is_multiple_of(*replicas))
}

impl Geometry {
    /// A code with so many data and parity bricks. `None` unless they can form replica sets that survive as many losses.
    pub fn new(data: u8, parity: u8) -> Option<Geometry> {
        let is_valid = parity > 0 && parity < data && data <= DATA_MAX && replicas_for(data, parity).is_some();
        is_valid.then_some(Geometry { data, parity, cell_bytes: CELL_BYTES, segment_rows: SEGMENT_ROWS_MAX })
    }

    /// Reads the form `4+2`.
    pub fn parse(text: &str) -> Option<Geometry> {
        let (data, parity) = text.split_once('+')?;
        Geometry::new(data.parse().ok()?, parity.parse().ok()?).filter(|geometry| geometry.to_string() == text)
    }

    /// The same code with smaller cells and segments, with which tests need less data.
    pub fn with_sizes(self, cell_bytes: u32, segment_rows: u16) -> Option<Geometry> {
        let is_valid = cell_bytes.is_power_of_two()
            && (64..=CELL_BYTES).contains(&cell_bytes)
            && (1..=SEGMENT_ROWS_MAX).contains(&segment_rows);
        is_valid.then_some(Geometry { cell_bytes, segment_rows, ..self })
    }

    /// The number of data cells in a row. Any so many cells restore it.
    pub fn data(self) -> u8 {
        self.data
    }

    /// The number of parity cells in a row.
    pub fn parity(self) -> u8 {
        self.parity
    }

    /// The number of bricks in a group.
    pub fn width(self) -> u8 {
        self.data + self.parity
    }

    /// The replica count of the sets that form a group.
    pub fn replicas(self) -> u16 {
        replicas_for(self.data, self.parity).expect("the constructor has checked it")
    }

    /// The number of consecutive sets that form a group.
    pub fn sets_per_group(self) -> u16 {
        u16::from(self.width()) / self.replicas()
    }

    /// The size of a cell.
    pub fn cell_bytes(self) -> usize {
        self.cell_bytes as usize
    }

    /// The file data in a row.
    pub fn row_bytes(self) -> u64 {
        u64::from(self.cell_bytes) * u64::from(self.data)
    }

    /// The number of rows in a segment.
    pub fn segment_rows(self) -> u16 {
        self.segment_rows
    }

    /// The file data in a segment.
    pub fn segment_bytes(self) -> u64 {
        self.row_bytes() * u64::from(self.segment_rows)
    }

    /// The bricks that keep the fragments of a set's files, in the order of their positions. `None` if the map has no such group.
    pub fn group(self, map: &VolumeMap, set: SetId) -> Option<Vec<(&SetMap, &MemberMap)>> {
        let count = usize::from(self.sets_per_group());
        let sets = map.sets.chunks(count).nth(usize::from(set.0) / count)?;
        let is_whole = sets.len() == count && sets.iter().all(|set| set.members.len() == usize::from(self.replicas()));
        is_whole.then(|| sets.iter().flat_map(|set| set.members.iter().map(move |member| (set, member))).collect())
    }
}

impl fmt::Display for Geometry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// The settings of a volume that has, or may still have, coded data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Coding {
    /// The code. It never changes.
    pub geometry: Geometry,
    /// While this is false, coded data is turned back into replicated data.
    pub is_on: bool,
    /// A segment is coded once it has not changed for this long.
    pub idle_ms: u64,
}

impl Coding {
    /// The default of `idle_ms`.
    pub const IDLE_MS: u64 = 60_000;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_needs_replica_sets_that_survive_as_many_losses() {
        let replicas = |text| Geometry::parse(text).map(Geometry::replicas);
        assert_eq!(["2+1", "4+1", "4+2", "8+2", "9+3", "16+4"].map(replicas), [3, 5, 3, 5, 4, 5].map(Some));
        for refused in ["8+3", "8+4", "2+2", "1+1", "4+0", "18+2", "255+255", "4++2", "04+2", "4", ""] {
            assert_eq!(replicas(refused), None, "{refused}");
        }
    }
}
