//! File data on a POSIX brick: an open file is a descriptor.

use super::{PosixStore, errno, handle_path, row_maps, syncing, tracked};
use crate::BrickStore as _;
use crate::coded::CodedStore as _;
use crate::files::{Allocation, Blocks, DataFile, FileStore, Flush, OpenFile, Reserved};
use crate::fs::{self, File};
use crate::posix::parts;
use crate::unreadable::UnreadableStore as _;
use crate::xattrs;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::Atime;
use brickfs_records::stripe_record::IS_RESIZING;
use brickfs_replication::pace::Pace;
use bytes::Bytes;
use rustix::fs::SeekFrom;
use std::sync::Arc;

impl DataFile for File {
    fn size(&self) -> Result<u64, Errno> {
        Ok(fs::fstat(self).map_err(errno)?.st_size as u64)
    }

    fn blocks(&self, range: std::ops::Range<u64>) -> Result<Blocks, Errno> {
        super::blocks::blocks(self, range)
    }

    fn mtime(&self) -> Result<Timestamp, Errno> {
        let stat = fs::fstat(self).map_err(errno)?;
        Ok(Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 })
    }

    fn reserved(&self, range: std::ops::Range<u64>) -> Result<Reserved, Errno> {
        super::extents::reserved(self, range)
    }

    fn note_read(&self, policy: Atime, ctime: Timestamp) -> bool {
        // The local ctime does not count, because setting the access time changes it.
        const DAY_S: i64 = 24 * 3600;
        let now = fs::file_clock(self);
        let is_due = match policy {
            Atime::Noatime => false,
            Atime::Strict => true,
            Atime::Relatime => fs::fstat(self).is_ok_and(|stat| {
                let atime = (stat.st_atime, stat.st_atime_nsec);
                let changed = (ctime.sec, u64::from(ctime.nsec)).max((stat.st_mtime, stat.st_mtime_nsec));
                atime <= changed || stat.st_atime + DAY_S < now.tv_sec
            }),
        };
        if is_due {
            let omit = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT as _ };
            // A read is good also where its time cannot be kept: a full or read-only disk.
            fs::futimens(self, &rustix::fs::Timestamps { last_access: now, last_modification: omit }).ok();
        }
        is_due
    }

    fn read_unless_uncached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        let cannot_tell =
            || fs::pread_cached(self, &mut Vec::with_capacity(1), offset) == Err(rustix::io::Errno::OPNOTSUPP);
        match self.read_cached(offset, size)? {
            None if cannot_tell() => self.read(offset, size).map(Some),
            cached => Ok(cached),
        }
    }

    fn read_cached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        let mut data = Vec::with_capacity(size);
        match fs::pread_cached(self, &mut data, offset) {
            Ok(n) => {
                let is_all = n >= size || offset + n as u64 >= fs::fstat(self).map_err(errno)?.st_size as u64;
                // The allocator may have given more room than was asked for.
                data.truncate(size);
                Ok(is_all.then(|| Bytes::from(data)))
            }
            Err(rustix::io::Errno::AGAIN) => Ok(None),
            // Without RWF_NOWAIT, only tmpfs is known to answer from memory.
            Err(rustix::io::Errno::OPNOTSUPP) => match fs::fstatfs(self).map_err(errno)?.f_type {
                libc::TMPFS_MAGIC => self.read(offset, size).map(Some),
                _ => Ok(None),
            },
            // A disk that has failed says so again to who may wait for it.
            Err(rustix::io::Errno::IO) => Ok(None),
            Err(error) => Err(errno(error)),
        }
    }

    fn read(&self, offset: u64, size: usize) -> Result<Bytes, Errno> {
        let mut data = Vec::with_capacity(size);
        while data.len() < size {
            let at = offset + data.len() as u64;
            match fs::pread_spare(self, &mut data, at) {
                Ok(0) => break,
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(errno(error)),
            }
        }
        data.truncate(size);
        Ok(Bytes::from(data))
    }
}

impl FileStore for PosixStore {
    fn open_file(&mut self, gfid: &Gfid) -> Result<OpenFile, Errno> {
        self.refuse_stand_in(gfid)?;
        Ok(Arc::new(tracked::open(self, gfid)?))
    }

    fn fsyncer(&mut self, gfid: &Gfid, data_only: bool) -> Result<Flush, Errno> {
        syncing::fsyncer(self, gfid, data_only).map(|sync| self.writeback.around_sync(&[*gfid], sync))
    }

