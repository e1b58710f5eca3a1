//! Makes a second brick equal to one that is in use, with the steps of a heal. File data is shared where the file system
//! can do that, and copied elsewhere. Its checksums come from the source's ledger.
//!
//! The first pass lists all objects and then all names. Each later pass takes the keys that have changed since the one
//! before began. A step may fail because the source has moved on; its key then joins the next pass. After a pass during
//! which the source has not changed, the two are equal.

use super::walk::all_data;
use super::{PosixStore, object_in};
use crate::brick::records::meta::HAS_CAPABILITY;
use crate::brick::store::checksums::Checkpoint;
use crate::brick::store::fs::{self, File};
use crate::brick::store::heal::HealStore as _;
use crate::brick::store::posix::{errno, ranges};
use crate::brick::store::walker::{Area, Names, Walker};
use crate::brick::store::{BrickStore, WritableStore as _};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::key::{Key, KeySet};
use rustix::fs::{FallocateFlags, SeekFrom, Timespec, Timestamps};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Objects that are listed at once.
const LISTED_AT_ONCE: usize = if cfg!(test) { 4 } else { 256 };
/// Most data of one step. The file system locks the source meanwhile.
const PIECE_BYTES: u64 = 16 << 20;
/// Ranges are widened to this, because only whole blocks can be shared.
const ALIGNMENT: u64 = 64 << 10;
/// The time for hashing data of which the source had no checksums. The rest is hashed when the clone is in use.
const HASH_BUDGET: Duration = Duration::from_millis(500);
const CAPABILITY: &str = "security.capability";

/// The brick that is copied.
pub trait Source {
    /// Runs a short read. ECANCELED if the brick is gone.
    fn read<T>(&mut self, read: impl FnOnce(&mut dyn BrickStore) -> Result<T, Errno>) -> Result<T, Errno>;
}

impl Source for PosixStore {
    fn read<T>(&mut self, read: impl FnOnce(&mut dyn BrickStore) -> Result<T, Errno>) -> Result<T, Errno> {
        read(self)
    }
}

enum Task {
    Begin,
    ListObjects(Box<Walker>),
    ListDirectories(Box<Walker>),
    OpenDirectory(Gfid),
    ListNames(Gfid, Box<Names>),
    TakeOut(Key),
    Copy(Key),
    /// A name whose objects have just been fetched.
    Name(Key),
}

/// See the file's header.
pub struct TreeClone {
    image: PosixStore,
    tasks: VecDeque<Task>,
    failed: KeySet,
    last_error: Option<Errno>,
    progress: f64,
    /// The objects and names, and the bytes, since `take_copied`.
    copied: (u64, u64),
    has_checksums: bool,
}

impl TreeClone {
    /// Begins the first pass into an empty brick.
    pub fn new(mut image: PosixStore, has_checksums: bool) -> Result<TreeClone, Errno> {
        if has_checksums {
            image.checksums.begin_clone()?;
        }
        // What looks like damage here is a source that has moved on.
        image.is_redoing = true;
        let tasks = [Task::Begin].into();
        Ok(TreeClone {
            image,
            tasks,
            failed: KeySet::default(),
            last_error: None,
            progress: 0.0,
            copied: (0, 0),
            has_checksums,
        })
    }

    /// Stores the checksums, after the last pass.
    pub fn finish(self) -> anyhow::Result<()> {
        if self.has_checksums {
            self.keep_up_checksums(HASH_BUDGET, Checkpoint::Complete);
            self.image.checksums.problem().map_or(Ok(()), |problem| Err(anyhow::anyhow!(problem)))?;
            self.image.checksums.shut_down(self.image.flusher());
        }
        Ok(())
    }

    /// A ledger that has failed is not rebuilt, because that would give damaged data valid checksums.
    fn keep_up_checksums(&self, budget: Duration, checkpoint: Checkpoint) {
        if self.image.checksums.is_on() {
            self.image.checksums.keep_up(budget, checkpoint, self.image.flusher());
        }
    }

    /// Begins another pass, once the last one has ended.
    pub fn begin_pass(&mut self, mut keys: KeySet) {
        std::mem::take(&mut self.failed).iter().for_each(|key| keys.insert(&key));
        self.last_error = None;
        self.tasks.extend(keys.objects().map(Task::Copy).chain(keys.entries().map(Task::TakeOut)));
        self.tasks.extend(keys.entries().chain(keys.data()).map(Task::Copy));
    }

