//! An open file whose reads are verified and whose changes enter the change feed. All file data changes through it.

use super::footprints::{Affected, Tally};
use super::speculation::Speculation;
use super::writeback::Writeback;
use super::{Disk, PosixStore, errno, ranges};
use crate::WritableFile;
use crate::checksums::Checksums;
use crate::feed::Edit;
use crate::files::{Allocation, Blocks, DataFile, Reserved, ShortWrite};
use crate::fs::{self, File};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::Atime;
use bytes::Bytes;
use rustix::fs::SeekFrom;
use std::ops::Range;
use std::sync::Arc;

/// See the file's header.
pub(super) struct TrackedFile {
    gfid: Gfid,
    file: Arc<File>,
    checksums: Checksums,
    speculation: Option<Arc<Speculation>>,
    tally: Option<Tally>,
    writeback: Writeback,
}

pub(super) fn open(store: &mut PosixStore, gfid: &Gfid) -> Result<TrackedFile, Errno> {
    Ok(TrackedFile {
        gfid: *gfid,
        file: store.file(gfid)?,
        checksums: store.checksums.clone(),
        speculation: store.speculation.clone(),
        tally: store.tally(gfid),
        writeback: store.writeback.clone(),
    })
}

/// fallocate(2).
pub(super) fn allocate(store: &mut PosixStore, gfid: &Gfid, mode: i32, offset: u64, length: u64) -> Result<(), Errno> {
    let edit = Edit::Allocate(Allocation::of(mode)?, offset, length);
    open(store, gfid)?.edit(edit, |file| store.allocator.allocate(file, mode, offset, length))
}

/// Hides that a file has lost data on the brick. `tar` reads nothing of a file without blocks, and would store zeros.
pub(super) fn correct_stat(checksums: &Checksums, gfid: &Gfid, stat: &mut fs::Stat) {
    let size = checksums.size_of(gfid, stat.st_size as u64);
    // A hole that cannot be checked has to be read too.
    let is_emptied = || checksums.check_hole(gfid, 0..size, size).is_err() || checksums.is_damaged(gfid, 0..size);
    if size != stat.st_size as u64 || (stat.st_blocks == 0 && is_emptied()) {
        (stat.st_size, stat.st_blocks) = (size as i64, size.div_ceil(512) as i64);
    }
}

impl TrackedFile {
    /// Runs `perform`, which makes this edit.
    pub fn edit<E: From<Errno>>(&self, edit: Edit<'_>, perform: impl FnOnce(&File) -> Result<(), E>) -> Result<(), E> {
        self.counted(edit.into(), || self.checksummed(edit, perform))
    }

    /// Runs a change of the file's blocks, and counts it for its quota.
    pub fn counted<T, E>(&self, affected: Affected, change: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        match &self.tally {
            Some(tally) => tally.around(&self.file, affected, change),
            None => change(),
        }
    }

    fn checksummed<E: From<Errno>>(
        &self,
        edit: Edit<'_>,
        perform: impl FnOnce(&File) -> Result<(), E>,
    ) -> Result<(), E> {
        self.checksums.edit(&self.gfid, &self.file, edit, || {
            self.prepare(edit);
            perform(&self.file)
        })
    }

    fn prepare(&self, edit: Edit<'_>) {
        self.speculation.iter().for_each(|it| it.prepare(&self.file, edit));
    }

    /// Copies up to `length` bytes to the offset `to`, and returns how many. The source is read to verify it, but the file
    /// system makes the copy, so that it can share the blocks.
    pub fn copy_from(&self, source: (&TrackedFile, u64), to: u64, length: u64) -> Result<u64, Errno> {
        self.counted(Affected::Other(to..to.saturating_add(length)), || self.copy(source, to, length))
            .inspect(|copied| self.writeback.note_write(self.gfid, to..to + copied))
    }

