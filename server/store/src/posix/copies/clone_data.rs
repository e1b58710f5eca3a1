//! The file data of a clone. It is shared where the file system can do that, and copied elsewhere. Its checksums come
//! from the source's ledger, so damage stays damage.

use super::PosixStore;
use crate::BrickStore as _;
use crate::checksums::{Checksums, PIECE_BYTES};
use crate::files::DataFile as _;
use crate::fs::{self, File, Stat};
use crate::images::reservations::Reservations;
use crate::posix::{errno, ranges};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::HAS_CAPABILITY;
use rustix::fs::{FallocateFlags, SeekFrom, Timespec, Timestamps};
use std::ops::Range;

/// Most data of one step. The file system locks the source meanwhile, and nobody checks the free space.
const STEP_BYTES: u64 = 4 << 20;
/// With more unreadable pieces, the source's disk counts as failed.
const UNREADABLE_MAX: usize = 1024;
const CAPABILITY: &str = "security.capability";

/// What a clone keeps from one range to the next.
pub(super) struct DataCloner {
    /// Ranges are widened to this, because only whole blocks can be shared.
    alignment: u64,
    reserved: Reservations,
    unreadable: usize,
}

/// The result of one step.
#[derive(Default)]
struct Copied {
    end: u64,
    data: Vec<Range<u64>>,
    /// The offsets of pieces that the source's disk could not read.
    unreadable: Vec<u64>,
}

impl DataCloner {
    pub fn new(image: &PosixStore) -> Result<DataCloner, Errno> {
        let alignment = (fs::fstatfs(&image.root).map_err(errno)?.f_bsize as u64).next_power_of_two();
        let alignment = alignment.clamp(PIECE_BYTES, STEP_BYTES);
        Ok(DataCloner { alignment, reserved: Reservations::default(), unreadable: 0 })
    }

    /// The source's reservations in the copied ranges.
    pub fn take_reservations(&mut self) -> Reservations {
        std::mem::take(&mut self.reserved)
    }

    /// Call it for a file that the clone no longer has.
    pub fn forget(&mut self, gfid: Gfid) {
        self.reserved.remove(gfid, 0..u64::MAX);
    }

    /// Copies the start of a range. Returns the bytes of data, and the rest of the range.
    pub fn copy(
        &mut self,
        image: &mut PosixStore,
        (gfid, from, checksums): (Gfid, &File, &Checksums),
        Range { start, end }: Range<u64>,
    ) -> Result<(u64, Range<u64>), Errno> {
        let (start, end) =
            (start - start % self.alignment, end.div_ceil(self.alignment).saturating_mul(self.alignment));
        let copied = keeping_attributes(image, &gfid, |image, to, stat| {
            let limit = end.min(stat.st_size as u64);
            if start >= limit {
                return Ok(Copied { end, ..Copied::default() });
            }
            let copied = self.copy_extents(image, (from, to), start..limit, stat.st_blocks > 0)?;
            image.checksums.clone_range(checksums, &gfid, (from, to), start..copied.end)?;
            let lost: Vec<_> =
                copied.unreadable.iter().map(|at| (*at, image.checksums.known_sum(&gfid, *at))).collect();
            image.checksums.mark_damaged(&gfid, &lost)?;
            // Space can be reserved beyond the end of the file.
            Ok(Copied { end: if copied.end < limit { copied.end } else { end }, ..copied })
        })?;
        self.reserved.remove(gfid, start..copied.end);
        let mut at = start;
        while at < copied.end {
            let found = from.reserved(at..copied.end)?;
            found.ranges.into_iter().for_each(|range| self.reserved.add(gfid, range));
            at = found.end;
        }
        copied.data.iter().for_each(|range| self.reserved.bridge(gfid, range.clone()));
        Ok((copied.data.iter().map(|range| range.end - range.start).sum(), copied.end..end))
    }

