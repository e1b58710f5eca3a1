//! File data and extended attributes in the model store.

use super::ModelStore;
use super::content::{Change, Content, PAGE_BYTES};
use super::disk::{Process, SharedDisks};
use crate::brick::records::stripe_record::IS_RESIZING;
use crate::brick::store::BrickStore as _;
use crate::brick::store::files::{Allocation, Blocks, DataFile, FileStore, Flush, OpenFile, ShortWrite};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_common::volume_spec::Atime;
use bytes::Bytes;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// An open inode.
pub(super) struct ModelFile {
    disks: SharedDisks,
    process: Arc<Process>,
    set: SetId,
    gfid: Gfid,
    number: u64,
}

impl ModelFile {
    pub(super) fn content<R>(&self, read: impl FnOnce(&Content) -> R) -> R {
        read(self.disks.lock().content(self.set, self.number).unwrap_or(&Content::default()))
    }

    /// One call of the file system that changes data.
    pub(super) fn change(&self, change: Change) -> Result<(), Errno> {
        self.process.call()?;
        self.disks.lock().change_data(self.set, (self.gfid, self.number), change);
        Ok(())
    }

    /// fallocate(2). Reserved space is not modelled.
    pub(super) fn allocate(&self, allocation: Allocation, start: u64, end: u64) -> Result<(), Errno> {
        if !matches!(allocation, Allocation::Reserve { .. }) {
            self.change(Change::Punch(start, end))?;
        }
        match allocation {
            Allocation::Reserve { keeps_size: false } | Allocation::Zero { keeps_size: false }
                if end > self.size()? =>
            {
                self.truncate(end)
            }
            _ => Ok(()),
        }
    }
}

impl DataFile for ModelFile {
    fn size(&self) -> Result<u64, Errno> {
        Ok(self.content(|content| content.size))
    }

    fn blocks(&self, _range: std::ops::Range<u64>) -> Result<Blocks, Errno> {
        Ok(Blocks::Missing)
    }

    fn mtime(&self) -> Result<Timestamp, Errno> {
        Ok(self.disks.lock().fs(self.set).inodes.get(&self.gfid).map(|inode| inode.mtime).unwrap_or_default())
    }

    fn set_mtime(&self, mtime: Timestamp) -> Result<(), Errno> {
        self.process.call()?;
        self.disks.lock().change(self.set, |fs| {
            fs.inodes.entry(self.gfid).and_modify(|inode| inode.mtime = mtime);
            fs.touch(&self.gfid);
        });
        Ok(())
    }

    fn note_read(&self, _policy: Atime, _ctime: Timestamp) {}

    /// Every third file is never cached, so that reads take both of the server's paths.
    fn read_cached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        (!self.number.is_multiple_of(3)).then(|| self.read(offset, size)).transpose()
    }

    fn read(&self, offset: u64, size: usize) -> Result<Bytes, Errno> {
        Ok(self.content(|content| content.read(offset, size)).into())
    }

    /// The process can die between two pages.
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), ShortWrite> {
        let mut written = 0;
        while written < data.len() {
            let at = offset + written as u64;
            let page = &data[written..data.len().min(written + (PAGE_BYTES - at % PAGE_BYTES) as usize)];
            self.change(Change::Write(at, page.to_vec())).map_err(|error| ShortWrite { written, error })?;
            written += page.len();
        }
        Ok(())
    }

    fn truncate(&self, size: u64) -> Result<(), Errno> {
        self.change(Change::Resize(size))
    }

    fn start_writeback(&self) {}
}

/// Opens an inode. ESTALE if the brick does not have the object.
pub(super) fn open(store: &mut ModelStore, gfid: &Gfid) -> Result<ModelFile, Errno> {
    store.meta(gfid)?;
    let number = store.fs(|fs| fs.inodes[gfid].number);
    Ok(ModelFile { disks: store.disks.clone(), process: store.process.clone(), set: store.set, gfid: *gfid, number })
}

impl FileStore for ModelStore {
    fn open_file(&mut self, gfid: &Gfid) -> Result<OpenFile, Errno> {
        Ok(Arc::new(open(self, gfid)?))
    }

    fn fsyncer(&mut self, gfid: &Gfid, _data_only: bool) -> Result<Flush, Errno> {
        let file = open(self, gfid)?;
        Ok(Box::new(move || {
            file.process.call()?;
            file.disks.lock().sync(file.set, &[file.number]);
            Ok(())
        }))
    }

    fn file_to_read(&mut self, _gfid: &Gfid, _policy: Atime) -> Result<Option<OwnedFd>, Errno> {
        Ok(None)
    }

    /// Like a file system that does not report holes.
    fn seek_in(&mut self, gfid: &Gfid, offset: u64, whence: i32) -> Result<u64, Errno> {
        match (whence, open(self, gfid)?.size()?) {
            (libc::SEEK_DATA | libc::SEEK_HOLE, size) if offset >= size => Err(Errno::ENXIO),
            (libc::SEEK_HOLE, size) => Ok(size),
            _ => Ok(offset),
        }
    }

    fn copy_range(&mut self, source: (&Gfid, u64), target: (&Gfid, u64), length: u64) -> Result<u64, Errno> {
        let data = open(self, source.0)?.read(source.1, length as usize)?;
        open(self, target.0)?.write(target.1, &data).map_err(|short| short.error)?;
        Ok(data.len() as u64)
    }

    fn allocation_step(&mut self, _gfid: &Gfid, _allocation: Allocation, offset: u64) -> Result<u64, Errno> {
        Ok(u64::MAX - offset)
    }

    fn next_truncation(&mut self, _gfid: &Gfid, _target: u64) -> Result<Option<u64>, Errno> {
        Ok(None)
    }

    fn fsync_commits_all_names(&self) -> bool {
        true
    }

    fn syncer(&mut self, objects: &[Gfid]) -> Flush {
        let numbers: Result<Vec<u64>, Errno> = objects.iter().map(|gfid| Ok(open(self, gfid)?.number)).collect();
        let Ok(numbers) = numbers else { return self.flusher() };
        let (disks, process, set) = (self.disks.clone(), self.process.clone(), self.set);
        Box::new(move || {
            process.call()?;
            disks.lock().sync(set, &numbers);
            process.call()?;
            disks.lock().sync_log(set);
            Ok(())
        })
    }

    /// Link targets are not modelled.
    fn read_link(&mut self, _gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        Ok(Vec::new())
    }

    fn xattr(&mut self, gfid: &Gfid, name: &[u8]) -> Result<Vec<u8>, Errno> {
        self.meta(gfid)?;
        self.fs(|fs| fs.inodes[gfid].xattrs.get(name).cloned()).ok_or(Errno::ENODATA)
    }

    fn xattr_names(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        self.meta(gfid)?;
        let names = self.inode(gfid)?.xattrs.into_keys().filter(|name| !name.starts_with(RESERVED_XATTR_PREFIX));
        Ok(names.flat_map(|name| name.into_iter().chain([0])).collect())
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

    fn striped_orphans(&mut self) -> Vec<Gfid> {
        self.striped_orphans.iter().copied().filter(|gfid| self.is_orphan(gfid)).collect()
    }
}
