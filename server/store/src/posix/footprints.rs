//! Measures the *footprint* of a file: the blocks below its size that hold data, or that fallocate(2) has reserved.
//! A coded row counts as data, and counts once even while the file also has a plain copy of it.
//!
//! `st_blocks` is no substitute. It includes what the file system allocates ahead, its extent tree, and both versions of a
//! block that is being copied on write. On ZFS it shrinks with compression.
//!
//! A file is mapped once, in steps. After that, each edit measures only its own range, and a write to a file without
//! holes measures nothing.

use super::extents::{EXTENTS_MAX, FIEMAP_EXTENT_UNWRITTEN, extents, may_have_reserved, reserved};
use super::{Disk, errno};
use crate::feed::Edit;
use crate::files::DataFile as _;
use crate::fs::{self, File};
use crate::limit::Limit;
use crate::usage::Footprint;
use brickfs_coding::map::{RowMap, bytes_of, segments_of};
use brickfs_common::errno::Errno;
use brickfs_common::quota::BLOCK_BYTES;
use rustix::fs::{Advice, SeekFrom};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

/// Most data that one step examines on a file system without FIEMAP.
const SOUGHT_BYTES_MAX: Limit<u64> = Limit { real: 4 << 20, small: 2 * BLOCK_BYTES };
/// Most runs of coded rows that one step adds up.
const CODED_RUNS_MAX: Limit<usize> = Limit { real: 256, small: 2 };

fn rounded_size(file: &File) -> Result<u64, Errno> {
    Ok(file.size()?.next_multiple_of(BLOCK_BYTES))
}

fn next_data(file: &File, offset: u64) -> Result<u64, Errno> {
    match Disk::Other.seek(file, SeekFrom::Data(offset)) {
        Err(Errno::ENXIO) => Ok(u64::MAX),
        found => found,
    }
}

/// The ranges at the start of `range` that count whatever `SEEK_DATA` says, and where the examined part ends.
fn allocated(file: &File, range: Range<u64>, drops_cache: bool) -> Result<(Vec<Range<u64>>, u64), Errno> {
    let Some(mut found) = extents(file, range.clone())? else {
        let stat = fs::fstat(file).map_err(errno)?;
        if stat.st_blocks.saturating_mul(512) >= stat.st_size {
            return Ok((Vec::from([range.clone()]), range.end));
        }
        let end = next_data(file, range.start)?.saturating_add(SOUGHT_BYTES_MAX.get()).min(range.end);
        return reserved(file, range.start..end).map(|it| (it.ranges, it.end));
    };
    let end = found.get(EXTENTS_MAX - 1).map_or(range.end, |last| last.offset + last.length);
    let is_unwritten = |flags: u32| flags & FIEMAP_EXTENT_UNWRITTEN != 0;
    if found.iter().any(|it| is_unwritten(it.flags)) && !may_have_reserved(file)? {
        // `SEEK_DATA` would take the zeros that a read has cached there for data.
        for it in found.iter().filter(|it| drops_cache && is_unwritten(it.flags)) {
            let length = NonZeroU64::new(it.length);
            file.as_linux().and_then(|fd| rustix::fs::fadvise(fd, it.offset, length, Advice::DontNeed)).ok();
        }
        found.retain(|it| !is_unwritten(it.flags));
    }
    Ok((found.iter().map(|it| it.offset..it.offset + it.length).collect(), end))
}

/// The footprint of a bounded part at the start of a range of whole blocks, and the end of that part.
fn measure_part(file: &File, map: Option<&RowMap>, range: Range<u64>, drops_cache: bool) -> Result<(u64, u64), Errno> {
    let mut plain = range.clone();
    for coded in map.iter().flat_map(|map| map.ranges(range.clone())).take(CODED_RUNS_MAX.get()) {
        let start = coded.start - coded.start % BLOCK_BYTES;
        if start > plain.start {
            plain.end = start;
            break;
        }
        plain.start = coded.end.next_multiple_of(BLOCK_BYTES).min(range.end);
    }
    match plain.start - range.start {
        0 => measure_plain_part(file, plain, drops_cache),
        coded => Ok((coded, plain.start)),
    }
}