    /// The progress of the first pass, from 0 to 1.
    pub fn progress(&self) -> f64 {
        self.progress
    }

    /// The objects and names, and the bytes, that were copied since the previous call.
    pub fn take_copied(&mut self) -> (u64, u64) {
        std::mem::take(&mut self.copied)
    }

    /// The error of a step that has failed in this pass.
    pub fn last_error(&self) -> Option<Errno> {
        self.last_error
    }

    /// Takes one step. False if the pass has ended.
    pub fn step(&mut self, source: &mut impl Source) -> Result<bool, Errno> {
        let (key, done) = match self.tasks.pop_front() {
            None => return Ok(false),
            Some(Task::TakeOut(key)) => (key.clone(), self.image.take_out(&[key])),
            Some(Task::Copy(key)) => (key.clone(), self.copy(source, key, true)),
            Some(Task::Name(key)) => (key.clone(), self.copy(source, key, false)),
            Some(listing) => return self.list(source, listing).map(|()| true),
        };
        match (done, &key) {
            (Ok(()), _) => {}
            (Err(error @ (Errno::ENOSPC | Errno::EDQUOT | Errno::EROFS | Errno::ECANCELED)), _) => return Err(error),
            (Err(error), Key::Object { gfid }) => self.note_failure(error, &[key.clone(), all_data(*gfid)]),
            (Err(error), _) => self.note_failure(error, &[key]),
        }
        Ok(true)
    }

    fn note_failure(&mut self, error: Errno, keys: &[Key]) {
        self.failed.extend(keys);
        self.last_error = Some(error);
    }

    fn prepend(&mut self, tasks: impl DoubleEndedIterator<Item = Task>) {
        tasks.rev().for_each(|task| self.tasks.push_front(task));
    }

    fn list(&mut self, source: &mut impl Source, task: Task) -> Result<(), Errno> {
        let brick = source.read(|store| Ok(store.path().to_owned()))?;
        let walk = |areas| Box::new(Walker::new(&brick, areas, Walker::START));
        match task {
            Task::Begin => {
                // A directory of which the brick has no copy can still have claims.
                let dirs = Task::ListDirectories(walk(&[Area::Dirs, Area::Claims]));
                self.prepend([Task::ListObjects(walk(Area::ALL)), dirs].into_iter());
            }
            Task::ListObjects(mut walker) => {
                let found = walker.step(LISTED_AT_ONCE)?;
                // This bounds the ledger's memory. The last pass must not wait for a checkpoint, and lists nothing.
                self.keep_up_checksums(Duration::ZERO, Checkpoint::IfLarge);
                walker.warm(&found);
                self.progress = walker.progress() * 0.75;
                let objects = found.into_iter().map(|found| Task::Copy(Key::Object { gfid: found.gfid }));
                self.prepend(objects.chain(walker.position().map(|_| Task::ListObjects(walker))));
            }
            Task::ListDirectories(mut walker) => {
                let found = walker.step(LISTED_AT_ONCE)?;
                walker.warm(&found);
                self.progress = 0.75 + walker.progress() * 0.24;
                let dirs = found.into_iter().map(|found| Task::OpenDirectory(found.gfid));
                self.prepend(dirs.chain(walker.position().map(|_| Task::ListDirectories(walker))));
            }
            Task::OpenDirectory(gfid) => {
                let names = Names::new(gfid, source.read(|store| store.dir_to_list(&gfid))?).with_claims(&brick);
                self.tasks.push_front(Task::ListNames(gfid, Box::new(names)));
            }
            Task::ListNames(parent, mut listing) => {
                let Some(names) = listing.step(LISTED_AT_ONCE)? else { return Ok(()) };
                listing.warm(&names);
                let entries = names.into_iter().map(|name| Task::Copy(Key::Entry { parent, name }));
                self.prepend(entries.chain([Task::ListNames(parent, listing)]));
            }
            Task::TakeOut(_) | Task::Copy(_) | Task::Name(_) => {}
        }
        Ok(())
    }

