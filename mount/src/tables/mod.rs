//! What the kernel knows of this mount: its inodes and their names. The cache of replies is kept under the same lock, so
//! that both see the mount's changes in one order. No I/O; the clock comes in.
//!
//! What may be told to the kernel: attributes that were decided after the mount's own last change of the
//! object, and never older ones than the kernel has been told. Both are kept apart by a count of own
//! changes (`Asked::clock`) and by ctime, which the home never sets back. The kernel may keep an answer that no
//! lease covers only with `-o loose`, for one second from when the request was sent.
//!
//! Where programs lock files they may do so on several mounts, and a lock guards more than its file: sqlite looks for a
//! journal beside the database that it has locked, and repairs the database with it. So in a directory with a locked
//! file nothing that is told of other files holds for any time, except under a lease (`state::timeouts`).

pub mod appends;
mod asked;
pub mod cached;
pub mod contents;
pub mod copy_up;
pub mod databases;
mod descriptors;
pub mod dir_stream;
mod dir_window;
pub mod exclusive;
mod habits;
pub mod handles;
pub mod holds;
mod inodes;
pub mod lock_owners;
mod made;
mod names;
pub mod permit;
pub mod pins;
pub mod private;
pub mod readers;
pub mod release_queue;
pub mod saved;
mod settled;
mod shown_times;
mod told;
pub mod versions;
pub mod vouched;
pub mod xattr_names;

use crate::cache::Cache;
use crate::consistency::Consistency;
use crate::ledger::marks;
pub use asked::Asked;
use brickfs_common::attr::{Attr, Kind, SetAttr, without_suidgid};
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use cached::KernelSize;
use habits::Habits;
use inodes::InodeTable;
pub use inodes::ROOT_INO;
use made::MadeFiles;
use names::Dentries;
pub use names::DentryKey;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
pub use told::ToldFile;
use told::ToldFiles;
use versions::{CachedVersion, Version};

/// A longer path is reported without its beginning.
const PATH_DEPTH_MAX: usize = 64;

/// See the module.
pub struct Tables {
    pub shown_times: shown_times::ShownTimes,
    pub readers: readers::Readers,
    pub databases: databases::Databases,
    inodes: InodeTable,
    cache: Cache,
    dentries: Dentries,
    habits: Habits,
    told: ToldFiles,
    made: MadeFiles,
    /// Counts own changes of objects.
    clock: u64,
    /// That count at the last change of any object that the kernel has forgotten since.
    forgotten_at: u64,
    /// Directories and special files whose last name this mount has removed, until the kernel forgets them. Bricks do not know
    /// that these are open, and so have not kept them.
    nameless: HashMap<u64, Attr>,
    /// The last name under which the kernel was told of each directory, for `moved_from`.
    dir_names: HashMap<u64, Arc<[u8]>>,
    /// `Consistency::timeout`.
    ttl: Duration,
    /// `Consistency::merge_window`.
    merge_window: Duration,
}

/// The object that attributes belong to.
pub fn object_of(attr: &Attr) -> ObjectRef {
    ObjectRef { gfid: attr.gfid, home: attr.home }
}

/// Whether a file runs as its owner or group. A write takes that away, and the kernel hears nothing of it where the write passes its
/// pages or is another mount's: it would run what was written with those rights. So such attributes hold for no time.
fn gives_rights(attr: &Attr) -> bool {
    attr.kind == Kind::File && without_suidgid(attr.perm).is_some()
}

impl Tables {
    /// Tables with the root alone.
    pub fn new(root: ObjectRef, consistency: Consistency) -> Tables {
        let ttl = consistency.timeout();
        Tables {
            shown_times: Default::default(),
            readers: Default::default(),
            databases: Default::default(),
            inodes: InodeTable::new(root),
            cache: Cache::new(root.gfid, ttl),
            dentries: Dentries::default(),
            habits: Habits::default(),
            told: ToldFiles::default(),
            made: MadeFiles::default(),
            clock: 0,
            forgotten_at: 0,
            nameless: HashMap::new(),
            dir_names: HashMap::new(),
            ttl,
            merge_window: consistency.merge_window(),
        }
    }

