//! Maps a part of a file: where its data ends, and which ranges have space but no data. `SEEK_DATA` reports these as holes.

#![allow(unsafe_code)] // rustix has no wrappers for FS_IOC_FIEMAP, FS_IOC_FSGETXATTR and cachestat(2)

use super::errno;
use super::ranges::Disk;
use crate::files::Reserved;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::stripes::FILE_BYTES_MAX;
use rustix::fs::SeekFrom;
use rustix::io::Errno as Sys;
use rustix::ioctl::{Getter, Opcode, Updater, ioctl, opcode};
use std::ops::Range;
use std::os::fd::AsRawFd as _;

/// Most extents that one call returns.
pub const EXTENTS_MAX: usize = 256;
/// Most bytes in one `Reserved`. Reserving them takes some ten milliseconds where every page has to be allocated.
const RESERVED_BYTES_MAX: u64 = 64 << 20;
/// Where `SEEK_DATA` has to probe for a hole, a smaller one than this may count as data.
const PROBE_BYTES: u64 = 4096;

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
pub const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
pub const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const FS_IOC_FSGETXATTR: Opcode = opcode::read::<FsXattr>(b'X', 31);
const FS_XFLAG_PREALLOC: u32 = 2;
const SYS_CACHESTAT: libc::c_long = 451;

/// `struct fsxattr`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct FsXattr {
    pub flags: u32,
    pub extsize: u32,
    extents: u32,
    project: u32,
    pub cowextsize: u32,
    padding: [u32; 2],
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct Extent {
    pub offset: u64,
    pub physical: u64,
    pub length: u64,
    unused: [u64; 2],
    pub flags: u32,
    padding: [u32; 3],
}

/// `struct fiemap`, with room for the answer.
#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    padding: u32,
    extents: [Extent; EXTENTS_MAX],
}

/// The first `EXTENTS_MAX` extents that overlap a range, which must not be empty. `None` if the file system has no FIEMAP.
pub fn extents(file: &File, range: Range<u64>) -> Result<Option<Vec<Extent>>, Errno> {
    let (start, length, extents) = (range.start, range.end - range.start, [Extent::default(); EXTENTS_MAX]);
    let mut map = Fiemap { start, length, flags: 0, mapped: 0, count: EXTENTS_MAX as u32, padding: 0, extents };
    let Ok(file) = file.as_linux() else { return Ok(None) };
    // SAFETY: `Fiemap` has the kernel's layout, and room for `count` extents.
    match unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Fiemap>::new(&mut map)) } {
        Ok(()) => Ok(Some(map.extents.into_iter().take(map.mapped as usize).collect())),
        // The range starts beyond the largest file of this file system.
        Err(Sys::FBIG | Sys::INVAL) => Ok(Some(Vec::new())),
        Err(Sys::OPNOTSUPP | Sys::NOTTY) => Ok(None),
        Err(error) => Err(errno(fs::disk_error(error))),
    }
}

/// See `Disk::data_end`. `None` if the file system offers nothing better than `SEEK_HOLE`.
pub fn data_end(file: &File, Range { start: mut at, end }: Range<u64>) -> Result<Option<u64>, Errno> {
    while at < end {
        let found = match extents(file, at..end)? {
            Some(found) => found,
            None if fs::fstatfs(file).map_err(errno)?.f_type == libc::TMPFS_MAGIC => Vec::new(),
            None => return Ok(None),
        };
        let mapped = found.get(EXTENTS_MAX - 1).map_or(end, |last| (last.offset + last.length).clamp(at + 1, end));
        let written = found.iter().filter(|extent| extent.flags & FIEMAP_EXTENT_UNWRITTEN == 0);
        for next in written.map(|extent| extent.offset..extent.offset + extent.length).chain(Some(mapped..mapped)) {
            // Between written extents, the page cache may hold data that FIEMAP does not show.
            while at < next.start.min(end) {
                match fs::seek(file, SeekFrom::Data(at)) {
                    Ok(data) if data == at => at = (at + 1).next_multiple_of(PROBE_BYTES),
                    Ok(_) | Err(Sys::NXIO) => return Ok(Some(at)),
                    Err(error) => return Err(errno(error)),
                }
            }
            at = at.max(next.end);
        }
    }
    Ok(Some(end))
}

