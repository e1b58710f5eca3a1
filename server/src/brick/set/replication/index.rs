//! The stored change index of a brick (PROTOCOL 1), in sled below `.brickfs/index`: one record for each key, and one that
//! says from which floor on and up to which position it knows them.
//!
//! A store that is cut by a crash is read as what it says, never as more. sled keeps a prefix of what was written, so the
//! order does it: changed keys, then the record (fed further, with a higher floor), then the removal of what lies below the
//! floor. In between some keys have later positions than the record is fed to, which is true of them; others are below
//! the floor, which is said. A whole index is written with its record taken out first: without one it knows nothing.
//!
//! What it does not know costs a full compare of a member that was away; it is never an error. Damage is said in the log.

use crate::manager::cluster_db::ClusterDb;
use anyhow::{Context as _, ensure};
use brickfs_common::replicate::change_index::{ChangeIndex, Unstored};
use brickfs_common::replicate::position::Position;
use std::path::{Path, PathBuf};

/// Below `.brickfs`.
const DIR: &str = "index";
const TREE: &str = "changes";
/// Of the record; keys begin with other bytes.
const ABOUT: &[u8] = &[0];
const VERSION: u8 = 1;
const POSITION_LEN: usize = 12;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// An ordered table on a disk. A crash keeps a prefix of the changes since the last sync.
pub trait Table: Send {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> anyhow::Result<Option<Vec<u8>>>;
    /// All rows, in the order of their keys.
    fn rows(&self) -> Box<dyn Iterator<Item = anyhow::Result<Row>>>;
    /// Sets the value of a key.
    fn insert(&self, key: &[u8], value: &[u8]) -> anyhow::Result<()>;
    /// Removes a key.
    fn remove(&self, key: &[u8]) -> anyhow::Result<()>;
    /// Removes all keys.
    fn clear(&self) -> anyhow::Result<()>;
    /// Waits until all changes are on the disk.
    fn sync(&self) -> anyhow::Result<()>;
}

struct SledTable {
    db: ClusterDb,
    tree: sled::Tree,
}

impl Table for SledTable {
    fn get(&self, key: &[u8]) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(self.tree.get(key)?.map(|value| value.to_vec()))
    }

    fn rows(&self) -> Box<dyn Iterator<Item = anyhow::Result<Row>>> {
        Box::new(self.tree.iter().map(|row| Ok(row.map(|(key, value)| (key.to_vec(), value.to_vec()))?)))
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        Ok(self.tree.insert(key, value).map(drop)?)
    }

    fn remove(&self, key: &[u8]) -> anyhow::Result<()> {
        Ok(self.tree.remove(key).map(drop)?)
    }

    fn clear(&self) -> anyhow::Result<()> {
        Ok(self.tree.clear()?)
    }

    fn sync(&self) -> anyhow::Result<()> {
        Ok(self.db.sync_blocking()?)
    }
}

/// The change index of one brick on its disk.
pub struct StoredIndex {
    tree: Box<dyn Table>,
    path: PathBuf,
    /// A part could not be stored: nothing but the whole index is taken.
    is_torn: bool,
}

/// What the record says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct About {
    floor: Position,
    fed_to: Position,
}

