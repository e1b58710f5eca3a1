//! The inode table: what the kernel knows of, by inode number, with the kernel's reference counts. It has
//! exactly the objects that the kernel has not forgotten.

use super::Asked;
use super::cached::KernelSize;
use super::names::DentryKey;
use super::settled::Settled;
use super::versions::CachedVersion;
use crate::ledger::{InodeRecord, Ledger, marks::RETIRED};
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};

/// The number of the mount's root.
pub const ROOT_INO: u64 = 1;
/// Below this many entries the table keeps its room.
const SHRINK_MIN: usize = 4096;

/// One object that the kernel knows. There may be millions: 128 bytes.
pub struct Inode {
    /// The object and its home.
    pub object: ObjectRef,
    lookups: u64,
    /// See `InodeRecord`.
    marks: u8,
    /// The newest name that the kernel was told of; of no directory if there is none.
    name: DentryKey,
    /// The count of own changes at the last one of this object.
    pub changed_at: u64,
    /// The newest ctime that the kernel was told, in nanoseconds.
    told_ctime_ns: i64,
    /// The size that it has.
    pub size: KernelSize,
    /// The version of its cached pages.
    pub pages: CachedVersion,
    /// Whether the kernel has stored its current attributes.
    pub settled: Settled,
    has_acl: bool,
    /// The kernel may have an access list of it that the name by which it is found now does not make it ask for again.
    pub has_old_acl: bool,
    /// A file with several names.
    pub is_linked: bool,
    /// A file that was locked, or a directory with one.
    pub has_locks: bool,
    /// A directory in which more than one file was locked.
    pub has_more_locks: bool,
    /// A directory in which the kernel may have names that `Dentries` lacks: of hard links, or from before a restart.
    pub has_untracked_names: bool,
}

/// What an upgrade keeps of an inode beside its `InodeRecord`. The other fields start with values that are always safe.
#[derive(Serialize, Deserialize)]
pub struct SavedInode {
    pub name: Option<DentryKey>,
    told_ctime_ns: i64,
    size: KernelSize,
    is_size_in_doubt: bool,
    has_locks: bool,
    has_more_locks: bool,
}

/// What no inode has as directory of its name.
const NO_DIRECTORY: u64 = 0;

impl Inode {
    fn new(object: ObjectRef, lookups: u64) -> Inode {
        Inode {
            object,
            lookups,
            marks: 0,
            name: DentryKey { parent: NO_DIRECTORY, hash: 0 },
            changed_at: 0,
            told_ctime_ns: i64::MIN,
            size: KernelSize::default(),
            pages: CachedVersion::default(),
            settled: Settled::default(),
            has_old_acl: false,
            has_acl: true,
            is_linked: true,
            has_locks: false,
            has_more_locks: false,
            has_untracked_names: false,
        }
    }

    fn record(&self, ino: u64) -> InodeRecord {
        InodeRecord { ino, object: self.object, lookups: self.lookups, marks: self.marks }
    }

    fn saved(&self) -> SavedInode {
        let Inode { told_ctime_ns, size, has_locks, has_more_locks, .. } = *self;
        let (name, is_size_in_doubt) = (self.name(), self.settled.is_in_doubt());
        SavedInode { name, told_ctime_ns, size, is_size_in_doubt, has_locks, has_more_locks }
    }

    /// Continues with what the process before an upgrade knew.
    pub fn restore(&mut self, saved: &SavedInode) {
        self.set_name(saved.name);
        (self.told_ctime_ns, self.size) = (saved.told_ctime_ns, saved.size);
        (self.has_locks, self.has_more_locks) = (saved.has_locks, saved.has_more_locks);
        if saved.is_size_in_doubt {
            self.settled.note_timeout();
        }
    }

    /// Whether lookups of an object lead to it.
    fn serves(&self, gfid: &Gfid) -> bool {
        self.object.gfid == *gfid && self.marks & RETIRED == 0
    }

    /// Copies it to the ledger, if the mount has one.
    fn save(&self, ino: u64, ledger: &mut Option<Box<dyn Ledger>>) {
        ledger.iter_mut().for_each(|ledger| ledger.put(self.record(ino)));
    }

    /// The newest name that the kernel was told of.
    pub fn name(&self) -> Option<DentryKey> {
        (self.name.parent != NO_DIRECTORY).then_some(self.name)
    }

    /// Gives it another name, or none; answers the one before.
    pub fn set_name(&mut self, name: Option<DentryKey>) -> Option<DentryKey> {
        let before = self.name();
        self.name = name.unwrap_or(DentryKey { parent: NO_DIRECTORY, hash: 0 });
        before
    }

