//! What replicas need from their stores to compare and heal each other, key by key (PROTOCOL 17).

use super::checksums::Checksums;
use super::files::OpenFile;
use crate::aside::Aside;
use crate::fs::File;
use crate::unreadable::UnreadableStore;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::absence::LocalFile;
use brickfs_replication::heal::estimate::FileSize;
use brickfs_replication::heal::portion::{Digests, Inside};
use brickfs_replication::heal::read_check::FileSeen;
use brickfs_replication::heal::verdict::KeyState;
use brickfs_replication::key::Key;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// A directory that a store has opened for its `Scanner`. `None` if the object is not a directory.
pub type OpenDir = Option<Arc<File>>;

/// The result of a scan for recent changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scan {
    /// The keys that changed.
    pub keys: Vec<Key>,
    /// There were too many, or damage hides some, so only a full comparison helps.
    pub is_cut: bool,
}

/// The work of a heal that waits for the disk or takes long, and needs no lock.
pub trait HealReader: Send {
    /// Reads into the kernel's cache what `HealStore::read_key` needs for these keys.
    fn warm(&self, keys: &[Key]);
    /// The digests of data that `HealStore::read_key` has returned.
    fn offer(&self, key: &Key, content: &[u8]) -> Bytes;
    /// The ranges in which such data equals another replica's offer.
    fn equal_ranges(&self, offer: &[u8], key: &Key, content: &[u8]) -> Vec<Key>;
    /// Whether a file may have data at or after an offset.
    fn has_data_from(&self, gfid: &Gfid, offset: u64) -> bool;
}

/// The part of a store that exports and imports the state of keys. The encoding of that state is the store's own.
pub trait HealStore: UnreadableStore {
    /// The state of a key. Of data it reads at most `max_bytes`, and returns the key of the range that it covered.
    fn read_key(&mut self, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno>;
    /// An open file whose blocks a snapshot may share. `None` if there is no such file.
    fn file_to_clone(&mut self, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno>;
    /// Whether a state says that the object does not exist.
    fn says_gone(&self, content: &[u8]) -> bool;
    /// Whether a state says that a transaction has removed the object and keeps it for an undo.
    fn says_parked(&self, content: &[u8]) -> bool;
    /// The object that the state of an object describes, or that the state of a name refers to.
    fn object_in(&self, content: &[u8]) -> Option<(Gfid, Kind)>;
    /// The object that bears a name. Unlike `BrickStore::entry`, it caches, repairs and reports nothing.
    fn peek_name(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Gfid>, Errno>;
    /// Whether an object is missing, or is only the placeholder that a heal has created as the parent of a directory.
    fn lacks_object(&mut self, gfid: &Gfid) -> bool;
    /// Whether an object is here with a readable record, and is no placeholder.
    fn has_object(&mut self, gfid: &Gfid) -> bool;
    /// Describes a file or symbolic link that a heal is about to remove. `None` if nobody could want it back.
    fn file_worth_keeping(&mut self, gfid: &Gfid) -> Option<LocalFile>;
    /// The files that heals have set aside.
    fn aside(&self) -> &Arc<Aside>;
    /// What a heal uses without the lock. This does not use the disk.
    fn heal_reader(&self) -> Box<dyn HealReader>;
    /// Whether a state is that of a non-empty file of which this store has no data.
    fn lacks_data(&mut self, gfid: &Gfid, content: &[u8]) -> bool;
    /// The keys of everything that changed at `time` or later.
    fn scan_changed_since(&mut self, time: Timestamp) -> Result<Scan, Errno>;
    /// The keys of all transactions, parked objects and orphans.
    fn nameless_keys(&mut self) -> Result<Vec<Key>, Errno>;

    /// A digest of a key's state, equal on equal replicas. An error means that the state is damaged.
    fn digest(&mut self, key: &Key) -> Result<u128, Errno>;
    /// A key's state, for reports.
    fn describe(&mut self, key: &Key) -> KeyState;
    /// The attributes that a read of a file depends on, and the open file. `None` if there is no such file.
    fn inspect_file(&mut self, gfid: &Gfid) -> Result<Option<(FileSeen, OpenFile)>, Errno>;
    /// Opens a file for reads that neither verify nor mark its data.
    fn open_unverified(&mut self, gfid: &Gfid) -> Option<OpenFile>;
    /// The digest and the kind of an object, and its directory if it is one.
    fn outline(&mut self, gfid: &Gfid) -> (u128, Option<Kind>, OpenDir);
    /// Opens an object for `Scanner::keys` if it is a directory.
    fn dir_to_list(&mut self, gfid: &Gfid) -> Result<OpenDir, Errno>;
    /// A reader of this brick that works without the volume's lock.
    fn scanner(&self) -> Result<Box<dyn Scanner>, Errno>;

    /// The size of a file, for estimates.
    fn size_of(&self, gfid: &Gfid) -> FileSize;
    /// The path of a name from the volume's root.
    fn path_in_volume(&mut self, parent: &Gfid, name: &[u8]) -> String;
    /// The path of a directory from the volume's root, if it has one.
    fn path_of_dir(&mut self, gfid: &Gfid) -> Option<String>;
}

/// Reads a brick while it is being changed. Whatever changes meanwhile is compared again in the order of effects.
pub trait Scanner: Send {
    /// The keys of an object: itself, and its entries or its data.
    fn keys(&self, gfid: &Gfid, dir: &OpenDir) -> Result<Vec<Key>, Errno>;
    /// The digest of a small file's data, and the bytes that were read.
    fn data_of(&self, gfid: &Gfid) -> Result<(Inside, u64), Errno>;
    /// The digests of a file's first non-zero pieces in a range, and the bytes that were covered.
    fn pieces(&self, gfid: &Gfid, pieces: Range<u64>) -> Result<(Digests<u64>, u64), Errno>;
    /// The same for its spans, from the stored checksums. A span that is damaged or lacks checksums equals no other.
    fn spans(&self, gfid: &Gfid, from: u64, checksums: &Checksums) -> Result<(Digests<u64>, u64), Errno>;
    /// Up to `max` of the wanted names and claims in a directory, and how many there are.
    fn names(
        &self,
        gfid: &Gfid,
        dir: &OpenDir,
        max: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(BTreeSet<Vec<u8>>, u64), Errno>;
    /// Whether a directory has a name or a claim of it. This caches all that the store reads for the name's digest.
    fn probe_name(&self, parent: &Gfid, dir: &OpenDir, name: &[u8]) -> bool;
    /// The inode number of a file that has a name.
    fn named_inode(&self, gfid: &Gfid) -> Option<u64>;
}
