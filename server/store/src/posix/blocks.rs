//! Finds out whether a write to a range of a file would take space from its file system.

use super::errno;
use super::extents::{Extent, FIEMAP_EXTENT_SHARED, FIEMAP_EXTENT_UNWRITTEN, extents, reserved};
use super::ranges::Disk;
use crate::files::Blocks;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_host::zfs;
use rustix::fs::IFlags;
use std::ops::Range;

/// See `DataFile::blocks`.
pub fn blocks(file: &File, range: Range<u64>) -> Result<Blocks, Errno> {
    let (stat, fs) = (fs::fstat(file).map_err(errno)?, fs::fstatfs(file).map_err(errno)?);
    let last_block_end = (stat.st_size as u64).next_multiple_of((fs.f_bsize as u64).max(1));
    // Beyond the end, XFS also has blocks that nobody reserved, and that other replicas lack.
    let mut at = range.start.max(last_block_end);
    while at < range.end {
        let Some(end) = reserved_from(file, at..range.end)? else { return Ok(Blocks::Missing) };
        at = end;
    }
    // ZFS never overwrites or reserves a block, and a search for holes would make it commit the pool.
    if fs.f_type == zfs::SUPER_MAGIC {
        return Ok(if range.end > stat.st_size as u64 { Blocks::Missing } else { Blocks::CopyOnWrite });
    }
    let always_copies = fs.f_type == libc::BTRFS_SUPER_MAGIC
        && !file.as_linux().and_then(rustix::fs::ioctl_getflags).is_ok_and(|flags| flags.contains(IFlags::NOCOW));
    let (mut at, end, mut worst) = (range.start, range.end.min(last_block_end), Blocks::Reserved);
    while at < end {
        let Some(found) = extents(file, at..end)? else {
            return match stat.st_blocks as u64 * 512 >= last_block_end {
                true => Ok(Blocks::Own),
                false => by_seeking(file, at..end.min(stat.st_size as u64)),
            };
        };
        let start = at;
        for extent in found {
            if extent.offset <= at {
                (at, worst) = (at.max(extent.offset + extent.length), worst.max(kind_of(&extent, always_copies)));
            }
        }
        if at == start {
            return Ok(Blocks::Missing);
        }
    }
    Ok(worst)
}

fn kind_of(extent: &Extent, always_copies: bool) -> Blocks {
    match (extent.flags & FIEMAP_EXTENT_SHARED != 0, extent.flags & FIEMAP_EXTENT_UNWRITTEN != 0) {
        (false, true) => Blocks::Reserved,
        (false, false) if !always_copies => Blocks::Own,
        _ => Blocks::CopyOnWrite,
    }
}

/// The end of the reservation that begins at the start of a range, if there is one.
fn reserved_from(file: &File, range: Range<u64>) -> Result<Option<u64>, Errno> {
    let start = range.start;
    Ok(reserved(file, range)?.ranges.first().filter(|first| first.contains(&start)).map(|first| first.end))
}

/// For a range within a sparse file on a file system without FIEMAP, such as tmpfs.
fn by_seeking(file: &File, Range { start: mut at, end }: Range<u64>) -> Result<Blocks, Errno> {
    if at >= end {
        return Ok(Blocks::Missing);
    }
    while at < end {
        at = Disk::Other.data_end(file, at..end)?;
        if at < end {
            let Some(next) = reserved_from(file, at..end)? else { return Ok(Blocks::Missing) };
            at = next;
        }
    }
    Ok(Blocks::Own)
}
