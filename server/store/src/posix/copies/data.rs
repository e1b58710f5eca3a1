//! Data of files, piece by piece. Holes travel as holes: what lies between the extents of a piece is made one. Ranges that
//! fallocate(2) has reserved are then reserved again.

use super::damage::{self, Damage, Unsettled};
use super::{KEPT_CAPABILITY, PosixStore, object};
use crate::BrickStore as _;
use crate::WritableFile as _;
use crate::feed::Edit;
use crate::files::{Allocation, DataFile as _, Reserved};
use crate::fs::{self, File};
use crate::posix::apply::{UTIME_OMIT, unless};
use crate::posix::footprints::Affected;
use crate::posix::ranges::Disk;
use crate::posix::{errno, tracked};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::{SeekFrom, Timespec, Timestamps};
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::ops::Range;

const CAPABILITY: &str = "security.capability";
/// More than any version of it takes.
const CAPABILITY_MAX: usize = 64;
/// Most extents of a piece.
const EXTENTS_MAX: usize = 1024;
/// The usual unit of allocation.
const BLOCK_BYTES: u64 = 4096;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataState {
    /// Of the file: what is written here would get another one.
    pub mtime: Timestamp,
    /// Ascending; between them are holes.
    pub extents: Vec<Extent>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub offset: u64,
    #[serde(with = "raw")]
    pub bytes: Vec<u8>,
}

impl std::fmt::Debug for Extent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes at {}", self.bytes.len(), self.offset)
    }
}

impl Extent {
    fn end(&self) -> Option<u64> {
        self.offset.checked_add(self.bytes.len() as u64)
    }
}

/// Bytes as one, which serde by itself takes one by one; the form is the same.
mod raw {
    use serde::de::{Deserializer, Error, Visitor};
    use serde::ser::Serializer;

    struct Bytes;

    impl Visitor<'_> for Bytes {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_bytes(Bytes)
    }
}

/// Where data or a hole begins, `end` if not before it.
fn next(disk: Disk, file: &File, to: SeekFrom, end: u64) -> Result<u64, Errno> {
    match disk.seek(file, to) {
        Ok(at) => Ok(at.min(end)),
        Err(Errno::ENXIO) => Ok(end),
        Err(error) => Err(error),
    }
}

fn read_exactly(file: &File, offset: u64, length: usize) -> Result<Vec<u8>, Errno> {
    let mut bytes = vec![0; length];
    // The file may have been truncated meanwhile.
    let filled = file.read_up_to(&mut bytes, offset)?;
    bytes.truncate(filled);
    Ok(bytes)
}

/// What is no hole of a range, at most so many bytes, and where it ends.
pub fn read_extents(
    disk: Disk,
    file: &File,
    (start, limit): (u64, u64),
    max_bytes: usize,
) -> Result<(u64, Vec<Extent>), Errno> {
    let (mut at, mut left, mut extents) = (start, max_bytes as u64, Vec::new());
    while at < limit && left > 0 && extents.len() < EXTENTS_MAX {
        at = next(disk, file, SeekFrom::Data(at), limit)?;
        if at == limit {
            break;
        }
        let hole = disk.data_end(file, at..limit.min(at.saturating_add(left)))?;
        if hole <= at {
            continue; // A hole was punched here between the two seeks. There may be data after it.
        }
        let bytes = read_exactly(file, at, (hole - at) as usize)?;
        if bytes.is_empty() {
            return Ok((limit, extents));
        }
        let length = bytes.len() as u64;
        extents.push(Extent { offset: at, bytes });
        (at, left) = (at + length, left - length);
    }
    Ok((at, extents))
}

/// The capabilities of a file that is about to be written, kept beside them until they are back: who is killed in between
/// finds them when the same data are healed again.
fn keep_capability(file: &File) -> Result<Option<Vec<u8>>, Errno> {
    let read = |name: &str| {
        let mut value = [0; CAPABILITY_MAX];
        match fs::fgetxattr(file, name, &mut value[..]) {
            Ok(length) => Ok(Some(value[..length].to_vec())),
            Err(Sys::NODATA | Sys::OPNOTSUPP) => Ok(None),
            Err(error) => Err(errno(error)),
        }
    };
    if let Some(kept) = read(KEPT_CAPABILITY)? {
        return Ok(Some(kept));
    }
    let capability = read(CAPABILITY)?;
    if let Some(capability) = &capability {
        fs::fsetxattr(file, KEPT_CAPABILITY, capability).map_err(errno)?;
    }
    Ok(capability)
}

