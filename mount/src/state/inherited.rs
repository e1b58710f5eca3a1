//! The descriptors that outlive a restart.
//!
//! A read-only descriptor goes on working. Any other is *broken*, because its writes may be lost: it gives EIO, but keeps its
//! file open and its locks until it is closed.
//!
//! The kernel has one page cache for each inode, which mappings use without a request. So the inode of a broken descriptor
//! is *retired*: it cannot be opened, and the next lookup gives the file another inode.
//!
//! ```text
//!  in use ── restart ──▶ retired ── the kernel forgets it ──▶ gone
//!    ▲                      │
//!    └──────────────────────┘ its writers are closed, and the file has no other inode
//! ```

use super::State;
use crate::ledger::{Inheritance, InodeRecord, marks};
use crate::tables::cached::Heard;
use crate::tables::handles::OpenFile;
use crate::tables::lock_owners::{GUARD, LockOwners};
use brickfs_client::mistakes::Mistake;
use brickfs_client::records::{Key, Reclaims, Records, Table};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_common::locks::LockRange;
use std::collections::{BTreeSet, HashSet};

/// A descriptor's inode and flags, and the UID and GID of its opener.
type Saved = (u64, i32, u32, u32);

/// See the module.
#[derive(Default)]
pub struct Inherited {
    pub records: Records,
    /// The inodes and handles of the descriptors that were open in a crash.
    open: BTreeSet<(u64, u64)>,
    /// Those of them that keep their inode retired.
    writers: BTreeSet<(u64, u64)>,
}

/// A descriptor of an earlier process.
struct Descriptor {
    key: Key,
    ino: u64,
    flags: i32,
    opener: Caller,
    is_broken: bool,
    /// The mount has a lock on its file.
    is_locked: bool,
}

impl Descriptor {
    fn load_all(records: &Records) -> Vec<Descriptor> {
        Descriptor::load(records, |_| true)
    }

    /// `has_crashed` tells the handles that were open in a crash from those that have only seen upgrades.
    fn load(records: &Records, has_crashed: impl Fn(u64) -> bool) -> Vec<Descriptor> {
        let files = |table: Table| -> HashSet<Gfid> { records.keys(table).into_iter().map(|key| key.gfid).collect() };
        let (locked, lost, failed) =
            (files(Table::Locks), files(Table::LostLocks), records.keys(Table::FailedDescriptors));
        let descriptor = |(key, (ino, flags, uid, gid)): (Key, Saved)| {
            let is_broken = flags & libc::O_ACCMODE != libc::O_RDONLY && has_crashed(key.number)
                || lost.contains(&key.gfid)
                || failed.contains(&Table::FailedDescriptors.key(key.gfid, key.number));
            let opener = Caller { uid, gid, pid: 0 };
            Descriptor { key, ino, flags, opener, is_broken, is_locked: locked.contains(&key.gfid) }
        };
        records.load::<Saved>(Table::Descriptors).into_iter().map(descriptor).collect()
    }

    /// Whether it can change cached pages: through a mapping, or with a write that the kernel copies before it asks.
    fn changes_pages(&self) -> bool {
        self.flags & libc::O_ACCMODE == libc::O_RDWR
            || self.flags & (libc::O_ACCMODE | libc::O_APPEND | libc::O_DIRECT) == libc::O_WRONLY
    }
}

fn queued_inodes(inodes: &[InodeRecord]) -> HashSet<u64> {
    inodes.iter().filter(|it| it.marks & marks::QUEUED != 0).map(|it| it.ino).collect()
}

impl Inheritance {
    /// The open inodes whose cached pages may show lost writes, or depend on locks that no server has confirmed yet.
    pub fn stale_inodes(&self) -> BTreeSet<u64> {
        let queued = queued_inodes(&self.inodes);
        let is_stale = |it: &Descriptor| it.is_broken || it.is_locked || self.had_backlog || queued.contains(&it.ino);
        Descriptor::load_all(&self.records).into_iter().filter(is_stale).map(|it| it.ino).collect()
    }
}

/// Saving and restoring.
impl State {
    pub(super) fn save_descriptor(&self, handle: u64, OpenFile { object, opener, .. }: OpenFile, flags: i32) {
        let saved: Saved = (self.tables.ino(&object.gfid), flags, opener.uid, opener.gid);
        self.inherited.records.put(Table::Descriptors.key(object.gfid, handle), saved);
    }

    /// The kernel has released a descriptor. It will not tell a later process, so this must precede any wait.
    pub fn note_released(&self, handle: u64) {
        if let Some(file) = self.files.get(handle) {
            self.inherited.records.remove(Table::Descriptors.key(file.object.gfid, handle));
        }
    }

    /// A gateway retires none. Its writes bypass the pages, and its clients' file handles contain inode numbers.
    pub(super) fn inodes_to_retire(&self, records: &Records) -> HashSet<u64> {
        if self.pages.is_gateway() || Mistake::RestartSharesPages.is_planted() {
            return HashSet::new();
        }
        Descriptor::load_all(records).into_iter().filter(Descriptor::changes_pages).map(|it| it.ino).collect()
    }

    /// Keeps the files whose writers have lost their buffers from replacing others. It must run before the ledger's marks
    /// are rewritten, because this process may die too.
    pub(super) fn note_lost_buffers(&mut self, inodes: &[InodeRecord], records: &Records) {
        let queued = queued_inodes(inodes);
        for writer in Descriptor::load_all(records).into_iter().filter(|it| it.is_broken && queued.contains(&it.ino)) {
            self.changes.incomplete.add(writer.key.gfid, Errno::EIO);
        }
    }

