//! Finds the ranges of a file that are equal in two sealed images of a brick, without reading its data.

use crate::checksums::objects;
use crate::files::DataFile as _;
use crate::format::DOT_DIR;
use crate::fs::File;
use crate::posix::copies::transfer::sharing;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::snapshot::queries::{BLOCK_BYTES, Shared};
use rustix::fs::OFlags;
use std::ops::Range;
use std::path::Path;

/// An answer ends after this many pages of extents, or with the page that reaches this many ranges.
const PAGES_MAX: usize = 32;
const RANGES_MAX: usize = 512;

fn open(image: &Path, gfid: &Gfid) -> Result<File, Errno> {
    objects::open(&File::open(image.join(DOT_DIR))?, gfid, OFlags::RDONLY)?.ok_or(Errno::ESTALE)
}

/// Examines a bounded part of a file from an offset on. This waits for the disk.
pub fn find(image: &Path, base: &Path, gfid: &Gfid, offset: u64) -> Result<Shared, Errno> {
    let (new, old) = (open(image, gfid)?, open(base, gfid)?);
    let (size, old_size) = (new.size()?, old.size()?);
    let (mut ranges, mut end) = (Vec::<Range<u64>>::new(), offset);
    for _ in 0..PAGES_MAX {
        let Some(page) = sharing::examine([&new, &old], end..size.min(old_size)) else {
            end = u64::MAX;
            break;
        };
        end = page.end;
        for range in page.ranges {
            match ranges.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => ranges.push(range),
            }
        }
        if ranges.len() >= RANGES_MAX {
            break;
        }
    }
    // The mirror compares whole blocks. The borders of this answer and the end of both files are no changes.
    for range in &mut ranges {
        if range.start != offset {
            range.start = range.start.next_multiple_of(BLOCK_BYTES);
        }
        if range.end != end && range.end != size.max(old_size) {
            range.end -= range.end % BLOCK_BYTES;
        }
    }
    ranges.retain(|range| !range.is_empty());
    Ok(Shared { ranges, end })
}