/// The same for a range without coded rows.
fn measure_plain_part(file: &File, range: Range<u64>, drops_cache: bool) -> Result<(u64, u64), Errno> {
    let (known, end) = allocated(file, range.clone(), drops_cache)?;
    let end = end.clamp(range.start + 1, range.end).next_multiple_of(BLOCK_BYTES);
    let (mut at, mut bytes, mut data) = (range.start, 0, 0);
    let mut add = |at: u64, run: Range<u64>| {
        let run_end = run.end.next_multiple_of(BLOCK_BYTES).clamp(at, end);
        bytes += run_end.saturating_sub(at.max(run.start - run.start % BLOCK_BYTES));
        run_end
    };
    for next in known.into_iter().chain(Some(end..end)) {
        // FIEMAP does not show all data that is on its way to the disk.
        let gap_end = next.start.min(end);
        while at.max(data) < gap_end {
            data = next_data(file, at)?;
            if data < gap_end {
                at = add(at, data..Disk::Other.data_end(file, data..gap_end)?.max(data + 1));
            }
        }
        at = add(at, next);
    }
    Ok((bytes, end))
}

/// The footprint of a range of whole blocks within a file.
pub(super) fn measure(file: &File, map: Option<&RowMap>, mut range: Range<u64>) -> Result<u64, Errno> {
    let mut sum = 0;
    while !range.is_empty() {
        let (bytes, end) = measure_part(file, map, range.clone(), false)?;
        (sum, range.start) = (sum + bytes, end);
    }
    Ok(sum)
}

/// Maps the next part of a file. With `drops_cache` it may wait for writeback.
pub(super) fn advance(
    file: &File,
    map: Option<&RowMap>,
    known: Footprint,
    drops_cache: bool,
) -> Result<Footprint, Errno> {
    let size = rounded_size(file)?;
    let (bytes, end) =
        if known.mapped_to < size { measure_part(file, map, known.mapped_to..size, drops_cache)? } else { (0, size) };
    Ok(Footprint { bytes: known.bytes + bytes, mapped_to: if end < size { end } else { u64::MAX } })
}

/// The bytes of a file that an edit affects, apart from those between its old end and their start.
pub(super) enum Affected {
    /// All of them hold data if the edit succeeds.
    Written(Range<u64>),
    Other(Range<u64>),
    /// Those between the old size and this one.
    Resized(u64),
}

impl From<Edit<'_>> for Affected {
    fn from(edit: Edit<'_>) -> Affected {
        match edit {
            Edit::Write(offset, []) => Affected::Other(offset..offset),
            Edit::Write(offset, data) => Affected::Written(offset..offset.saturating_add(data.len() as u64)),
            Edit::Allocate(_, offset, length) => Affected::Other(offset..offset.saturating_add(length)),
            Edit::Resize(size) => Affected::Resized(size),
        }
    }
}

/// The footprint of a file that is being changed. The store shares it with the open file, under the shard's lock.
#[derive(Clone)]
pub(super) struct Tally {
    footprint: Arc<Mutex<Footprint>>,
    /// The file system fills holes in multiples of this.
    unit: u64,
    /// The file's coded rows. Unlike the footprint, they are not shared.
    map: Option<Arc<RowMap>>,
}

/// What `Tally` has found before an edit.
struct Before {
    range: Range<u64>,
    /// The footprint without that range.
    rest: Footprint,
    /// The new size, if the edit fills the whole range.
    filled_size: Option<u64>,
}

impl Tally {
    pub fn new(footprint: Footprint, block_bytes: u64) -> Tally {
        let unit = block_bytes.max(1).next_multiple_of(BLOCK_BYTES);
        Tally { footprint: Arc::new(Mutex::new(footprint)), unit, map: None }
    }

    /// The tally for edits that are made while the file has this row map.
    pub fn with_map(self, map: Option<Arc<RowMap>>) -> Tally {
        Tally { map, ..self }
    }

    /// The footprint of the unchanged file, once one page of its row map has been replaced to give `new`.
    pub fn after_page(&self, file: &File, page: u32, new: Option<&RowMap>) -> Result<Footprint, Errno> {
        let (old, known) = (self.map.as_deref(), self.get());
        let rows = |map: Option<&RowMap>, number| Some(map?.segment(number)?.rows);
        let changed = Vec::from_iter(segments_of(page).filter(|number| rows(old, *number) != rows(new, *number)));
        let (Some(first), Some(last), Some(map)) = (changed.first(), changed.last(), new.or(old)) else {
            return Ok(known);
        };
        let whole = |number: u32| bytes_of(map.geometry(), number, 0..map.geometry().segment_rows());
        let start = whole(*first).start / BLOCK_BYTES * BLOCK_BYTES;
        let end = whole(*last).end.next_multiple_of(BLOCK_BYTES).min(known.mapped_to).min(rounded_size(file)?);
        let bytes = (known.bytes + measure(file, new, start..end)?).saturating_sub(measure(file, old, start..end)?);
        Ok(Footprint { bytes, ..known })
    }

