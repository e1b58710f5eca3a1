//! Remembers between runs which contents are equal in both volumes.
//!
//! A record is a hash of the inode numbers, sizes and times that a file or shard had in both volumes, and says what was found.
//! A change of either file leads to another hash, so a record cannot become wrong by age. A lost record only costs a read.
//!
//! Each run appends its records to `current`, also those that it only confirms. After a whole walk, that file replaces `known`.
//! After an interrupted one, the next run merges the two. The records of `known` are in memory, 16 bytes each.

use crate::node::Stat;
use crate::pool::lock;
use anyhow::{Context as _, bail};
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use xxhash_rust::xxh3::xxh3_128;

/// A record keeps its finding in the bits that a key leaves zero.
const FINDING_BITS: u128 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// Nothing is known. As a record, it cancels earlier ones.
    Unknown = 0,
    /// The contents were written and synced.
    Copied = 1,
    /// The contents were read from both volumes, and were equal.
    Verified = 2,
}

/// The size of a part, and for a shard where it is stored.
#[derive(Clone, Copy)]
pub struct Extent {
    pub length: u64,
    pub location: Option<u64>,
}

#[derive(Clone, Copy)]
pub struct Key(u128);

impl Key {
    /// `glusterfs` is a file or a shard, which is a part of the file `brickfs`.
    pub fn new(glusterfs: &Stat, brickfs: &Stat, Extent { length, location }: Extent) -> Key {
        let stamp = |stat: &Stat| (stat.inode, stat.size, stat.modified, stat.changed);
        // GlusterFS changes no time when a hole is punched, so the number of blocks has to show that.
        let text = format!("{:?}", (stamp(glusterfs), glusterfs.blocks, stamp(brickfs), length, location));
        Key(xxh3_128(text.as_bytes()) & !FINDING_BITS)
    }
}

pub struct Records {
    dir: PathBuf,
    /// Sorted, with one record for each key.
    known: Vec<u128>,
    current: Mutex<File>,
    _lock: File,
}

impl Records {
    /// Opens the records of a GlusterFS volume, and keeps other runs for that volume from starting.
    pub fn open(state_dir: &Path, volume: &str) -> anyhow::Result<Records> {
        let dir = state_dir.join(volume.replace('/', "%"));
        let unusable = || format!("cannot keep records in {}: choose another --state-dir", dir.display());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(unusable)?;
        let lock = File::open(&dir).with_context(unusable)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another run is using the volume {volume}: wait until it has ended"),
            result => result.with_context(unusable)?,
        }
        let known = merge(&dir).with_context(unusable)?;
        let current = Mutex::new(File::create(dir.join("current")).with_context(unusable)?);
        Ok(Records { dir, known, current, _lock: lock })
    }

    pub fn find(&self, key: Key) -> Finding {
        let found = self.known.binary_search_by_key(&key.0, |record| record & !FINDING_BITS);
        match found.map(|index| self.known[index] & FINDING_BITS) {
            Ok(1) => Finding::Copied,
            Ok(2) => Finding::Verified,
            _ => Finding::Unknown,
        }
    }

    pub fn add(&self, key: Key, finding: Finding) -> io::Result<()> {
        lock(&self.current).write_all(&(key.0 | finding as u128).to_le_bytes())
    }

    /// Drops the records that this run has not added. Call it after a walk that has reached every file.
    pub fn prune(&self) -> anyhow::Result<()> {
        let renamed =
            lock(&self.current).sync_all().and_then(|()| fs::rename(self.dir.join("current"), self.dir.join("known")));
        renamed.with_context(|| format!("cannot keep records in {}", self.dir.display()))
    }
}

/// Moves the records of `current` into `known`, and returns them all. The latest record of a key counts.
fn merge(dir: &Path) -> io::Result<Vec<u128>> {
    let mut records = Vec::new();
    read_into(&mut records, &dir.join("known"))?;
    let earlier = records.len();
    read_into(&mut records, &dir.join("current"))?;
    let is_interrupted = records.len() > earlier;
    records.reverse();
    records.sort_by_key(|record| record & !FINDING_BITS);
    records.dedup_by_key(|record| *record & !FINDING_BITS);
    records.shrink_to_fit();
    if is_interrupted {
        let mut merged = BufWriter::new(File::create(dir.join("merged"))?);
        records.iter().try_for_each(|record| merged.write_all(&record.to_le_bytes()))?;
        merged.into_inner()?.sync_all()?;
        fs::rename(dir.join("merged"), dir.join("known"))?;
    }
    Ok(records)
}

fn read_into(records: &mut Vec<u128>, path: &Path) -> io::Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    // A crash can leave a part of a record at the end.
    let count = file.metadata()?.len() / 16;
    let (mut file, mut bytes) = (BufReader::new(file), [0; 16]);
    for _ in 0..count {
        file.read_exact(&mut bytes)?;
        records.push(u128::from_le_bytes(bytes));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_runs_keep_earlier_records_unless_they_cancel_them() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Records::open(dir.path(), "old/sub").unwrap();
        let [kept, cancelled, added] = [Key(4), Key(8), Key(12)];
        let first = open();
        assert!(Records::open(dir.path(), "old/sub").is_err(), "two runs can share the records");
        first.add(kept, Finding::Verified).unwrap();
        first.add(cancelled, Finding::Verified).unwrap();
        first.prune().unwrap();
        drop(first);
        open().add(cancelled, Finding::Unknown).unwrap();
        open().add(added, Finding::Copied).unwrap();
        let last = open();
        let findings = [kept, cancelled, added].map(|key| last.find(key));
        assert_eq!(findings, [Finding::Verified, Finding::Unknown, Finding::Copied]);
        last.prune().unwrap();
        drop(last);
        assert_eq!(open().find(kept), Finding::Unknown);
    }
}