    /// Limits inode numbers to 32 bits. To be called before the first lookup.
    pub fn use_32_bit_inodes(&mut self) {
        self.inodes.is_32_bit = true;
    }

    /// The inode table, for what it keeps in the ledger.
    pub fn inodes(&mut self) -> &mut InodeTable {
        &mut self.inodes
    }

    /// The stamp of a question asked now.
    pub fn asked(&self, now: Instant) -> Asked {
        Asked { clock: self.clock, at: now, lease: None, is_predicted: false }
    }

    /// For how long what was answered to a question still holds.
    pub fn remaining(&self, asked: Asked, now: Instant) -> Duration {
        self.cache.kernel_timeout(asked.at, now)
    }

    /// The kernel is about to be told of an object: for how long what was answered to a question holds. `name` led to it,
    /// if one did.
    pub fn tell(&mut self, ino: u64, attr: &Attr, name: Option<(u64, &[u8])>, asked: Asked, now: Instant) -> Duration {
        let has_old_acl = self.inodes.get_mut(ino).is_some_and(|inode| {
            inode.size.tell(attr.size);
            std::mem::take(&mut inode.has_old_acl)
        });
        self.readers.note_size(&attr.gfid, attr.size);
        name.into_iter().for_each(|name| self.databases.note_name(ino, name));
        let ttl = if gives_rights(attr) || has_old_acl { Duration::ZERO } else { self.remaining(asked, now) };
        if let Some((_, name)) = name.filter(|_| attr.kind == Kind::Directory) {
            self.name_directory(ino, name);
        }
        let parent = name.map(|(parent, _)| parent).or_else(|| self.parent(ino));
        let Some(parent) = parent.filter(|_| attr.kind != Kind::Directory && !ttl.is_zero()) else { return ttl };
        if self.is_beside_locks(ino, parent) {
            return Duration::ZERO;
        }
        let name = name.map(|(_, name)| name.into());
        self.told.note(ToldFile { parent, ino, name }, now, self.ttl);
        ttl
    }

    fn name_directory(&mut self, ino: u64, name: &[u8]) {
        if self.dir_names.get(&ino).is_none_or(|known| **known != *name) {
            self.dir_names.insert(ino, name.into());
        }
    }

    /// This mount has renamed something to this name.
    pub fn spell(&mut self, key: DentryKey, name: &[u8]) {
        if let Some(ino) = self.find(key).filter(|ino| self.dir_names.contains_key(ino)) {
            self.name_directory(ino, name);
        }
    }

    /// The parent and name under which the kernel knows a directory that a lookup has found in another `parent`.
    pub fn moved_from(&self, attr: &Attr, parent: u64) -> Option<(u64, Arc<[u8]>)> {
        let ino = self.ino(&attr.gfid);
        let name = self.dir_names.get(&ino)?;
        let old = self.inodes.get(ino)?.name().filter(|old| old.parent != parent)?;
        // If the old name has been reused, its dentry is another object's.
        (self.find(old) == Some(ino)).then(|| (old.parent, name.clone()))
    }

    fn parent(&self, ino: u64) -> Option<u64> {
        self.inodes.get(ino).and_then(|inode| inode.name()).map(|name| name.parent)
    }

    /// The last attributes of a directory or special file that this mount has removed, and their timeout.
    pub fn nameless(&self, ino: u64) -> Option<(Attr, Duration)> {
        self.nameless.get(&ino).map(|last| (last.clone(), self.ttl))
    }

    /// The cache of replies.
    pub fn cache(&mut self) -> &mut Cache {
        &mut self.cache
    }

    /// The same, to look at.
    pub fn cache_view(&self) -> &Cache {
        &self.cache
    }

    /// Whether an open could find the kernel's pages of a file current.
    pub fn has_known_pages(&self, ino: u64) -> bool {
        self.inodes.get(ino).is_some_and(|inode| inode.pages.is_known())
    }