    fn seek_in(&mut self, gfid: &Gfid, offset: u64, whence: i32) -> Result<u64, Errno> {
        let to = match whence {
            libc::SEEK_DATA => SeekFrom::Data(offset),
            libc::SEEK_HOLE => SeekFrom::Hole(offset),
            libc::SEEK_SET => SeekFrom::Start(offset),
            _ => return Err(Errno::EINVAL),
        };
        self.refuse_stand_in(gfid)?;
        let (file, disk) = (tracked::open(self, gfid)?, self.disk);
        match self.row_map(gfid)? {
            Some(map) => row_maps::seek(&map, &file, disk, to),
            None => file.seek(disk, to),
        }
    }

    fn allocation_step(&mut self, gfid: &Gfid, allocation: Allocation, offset: u64) -> Result<u64, Errno> {
        let file = self.file(gfid)?;
        let piece = self.allocator.allocation_piece(&file, allocation, offset)?;
        // A punch that ends inside a coded row would have to wait for its thaw, which takes space.
        let Some(map) = self.row_map(gfid)?.filter(|_| allocation == Allocation::Punch) else { return Ok(piece) };
        let end = offset.checked_add(piece).and_then(|end| end.checked_next_multiple_of(map.geometry().row_bytes()));
        Ok(end.map_or(piece, |end| end - offset))
    }

    fn next_truncation(&mut self, gfid: &Gfid, target: u64) -> Result<Option<u64>, Errno> {
        let file = self.file(gfid)?;
        // A step that cuts a coded row would have to wait for its thaw.
        let unit = self.row_map(gfid)?.map_or(1, |map| map.geometry().row_bytes());
        Ok(self.disk.truncation_step(&file, target)?.map(|step| step - step % unit).filter(|step| *step > target))
    }

    fn fsync_commits_all_names(&self) -> bool {
        self.syncing.fsync_commits_all_names()
    }

    fn syncer(&mut self, objects: &[Gfid]) -> Flush {
        let sync = syncing::syncer(self, objects);
        self.writeback.around_sync(objects, sync)
    }

    fn pace(&self) -> Option<Pace> {
        self.writeback.pace()
    }

    fn read_link(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        let meta = self.meta(gfid)?;
        if meta.kind != Kind::Symlink {
            return Err(Errno::EINVAL);
        }
        let target = match fs::readlinkat(&self.handles, handle_path(gfid)) {
            Err(rustix::io::Errno::NOENT) => fs::readlinkat(&self.orphans, gfid.hex()),
            other => other,
        };
        target.map_err(errno)
    }

    fn xattr(&mut self, gfid: &Gfid, name: &[u8]) -> Result<Vec<u8>, Errno> {
        let path = self.object_path(gfid)?;
        fs::read_growing(|value| fs::lgetxattr(&path[..], name, value)).map_err(errno)
    }

    fn xattr_names(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        let path = self.object_path(gfid)?;
        let names = fs::read_growing(|names| fs::llistxattr(&path[..], names)).map_err(errno)?;
        let shown = names
            .split_inclusive(|b| *b == 0)
            .filter(|name| !name.starts_with(brickfs_common::name::RESERVED_XATTR_PREFIX))
            .filter(|name| !xattrs::is_private(name.strip_suffix(&[0]).unwrap_or(name)))
            .flatten()
            .copied()
            .collect();
        Ok(shown)
    }

    fn note_if_resizing(&mut self, gfid: Gfid) {
        match self.meta(&gfid).is_ok_and(|meta| meta.flags & IS_RESIZING != 0 && meta.home == self.set) {
            true => self.resizing.insert(gfid),
            false => self.resizing.remove(&gfid),
        };
    }

    fn resizing(&mut self) -> Vec<Gfid> {
        std::mem::take(&mut self.resizing).into_iter().for_each(|gfid| self.note_if_resizing(gfid));
        self.resizing.iter().copied().collect()
    }

    fn unfiled_parts(&self, after: Gfid, max: usize) -> Vec<Gfid> {
        parts::unfiled(self, after, max)
    }

    fn file_part(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        parts::file(self, gfid)
    }

    fn striped_orphans(&mut self) -> Vec<Gfid> {
        self.striped_orphans.retain(|gfid| self.orphaned.contains(gfid));
        self.striped_orphans.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_nonblocking_reads_is_read_at_once() {
        let file = File::open("/proc/self/status").unwrap();
        assert_eq!(file.read_unless_uncached(0, 5), Ok(Some(Bytes::from_static(b"Name:"))));
    }
}