    /// Copies holes and up to `STEP_BYTES` of data. It stops at an aligned offset, or at the end of the range.
    fn copy_extents(
        &mut self,
        image: &PosixStore,
        (from, to): (&File, &File),
        range: Range<u64>,
        has_blocks: bool,
    ) -> Result<Copied, Errno> {
        let (mut at, mut copied) = (range.start, Copied { end: range.end, ..Copied::default() });
        while at < copied.end {
            let data = match image.disk.seek(from, SeekFrom::Data(at)) {
                Err(Errno::ENXIO) => u64::MAX,
                found => found?,
            };
            copied.end = copied.end.min((data - data % self.alignment).saturating_add(STEP_BYTES));
            if has_blocks && data > at {
                punch(to, at..data.min(copied.end))?;
            }
            if data >= copied.end {
                break;
            }
            let piece = data - data % PIECE_BYTES;
            let piece_end = copied.end.min(piece + PIECE_BYTES);
            let hole = if piece_end == copied.end { piece_end } else { image.disk.data_end(from, data..copied.end)? };
            at = match ranges::copy_range((from, data), (to, data), hole.max(data + 1) - data) {
                // The source has been truncated, which the next pass learns.
                Ok(0) => break,
                Ok(length) => data + length,
                // Only a ledger can tell a lost piece from zeros.
                Err(Errno::EIO) if image.checksums.is_on() && self.unreadable < UNREADABLE_MAX => {
                    match from.read(data, (piece_end - data) as usize) {
                        Err(Errno::EIO) => {
                            self.unreadable += 1;
                            copied.unreadable.push(piece);
                            punch(to, piece..piece + PIECE_BYTES)?;
                        }
                        bytes => to.write_all_at(&bytes?, data)?,
                    }
                    piece_end
                }
                Err(error) => return Err(error),
            };
            copied.data.push(data..at);
        }
        Ok(copied)
    }
}

fn punch(file: &File, Range { start, end }: Range<u64>) -> Result<(), Errno> {
    fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, end - start).map_err(errno)
}

/// Reserves the start of a range, and returns the rest.
pub(super) fn reserve(
    image: &mut PosixStore,
    gfid: &Gfid,
    Range { start, end }: Range<u64>,
) -> Result<Range<u64>, Errno> {
    let length = (end - start).min(STEP_BYTES);
    match keeping_attributes(image, gfid, |_, file, _| {
        fs::fallocate(file, FallocateFlags::KEEP_SIZE, start, length).map_err(errno)
    }) {
        // The file is not in the image, or this file system cannot reserve space there.
        Err(Errno::ESTALE | Errno::EOPNOTSUPP | Errno::EFBIG) => Ok(end..end),
        result => result.map(|()| start + length..end),
    }
}

/// Changes a file's blocks, and then restores its times and capabilities, also after a failure.
fn keeping_attributes<T>(
    image: &mut PosixStore,
    gfid: &Gfid,
    change: impl FnOnce(&PosixStore, &File, &Stat) -> Result<T, Errno>,
) -> Result<T, Errno> {
    let (has_capability, file) = (image.meta(gfid)?.flags & HAS_CAPABILITY != 0, image.file(gfid)?);
    let (stat, mut capability) = (fs::fstat(&file).map_err(errno)?, [0; 64]);
    let length = match has_capability.then(|| fs::fgetxattr(&file, CAPABILITY, &mut capability)) {
        Some(Err(rustix::io::Errno::NODATA)) => None,
        read => read.transpose().map_err(errno)?,
    };
    let result = change(image, &file, &stat);
    length.map_or(Ok(()), |length| fs::fsetxattr(&file, CAPABILITY, &capability[..length])).map_err(errno)?;
    let time = |tv_sec, nsec: u64| Timespec { tv_sec, tv_nsec: nsec as _ };
    let (last_access, last_modification) =
        (time(stat.st_atime, stat.st_atime_nsec), time(stat.st_mtime, stat.st_mtime_nsec));
    fs::futimens(&file, &Timestamps { last_access, last_modification }).map_err(errno)?;
    result
}
