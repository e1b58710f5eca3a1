//! The row map of a file: which of its rows are coded, and in which fragments.
//!
//! The map is stored in *pages*, each of which is one extended attribute of the file. It is therefore replicated, healed and
//! deleted together with the file. A mapped row is read from its fragments, whatever the file itself has there.

use crate::{FragmentId, RowSet};
use brickfs_common::coding::Geometry;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The name of a page is this, followed by its number in decimal.
const XATTR_PREFIX: &str = "trusted.brickfs.rows.";
/// A full page has about 2.5 KiB, which XFS keeps in its journal like any small attribute.
const PAGE_SEGMENTS: u32 = 48;
/// Later segments stay replicated. Linux lists only 64 KiB of attribute names, and the pages may take less than half of that.
pub const SEGMENTS_MAX: u32 = 1024 * PAGE_SEGMENTS;
const PAGE_VERSION: u8 = 1;

/// The coded part of one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// Its fragments.
    pub id: FragmentId,
    /// The rows that are read from them. They may have further rows, which are out of date.
    pub rows: RowSet,
}

/// A page does not match its checksum, or contradicts the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("page {0} of the row map is damaged")]
pub struct DamagedPage(pub u32);

/// The name of the attribute with a page.
pub fn xattr_name(page: u32) -> String {
    format!("{XATTR_PREFIX}{page}")
}

/// The most that the pages up to this segment's add to the list of a file's attribute names.
pub fn names_bytes(last_segment: u32) -> usize {
    (last_segment / PAGE_SEGMENTS + 1) as usize * (XATTR_PREFIX.len() + "1023\0".len())
}

/// The page that an attribute holds, if it is one of a row map.
pub fn page_in(name: &[u8]) -> Option<u32> {
    str::from_utf8(name.strip_prefix(XATTR_PREFIX.as_bytes())?).ok()?.parse().ok()
}

type Page = (u8, Geometry, Vec<(u32, Segment)>);

/// The numbers of the segments that a page describes.
pub fn segments_of(page: u32) -> Range<u32> {
    page.saturating_mul(PAGE_SEGMENTS)..page.saturating_add(1).saturating_mul(PAGE_SEGMENTS)
}