    /// Whether the mount has a lease on an inode.
    pub fn is_leased(&self, ino: u64, now: Instant) -> bool {
        self.object(ino).is_some_and(|object| self.cache.lease_of(object.gfid, now).is_some())
    }

    /// Whether a request may get an answer that is only recent. Not beside locked files, and not for a file whose name is
    /// unknown here, because this mount could have replaced it unnoticed.
    pub fn accepts_recent(&self, fop: &Fop) -> bool {
        match fop {
            Fop::Lookup { parent, .. } => self.inodes.get(self.ino(&parent.gfid)).is_some_and(|dir| !dir.has_locks),
            Fop::GetAttr { object } => {
                let ino = self.ino(&object.gfid);
                let is_directory = ino == inodes::ROOT_INO || self.dir_names.contains_key(&ino);
                is_directory || self.parent(ino).is_some_and(|parent| !self.is_beside_locks(ino, parent))
            }
            _ => true,
        }
    }

    /// Whether other files of the directory are locked. What a mount knows of a file that it locks itself is
    /// dropped whenever it gets the lock.
    fn is_beside_locks(&self, ino: u64, parent: u64) -> bool {
        let has_locks = |ino| self.inodes.get(ino).is_some_and(|inode| inode.has_locks);
        self.inodes.get(parent).is_some_and(|dir| dir.has_more_locks || dir.has_locks && !has_locks(ino))
    }

    /// Whether the mount may use what no lease covers.
    pub fn is_loose(&self) -> bool {
        !self.ttl.is_zero()
    }

    /// Whether an open should fetch a small file, or a listing fresh attributes. Only a loose mount can use them without a lease.
    pub fn may_fetch_ahead(&self, ino: u64) -> bool {
        self.may_merge(ino) && (self.is_loose() || self.cache.has_terms())
    }

    /// Whether requests for an object may be merged: not with `-o strict`, nor where files are locked.
    fn may_merge(&self, ino: u64) -> bool {
        !self.merge_window.is_zero() && !self.has_locks(ino) && !self.parent(ino).is_some_and(|it| self.has_locks(it))
    }

    /// Whether a file has been locked, or a file in a directory.
    pub fn has_locks(&self, ino: u64) -> bool {
        self.inodes.get(ino).is_some_and(|inode| inode.has_locks)
    }

    /// The path of a directory as the kernel knows it, with a final slash, and the directories on it.
    pub fn path_of(&self, directory: Gfid) -> (Vec<u8>, Vec<Gfid>) {
        let inodes = std::iter::successors(Some(self.ino(&directory)), |ino| self.parent(*ino));
        let inodes: Vec<u64> = inodes.take(PATH_DEPTH_MAX).collect();
        let mut path = if inodes.last() == Some(&inodes::ROOT_INO) { b"/".to_vec() } else { b".../".to_vec() };
        for name in inodes.iter().rev().filter_map(|ino| self.dir_names.get(ino)) {
            path.extend_from_slice(name);
            path.push(b'/');
        }
        let known = inodes.into_iter().chain([inodes::ROOT_INO]).filter_map(|ino| self.object(ino));
        (path, known.map(|object| object.gfid).collect())
    }

    /// Whether a write may wait for what follows: this descriptor has made the file a moment ago, and is about to be closed.
    pub fn may_plug(&self, ino: u64, handle: u64, now: Instant) -> bool {
        self.made.age(ino, handle, now).is_some_and(|age| age < self.merge_window) && self.may_merge(ino)
    }

    /// A file has been locked. Answers which other files of its directory the kernel was told of so lately that it must
    /// ask again.
    pub fn locked(&mut self, ino: u64, now: Instant) -> Vec<ToldFile> {
        let Some(file) = self.inodes.get_mut(ino) else { return Vec::new() };
        let was_locked = std::mem::replace(&mut file.has_locks, true);
        let Some(parent) = file.name().map(|name| name.parent) else { return Vec::new() };
        let Some(directory) = self.inodes.get_mut(parent) else { return Vec::new() };
        if std::mem::replace(&mut directory.has_locks, true)
            && (was_locked || std::mem::replace(&mut directory.has_more_locks, true))
        {
            return Vec::new();
        }
        let mut others = self.told.of_directory(parent, now, self.ttl);
        others.retain(|other| other.ino != ino);
        others
    }

