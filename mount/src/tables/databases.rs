//! Recognises the files through which SQLite and LMDB share memory, for `ops::databases`, and SQLite's rollback journals, for
//! `ops::journals`. No I/O.

use super::ToldFile;
use brickfs_common::locks::LockRange;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A library that shares memory through a mapped file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Engine {
    /// In WAL mode.
    Sqlite,
    Lmdb,
}

/// A file whose name is that of a database's shared memory.
#[derive(Clone)]
pub struct Memory {
    pub engine: Engine,
    /// The inode of its directory.
    pub directory: u64,
    name: Box<[u8]>,
    /// The name of the database's main file.
    pub database: Arc<[u8]>,
}

impl Memory {
    fn named((directory, name): (u64, &[u8])) -> Option<Memory> {
        let lmdb = || if name == b"lock.mdb" { Some(&b"data.mdb"[..]) } else { name.strip_suffix(b"-lock") };
        let sqlite = name.strip_suffix(b"-shm").map(|database| (Engine::Sqlite, database));
        let (engine, database) = sqlite.or_else(|| Some((Engine::Lmdb, lmdb()?)))?;
        Some(Memory { engine, directory, name: name.into(), database: database.into() })
    }

    /// Whether this is the byte that every user of the memory keeps locked.
    pub fn is_presence_byte(&self, range: LockRange) -> bool {
        let byte = if self.engine == Engine::Sqlite { 128 } else { 0 };
        (range.first(), range.last()) == (byte, byte)
    }

    /// The name of the file that commits are written to. The library takes no lock on it.
    pub fn written_name(&self) -> Vec<u8> {
        [&self.database[..], if self.engine == Engine::Sqlite { b"-wal" } else { b"" }].concat()
    }
}

/// Whether these are the bytes of a database that an SQLite connection locks before it reads.
pub fn is_sqlite_shared_range(range: LockRange) -> bool {
    (range.first(), range.last()) == (0x4000_0002, 0x4000_01ff)
}

/// Whether an exclusive lock on these bytes of an SQLite database gives the right to change its rollback journal.
pub fn is_sqlite_writer_range(range: LockRange) -> bool {
    (range.first(), range.last()) == (0x4000_0001, 0x4000_0001) || is_sqlite_shared_range(range)
}

/// The name of the SQLite database that a rollback journal with this name would belong to.
pub fn database_of_journal(name: &[u8]) -> Option<&[u8]> {
    name.strip_suffix(b"-journal")
}

/// See the module. It has no more entries than the kernel has inodes and descriptors.
#[derive(Default)]
pub struct Databases {
    memories: HashMap<u64, Memory>,
    /// The directory and the name of each file that may be a rollback journal.
    journals: HashMap<u64, (u64, Box<[u8]>)>,
    /// The descriptors of SQLite databases that were not in use on another mount at their first lock.
    admitted: HashSet<u64>,
    logged: Option<Instant>,
}

impl Databases {
    /// The kernel is told a name of an inode.
    pub fn note_name(&mut self, ino: u64, name: (u64, &[u8])) {
        self.memories.extend(Memory::named(name).map(|memory| (ino, memory)));
        self.journals.extend(database_of_journal(name.1).map(|_| (ino, (name.0, name.1.into()))));
    }

    /// The names to note again after an upgrade. A program may have opened such a file, and not locked it yet.
    pub fn names(&self) -> impl Iterator<Item = ToldFile> {
        let memories = self.memories.iter().map(|(ino, it)| (ino, it.directory, &it.name));
        let journals = self.journals.iter().map(|(ino, (directory, name))| (ino, *directory, name));
        memories.chain(journals).map(|(ino, parent, name)| ToldFile { parent, ino: *ino, name: Some(name.clone()) })
    }

    pub fn forget(&mut self, ino: u64) {
        self.memories.remove(&ino);
        self.journals.remove(&ino);
    }

    /// The directory and the name of the database, if this inode has the name of a rollback journal.
    pub fn journal(&self, ino: u64) -> Option<(u64, &[u8])> {
        let (directory, name) = self.journals.get(&ino)?;
        Some((*directory, database_of_journal(name)?))
    }

    /// The inodes that have such a name.
    pub fn journals(&self) -> impl Iterator<Item = u64> {
        self.journals.keys().copied()
    }

    pub fn memory(&self, ino: u64) -> Option<&Memory> {
        self.memories.get(&ino)
    }

    pub fn admit(&mut self, handle: u64) {
        self.admitted.insert(handle);
    }

    pub fn is_admitted(&self, handle: u64) -> bool {
        self.admitted.contains(&handle)
    }

    pub fn closed(&mut self, handle: u64) {
        self.admitted.remove(&handle);
    }

    /// Whether a refusal may be logged now. Programs retry many times a second.
    pub fn may_log(&mut self, now: Instant) -> bool {
        let is_due = self.logged.is_none_or(|logged| logged + LOG_INTERVAL <= now);
        self.logged = if is_due { Some(now) } else { self.logged };
        is_due
    }
}