    fn copy(&mut self, source: &mut impl Source, key: Key, may_fetch: bool) -> Result<(), Errno> {
        if let Key::Data { gfid, start, end } = key {
            return self.copy_data(
                source,
                gfid,
                start - start % ALIGNMENT..end.div_ceil(ALIGNMENT).saturating_mul(ALIGNMENT),
            );
        }
        let (_, content) = source.read(|store| store.read_key(&key, 0))?;
        match (&key, object_in(&content)) {
            (Key::Entry { parent, .. }, Some((gfid, _))) if may_fetch => {
                let missing: Vec<Gfid> = [*parent, gfid].into_iter().filter(|it| self.image.lacks_object(it)).collect();
                if !missing.is_empty() {
                    let objects = missing.into_iter().map(|gfid| Task::Copy(Key::Object { gfid }));
                    self.prepend(objects.chain([Task::Name(key)]));
                    return Ok(());
                }
            }
            (Key::Object { gfid }, Some((_, Kind::File))) if self.image.lacks_object(gfid) => {
                self.tasks.push_front(Task::Copy(all_data(*gfid)));
            }
            _ => {}
        }
        self.copied.0 += 1;
        self.image.take_over(&key, &content)
    }

    /// Copies the next piece of a range, and keeps the file's attributes.
    fn copy_data(&mut self, source: &mut impl Source, gfid: Gfid, range: Range<u64>) -> Result<(), Errno> {
        let Ok(meta) = self.image.meta(&gfid).map(|meta| (meta.kind == Kind::File).then_some(meta)) else {
            return Ok(());
        };
        let (from, checksums) = source.read(|store| Ok((store.file_to_clone(&gfid)?, store.checksums().clone())))?;
        let (Some(meta), Some(from)) = (meta, from) else { return Ok(()) };
        let to = self.image.file(&gfid)?;
        let stat = fs::fstat(&to).map_err(errno)?;
        let end = range.end.min(stat.st_size as u64);
        if range.start >= end {
            return Ok(());
        }
        let mut capability = [0; 64];
        let has_capability = meta.flags & HAS_CAPABILITY != 0;
        let length = has_capability.then(|| fs::fgetxattr(&to, CAPABILITY, &mut capability).ok()).flatten();
        let next = self.copy_piece((&from, &to), range.start..end, stat.st_blocks > 0)?;
        self.copied.1 += (next - range.start).min(PIECE_BYTES);
        self.image.checksums.clone_range(&checksums, &gfid, (&from, &to), range.start..next)?;
        length.map_or(Ok(()), |length| fs::fsetxattr(&to, CAPABILITY, &capability[..length])).map_err(errno)?;
        let time = |tv_sec, nsec: u64| Timespec { tv_sec, tv_nsec: nsec as _ };
        let (last_access, last_modification) =
            (time(stat.st_atime, stat.st_atime_nsec), time(stat.st_mtime, stat.st_mtime_nsec));
        fs::futimens(&to, &Timestamps { last_access, last_modification }).map_err(errno)?;
        if next < end {
            self.tasks.push_front(Task::Copy(Key::Data { gfid, start: next, end }));
        }
        Ok(())
    }

    /// Copies the holes and data of up to `PIECE_BYTES` of data, and returns where to go on. That is aligned, or the end.
    fn copy_piece(&self, (from, to): (&File, &File), range: Range<u64>, has_blocks: bool) -> Result<u64, Errno> {
        let seek = |what| match self.image.disk.seek(from, what) {
            Err(Errno::ENXIO) => Ok(u64::MAX),
            found => found,
        };
        let (mut at, mut end) = (range.start, None);
        while at < end.unwrap_or(range.end) {
            let data = seek(SeekFrom::Data(at))?;
            let end = *end.get_or_insert((data - data % ALIGNMENT).saturating_add(PIECE_BYTES).min(range.end));
            if has_blocks && data > at {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fs::fallocate(to, punch, at, data.min(end) - at).map_err(errno)?;
            }
            if data >= end {
                break;
            }
            let length = self.image.disk.data_end(from, data..end)?.max(data + 1) - data;
            match ranges::copy_range((from, data), (to, data), length)? {
                // The source has been truncated, which the next pass learns.
                0 => break,
                copied => at = data + copied,
            }
        }
        Ok(end.unwrap_or(range.end))
    }
}