    /// Restores the descriptors and lock owners, after the inodes. Returns what the servers have to keep for them.
    pub(super) fn restore_descriptors(&mut self, records: &Records) -> Reclaims {
        self.inherited.records = records.clone();
        let mut reclaims = Reclaims::default();
        for descriptor in Descriptor::load(records, |handle| self.is_inherited(handle)) {
            match self.tables.object(descriptor.ino) {
                Some(object) => {
                    self.restore_descriptor(&descriptor, object);
                    reclaims.opens.push(object);
                }
                None => records.remove(descriptor.key),
            }
        }
        let lost = records.keys(Table::LostLocks);
        let held: HashSet<(Gfid, u64)> =
            records.keys(Table::Locks).into_iter().map(|it| (it.gfid, it.number)).collect();
        self.lock_owners = LockOwners::restore(records, |file, owner, handle| {
            (held.contains(&(file, owner)) || held.contains(&(file, GUARD)))
                && !lost.contains(&Table::LostLocks.key(file, 0))
                && (owner == GUARD || self.files.get(handle).is_some())
        });
        for file in self.lock_owners.files() {
            reclaims.owners.extend(self.lock_owners.of(file).map(|(owner, _)| (file, owner)));
        }
        let closed =
            records.keys(Table::FailedDescriptors).into_iter().filter(|it| self.files.get(it.number).is_none());
        closed.chain(lost).for_each(|key| records.remove(key));
        reclaims
    }

    fn restore_descriptor(&mut self, descriptor: &Descriptor, object: ObjectRef) {
        let (ino, handle, now) = (descriptor.ino, descriptor.key.number, self.now());
        // Nothing would drop the pages of a retired inode when its locks are lost.
        let is_broken = descriptor.is_broken || descriptor.is_locked && self.is_retired(ino);
        // A broken descriptor counts neither as a user of pages nor as an appender.
        let file = OpenFile::new(object, if is_broken { libc::O_DIRECT } else { descriptor.flags }, descriptor.opener);
        self.files.restore(handle, file);
        self.tables.count_descriptor(file, now);
        self.holds.opened(object);
        self.changes.open(handle, object.gfid);
        if self.is_inherited(handle) {
            self.inherited.open.insert((ino, handle));
            self.inherited.writers.extend(descriptor.changes_pages().then_some((ino, handle)));
        }
        if file.is_cached() {
            self.pages.opened(object.gfid, Heard::default());
        }
        if file.append {
            self.appends.opened(object.gfid);
        }
        if is_broken {
            self.changes.fail_descriptor(handle);
        } else if descriptor.is_locked {
            self.vouched.granted(object.home, now, now);
            self.tables.locked(ino, now);
        }
    }
}

/// Keeping old and new descriptors apart.
impl State {
    pub fn is_retired(&mut self, ino: u64) -> bool {
        self.tables.inodes().has_marks(ino, marks::RETIRED)
    }

    pub fn is_broken(&self, handle: u64) -> bool {
        self.is_inherited(handle) && self.check_descriptor(handle).is_err()
    }

    /// ESTALE if an inode has to stay retired. The kernel then looks its name up again.
    pub fn reinstate(&mut self, ino: u64) -> Result<(), Errno> {
        if !self.is_retired(ino) {
            return Ok(());
        }
        let has_writers = self.inherited.writers.range((ino, 0)..=(ino, u64::MAX)).next().is_some();
        if has_writers || !self.tables.inodes().reinstate(ino) {
            return Err(Errno::ESTALE);
        }
        self.tables.changed(ino);
        self.invalidate(ino);
        Ok(())
    }

    /// A descriptor is gone, which may be an inherited one.
    pub(super) fn end_inherited(&mut self, ino: u64, handle: u64) {
        if self.inherited.open.remove(&(ino, handle)) && self.inherited.writers.remove(&(ino, handle)) {
            self.reinstate(ino).ok();
        }
    }

    /// The descriptors of an inode that the kernel has forgotten. Their releases have died with an earlier process.
    pub fn leaked_descriptors(&self, ino: u64) -> Vec<u64> {
        let open = self.inherited.open.range((ino, 0)..=(ino, u64::MAX));
        open.filter(|_| self.tables.object(ino).is_none()).map(|(_, handle)| *handle).collect()
    }

    /// The kernel records a failed write of mapped pages in their inode, where no new descriptor would find it.
    pub(super) fn note_refused_pages(&mut self, handle: u64) {
        if let Some(file) = self.file(handle).ok().filter(|_| self.is_broken(handle)) {
            self.changes.keep_unreported(file.object.gfid);
            self.changes.lose_write(handle, Errno::EIO);
        }
    }

    /// Whether an owner has locks to release through an inode. A program takes two inodes for two files, so a retired
    /// one leaves the locks alone that were taken through its successor.
    pub fn may_unlock(&mut self, (ino, file): (u64, Gfid), owner: u64) -> bool {
        let last = self.lock_owners.handle_of(file, owner);
        last.is_some_and(|last| !self.is_retired(ino) || self.inherited.open.contains(&(ino, last)))
    }

    /// Whether a lock on a part of a file is refused because a broken descriptor has any lock on that file. SQLite and LMDB
    /// take another process's shared lock as proof that their shared memory is intact, but its dirty pages are lost.
    pub fn refuses_range(&self, file: Gfid, range: LockRange) -> bool {
        range != LockRange::ALL
            && !self.inherited.open.is_empty()
            && self.lock_owners.of(file).any(|(owner, handle)| owner != GUARD && self.is_broken(handle))
    }
}
