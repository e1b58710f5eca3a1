//! Finds the ranges in which two files use the same blocks. Sealed images do not change, so those ranges are equal.

use crate::fs::File;
use crate::posix::extents::{EXTENTS_MAX, Extent, FIEMAP_EXTENT_SHARED, extents};
use std::collections::VecDeque;
use std::ops::Range;

const FIEMAP_EXTENT_LAST: u32 = 1;

/// What is known of a file up to an offset.
#[derive(Default)]
pub struct Sharing {
    /// In ascending order.
    pub ranges: VecDeque<Range<u64>>,
    pub end: u64,
}

/// Examines the start of a range. `None` if the range is empty or the file system cannot tell.
pub fn examine(files: [&File; 2], range: Range<u64>) -> Option<Sharing> {
    if range.is_empty() {
        return None;
    }
    let [one, other] = files.map(|file| extents(file, range.clone()).ok().flatten());
    Some(intersect([&one?, &other?], range.clone())).filter(|sharing| sharing.end > range.start)
}

fn intersect(lists: [&[Extent]; 2], range: Range<u64>) -> Sharing {
    let end_of = |extent: &Extent| extent.offset + extent.length;
    let end = lists.iter().filter_map(|list| list.get(EXTENTS_MAX - 1)).map(end_of).fold(range.end, u64::min);
    // With any other flag, as for compressed or inline data, an address does not identify the bytes.
    let is_plain = |extent: &&Extent| extent.flags & !FIEMAP_EXTENT_LAST == FIEMAP_EXTENT_SHARED;
    let shift = |extent: &Extent| extent.physical.wrapping_sub(extent.offset);
    let mut ranges: VecDeque<Range<u64>> = VecDeque::new();
    for one in lists[0].iter().filter(is_plain) {
        for other in lists[1].iter().filter(is_plain).filter(|other| shift(other) == shift(one)) {
            let both = one.offset.max(other.offset).max(range.start)..end_of(one).min(end_of(other)).min(end);
            match ranges.back_mut() {
                _ if both.is_empty() => {}
                Some(last) if last.end == both.start => last.end = both.end,
                _ => ranges.push_back(both),
            }
        }
    }
    Sharing { ranges, end }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(range: Range<u64>, physical: u64, flags: u32) -> Extent {
        let mut extent = Extent::default();
        (extent.offset, extent.length) = (range.start, range.end - range.start);
        (extent.physical, extent.flags) = (physical, flags | FIEMAP_EXTENT_SHARED);
        extent
    }

    #[test]
    fn only_uncompressed_blocks_at_the_same_offset_count() {
        let (moved, compressed) = (extent(2..4, 100, 0), extent(8..10, 200, 8));
        let old = [extent(0..8, 100, 0), compressed];
        let new = [extent(0..2, 100, 0), moved, extent(4..6, 104, 0), extent(6..8, 106, 0), compressed];
        assert_eq!(intersect([&old, &new], 1..10).ranges, [1..2, 4..8]);
    }
}
