//! The operations that the model store does not support.

use super::ModelStore;
use super::disk::{Process, SharedDisks};
use crate::brick::effect::Effect;
use crate::brick::meta::Position;
use crate::brick::store::BrickStore as _;
use crate::brick::store::condition::BrickCondition;
use crate::brick::store::files::{Allocation, DataFile, FileStore, Flush, OpenFile, ShortWrite};
use crate::brick::store::heal::{HealStore, OpenDir, Scan, Scanner};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::heal::read_check::FileSeen;
use brickfs_common::heal::verdict::KeyState;
use brickfs_common::ids::SetId;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_common::replicate::key::Key;
use brickfs_common::replicate::space::FsLimits;
use brickfs_common::volume_spec::Atime;
use bytes::Bytes;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

impl FileStore for ModelStore {
    fn open_file(&mut self, gfid: &Gfid) -> Result<OpenFile, Errno> {
        self.meta(gfid)?;
        Ok(Arc::new(ModelFile { gfid: *gfid, set: self.set, disks: self.disks.clone(), process: self.process.clone() }))
    }

    fn open_for_fsync(&mut self, _gfid: &Gfid) -> Result<OpenFile, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn file_to_read(&mut self, _gfid: &Gfid, _policy: Atime) -> Result<Option<OwnedFd>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn seek_in(&mut self, _gfid: &Gfid, _offset: u64, _whence: i32) -> Result<u64, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn copy_range(&mut self, _source: (&Gfid, u64), _target: (&Gfid, u64), _length: u64) -> Result<u64, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn allocation_step(&mut self, _gfid: &Gfid, _allocation: Allocation, _offset: u64) -> Result<u64, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn next_truncation(&mut self, _gfid: &Gfid, _target: u64) -> Result<Option<u64>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn fsync_commits_all_names(&self) -> bool {
        Default::default()
    }

    fn syncer(&mut self, objects: &[Gfid]) -> Flush {
        let _ = objects;
        self.flusher()
    }

    fn read_link(&mut self, _gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn xattr(&mut self, _gfid: &Gfid, _name: &[u8]) -> Result<Vec<u8>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn xattr_names(&mut self, _gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn note_if_resizing(&mut self, _gfid: Gfid) {}

    fn resizing(&mut self) -> Vec<Gfid> {
        Default::default()
    }

    fn striped_orphans(&mut self) -> Vec<Gfid> {
        Default::default()
    }
}
impl HealStore for ModelStore {
    fn read_key(&mut self, _key: &Key, _max_bytes: usize) -> Result<(Key, Bytes), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn take_over(&mut self, _key: &Key, _content: &[u8]) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn take_out(&mut self, _keys: &[Key]) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn says_gone(&self, _content: &[u8]) -> bool {
        Default::default()
    }

    fn lacks_data(&mut self, _gfid: &Gfid, _content: &[u8]) -> bool {
        Default::default()
    }

    fn scan_changed_since(&mut self, _time: Timestamp) -> Result<Scan, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn digest(&mut self, _key: &Key) -> Result<u128, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn describe(&mut self, key: &Key) -> KeyState {
        unreachable!("the model does not describe {key:?}")
    }

    fn inspect_file(&mut self, _gfid: &Gfid) -> Result<Option<(FileSeen, OpenFile)>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn outline(&mut self, _gfid: &Gfid) -> (u128, Option<Kind>, OpenDir) {
        Default::default()
    }

    fn dir_to_list(&mut self, _gfid: &Gfid) -> Result<OpenDir, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn scanner(&self) -> Result<Box<dyn Scanner>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn size_of(&self, _gfid: &Gfid) -> u64 {
        Default::default()
    }

    fn path_in_volume(&mut self, _parent: &Gfid, _name: &[u8]) -> String {
        Default::default()
    }

    fn path_of_dir(&mut self, _gfid: &Gfid) -> Option<String> {
        Default::default()
    }
}
impl BrickCondition for ModelStore {
    fn path(&self) -> &Path {
        Path::new("")
    }

    fn limits(&self) -> FsLimits {
        FsLimits::NONE
    }

    fn damage(&self) -> &[String] {
        &self.damage
    }

    fn refill_ballast(&mut self) {}

    fn lost_power(&self) -> bool {
        self.lost_power
    }

    fn outlived(&mut self, _effect: &Effect) -> bool {
        Default::default()
    }

    fn note_loss(&self, _flushed: Position) {}

    fn loss(&self) -> Result<u64, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn note_mended(&mut self) {}

    fn is_unseen(&self) -> bool {
        Default::default()
    }

    fn note_unseen(&mut self, _is_unseen: bool) {}

    fn note_clean(&mut self) {}

    fn is_wiped(&self) -> bool {
        Default::default()
    }

    fn was_emptied(&mut self) -> bool {
        Default::default()
    }

    fn has_shown_names(&self) -> Result<bool, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn has_nameless_file(&self) -> Result<bool, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn note_client(&self, _id: &ClientId) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn forget_client(&self, _id: &ClientId) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn noted_clients(&self) -> Result<Vec<ClientId>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }
}

struct ModelFile {
    gfid: Gfid,
    set: SetId,
    disks: SharedDisks,
    process: Arc<Process>,
}

impl DataFile for ModelFile {
    fn size(&self) -> Result<u64, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn has_blocks(&self, _offset: u64, _length: u64) -> Result<bool, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn mtime(&self) -> Result<Timestamp, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn set_mtime(&self, _mtime: Timestamp) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn note_read(&self, _policy: Atime, _ctime: Timestamp) {}

    fn read_cached(&self, _offset: u64, _size: usize) -> Result<Option<Bytes>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn read(&self, _offset: u64, _size: usize) -> Result<Bytes, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), ShortWrite> {
        self.process.call().map_err(|error| ShortWrite { written: 0, error })?;
        self.disks.lock().change(self.set, |fs| {
            let (bytes, end) = (fs.data.entry(self.gfid).or_default(), offset as usize + data.len());
            bytes.resize(bytes.len().max(end), 0);
            bytes[offset as usize..end].copy_from_slice(data);
            fs.inodes.get_mut(&self.gfid).into_iter().for_each(|inode| inode.size = inode.size.max(end as u64));
        });
        Ok(())
    }

    fn truncate(&self, _size: u64) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn start_writeback(&self) {}

    fn sync(&self, _data_only: bool) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }
}