    fn copy(&self, (source, from): (&TrackedFile, u64), to: u64, length: u64) -> Result<u64, Errno> {
        let copy = |length| ranges::copy_range((&source.file, from), (&self.file, to), length);
        self.prepare(Edit::Write(to, &[]));
        if let Some(copied) = self.checksums.if_off(|| copy(length)) {
            return copied;
        }
        let (data, mut copied) = (source.read(from, length as usize)?, 0);
        // Only bricks without replicas copy in place.
        let _last_copy = self.checksums.as_last_copy();
        let result = self.checksummed(Edit::Write(to, &data), |_| {
            copied = copy(data.len() as u64)?;
            if copied == data.len() as u64 { Ok(()) } else { Err(Errno::EIO) }
        });
        if copied > 0 { Ok(copied) } else { result.map(|()| 0) }
    }

    /// lseek(2). A damaged file has no holes, because programs would take lost data for zeros without reading it.
    pub fn seek(&self, disk: Disk, to: SeekFrom) -> Result<u64, Errno> {
        self.seek_before(disk, to, u64::MAX)
    }

    /// The same for a caller who knows of data at `limit`, so that the hole behind it need not be checked.
    pub fn seek_before(&self, disk: Disk, to: SeekFrom, limit: u64) -> Result<u64, Errno> {
        let (found, size) = (disk.seek(&self.file, to), self.size()?);
        let (SeekFrom::Data(offset) | SeekFrom::Hole(offset)) = to else { return found };
        let wants_data = matches!(to, SeekFrom::Data(_));
        if wants_data {
            self.checksums.check_hole(&self.gfid, offset..found.unwrap_or(size).min(limit), size)?;
        }
        if size == self.file.size()? && !self.checksums.is_damaged(&self.gfid, offset..size) {
            return found;
        }
        (offset < size).then_some(if wants_data { offset } else { size }).ok_or(Errno::ENXIO)
    }

    fn verified(
        &self,
        span: (u64, usize),
        read: impl FnOnce(&File, u64, usize) -> Result<Option<Bytes>, Errno>,
    ) -> Result<Option<Bytes>, Errno> {
        self.checksums.read((&self.gfid, &self.file), span, |offset, size| read(&self.file, offset, size))
    }
}

impl DataFile for TrackedFile {
    fn size(&self) -> Result<u64, Errno> {
        Ok(self.checksums.size_of(&self.gfid, self.file.size()?))
    }

    fn blocks(&self, range: Range<u64>) -> Result<Blocks, Errno> {
        self.file.blocks(range)
    }

    fn mtime(&self) -> Result<Timestamp, Errno> {
        self.file.mtime()
    }

    fn reserved(&self, range: Range<u64>) -> Result<Reserved, Errno> {
        self.file.reserved(range)
    }

    fn note_read(&self, policy: Atime, ctime: Timestamp) -> bool {
        self.file.note_read(policy, ctime)
    }

    fn read_cached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        self.verified((offset, size), File::read_cached)
    }

    fn read_unless_uncached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        self.verified((offset, size), File::read_unless_uncached)
    }

    fn read(&self, offset: u64, size: usize) -> Result<Bytes, Errno> {
        let read = || self.verified((offset, size), |file, offset, size| file.read(offset, size).map(Some));
        Ok(self.writeback.foreground(read)?.unwrap_or_default())
    }
}

impl WritableFile for TrackedFile {
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), ShortWrite> {
        self.edit(Edit::Write(offset, data), |file| {
            let mut written = 0;
            while written < data.len() {
                match fs::pwrite(file, &data[written..], offset + written as u64) {
                    Ok(0) => return Err(ShortWrite { written, error: Errno::EIO }),
                    Ok(n) => written += n,
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(ShortWrite { written, error: errno(error) }),
                }
            }
            self.writeback.note_write(self.gfid, offset..offset + written as u64);
            Ok(())
        })
    }

    fn truncate(&self, size: u64) -> Result<(), Errno> {
        self.edit(Edit::Resize(size), |file| fs::ftruncate(file, size).map_err(errno))
    }

    fn set_mtime(&self, mtime: Timestamp) -> Result<(), Errno> {
        let mtime = rustix::fs::Timespec { tv_sec: mtime.sec, tv_nsec: i64::from(mtime.nsec) };
        let times = rustix::fs::Timestamps { last_access: super::apply::UTIME_OMIT, last_modification: mtime };
        fs::futimens(&self.file, &times).map_err(errno)
    }
}
