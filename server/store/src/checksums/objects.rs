//! Reaches a brick's files by their gfids without the store, and so without the shard's lock.

use super::pieces::{PIECE, PIECE_BYTES, bytes_of};
use crate::files::DataFile as _;
use crate::fs::{self, File, Stat};
use crate::posix::parts::part_path;
use crate::posix::{Disk, errno, handle_path};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use rustix::fs::{AtFlags, FileType, OFlags, SeekFrom};
use std::ops::Range;

/// Tries all places of a file, and the first again because the file may have moved in between.
fn find<T>(gfid: &Gfid, call: impl Fn(&str) -> rustix::io::Result<T>) -> Result<Option<T>, Errno> {
    let handle = format!("handles/{}", handle_path(gfid));
    for path in [&handle, &format!("orphans/{}", gfid.hex()), &format!("handles/{}", part_path(gfid)), &handle] {
        match call(path).map_err(errno) {
            Err(Errno::ENOENT) => {}
            Err(Errno::ELOOP) => break,
            found => return found.map(Some),
        }
    }
    Ok(None)
}

/// `None` unless the object is a regular file.
pub fn stat(dot: &File, gfid: &Gfid) -> Result<Option<Stat>, Errno> {
    let found = find(gfid, |path| fs::statat(dot, path, AtFlags::SYMLINK_NOFOLLOW))?;
    Ok(found.filter(|stat| FileType::from_raw_mode(stat.st_mode).is_file()))
}

/// Opens a file for reading. `None` for a directory, a symbolic link or a missing object.
pub fn open(dot: &File, gfid: &Gfid, flags: OFlags) -> Result<Option<File>, Errno> {
    find(gfid, |path| fs::open_beneath(dot, path, flags | OFlags::NOATIME | OFlags::NONBLOCK))
}

/// Whether an open file is still the one with this gfid; `None` if there is none. A heal or a move can replace it.
pub fn is_current(dot: &File, gfid: &Gfid, file: &File) -> Option<bool> {
    Some(stat(dot, gfid).ok()??.st_ino == fs::fstat(file).ok()?.st_ino)
}

/// The first piece from `from` on that may not be a hole.
pub fn next_data(file: &File, from: u64) -> Option<u64> {
    match Disk::of(file).and_then(|disk| disk.seek(file, SeekFrom::Data(from * PIECE_BYTES))) {
        Err(Errno::ENXIO) => None,
        found => Some(found.map_or(from, |offset| offset / PIECE_BYTES)),
    }
}

/// The first of some pieces that begins in or after a hole, or their end. The first one has data.
pub fn data_end(file: &File, pieces: Range<u64>) -> u64 {
    let hole = Disk::of(file).and_then(|disk| disk.data_end(file, bytes_of(&pieces)));
    hole.map_or(pieces.end, |offset| offset.div_ceil(PIECE_BYTES).max(pieces.start + 1))
}

/// Reads whole pieces, or up to the end of the file.
pub type Read = fn(&File, &Range<u64>) -> Result<Bytes, Errno>;

/// A `Read` through the page cache.
pub fn read(file: &File, pieces: &Range<u64>) -> Result<Bytes, Errno> {
    let bytes = bytes_of(pieces);
    file.read(bytes.start, (bytes.end - bytes.start) as usize)
}

/// A `Read` of a file that was opened with `O_DIRECT`.
pub fn read_direct(file: &File, pieces: &Range<u64>) -> Result<Bytes, Errno> {
    let (offset, length) = (pieces.start * PIECE_BYTES, (pieces.end - pieces.start) as usize * PIECE);
    let mut buffer = vec![0; length + PIECE];
    let (start, mut filled) = (buffer.as_ptr().align_offset(PIECE), 0);
    while filled < length && filled.is_multiple_of(PIECE) {
        match fs::pread(file, &mut buffer[start + filled..start + length], offset + filled as u64).map_err(errno) {
            Ok(0) => break,
            Err(Errno::EINTR) => {}
            count => filled += count?,
        }
    }
    Ok(Bytes::from(buffer).slice(start..start + filled))
}