/// The data from `start` on, at most so many bytes, and where they end: with the range if the file ends before.
pub(super) fn read_data(
    store: &mut PosixStore,
    gfid: &Gfid,
    (start, end): (u64, u64),
    max_bytes: usize,
) -> Result<(u64, Option<DataState>), Errno> {
    if start >= end || max_bytes == 0 {
        return Err(Errno::EPROTO);
    }
    match object::record_here(store, gfid)? {
        Some((meta, _)) if meta.kind == Kind::File => {}
        _ => return Ok((end, None)),
    }
    let file = store.file(gfid)?;
    let stat = fs::fstat(&file).map_err(errno)?;
    let mtime = Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 };
    let limit = end.min(stat.st_size as u64);
    let (at, extents) = read_extents(store.disk, &file, (start, limit), max_bytes)?;
    Ok((if at >= limit { end } else { at }, Some(DataState { mtime, extents })))
}

/// As `read_data`, with the reservations of the piece. The piece ends early if they are many.
pub(super) fn read_piece(
    store: &mut PosixStore,
    gfid: &Gfid,
    (start, end): (u64, u64),
    max_bytes: usize,
) -> Result<(Reserved, Option<DataState>), Errno> {
    let (end, state) = read_data(store, gfid, (start, end), max_bytes)?;
    let Some(mut state) = state else { return Ok((Reserved::nothing(end), None)) };
    let mut reserved = store.file(gfid)?.reserved(start..end)?;
    state.extents.retain(|extent| extent.offset < reserved.end);
    if let Some(last) = state.extents.last_mut() {
        last.bytes.truncate((reserved.end - last.offset) as usize);
    }
    // Blocks that are being written back look reserved for a moment.
    let covers = |extent: &Extent, range: &Range<u64>| {
        extent.offset <= range.start && extent.end().is_some_and(|end| range.end <= end.next_multiple_of(BLOCK_BYTES))
    };
    reserved.ranges.retain(|range| !state.extents.iter().any(|extent| covers(extent, range)));
    Ok((reserved, Some(state)))
}

/// `reserved` is `None` if the primary runs an older release, which does not say what is reserved.
pub(super) fn take_data(
    store: &mut PosixStore,
    gfid: &Gfid,
    (start, end): (u64, u64),
    state: Option<DataState>,
    reserved: Option<&[Range<u64>]>,
    damage: Vec<Damage>,
) -> Result<(), Errno> {
    let Some(mut state) = state else { return Ok(()) }; // its object says the same
    if reserved.into_iter().flatten().any(|range| range.is_empty() || range.start < start || range.end > end) {
        return Err(Errno::EPROTO);
    }
    let mut at = start;
    for extent in &state.extents {
        match extent.end() {
            Some(behind) if extent.offset >= at && behind <= end => at = behind,
            _ => return Err(Errno::EPROTO),
        }
    }
    match object::record_here(store, gfid)? {
        Some((meta, _)) if meta.kind == Kind::File => {}
        _ => {
            store.report_damage(format!("file {gfid} has data on the primary but is missing here"));
            return Err(Errno::EIO);
        }
    }
    let file = store.file(gfid)?;
    let capability = keep_capability(&file)?;
    let unsettled = damage::salvage(&store.checksums, (gfid, start..end), &mut state, damage)?;
    take_unsettled(store, (gfid, &file), &unsettled)?;
    let mut at = start;
    for extent in &state.extents {
        punch_around(store, gfid, at..extent.offset, &unsettled)?;
        tracked::open(store, gfid)?.write(extent.offset, &extent.bytes).map_err(|short| short.error)?;
        at = extent.offset + extent.bytes.len() as u64;
    }
    punch_around(store, gfid, at..end, &unsettled)?;
    if let Some(reserved) = reserved {
        let data = state.extents.iter().filter_map(|extent| Some(extent.offset..extent.end()?));
        take_reservations(store, (gfid, &file), start..end, data.chain(unsettled.ranges()), reserved)?;
    }
    restore_attributes(&file, capability, state.mtime)
}

