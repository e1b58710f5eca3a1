//! The shape of a volume's erasure code: how many bricks hold data and parity, and which bricks those are.

use crate::cluster::map::{MemberMap, SetMap, VolumeMap};
use crate::ids::SetId;
use crate::scrub::damage::Mark;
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

    /// The code with so many bricks in a group, of which so many are parity. Without that number, it is the code whose data
    /// bricks are a power of two. The error names the nearest codes that are possible.
    pub fn of_group(width: u16, parity: Option<u16>) -> Result<Geometry, String> {
        let mut all =
            Vec::from_iter((1..=DATA_MAX).flat_map(|data| (1..data).filter_map(move |it| Geometry::new(data, it))));
        let fits = |it: &&Geometry| parity.map_or(it.data.is_power_of_two(), |parity| u16::from(it.parity) == parity);
        if let Some(found) = all.iter().filter(|it| u16::from(it.width()) == width).find(fits) {
            return Ok(*found);
        }
        let distance = |it: &Geometry| {
            let lacks = parity.map_or(0, |parity| u32::from(parity.abs_diff(it.parity.into())));
            (u32::from(width.abs_diff(it.width().into())) + lacks, lacks, it.width())
        };
        all.sort_by_key(distance);
        let [first, second, third] =
            [0, 1, 2].map(|at| format!("'disperse {} redundancy {}'", all[at].width(), all[at].parity));
        let given = parity.map_or(" without a redundancy".to_owned(), |parity| format!(" with redundancy {parity}"));
        Err(format!("disperse {width}{given} is not possible: the nearest shapes are {first}, {second} and {third}"))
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

    /// The file data that fits where a set has room for so much plain data.
    pub fn capacity(self, plain_bytes: u64) -> u64 {
        let coded = u128::from(plain_bytes) * u128::from(self.data) / u128::from(self.sets_per_group());
        coded.try_into().unwrap_or(u64::MAX)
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

/// What a brick reports about erasure coding.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrickCoding {
    /// Its file system has no room for row maps in its extended attributes.
    pub has_small_xattrs: bool,
    /// It may have fragments from before it was opened.
    pub has_coded: bool,
    /// The cells in its fragments, once it has counted them.
    pub fragment_bytes: Option<u64>,
    /// The cells that its unfinished scrub has verified.
    pub scrubbing_bytes: u64,
    /// The plain data that it has yet to code, if it is a primary.
    pub waiting_bytes: u64,
    /// It has found that fragments are missing or damaged, and has not restored them all.
    pub is_incomplete: bool,
    /// The number of its fragments that cannot be restored although all bricks of the group answer.
    pub lost_count: usize,
    /// The segments of the first of those, each with the set of its file.
    pub lost: Vec<(SetId, Mark)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_impossible_group_is_refused_with_the_nearest_shapes() {
        let shape = |width, parity| Geometry::of_group(width, parity).map(|it| it.to_string());
        assert_eq!([shape(6, Some(2)), shape(6, None), shape(3, None)], ["4+2", "4+2", "2+1"].map(|it| Ok(it.into())));
        let refusal = shape(11, Some(3)).unwrap_err();
        assert!(refusal.contains("shapes are 'disperse 10 redundancy 3', 'disperse 12 redundancy 3'"), "{refusal}");
        assert!(shape(7, None).is_err() && shape(0, Some(0)).is_err() && shape(u16::MAX, Some(u16::MAX)).is_err());
    }

    #[test]
    fn a_code_needs_replica_sets_that_survive_as_many_losses() {
        let replicas = |text| Geometry::parse(text).map(Geometry::replicas);
        assert_eq!(["2+1", "4+1", "4+2", "8+2", "9+3", "16+4"].map(replicas), [3, 5, 3, 5, 4, 5].map(Some));
        for refused in ["8+3", "8+4", "2+2", "1+1", "4+0", "18+2", "255+255", "4++2", "04+2", "4", ""] {
            assert_eq!(replicas(refused), None, "{refused}");
        }
    }
}