/// See `DataFile::reserved`.
pub fn reserved(file: &File, range: Range<u64>) -> Result<Reserved, Errno> {
    let (mut found, range) = (Reserved::nothing(range.end), range.start..range.end.min(FILE_BYTES_MAX));
    let stat = fs::fstat(file).map_err(errno)?;
    if range.is_empty() || stat.st_blocks == 0 {
        return Ok(found);
    }
    let fs = fs::fstatfs(file).map_err(errno)?;
    match fs.f_type {
        libc::TMPFS_MAGIC => add_pages_in_holes(file, range, fs.f_bsize as u64, &mut found)?,
        _ if !may_have_reserved(file)? => {}
        _ => add_unwritten(file, range, &mut found)?,
    }
    Ok(found)
}

/// Whether unwritten extents may come from fallocate(2). XFS also allocates them ahead of writes.
pub fn may_have_reserved(file: &File) -> Result<bool, Errno> {
    Ok(fs::fstatfs(file).map_err(errno)?.f_type != libc::XFS_SUPER_MAGIC
        || fs_xattr(file)?.flags & FS_XFLAG_PREALLOC != 0)
}

/// The flags and allocation hints of a file on XFS.
pub fn fs_xattr(file: &File) -> Result<FsXattr, Errno> {
    let Ok(file) = file.as_linux() else { return Ok(FsXattr::default()) };
    // SAFETY: the call fills one `struct fsxattr`.
    unsafe { ioctl(file, Getter::<FS_IOC_FSGETXATTR, FsXattr>::new()) }.map_err(errno)
}

/// Appends a range. Once `found` is full, it ends there and ignores further ranges.
fn add(found: &mut Reserved, range: Range<u64>) {
    let range = range.start..range.end.min(found.end).min(range.start + RESERVED_BYTES_MAX - found.bytes());
    if range.is_empty() {
        return;
    }
    match found.ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => found.ranges.push(range.clone()),
    }
    if found.ranges.len() >= EXTENTS_MAX || found.bytes() >= RESERVED_BYTES_MAX {
        found.end = range.end;
    }
}

fn add_unwritten(file: &File, range: Range<u64>, found: &mut Reserved) -> Result<(), Errno> {
    let extents = extents(file, range.clone())?.unwrap_or_default();
    if let Some(last) = extents.get(EXTENTS_MAX - 1) {
        found.end = found.end.min(last.offset + last.length);
    }
    for extent in extents.iter().filter(|extent| extent.flags & FIEMAP_EXTENT_UNWRITTEN != 0) {
        add(found, extent.offset.max(range.start)..extent.offset + extent.length);
    }
    Ok(())
}

/// tmpfs has no FIEMAP. What it has reserved are pages that lie in holes.
fn add_pages_in_holes(file: &File, range: Range<u64>, page: u64, found: &mut Reserved) -> Result<(), Errno> {
    let seek = |to, otherwise: u64| match Disk::Other.seek(file, to) {
        Err(Errno::ENXIO) => Ok(otherwise),
        at => at.map(|at| at.min(range.end)),
    };
    let mut at = range.start;
    while at < range.end.min(found.end) {
        let hole = Disk::Other.data_end(file, at..range.end)?;
        // The page in which the data ends is not a reservation.
        let first = if hole > at { hole.div_ceil(page) } else { hole / page };
        at = seek(SeekFrom::Data(hole), range.end)?;
        let mut parts = Vec::from_iter(Some(first..at.div_ceil(page)).filter(|pages| !pages.is_empty()));
        while let Some(Range { start, end }) = parts.pop().filter(|pages| pages.start * page < found.end) {
            match count_pages(file, start * page..end * page) {
                0 => {}
                count if count >= end - start => add(found, (start * page).max(hole)..end * page),
                _ => parts.extend([start.midpoint(end)..end, start..start.midpoint(end)]),
            }
        }
    }
    Ok(())
}

/// How many pages of a range are in memory or swapped out. 0 before Linux 6.5, which cannot tell.
fn count_pages(file: &File, range: Range<u64>) -> u64 {
    let (range, mut counts) = ([range.start, range.end - range.start], [0u64; 5]);
    let Ok(file) = file.as_linux() else { return 0 };
    // SAFETY: the arrays have the layouts of `struct cachestat_range` and `struct cachestat`.
    let result = unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
    let [cached, _dirty, _writeback, evicted, _recently_evicted] = counts;
    if result == 0 { cached + evicted } else { 0 }
}
