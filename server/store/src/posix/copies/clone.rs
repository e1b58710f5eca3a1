//! Makes a second brick equal to one that is in use, with the steps of a heal. `clone_data` copies the file data.
//!
//! The first pass lists all objects and then all names. Each later pass takes the keys that have changed since the one
//! before began. A step may fail because the source has moved on; its key then joins the next pass. After a pass during
//! which the source has not changed, the two are equal.

use super::clone_data::{self, DataCloner};
use super::walk::all_data;
use super::{PosixStore, clone_new, object_in, place};
use crate::checksums::Checkpoint;
use crate::format::DOT_DIR;
use crate::fs;
use crate::heal::HealStore as _;
use crate::images::reservations::Reservations;
use crate::images::stubs;
use crate::limit::Limit;
use crate::posix::apply::unless;
use crate::posix::{ReadError, handle_path};
use crate::walker::{Area, Names, Walker};
use crate::{BrickStore, WritableStore as _};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::{Key, KeySet};
use rustix::fs::Mode;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Objects that are listed at once.
const LISTED_AT_ONCE: Limit<usize> = Limit { real: 256, small: 4 };
/// The time for hashing data of which the source had no checksums. The rest is hashed when the clone is in use.
const HASH_BUDGET: Duration = Duration::from_millis(500);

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

/// Lets the source report the error of a listing, which has run without its store.
fn reported<T>(source: &mut impl Source, listed: Result<T, Errno>) -> Result<T, Errno> {
    listed.or_else(|error| {
        source.read(|store| {
            store.note_listing_error(error);
            Err(error)
        })
    })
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
    Reserve(Gfid, Range<u64>),
}