    /// Whether attributes with this ctime are no older than what the kernel was told.
    pub fn is_newest(&self, ctime: Timestamp) -> bool {
        nanoseconds(ctime) >= self.told_ctime_ns
    }

    /// Whether the kernel has ever had its attributes.
    pub fn was_told(&self) -> bool {
        self.told_ctime_ns != i64::MIN
    }

    /// It is found under a name, and has an access list now or not.
    pub fn found_as(&mut self, name: DentryKey, has_acl: bool) {
        self.has_old_acl = self.was_told() && self.name != name && (self.has_acl || has_acl);
    }

    /// This mount changes it.
    pub fn change(&mut self, clock: u64) {
        self.changed_at = clock;
        self.settled.forget();
        self.pages = CachedVersion::default();
    }
}

fn nanoseconds(t: Timestamp) -> i64 {
    t.sec.saturating_mul(1_000_000_000).saturating_add(i64::from(t.nsec))
}

/// The table.
pub struct InodeTable {
    inodes: HashMap<u64, Inode>,
    /// Objects whose own number was taken by another object: their number here.
    aliases: HashMap<Gfid, u64>,
    /// The inodes with the mark `RETIRED`, by object.
    retired: BTreeSet<(Gfid, u64)>,
    root: Gfid,
    /// Numbers fit 32 bits (`enable-ino32`).
    pub is_32_bit: bool,
    ledger: Option<Box<dyn Ledger>>,
}

impl InodeTable {
    /// A table with the root alone, which the kernel never forgets.
    pub fn new(root: ObjectRef) -> InodeTable {
        let inodes = HashMap::from([(ROOT_INO, Inode::new(root, 1))]);
        InodeTable {
            inodes,
            aliases: HashMap::new(),
            retired: BTreeSet::new(),
            root: root.gfid,
            is_32_bit: false,
            ledger: None,
        }
    }

    /// Adds the inodes of earlier processes, and starts to copy all changes to the ledger.
    pub fn inherit(&mut self, mut ledger: Box<dyn Ledger>, records: impl Iterator<Item = InodeRecord>) {
        for InodeRecord { ino, object, lookups, marks } in records {
            if marks & RETIRED != 0 {
                self.retired.insert((object.gfid, ino));
            } else if ino != ROOT_INO && ino != self.fit(object.gfid.ino()) {
                self.aliases.insert(object.gfid, ino);
            }
            self.inodes.insert(ino, Inode { marks, has_untracked_names: true, ..Inode::new(object, lookups) });
        }
        self.inodes.iter().for_each(|(ino, inode)| ledger.put(inode.record(*ino)));
        self.ledger = Some(ledger);
    }

    /// All inodes, for an upgrade.
    pub fn saved(&self) -> impl Iterator<Item = (u64, SavedInode)> {
        self.inodes.iter().map(|(ino, inode)| (*ino, inode.saved()))
    }

    /// See `Ledger::set_backlog`.
    pub fn record_backlog(&mut self, has_backlog: bool) {
        self.ledger.iter_mut().for_each(|ledger| ledger.set_backlog(has_backlog));
    }

    fn retired_of(&self, gfid: Gfid) -> Vec<u64> {
        self.retired.range((gfid, 0)..=(gfid, u64::MAX)).map(|(_, ino)| *ino).collect()
    }

    /// Makes a retired inode its object's again, unless the object has got another one. Returns whether it has.
    pub fn reinstate(&mut self, ino: u64) -> bool {
        let Some(gfid) = self.inodes.get(&ino).map(|inode| inode.object.gfid) else { return false };
        if self.inodes.contains_key(&self.ino(&gfid)) || !self.retired.remove(&(gfid, ino)) {
            return false;
        }
        self.aliases.insert(gfid, ino);
        self.clear_marks(ino, RETIRED)
    }

