//! What a mount saves while it runs, so that another process can continue as the same client after a crash.
//!
//! Each part of the client and the mount writes its own `Table`, before a server or a program can rely on the change. The
//! process can die between any two records. After `brickfs --upgrade` another release reads them, so a change of their
//! encoding needs a new `STATE_VERSION` in `client-fuse`.

use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

/// The kinds of records.
#[derive(Clone, Copy)]
pub enum Table {
    /// The client's ID and options.
    Client,
    /// Its current bundle.
    Bundle,
    /// The volume's map and the nodes' addresses.
    Servers,
    /// The session of each set, and the sets whose primaries have yet to accept the locks.
    Leads,
    /// By place: a session's node, lease and request numbers.
    Sessions,
    /// By set: its last power loss.
    PowerLosses,
    /// By object: the set that it has moved to.
    Homes,
    /// By file, owner and first byte: a lock and its proof.
    Locks,
    /// By the same: an unlock or a downgrade without an answer.
    Unlocks,
    /// By file: its locks are lost, and the mount has not been told.
    LostLocks,
    /// By file and handle: a descriptor of the mount.
    Descriptors,
    /// By the same: the descriptor only gives errors.
    FailedDescriptors,
    /// By file and owner: the descriptor whose last close ends the owner's locks.
    LockOwners,
    /// By file: it has unsynced changes.
    UnsyncedFiles,
    /// The same for a directory.
    UnsyncedDirectories,
    /// By file: no fsync has reported its loss.
    UnreportedLosses,
    /// By file: the error of a lost write, which keeps it from replacing another file.
    IncompleteFiles,
}

impl Table {
    /// The key of a record about an object.
    pub fn key(self, gfid: Gfid, number: u64) -> Key {
        Key { table: self as u8, gfid, number, offset: 0 }
    }

    /// The key of any other record.
    pub fn row(self, number: u64) -> Key {
        self.key(Gfid::ROOT, number)
    }
}

/// Identifies a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Key {
    /// The number of its `Table`.
    pub table: u8,
    /// Its object.
    pub gfid: Gfid,
    /// Its place, set, owner or handle.
    pub number: u64,
    /// The first byte of a lock.
    pub offset: u64,
}

/// Storage that outlives the process. It is called under other locks, so it must not do I/O or call the client.
pub trait Store: Send + Sync {
    /// Replaces or removes a record, atomically.
    fn set(&self, key: Key, value: Option<&[u8]>);
    /// All records of a table.
    fn load(&self, table: u8) -> BTreeMap<Key, Vec<u8>>;
    /// A moment before the first process connected. Times are saved relative to it.
    fn origin(&self) -> Instant;
}

/// Typed access to a store. Without one it saves nothing. Clones share the store, even one that is attached later.
#[derive(Clone, Default)]
pub struct Records(Arc<OnceLock<Arc<dyn Store>>>);

impl Records {
    /// The records in a store.
    pub fn new(store: Arc<dyn Store>) -> Records {
        Records(Arc::new(OnceLock::from(store)))
    }

    /// Uses the store of `other` from now on.
    pub(crate) fn attach(&self, other: &Records) {
        if let Some(store) = other.0.get() {
            self.0.get_or_init(|| store.clone());
        }
    }

    pub(crate) fn has_store(&self) -> bool {
        self.0.get().is_some()
    }

    /// See `Store::origin`.
    pub fn origin(&self) -> Option<Instant> {
        self.0.get().map(|store| store.origin())
    }

    /// Adds or replaces a record.
    pub fn put<T: Serialize>(&self, key: Key, value: T) {
        if let Some(store) = self.0.get() {
            store.set(key, postcard::to_vec(&value).ok().as_deref());
        }
    }

    /// Removes a record, if it exists.
    pub fn remove(&self, key: Key) {
        if let Some(store) = self.0.get() {
            store.set(key, None);
        }
    }

    /// The records of a table, in the order of their keys.
    pub fn load<T: DeserializeOwned>(&self, table: Table) -> Vec<(Key, T)> {
        let all = self.0.get().map(|store| store.load(table as u8)).unwrap_or_default();
        all.into_iter().filter_map(|(key, value)| Some((key, postcard::from_bytes::<T>(&value).ok()?))).collect()
    }

    /// The keys of a table.
    pub fn keys(&self, table: Table) -> BTreeSet<Key> {
        self.0.get().map(|store| store.load(table as u8)).unwrap_or_default().into_keys().collect()
    }

    /// The only record of a table.
    pub(crate) fn load_one<T: DeserializeOwned>(&self, table: Table) -> Option<T> {
        self.load::<T>(table).pop().map(|(_, value)| value)
    }
}

/// What programs still use after a restart. The first handshakes release everything else.
#[derive(Default)]
pub struct Reclaims {
    /// A file for each descriptor.
    pub opens: Vec<ObjectRef>,
    /// The files and owners whose locks stay.
    pub owners: BTreeSet<(Gfid, u64)>,
}

/// A store for tests and the simulator.
pub struct HeapStore {
    origin: Instant,
    records: Mutex<BTreeMap<Key, Vec<u8>>>,
}

impl Default for HeapStore {
    fn default() -> HeapStore {
        HeapStore { origin: crate::clock::now(), records: Mutex::default() }
    }
}

impl Clone for HeapStore {
    fn clone(&self) -> HeapStore {
        HeapStore { origin: self.origin, records: Mutex::new(self.lock().clone()) }
    }
}

impl HeapStore {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Vec<u8>>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for HeapStore {
    fn set(&self, key: Key, value: Option<&[u8]>) {
        match value {
            Some(value) => self.lock().insert(key, value.to_vec()),
            None => self.lock().remove(&key),
        };
    }

    fn load(&self, table: u8) -> BTreeMap<Key, Vec<u8>> {
        self.lock().iter().filter(|(key, _)| key.table == table).map(|(key, value)| (*key, value.clone())).collect()
    }

    fn origin(&self) -> Instant {
        self.origin
    }
}