fn decode(page: u32, value: &[u8]) -> Option<Page> {
    let (body, sum) = value.split_last_chunk()?;
    let is_intact =
        xxh3_64_with_seed(body, page.into()) == u64::from_le_bytes(*sum) && body.first() == Some(&PAGE_VERSION);
    postcard::from_bytes(body).ok().filter(|_| is_intact)
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowMap {
    geometry: Geometry,
    /// No entry is empty.
    segments: BTreeMap<u32, Segment>,
    row_count: u64,
}

impl RowMap {
    /// A map without coded rows.
    pub fn new(geometry: Geometry) -> RowMap {
        RowMap { geometry, segments: BTreeMap::new(), row_count: 0 }
    }

    /// The map that consists of one stored page.
    pub fn of_page(page: u32, value: &[u8]) -> Result<RowMap, DamagedPage> {
        let mut map = RowMap::new(decode(page, value).ok_or(DamagedPage(page))?.1);
        map.set_page(page, Some(value)).map(|()| map)
    }

    /// Replaces a page by a stored one, or with `None` removes it.
    pub fn set_page(&mut self, page: u32, value: Option<&[u8]>) -> Result<(), DamagedPage> {
        let segments = match value.map(|value| decode(page, value)) {
            Some(Some((_, geometry, segments))) if geometry == self.geometry => segments,
            Some(_) => return Err(DamagedPage(page)),
            None => Vec::new(),
        };
        for (_, old) in self.segments.extract_if(segments_of(page), |_, _| true) {
            self.row_count -= old.rows.len() as u64;
        }
        self.row_count += segments.iter().map(|(_, new)| new.rows.len() as u64).sum::<u64>();
        self.segments.extend(segments);
        Ok(())
    }

    /// The number and the value of the page that would give a segment this state. An empty page has no value.
    pub fn page_with(&self, number: u32, segment: Segment) -> (u32, Option<Vec<u8>>) {
        let page = number / PAGE_SEGMENTS;
        let mut segments: BTreeMap<u32, Segment> =
            self.segments.range(segments_of(page)).map(|(n, it)| (*n, *it)).collect();
        segments.insert(number, segment);
        let content: Page =
            (PAGE_VERSION, self.geometry, segments.into_iter().filter(|(_, it)| !it.rows.is_empty()).collect());
        let mut value = postcard::to_vec(&content).expect("a vector grows");
        value.extend(xxh3_64_with_seed(&value, page.into()).to_le_bytes());
        (page, (!content.2.is_empty()).then_some(value))
    }

    /// The file's code.
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// The coded part of a segment, if it has one.
    pub fn segment(&self, number: u32) -> Option<Segment> {
        self.segments.get(&number).copied()
    }

    /// The number of segments that have coded rows.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// The number of the last such segment.
    pub fn last_segment(&self) -> Option<u32> {
        self.segments.last_key_value().map(|(number, _)| *number)
    }

    /// The size of all coded rows.
    pub fn coded_bytes(&self) -> u64 {
        self.row_count * self.geometry.row_bytes()
    }

    /// The segments with coded rows that overlap a range of the file, each with only those rows.
    pub fn within(&self, bytes: Range<u64>) -> impl Iterator<Item = (u32, Segment)> {
        let geometry = self.geometry;
        let first = u32::try_from(bytes.start / geometry.segment_bytes()).unwrap_or(u32::MAX);
        let (end, later) = (bytes.end, self.segments.range(first..));
        let overlapping = later.take_while(move |(number, _)| u64::from(**number) * geometry.segment_bytes() < end);
        overlapping
            .map(move |(number, it)| {
                (*number, Segment { rows: it.rows.intersection(touched(geometry, *number, &bytes)), ..*it })
            })
            .filter(|(_, it)| !it.rows.is_empty())
    }

    /// The runs of coded rows that overlap a range, as ranges of the file. A run ends with its segment at the latest.
    pub fn ranges(&self, bytes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let geometry = self.geometry;
        self.within(bytes).flat_map(move |(number, segment)| {
            segment.rows.runs(geometry.segment_rows()).into_iter().map(move |run| bytes_of(geometry, number, run))
        })
    }

    /// Whether a range of the file overlaps a coded row.
    pub fn overlaps(&self, bytes: Range<u64>) -> bool {
        self.within(bytes).next().is_some()
    }
}

/// Where some rows of a segment are in their file.
pub fn bytes_of(geometry: Geometry, segment: u32, rows: Range<u16>) -> Range<u64> {
    let at = |row: u16| u64::from(segment) * geometry.segment_bytes() + u64::from(row) * geometry.row_bytes();
    at(rows.start)..at(rows.end)
}

/// The rows of a segment that overlap a range of the file.
pub fn touched(geometry: Geometry, segment: u32, bytes: &Range<u64>) -> RowSet {
    let whole = bytes_of(geometry, segment, 0..geometry.segment_rows());
    let (start, end) = (bytes.start.max(whole.start), bytes.end.min(whole.end));
    if start >= end {
        return RowSet::default();
    }
    let row_bytes = geometry.row_bytes();
    (((start - whole.start) / row_bytes) as u16..(end - whole.start).div_ceil(row_bytes) as u16).collect()
}

/// The rows of a segment that lie wholly in a range of the file.
pub fn covered(geometry: Geometry, segment: u32, bytes: &Range<u64>) -> RowSet {
    let row_bytes = geometry.row_bytes();
    touched(geometry, segment, &(bytes.start.next_multiple_of(row_bytes)..bytes.end / row_bytes * row_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: u64 = 256 << 10;

    fn with(mut map: RowMap, number: u32, rows: Range<u16>) -> RowMap {
        let (page, value) = map.page_with(number, Segment { id: FragmentId([7; 16]), rows: rows.collect() });
        map.set_page(page, value.as_deref()).unwrap();
        map
    }

    fn empty() -> RowMap {
        RowMap::new(Geometry::new(4, 2).unwrap())
    }

    #[test]
    fn a_change_of_one_segment_keeps_the_others() {
        let map = with(with(with(empty(), 0, 250..256), 1, 0..2), 100, 5..6);
        let far = (100 * 256 + 5) * ROW;
        assert_eq!(
            Vec::from_iter(map.ranges(0..u64::MAX)),
            [250 * ROW..256 * ROW, 256 * ROW..258 * ROW, far..far + ROW]
        );
        assert_eq!(
            Vec::from_iter(map.ranges(256 * ROW - 1..256 * ROW + 1)),
            [255 * ROW..256 * ROW, 256 * ROW..257 * ROW]
        );
        assert!(
            !map.overlaps(258 * ROW..far) && !map.overlaps(far + 1..far + 1) && map.overlaps(far + ROW - 1..u64::MAX)
        );
        let map = with(map, 0, 0..0);
        assert_eq!((map.coded_bytes(), map.segment(0), map.segment_count()), (3 * ROW, None, 2));
    }

    #[test]
    fn a_page_keeps_its_golden_bytes_and_any_damage_is_noticed() {
        let (page, value) = empty().page_with(49, Segment { id: FragmentId([7; 16]), rows: (0..9).collect() });
        let value = value.unwrap();
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        let (head, id, rows) = ("01040280800480020131", "07".repeat(16), format!("ff01{}", "00".repeat(30)));
        assert_eq!(xattr_name(page), "trusted.brickfs.rows.1");
        assert_eq!(hex, format!("{head}{id}{rows}00bb40376b44f462"));
        assert_eq!(RowMap::of_page(page, &value), Ok(with(empty(), 49, 0..9)));
        assert_eq!(RowMap::of_page(page + 1, &value), Err(DamagedPage(page + 1)));
        for at in 0..value.len() {
            let mut damaged = value.clone();
            damaged[at] ^= 1;
            assert!(RowMap::of_page(page, &damaged).is_err() && RowMap::of_page(page, &value[..at]).is_err());
        }
    }
}
