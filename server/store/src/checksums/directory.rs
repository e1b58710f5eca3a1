//! The files below `.brickfs/ledger`. Each record in them is sealed with a hash of its content, its place and the ledger's
//! ID, so one that is torn, rotten, misplaced or left from another ledger is never believed.

use crate::fs::{self, File};
use crate::posix::{cow_space, errno};
use brickfs_common::errno::Errno;
use rustix::fs::{AtFlags, Mode, OFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The ledger's name in `.brickfs`.
pub const LEDGER: &str = "ledger";
/// What a seal adds to a record: its length and the hash.
pub const SEAL_BYTES: usize = 12;

/// The suffix of a file that has not yet been renamed into its place.
pub const UNFINISHED: &str = ".new";

/// The tables or pages that a checkpoint queues at the disk at once.
const BATCH_RECORDS: usize = 32;

/// The directory of one ledger.
#[derive(Clone)]
pub struct Directory {
    /// `.brickfs`
    pub dot: Arc<File>,
    /// Drawn at random when the ledger is created.
    pub id: u64,
}

impl Directory {
    pub fn open(&self, name: &str, flags: OFlags) -> Result<File, Errno> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
        fs::openat(&self.dot, path(name), flags, Mode::RUSR | Mode::WUSR).map_err(errno)
    }

    pub fn read(&self, name: &str) -> Result<Vec<u8>, Errno> {
        Ok(self.open(name, OFlags::RDONLY)?.read_all()?)
    }

    /// Writes into a file, which is created if necessary.
    pub fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<File, Errno> {
        let file = self.open(name, OFlags::WRONLY | OFlags::CREATE)?;
        loop {
            match file.write_all_at(bytes, offset).map_err(Errno::from) {
                // A checkpoint's new files can wait. The failure of another write may cost the whole ledger.
                Err(Errno::ENOSPC) if !name.ends_with(UNFINISHED) && cow_space::make_room(&self.dot) => {}
                written => return written.map(|()| file),
            }
        }
    }

    /// Writes many records, and waits for the disk after each full batch, so that the next flush does not queue them all at
    /// once. `write` returns the name of the file that it has changed.
    pub fn write_in_batches<T>(&self, records: &[T], write: impl Fn(&T) -> Result<String, Errno>) -> Result<(), Errno> {
        for batch in records.chunks(BATCH_RECORDS) {
            let names = batch.iter().map(&write).collect::<Result<BTreeSet<_>, _>>()?;
            if batch.len() == BATCH_RECORDS {
                let files = || names.iter().filter_map(|name| self.open(name, OFlags::RDONLY).ok());
                files().for_each(|file| fs::start_writeback(&file));
                files().try_for_each(|file| fs::finish_writeback(&file)).map_err(errno)?;
            }
        }
        Ok(())
    }

    pub fn make_dir(&self, name: &str) -> Result<(), Errno> {
        fs::mkdirat(&self.dot, path(name), Mode::RWXU).map_err(errno)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> Result<(), Errno> {
        match fs::unlinkat(&self.dot, path(name), AtFlags::empty()).map_err(errno) {
            Err(Errno::ENOENT) => Ok(()),
            removed => removed,
        }
    }

    pub fn rename(&self, from: &str, to: &str) -> Result<(), Errno> {
        fs::renameat(&self.dot, path(from), &self.dot, path(to)).map_err(errno)
    }

    /// Makes the names in a subdirectory, or in `.`, durable.
    pub fn sync(&self, dir: &str) -> Result<(), Errno> {
        Ok(self.open(dir, OFlags::DIRECTORY)?.sync_all()?)
    }

    fn hash(&self, place: &str, body: &[u8]) -> [u8; 8] {
        (xxh3_64(body) ^ xxh3_64_with_seed(place.as_bytes(), self.id)).to_le_bytes()
    }

    pub fn seal(&self, place: &str, body: &[u8]) -> Vec<u8> {
        [&(body.len() as u32).to_le_bytes()[..], &self.hash(place, body), body].concat()
    }

    /// The body of the record with which `bytes` begin, if it is intact.
    pub fn unseal<'a>(&self, place: &str, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (hash, rest) = rest.split_first_chunk::<8>()?;
        rest.get(..u32::from_le_bytes(*length) as usize).filter(|body| self.hash(place, body) == *hash)
    }

    pub fn encode(&self, place: &str, value: &impl Serialize) -> Result<Vec<u8>, Errno> {
        Ok(self.seal(place, &postcard::to_vec(value).map_err(|_| Errno::EINVAL)?))
    }

    pub fn decode<T: DeserializeOwned>(&self, place: &str, bytes: &[u8]) -> Option<T> {
        postcard::from_bytes(self.unseal(place, bytes)?).ok()
    }

    /// The same for a value that may be followed by a second one, which older releases ignore.
    pub fn decode_pair<T, U>(&self, place: &str, bytes: &[u8]) -> Option<(T, U)>
    where
        T: DeserializeOwned,
        U: DeserializeOwned + Default,
    {
        let (first, rest) = postcard::take_from_bytes(self.unseal(place, bytes)?).ok()?;
        Some((first, if rest.is_empty() { U::default() } else { postcard::from_bytes(rest).ok()? }))
    }
}

fn path(name: &str) -> String {
    format!("{LEDGER}/{name}")
}

/// The names in a directory below `.brickfs`; none if it does not exist.
pub fn names(dot: &File, path: &str) -> Result<Vec<String>, Errno> {
    let dir = match fs::open_beneath(dot, path, OFlags::DIRECTORY).map_err(errno) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(Vec::new()),
        opened => opened?,
    };
    let entries = fs::entries(dir).map_err(errno)?;
    entries.map(|entry| Ok(String::from_utf8_lossy(&entry.map_err(errno)?.name).into_owned())).collect()
}

/// Whether an error says nothing about the file, only that the process has too many open.
pub fn is_transient(error: Errno) -> bool {
    matches!(error, Errno::EMFILE | Errno::ENFILE)
}