fn take_unsettled(store: &mut PosixStore, (gfid, file): (&Gfid, &File), unsettled: &Unsettled) -> Result<(), Errno> {
    let Some(range) = unsettled.ranges().reduce(|all, next| all.start..next.end) else { return Ok(()) };
    let tracked = tracked::open(store, gfid)?;
    if tracked.size()? < unsettled.least_size {
        tracked.truncate(unsettled.least_size)?;
    }
    tracked.counted(Affected::Other(range), || store.checksums.receive(gfid, file, &unsettled.pieces))
}

fn punch_around(store: &mut PosixStore, gfid: &Gfid, range: Range<u64>, kept: &Unsettled) -> Result<(), Errno> {
    let mut at = range.start;
    for piece in kept.ranges().filter(|piece| piece.end > range.start && piece.start < range.end) {
        punch(store, gfid, at, piece.start)?;
        at = piece.end;
    }
    punch(store, gfid, at, range.end)
}

/// See `WritableStore::repair_data`.
pub fn repair_data(store: &mut PosixStore, gfid: &Gfid, range: Range<u64>, data: &[u8]) -> Result<u64, Errno> {
    let file = store.file(gfid)?;
    let (mtime, capability) = (file.mtime()?, keep_capability(&file)?);
    let repaired = store.checksums.repair(gfid, &file, range, data);
    restore_attributes(&file, capability, mtime).and(repaired)
}

/// Sets the attributes that writing has changed.
fn restore_attributes(file: &File, capability: Option<Vec<u8>>, mtime: Timestamp) -> Result<(), Errno> {
    if let Some(capability) = capability {
        fs::fsetxattr(file, CAPABILITY, &capability).map_err(errno)?;
        unless(fs::fremovexattr(file, KEPT_CAPABILITY), Sys::NODATA)?;
    }
    let mtime = Timespec { tv_sec: mtime.sec, tv_nsec: mtime.nsec as _ };
    let times = Timestamps { last_access: UTIME_OMIT, last_modification: mtime };
    fs::futimens(file, &times).map_err(errno)
}

/// Makes what there is of a range a hole.
fn punch(store: &mut PosixStore, gfid: &Gfid, start: u64, end: u64) -> Result<(), Errno> {
    let file = tracked::open(store, gfid)?;
    let end = end.min(file.size()?);
    if start >= end {
        return Ok(());
    }
    file.edit(Edit::Allocate(Allocation::Punch, start, end - start), |file| {
        let from = next(store.disk, file, SeekFrom::Data(start), end)?;
        if from == end {
            return Ok(());
        }
        store.allocator.allocate(file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, from, end - from)
    })
}

/// Reserves the `wanted` ranges of a piece, and frees what is reserved here where the primary has nothing.
fn take_reservations(
    store: &mut PosixStore,
    (gfid, file): (&Gfid, &File),
    piece: Range<u64>,
    data: impl Iterator<Item = Range<u64>>,
    wanted: &[Range<u64>],
) -> Result<(), Errno> {
    let mut kept: Vec<Range<u64>> = data.chain(wanted.iter().cloned()).chain(Some(piece.end..piece.end)).collect();
    kept.sort_unstable_by_key(|range| range.start);
    let mut allocate = |mode: i32, range: &Range<u64>| {
        let (flags, length) = (mode | libc::FALLOC_FL_KEEP_SIZE, range.end - range.start);
        let result = match mode {
            // It changes no data, but may meet a bad last block.
            0 => tracked::allocate(store, gfid, flags, range.start, length),
            _ => tracked::open(store, gfid)?
                .counted(Affected::Other(range.clone()), || store.allocator.allocate(file, flags, range.start, length)),
        };
        match result {
            // This file system cannot reserve space there, which is no reason to go without the replica.
            Err(Errno::EOPNOTSUPP | Errno::EFBIG) => Ok(()),
            other => other,
        }
    };
    let mut at = piece.start;
    for next in kept {
        while at < next.start {
            let surplus = file.reserved(at..next.start)?;
            surplus.ranges.iter().try_for_each(|range| allocate(libc::FALLOC_FL_PUNCH_HOLE, range))?;
            at = surplus.end;
        }
        at = at.max(next.end);
    }
    wanted.iter().try_for_each(|range| allocate(0, range))
}