    pub fn get(&self) -> Footprint {
        *self.footprint.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set(&self, footprint: Footprint) {
        *self.footprint.lock().unwrap_or_else(PoisonError::into_inner) = footprint;
    }

    /// Runs an edit. If its range cannot be measured, the file has to be mapped again.
    pub fn around<T, E>(&self, file: &File, affected: Affected, edit: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let before = self.before(file, affected);
        let result = edit();
        let after = before.and_then(|Before { range, rest, filled_size }| {
            let bytes = match filled_size.filter(|_| result.is_ok()) {
                Some(size) => range.end.min(size).saturating_sub(range.start),
                None => measure(file, self.map.as_deref(), range.start..range.end.min(rounded_size(file)?))?,
            };
            Ok(Footprint { bytes: rest.bytes + bytes, ..rest })
        });
        self.set(after.unwrap_or(Footprint::UNKNOWN));
        result
    }

    fn before(&self, file: &File, affected: Affected) -> Result<Before, Errno> {
        let size = file.size()?;
        let rounded = size.next_multiple_of(BLOCK_BYTES);
        let known = if size == 0 { Footprint::complete(0) } else { self.get() };
        let (range, filled_size) = match affected {
            Affected::Written(range) if range.start <= size => {
                (range.clone(), range.end.max(size).checked_next_multiple_of(BLOCK_BYTES))
            }
            Affected::Written(range) | Affected::Other(range) => (range.start.min(size)..range.end, None),
            Affected::Resized(new) => (new.min(size)..u64::MAX, None),
        };
        let end = range.end.checked_next_multiple_of(self.unit).unwrap_or(u64::MAX).min(known.mapped_to);
        let (start, old_end) = (range.start - range.start % self.unit, end.min(rounded));
        let bytes = match known.bytes {
            all if all == rounded => old_end.saturating_sub(start),
            all if (start, old_end) == (0, rounded) => all,
            _ => measure(file, self.map.as_deref(), start..old_end)?,
        };
        Ok(Before {
            range: start..end,
            rest: Footprint { bytes: known.bytes.saturating_sub(bytes), ..known },
            filled_size,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::FallocateFlags;
    use std::collections::BTreeSet;

    #[test]
    fn edits_on_both_sides_of_an_unfinished_mapping_count_once() {
        for dir in ["/dev/shm", "/var/tmp"] {
            let file = File::Linux(tempfile::tempfile_in(dir).unwrap().into());
            let mut blocks: BTreeSet<u64> = (0..1_000).map(|nth| nth * 3).collect();
            blocks.iter().for_each(|block| file.write_all_at(b"x", block * BLOCK_BYTES).unwrap());
            let (tally, mut steps) = (Tally::new(Footprint::UNKNOWN, BLOCK_BYTES), 0);
            while !tally.get().is_complete() {
                for block in (0..20).map(|nth| (steps * 20 + nth) * 617 % 3_100) {
                    let at = block * BLOCK_BYTES;
                    if block % 5 < 3 {
                        let write = || file.write_all_at(&[1; 4_096], at + 7);
                        tally.around(&file, Affected::Written(at + 7..at + 4_103), write).unwrap();
                        blocks.extend([block, block + 1]);
                    } else {
                        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                        let punch = || fs::fallocate(&file, flags, at, BLOCK_BYTES);
                        tally.around(&file, Affected::Other(at..at + BLOCK_BYTES), punch).unwrap();
                        blocks.remove(&block);
                    }
                }
                tally.set(advance(&file, None, tally.get(), false).unwrap());
                steps += 1;
            }
            assert!(steps > 2, "{dir}: mapped in {steps} steps");
            assert_eq!(tally.get().bytes, blocks.len() as u64 * BLOCK_BYTES, "{dir}");
            let size = 1_000 * BLOCK_BYTES;
            tally.around(&file, Affected::Resized(size), || fs::ftruncate(&file, size)).unwrap();
            assert_eq!(tally.get().bytes, blocks.range(..1_000).count() as u64 * BLOCK_BYTES, "{dir}");
        }
    }
}