fn encode(position: Position) -> [u8; POSITION_LEN] {
    let mut bytes = [0; POSITION_LEN];
    bytes[..4].copy_from_slice(&position.epoch.to_be_bytes());
    bytes[4..].copy_from_slice(&position.seq.to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Position> {
    let (epoch, seq) = bytes.split_at_checked(4)?;
    Some(Position { epoch: u32::from_be_bytes(epoch.try_into().ok()?), seq: u64::from_be_bytes(seq.try_into().ok()?) })
}

impl About {
    fn encode(self) -> Vec<u8> {
        [&[VERSION][..], &encode(self.floor), &encode(self.fed_to)].concat()
    }

    fn decode(bytes: &[u8]) -> Option<About> {
        let (version, rest) = bytes.split_first()?;
        let (floor, fed_to) = rest.split_at_checked(POSITION_LEN)?;
        (*version == VERSION).then_some(About { floor: decode(floor)?, fed_to: decode(fed_to)? })
    }
}

impl StoredIndex {
    /// Opens the index of a brick, or makes it; `dot_dir` is the brick's `.brickfs`. One that sled calls corrupt is made
    /// anew.
    pub fn open(dot_dir: &Path) -> anyhow::Result<StoredIndex> {
        let path = dot_dir.join(DIR);
        let db = match ClusterDb::open(&path) {
            Err(error) if matches!(error.downcast_ref(), Some(sled::Error::Corruption { .. })) => {
                tracing::warn!(path = %path.display(), "the change index is damaged and is being re-created: {error:#}");
                std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
                ClusterDb::open(&path)
            }
            opened => opened,
        };
        let db = db.with_context(|| format!("cannot open the change index {}", path.display()))?;
        let tree = db.tree(TREE)?;
        Ok(StoredIndex::in_table(Box::new(SledTable { db, tree }), path))
    }

    /// The index in an open table. `path` is for messages.
    pub fn in_table(tree: Box<dyn Table>, path: PathBuf) -> StoredIndex {
        StoredIndex { tree, path, is_torn: false }
    }

    /// The index as it was stored; one that knows nothing before `floor` where none was, or it is damaged.
    pub fn load(&self, floor: Position) -> ChangeIndex {
        match self.read() {
            Ok(Some(index)) => index,
            Ok(None) if self.tree.rows().next().is_none() => ChangeIndex::starting_at(floor),
            Ok(None) => {
                tracing::warn!(path = %self.path.display(), "the change index is incomplete and is ignored");
                ChangeIndex::starting_at(floor)
            }
            Err(error) => {
                tracing::warn!(path = %self.path.display(), "the change index is ignored: {error:#}");
                ChangeIndex::starting_at(floor)
            }
        }
    }

    fn about(&self) -> anyhow::Result<Option<About>> {
        let Some(bytes) = self.tree.get(ABOUT)? else { return Ok(None) };
        About::decode(&bytes).map(Some).context("its header is damaged or has a later version")
    }

    fn read(&self) -> anyhow::Result<Option<ChangeIndex>> {
        let Some(about) = self.about()? else { return Ok(None) };
        let mut fault = None;
        let keys = self.tree.rows().map_while(|record| match record {
            Ok((key, position)) => Some((key, position)),
            Err(error) => {
                fault = Some(error);
                None
            }
        });
        let keys = keys.filter(|(key, _)| key != ABOUT);
        // A position that is none reads as one that is in doubt for everybody.
        let keys = keys.map(|(key, bytes)| (key, decode(&bytes).unwrap_or(about.fed_to)));
        let index = ChangeIndex::restore(about.floor, about.fed_to, keys);
        match fault {
            Some(error) => Err(error),
            None => index.map(Some).context("it contains an invalid key"),
        }
    }

    /// Stores what is new. On the disk when this returns; after an error nobody knows what is, and all of it is to be
    /// stored again.
    pub fn store(&mut self, part: &Unstored) -> anyhow::Result<()> {
        ensure!(part.is_all || !self.is_torn, "the change index {} must be stored in full", self.path.display());
        let stored = self.write_part(part);
        self.is_torn = stored.is_err();
        stored
    }

    fn write_part(&self, part: &Unstored) -> anyhow::Result<()> {
        let write = || -> anyhow::Result<()> {
            if part.is_all {
                self.tree.remove(ABOUT)?;
                self.tree.clear()?;
            }
            // One by one: sled copies a leaf for each key, and of a batch it frees no copy before the end.
            for (key, position) in part.keys.iter().filter_map(|(key, position)| Some((key, (*position)?))) {
                self.tree.insert(key, &encode(position))?;
            }
            self.tree.insert(ABOUT, &About { floor: part.floor, fed_to: part.fed_to }.encode())?;
            for (key, _) in part.keys.iter().filter(|(_, position)| position.is_none() && !part.is_all) {
                self.tree.remove(key)?;
            }
            self.tree.sync()
        };
        write().with_context(|| format!("the change index {} cannot be stored", self.path.display()))
    }

    /// Notes that nothing before `floor` is known any more. On the disk when this returns.
    pub fn keep_floor(&self, floor: Position) -> anyhow::Result<()> {
        let raise = || -> anyhow::Result<()> {
            // An index that was never stored needs the floor too, or a restart would rebuild it from the whole log.
            let about = match self.about()? {
                Some(about) => about,
                None => {
                    self.tree.clear().map(|()| About { floor: Position::default(), fed_to: Position::default() })?
                }
            };
            if about.floor < floor {
                let raised = About { floor, fed_to: about.fed_to.max(floor) };
                self.tree.insert(ABOUT, &raised.encode())?;
            }
            self.tree.sync()
        };
        raise().with_context(|| format!("cannot store the floor of the change index {}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::Gfid;
    use brickfs_common::replicate::change_index::BLOCK_BYTES;
    use brickfs_common::replicate::key::{Key, TO_END};

    const F: Gfid = Gfid([1; 16]);

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    fn entry(number: u64) -> Key {
        Key::Entry { parent: F, name: number.to_string().into() }
    }

    fn object() -> Key {
        Key::Object { gfid: F }
    }

    /// As the next process finds it: the file is not open twice.
    fn reopened(dir: &Path, stored: StoredIndex) -> (StoredIndex, ChangeIndex) {
        drop(stored);
        let stored = StoredIndex::open(dir).unwrap();
        let index = stored.load(at(1000));
        (stored, index)
    }

    #[test] // PROTOCOL 1
    fn an_index_is_loaded_as_it_was_stored_and_knows_up_to_where() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut stored = StoredIndex::open(dir.path()).unwrap();
        let mut index = stored.load(at(5));
        assert_eq!((index.floor(), index.fed_to(), index.is_empty()), (at(5), at(5), true), "a new one");
        let data = Key::Data { gfid: F, start: 3 * BLOCK_BYTES, end: TO_END };
        index.note(at(6), &[entry(1), object(), data]);
        stored.store(&index.take_unstored()).unwrap();
        index.note(at(7), &[entry(2)]);
        let (mut stored, mut back) = reopened(dir.path(), stored);
        assert_eq!((back.fed_to(), back.len()), (at(6), 3), "what was not stored is fed from the log");
        back.note(at(7), &[entry(2)]);
        assert!(back.since(at(5)).unwrap().eq(index.since(at(5)).unwrap()));
        back.trim(at(6));
        let part = back.take_unstored();
        assert_eq!(part.keys.len(), 4);
        stored.store(&part).unwrap();
        let (mut stored, mut back) = reopened(dir.path(), stored);
        assert_eq!((back.floor(), back.fed_to(), back.len()), (at(6), at(7), 1));
        assert_eq!(stored.tree.rows().count(), 2, "what lies below the floor is gone");
        (0..10_000).for_each(|i| back.note(at(8 + i), &[entry(i)]));
        stored.store(&back.take_unstored()).unwrap();
        let (mut stored, again) = reopened(dir.path(), stored);
        assert_eq!((again.len(), again.since(at(6)).unwrap().count()), (10_000, 10_000));
        let mut other = ChangeIndex::starting_at(at(50));
        other.note(at(51), &[object()]);
        stored.store(&other.take_unstored()).unwrap();
        let (_, back) = reopened(dir.path(), stored);
        assert_eq!((back.floor(), back.len()), (at(50), 1), "another one takes its place");
    }

    #[test] // PROTOCOL 19
    fn a_floor_is_kept_at_once() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut stored = StoredIndex::open(dir.path()).unwrap();
        stored.keep_floor(at(3)).unwrap();
        assert_eq!(stored.load(at(0)).floor(), at(3), "also before the index is first stored");
        let mut index = ChangeIndex::starting_at(at(0));
        index.note(at(1), &[entry(1)]);
        index.note(at(8), &[entry(8)]);
        stored.store(&index.take_unstored()).unwrap();
        stored.keep_floor(at(4)).unwrap();
        stored.keep_floor(at(2)).unwrap();
        let (mut stored, mut back) = reopened(dir.path(), stored);
        assert_eq!((back.floor(), back.fed_to(), back.len()), (at(4), at(8), 1));
        stored.store(&back.take_unstored()).unwrap();
        assert_eq!(stored.tree.rows().count(), 2);
        stored.keep_floor(at(20)).unwrap();
        assert_eq!((stored.load(at(0)).floor(), stored.load(at(0)).fed_to()), (at(20), at(20)));
    }

    #[test] // PROTOCOL 1: every prefix of what a store writes
    fn a_store_that_was_cut_tells_no_more_than_it_says() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut stored = StoredIndex::open(dir.path()).unwrap();
        let mut index = ChangeIndex::starting_at(at(0));
        index.note(at(1), &[entry(1)]);
        index.note(at(2), &[entry(2)]);
        stored.store(&index.take_unstored()).unwrap();
        index.note(at(3), &[entry(2), entry(3)]);
        index.trim(at(1));
        let part = index.take_unstored();
        // The changed keys alone: what is told is fed to 2, with 3 partly in it, which the log tells again.
        let cut = Unstored { keys: part.keys.iter().filter(|(_, p)| p.is_some()).cloned().collect(), ..part.clone() };
        stored.store(&Unstored { floor: at(0), fed_to: at(2), ..cut.clone() }).unwrap();
        let old = stored.load(at(9));
        assert_eq!((old.floor(), old.fed_to(), old.since(at(0)).unwrap().count()), (at(0), at(2), 3));
        // And the record: what is below the floor is there and not told.
        stored.store(&cut).unwrap();
        let new = stored.load(at(9));
        assert_eq!((new.floor(), new.len(), stored.tree.rows().count()), (at(1), 2, 4));
        // A whole one without its record.
        stored.tree.remove(ABOUT).unwrap();
        assert_eq!(stored.load(at(9)), ChangeIndex::starting_at(at(9)));
    }

    #[test]
    fn what_is_damaged_knows_nothing() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut stored = StoredIndex::open(dir.path()).unwrap();
        let mut index = ChangeIndex::starting_at(at(0));
        index.note(at(1), &[entry(1)]);
        for (key, value) in [(ABOUT, &b"\x02xx"[..]), (b"\x07", &[0; 12]), (ABOUT, b"")] {
            index.store_all_again();
            stored.store(&index.take_unstored()).unwrap();
            assert_eq!(stored.load(at(9)), index);
            stored.tree.insert(key, value).unwrap();
            let mut empty = stored.load(at(9));
            assert_eq!(empty, ChangeIndex::starting_at(at(9)), "{key:?}");
            assert!(empty.take_unstored().is_all);
        }
    }

    #[test]
    fn the_record_keeps_its_golden_bytes() {
        let about = About { floor: Position { epoch: 2, seq: 3 }, fed_to: Position { epoch: 2, seq: 258 } };
        let hex: String = about.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "01000000020000000000000003000000020000000000000102");
        assert_eq!(About::decode(&about.encode()), Some(about));
        assert_eq!(About::decode(&about.encode()[..20]), None);
    }
}