    /// The object of a number that the kernel knows.
    pub fn object(&self, ino: u64) -> Option<ObjectRef> {
        self.inodes.get(ino).map(|inode| inode.object)
    }

    /// The directory of the inode's newest name.
    pub fn parent_object(&self, ino: u64) -> Option<ObjectRef> {
        self.object(self.parent(ino)?)
    }

    /// The number that this mount shows for an object, whether or not the kernel knows it.
    pub fn ino(&self, gfid: &Gfid) -> u64 {
        self.inodes.ino(gfid)
    }

    /// The key of a name in a directory.
    pub fn key(&self, parent: u64, name: &[u8]) -> DentryKey {
        self.dentries.key(parent, name)
    }

    /// The object that the kernel was last told a name leads to.
    pub fn find(&self, key: DentryKey) -> Option<u64> {
        self.dentries.get(key)
    }

    /// Whether an inode may have names that are not known here.
    pub fn is_linked(&self, ino: u64) -> bool {
        self.inodes.get(ino).is_none_or(|inode| inode.is_linked)
    }

    /// The size that the kernel has of a file.
    pub fn kernel_size(&self, gfid: &Gfid) -> Option<KernelSize> {
        self.inodes.get(self.ino(gfid)).map(|inode| inode.size)
    }

    /// A file gets its first descriptor that goes through pages: no drop has run beside what the kernel was told last.
    pub fn trust_size(&mut self, gfid: &Gfid) {
        let ino = self.ino(gfid);
        let inode = self.inodes.get_mut(ino).filter(|inode| !inode.settled.is_in_doubt());
        inode.into_iter().for_each(|inode| inode.size.trust());
    }

    /// The version of a file's cached pages.
    pub fn cached_version(&mut self, ino: u64) -> Option<&mut CachedVersion> {
        self.inodes.get_mut(ino).map(|inode| &mut inode.pages)
    }

    /// Whether this mount has left an object alone since a request was sent.
    pub fn is_unchanged_since(&self, ino: u64, asked: Asked) -> bool {
        self.inodes.get(ino).is_some_and(|inode| inode.changed_at <= asked.clock)
    }

    /// See `CachedVersion::open`.
    pub fn open_version(&mut self, ino: u64, handle: u64, version: Version) -> bool {
        self.is_unchanged_since(ino, version.asked)
            && self.cached_version(ino).is_some_and(|cached| cached.open(handle, version.hashes))
    }

    /// Like `changed`, when this mount has not changed the data.
    pub fn expire_attributes(&mut self, ino: u64) {
        let pages = self.cached_version(ino).copied().unwrap_or_default();
        self.changed(ino);
        self.cached_version(ino).into_iter().for_each(|cached| *cached = pages);
    }

    /// The kernel takes a file to reach so far at least.
    pub fn reaches(&mut self, ino: u64, end: u64) {
        if let Some(inode) = self.inodes.get_mut(ino) {
            inode.size.reach(end);
        }
    }

    /// Whether attributes may be told to the kernel.
    pub fn is_current(&self, attr: &Attr, asked: Asked) -> bool {
        let inode = self.inodes.get(self.ino(&attr.gfid));
        inode.is_none_or(|inode| inode.changed_at <= asked.clock && inode.is_newest(attr.ctime))
    }

    /// Whether an entry of a directory that was read ahead may be told with its attributes, which makes the kernel believe in
    /// the name. Not if this mount has taken a name from the directory since, or may have changed the object.
    pub fn is_entry_current(&self, parent: u64, attr: &Attr, asked: Asked) -> bool {
        let changed_at = |ino| self.inodes.get(ino).map_or(self.forgotten_at, |inode| inode.changed_at);
        changed_at(parent).max(changed_at(self.ino(&attr.gfid))) <= asked.clock && self.is_current(attr, asked)
    }