    /// Whether an inode has any of these `ledger::marks`.
    pub fn has_marks(&self, ino: u64, marks: u8) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.marks & marks != 0)
    }

    /// Sets marks.
    pub fn add_marks(&mut self, ino: u64, marks: u8) {
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| inode.marks & marks != marks) {
            inode.marks |= marks;
            inode.save(ino, &mut self.ledger);
        }
    }

    /// Clears marks, also in the object's retired inodes. Returns whether any of them was set.
    pub fn take_marks(&mut self, ino: u64, marks: u8) -> bool {
        let was_set = self.clear_marks(ino, marks);
        for retired in self.inodes.get(&ino).map(|inode| self.retired_of(inode.object.gfid)).unwrap_or_default() {
            self.clear_marks(retired, marks);
        }
        was_set
    }

    fn clear_marks(&mut self, ino: u64, marks: u8) -> bool {
        let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| inode.marks & marks != 0) else { return false };
        inode.marks &= !marks;
        inode.save(ino, &mut self.ledger);
        true
    }

    /// The number that this mount shows for an object, whether or not the kernel knows it.
    pub fn ino(&self, gfid: &Gfid) -> u64 {
        if *gfid == self.root {
            return ROOT_INO;
        }
        match self.aliases.get(gfid) {
            Some(alias) => *alias,
            // Collisions are common among 32-bit numbers: an object that the kernel does not know must not get another's.
            None if self.is_32_bit || !self.retired.is_empty() => self.first_free(gfid),
            None => gfid.ino(),
        }
    }

    /// Brings a number into the range that this mount uses.
    fn fit(&self, ino: u64) -> u64 {
        (if self.is_32_bit { ino & u64::from(u32::MAX) } else { ino }).max(ROOT_INO + 1)
    }

    /// The first number, from the object's own on, that no other object and no retired inode has.
    fn first_free(&self, gfid: &Gfid) -> u64 {
        let mut ino = self.fit(gfid.ino());
        while self.inodes.get(&ino).is_some_and(|other| !other.serves(gfid)) {
            ino = self.fit(ino.wrapping_add(1));
        }
        ino
    }

    /// The object of a number.
    pub fn get(&self, ino: u64) -> Option<&Inode> {
        self.inodes.get(&ino)
    }

    /// The object of a number.
    pub fn get_mut(&mut self, ino: u64) -> Option<&mut Inode> {
        self.inodes.get_mut(&ino)
    }

    /// Number of objects.
    pub fn len(&self) -> usize {
        self.inodes.len()
    }

    /// Objects that there is room for.
    pub fn capacity(&self) -> usize {
        self.inodes.capacity()
    }

    /// Counts one lookup by the kernel; answers the number.
    pub fn count_lookup(&mut self, object: ObjectRef) -> u64 {
        let mut ino = self.ino(&object.gfid);
        if self.inodes.get(&ino).is_some_and(|other| other.object.gfid != object.gfid) {
            ino = self.first_free(&object.gfid);
        }
        if ino != ROOT_INO && ino != self.fit(object.gfid.ino()) {
            self.aliases.insert(object.gfid, ino);
        }
        let retired = self.retired_of(object.gfid);
        let marks =
            retired.iter().filter_map(|old| self.inodes.get(old)).fold(0_u8, |all, old| all | old.marks) & !RETIRED;
        let inode = self.inodes.entry(ino).or_insert_with(|| Inode { marks, ..Inode::new(object, 0) });
        inode.object.home = object.home;
        inode.lookups += 1;
        inode.save(ino, &mut self.ledger);
        ino
    }

    /// Notes what the kernel is told of an object.
    pub fn learn(&mut self, ino: u64, attr: &Attr, asked: Asked) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if std::mem::replace(&mut inode.object.home, attr.home) != attr.home {
            inode.save(ino, &mut self.ledger);
        }
        inode.told_ctime_ns = nanoseconds(attr.ctime);
        if inode.changed_at <= asked.clock {
            inode.has_acl = attr.has_acl;
            inode.is_linked = attr.kind != Kind::Directory && attr.nlink > 1;
        }
    }

    /// The kernel forgets `count` lookups; gives back an object that it no longer knows.
    pub fn forget(&mut self, ino: u64, count: u64) -> Option<Inode> {
        if ino == ROOT_INO {
            return None;
        }
        let inode = self.inodes.get_mut(&ino)?;
        inode.lookups = inode.lookups.saturating_sub(count);
        if inode.lookups > 0 {
            inode.save(ino, &mut self.ledger);
            return None;
        }
        self.ledger.iter_mut().for_each(|ledger| ledger.remove(ino));
        let inode = self.inodes.remove(&ino)?;
        if !self.retired.remove(&(inode.object.gfid, ino)) {
            self.aliases.remove(&inode.object.gfid);
        }
        if self.inodes.capacity() > SHRINK_MIN && self.inodes.len() < self.inodes.capacity() / 8 {
            self.inodes.shrink_to(self.inodes.len() * 2);
        }
        Some(inode)
    }
}