/// See the file's header.
pub struct TreeClone {
    image: PosixStore,
    data: DataCloner,
    tasks: VecDeque<Task>,
    failed: KeySet,
    last_error: Option<Errno>,
    progress: f64,
    /// The objects and names, and the bytes, since `take_copied`.
    copied: (u64, u64),
    has_checksums: bool,
    starts_bare: bool,
    keeps_damaged_names: bool,
    keeps_damaged_records: bool,
    first_stub: Option<String>,
    /// The file whose write-back this pass has started last.
    written_back: Option<Gfid>,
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
            data: DataCloner::new(&image)?,
            starts_bare: clone_new::starts_bare(&image),
            image,
            tasks,
            failed: KeySet::default(),
            last_error: None,
            progress: 0.0,
            copied: (0, 0),
            has_checksums,
            keeps_damaged_names: false,
            keeps_damaged_records: false,
            first_stub: None,
            written_back: None,
        })
    }

    /// Lets a file with damaged metadata become a name that gives EIO, instead of failing the pass. This is for a source
    /// that no replica can stand in for.
    pub fn keep_damaged_records(&mut self) {
        (self.keeps_damaged_names, self.keeps_damaged_records) = (true, true);
    }

    /// Accepts only the names that `keep_damaged_records` has left in the source.
    pub fn keep_damaged_names(&mut self) {
        self.keeps_damaged_names = true;
    }

    /// The path of the first name that was copied without its file.
    pub fn first_stub(&self) -> Option<&str> {
        self.first_stub.as_deref()
    }

    /// Begins a last pass that allocates the source's reservations and the `listed` ones.
    pub fn begin_reserving(&mut self, listed: &Reservations) {
        let found = self.data.take_reservations();
        self.tasks.extend(found.iter().chain(listed.iter()).map(|(gfid, range)| Task::Reserve(gfid, range)));
    }

    /// Stores the checksums and the list of reservations, after the last pass.
    pub fn finish(mut self) -> anyhow::Result<()> {
        self.data.take_reservations().save(&self.image.path)?;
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
        (self.last_error, self.written_back) = (None, None);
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
            Some(Task::Reserve(gfid, range)) => {
                let rest = clone_data::reserve(&mut self.image, &gfid, range)?;
                self.prepend((!rest.is_empty()).then_some(Task::Reserve(gfid, rest)).into_iter());
                return Ok(true);
            }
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
                let found = reported(source, walker.step(LISTED_AT_ONCE.get()))?;
                // This bounds the ledger's memory. The last pass must not wait for a checkpoint, and lists nothing.
                self.keep_up_checksums(Duration::ZERO, Checkpoint::IfLarge);
                walker.warm(&found);
                self.progress = walker.progress() * 0.75;
                let objects = found.into_iter().map(|found| Task::Copy(Key::Object { gfid: found.gfid }));
                self.prepend(objects.chain(walker.position().map(|_| Task::ListObjects(walker))));
            }
            Task::ListDirectories(mut walker) => {
                let found = reported(source, walker.step(LISTED_AT_ONCE.get()))?;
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
                let Some(names) = reported(source, listing.step(LISTED_AT_ONCE.get()))? else { return Ok(()) };
                listing.warm(&names);
                let entries = names.into_iter().map(|name| Task::Copy(Key::Entry { parent, name }));
                self.prepend(entries.chain([Task::ListNames(parent, listing)]));
            }
            Task::TakeOut(_) | Task::Copy(_) | Task::Name(_) | Task::Reserve(..) => {}
        }
        Ok(())
    }

    fn copy(&mut self, source: &mut impl Source, key: Key, may_fetch: bool) -> Result<(), Errno> {
        if let Key::Data { gfid, start, end } = key {
            return self.copy_data(source, gfid, start..end);
        }
        let content = match source.read(|store| store.read_key(&key, 0)) {
            Err(Errno::EIO) if self.keeps_damaged_names => return self.copy_damaged(source, &key),
            read => read?.1,
        };
        self.copied.0 += u64::from(may_fetch);
        match (&key, object_in(&content)) {
            (Key::Entry { parent, name }, Some((gfid, _))) if may_fetch => {
                // A file whose creation has failed may lack its metadata, and must not get a name.
                if !self.failed.has_object(&gfid) && clone_new::link_file(&mut self.image, parent, name, &content)? {
                    return Ok(());
                }
                let missing: Vec<Gfid> = [*parent, gfid].into_iter().filter(|it| self.image.lacks_object(it)).collect();
                if !missing.is_empty() {
                    let objects = missing.into_iter().map(|gfid| Task::Copy(Key::Object { gfid }));
                    self.prepend(objects.chain([Task::Name(key)]));
                    return Ok(());
                }
            }
            (Key::Object { gfid }, Some((_, Kind::File))) if self.image.lacks_object(gfid) => {
                self.tasks.push_front(Task::Copy(all_data(*gfid)));
                if self.starts_bare && clone_new::create_file(&mut self.image, gfid, &content)? {
                    return Ok(());
                }
            }
            _ => {}
        }
        self.image.take_over(&key, &content)
    }

    /// EIO unless the key is unreadable because a file's metadata is damaged. Its names get files without metadata.
    fn copy_damaged(&mut self, source: &mut impl Source, key: &Key) -> Result<(), Errno> {
        match key {
            Key::Object { gfid } if self.keeps_damaged_records && self.image.lacks_object(gfid) => {
                let handle =
                    source.read(|store| Ok(store.path().join(DOT_DIR).join("handles").join(handle_path(gfid))))?;
                let record = self.image.read_meta_at(handle.as_os_str().as_encoded_bytes());
                matches!(record, Err(ReadError::Damaged(_))).then_some(()).ok_or(Errno::EIO)
            }
            Key::Entry { parent, name } if source.read(|store| store.peek_name(parent, name)) == Err(Errno::EPROTO) => {
                let dir = place::any_dir(&mut self.image, parent)?.ok_or(Errno::EIO)?;
                if self.first_stub.is_none() {
                    self.first_stub = Some(source.read(|store| Ok(stubs::path_in(store, parent, name)))?);
                }
                place::keeping_times(&mut self.image, &dir, |_| {
                    unless(fs::mknodat(&dir, &name[..], Mode::empty()), rustix::io::Errno::EXIST)
                })
            }
            _ => Err(Errno::EIO),
        }
    }

    /// Copies the next piece of a range.
    fn copy_data(&mut self, source: &mut impl Source, gfid: Gfid, range: Range<u64>) -> Result<(), Errno> {
        match self.image.meta(&gfid) {
            Ok(meta) if meta.kind == Kind::File => {}
            Ok(_) | Err(Errno::ESTALE) => {
                self.data.forget(gfid);
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        let (from, checksums) = source.read(|store| Ok((store.file_to_clone(&gfid)?, store.checksums().clone())))?;
        let Some(from) = from else { return Ok(()) };
        // Sharing a range waits for its dirty pages. The disk is faster if it gets those of all ranges at once.
        if range.start > 0 && self.written_back.replace(gfid) != Some(gfid) {
            fs::start_writeback(&from);
        }
        let (bytes, Range { start, end }) = self.data.copy(&mut self.image, (gfid, &*from, &checksums), range)?;
        self.copied.1 += bytes;
        if start < end {
            self.tasks.push_front(Task::Copy(Key::Data { gfid, start, end }));
        }
        Ok(())
    }
}