    /// Whether a page of a directory is recent enough for its attributes to be used, as far as the directory is concerned.
    /// A mount that is not loose uses them under their leases, which do not age.
    pub fn is_page_current(&self, parent: u64, asked: Asked, now: Instant) -> bool {
        let is_unchanged = self.inodes.get(parent).is_some_and(|dir| dir.changed_at <= asked.clock);
        !self.is_loose() || is_unchanged && !self.remaining(asked, now).is_zero()
    }

    /// A name of a directory is about to be removed, moved or replaced. The kernel lets nobody list it until that is answered.
    pub fn takes_name(&mut self, parent: u64) {
        self.clock += 1;
        if let Some(directory) = self.inodes.get_mut(parent) {
            directory.changed_at = self.clock;
        }
    }

    /// An object has lost a name, and is this now.
    pub fn unlinked(&mut self, attr: &Attr) {
        let ino = self.ino(&attr.gfid);
        if attr.kind != Kind::File && attr.nlink == 0 && self.inodes.get(ino).is_some() {
            self.nameless.insert(ino, attr.clone());
        }
    }

    /// The kernel is told that a name leads to an object: counts its lookup. Answers the number.
    pub fn enter(&mut self, key: DentryKey, attr: &Attr, asked: Asked) -> u64 {
        let ino = self.enter_bare(object_of(attr));
        self.inodes.get_mut(ino).into_iter().for_each(|inode| inode.found_as(key, attr.has_acl));
        self.inodes.learn(ino, attr, asked);
        self.made.tell(ino, attr);
        self.put_name(key, ino);
        ino
    }

    /// The kernel is told of a new file without a name: counts its lookup. Returns the number.
    pub fn enter_unnamed(&mut self, attr: &Attr, asked: Asked) -> u64 {
        let ino = self.enter_bare(object_of(attr));
        self.inodes.learn(ino, attr, asked);
        ino
    }

    /// The kernel is told of an object without attributes: counts its lookup. Answers the number.
    pub fn enter_bare(&mut self, object: ObjectRef) -> u64 {
        self.inodes.count_lookup(object)
    }

    fn put_name(&mut self, key: DentryKey, ino: u64) {
        if let Some(old) = self.inodes.get_mut(ino).and_then(|inode| inode.set_name(Some(key)))
            && old != key
        {
            self.dentries.remove(old, ino);
            self.inodes.get_mut(old.parent).into_iter().for_each(|directory| directory.has_untracked_names = true);
        }
        self.dentries.put(key, ino);
    }

    /// Notes the attributes in a reply, unless newer ones are known.
    pub fn learn(&mut self, attr: &Attr, asked: Asked) {
        if self.is_current(attr, asked) {
            self.inodes.learn(self.ino(&attr.gfid), attr, asked);
        }
    }

    /// This mount is about to change an object, or has just been told that a change was made: whatever is
    /// known of its attributes no longer holds.
    pub fn changed(&mut self, ino: u64) {
        self.made.forget(ino);
        self.count_change(ino);
    }

    /// This mount's write-behind queue has taken bytes up to `end`.
    pub fn wrote(&mut self, ino: u64, end: u64) {
        self.made.wrote(ino, end);
        self.inodes.add_marks(ino, marks::QUEUED);
        self.count_change(ino);
    }

    /// This mount has made a file and opened it for writing, by a descriptor and a thread.
    pub fn made_file(&mut self, ino: u64, maker: (u64, u32), attr: Attr, at: Instant) {
        if !self.merge_window.is_zero() {
            self.made.made(ino, maker, attr, at);
        }
    }

    /// A file that this mount has made is about to be changed by a user and thread through its write-behind queue. Answers the object, the
    /// descriptor that reports an error, and the attributes after it; `None` if the brick must be asked.
    pub fn set_made(&mut self, ino: u64, who: (u32, u32), set: &SetAttr) -> Option<(ObjectRef, u64, Attr)> {
        let object = self.object(ino)?;
        if !self.is_loose() || self.parent(ino).is_none_or(|parent| self.is_beside_locks(ino, parent)) {
            return None;
        }
        let (handle, attr) = self.made.set(ino, who, set)?;
        self.inodes.add_marks(ino, marks::QUEUED);
        self.count_change(ino);
        Some((object, handle, attr))
    }

    /// The kernel is told of an object that it asked for by its number.
    pub fn told_of(&mut self, ino: u64, attr: &Attr) {
        self.made.tell(ino, attr);
    }

    /// A descriptor is being closed.
    pub fn closed(&mut self, ino: u64, handle: u64) {
        self.made.closed(ino, handle);
    }

    /// Like `changed`, but keeps what is known of a file that was just made.
    pub fn count_change(&mut self, ino: u64) {
        self.clock += 1;
        if let Some(inode) = self.inodes.get_mut(ino) {
            inode.change(self.clock);
            self.cache.outdate(inode.object.gfid);
        }
    }

    /// Drops what is known of an object that turned out to be gone, so that its names are looked up again.
    pub fn gone(&mut self, ino: u64) {
        self.changed(ino);
        if let Some(parent) = self.parent(ino).and_then(|parent| self.object(parent)) {
            self.cache.forget_names(parent.gfid);
        }
    }

    /// The attributes of a file that this mount has created a moment ago and is still writing. Another mount's change
    /// of them ends the lease for longer than that moment.
    pub fn just_made(&self, ino: u64, now: Instant) -> Option<&Attr> {
        self.made
            .recent(ino, now, self.merge_window)
            .filter(|attr| self.is_loose() || self.cache.has_usable_lease(attr.gfid, now))
    }

    /// Whether a name that is looked up now will probably be opened, if it is a file.
    pub fn expects_open(&mut self, parent: u64) -> bool {
        !self.merge_window.is_zero() && self.habits.expects_open(parent)
    }

    /// A name was looked up and leads to a file.
    pub fn found_file(&mut self, parent: u64, gfid: Gfid) {
        self.habits.found(parent, gfid);
    }

    /// A file is opened.
    pub fn opens(&mut self, gfid: &Gfid) {
        self.habits.opened(gfid);
    }

    /// A name leads nowhere any more.
    pub fn unname(&mut self, key: DentryKey) {
        if let Some(ino) = self.dentries.take(key)
            && let Some(inode) = self.inodes.get_mut(ino)
            && inode.name() == Some(key)
        {
            inode.set_name(None);
        }
    }

    /// Names after a rename, or with `exchanges` after both changed places.
    pub fn renamed(&mut self, old: DentryKey, new: DentryKey, exchanges: bool) {
        let (source, target) = (self.find(old), self.find(new));
        self.unname(old);
        self.unname(new);
        if let Some(source) = source {
            self.put_name(new, source);
        }
        if let Some(target) = target.filter(|_| exchanges) {
            self.put_name(old, target);
        }
    }

    /// The kernel forgets `count` lookups of an object.
    pub fn forget(&mut self, ino: u64, count: u64) {
        let Some(inode) = self.inodes.forget(ino, count) else { return };
        self.forgotten_at = self.forgotten_at.max(inode.changed_at);
        self.nameless.remove(&ino);
        self.shown_times.forget(ino);
        self.databases.forget(ino);
        if self.dir_names.remove(&ino).is_some() && self.dir_names.len() < self.dir_names.capacity() / 8 {
            self.dir_names.shrink_to(self.dir_names.len() * 2);
        }
        self.made.forget(ino);
        if let Some(key) = inode.name() {
            self.dentries.remove(key, ino);
        }
    }

    /// Objects that there is room for.
    pub fn capacity(&self) -> usize {
        self.inodes.capacity()
    }

    /// Releases the memory of the caches that otherwise shrink only when an entry is added.
    pub fn shrink(&mut self) {
        self.told.shrink(|ino| self.inodes.get(ino).is_some());
    }

    /// Objects, names and files just made, for the log and tests.
    pub fn counts(&self) -> [usize; 3] {
        [self.inodes.len(), self.dentries.len(), self.made.len()]
    }
}

#[cfg(test)]
mod tests;
