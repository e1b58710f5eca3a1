//! Finds the paths of keys. A file does not record its names, so this looks for its inode number in every directory.

use super::{Brick, EFFORT_MAX, STEP_TIME, WALK_EFFORT, names};
use crate::Stop;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::Key;
use brickfs_store::fs::{self, Entries};
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Walker};
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::path::Path;
use tokio::time::Instant;

/// The directory entries that count as one unit of effort.
const EFFORT_ENTRIES: Limit<usize> = Limit { real: 64, small: 1 };
/// No program can open a longer path. It also ends the way up through handles that form a cycle.
const PATH_BYTES_MAX: usize = 4_096;

/// A search that continues from step to step.
pub struct Search {
    keys: Vec<Key>,
    /// One for each key that has been looked up.
    paths: Vec<Option<String>>,
    /// The inodes that have not been found, with the indexes of their keys.
    wanted: BTreeMap<u64, Vec<usize>>,
    walker: Walker,
    reading: Option<(Gfid, Entries)>,
}

impl Search {
    /// This does not use the disk.
    pub fn new(brick: &Path, keys: Vec<Key>) -> Search {
        let walker = Walker::new(brick, &[Area::Dirs], Walker::START);
        Search { keys, paths: Vec::new(), wanted: BTreeMap::new(), walker, reading: None }
    }

    /// What it looks for.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// What it has found, in the order of the keys.
    pub fn paths(&self) -> Vec<Option<String>> {
        self.paths.clone()
    }

    /// The share of the directories that it has read.
    pub fn progress(&self) -> f64 {
        self.walker.progress()
    }

    /// Returns whether the search has ended. It skips what cannot be listed.
    pub(in super::super) fn step(&mut self, brick: &mut impl Brick) -> Result<bool, Stop> {
        let (mut effort, begun) = (0, Instant::now());
        while effort < EFFORT_MAX.get() && begun.elapsed() < STEP_TIME {
            effort += if self.reading.is_some() { 1 } else { WALK_EFFORT };
            if let Some(key) = self.keys.get(self.paths.len()).cloned() {
                self.look_up(brick, &key)?;
            } else if self.wanted.is_empty() {
                return Ok(true);
            } else if self.reading.is_some() {
                self.read(brick)?;
            } else if let Some(found) = self.walker.step(1)?.pop() {
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME;
                let dir = names::open(brick, &found.gfid)?.and_then(|dir| fs::open_beneath(&dir, ".", flags).ok());
                self.reading = dir.and_then(|dir| Some((found.gfid, fs::entries(dir).ok()?)));
            } else if self.walker.position().is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn look_up(&mut self, brick: &mut impl Brick, key: &Key) -> Result<(), Stop> {
        let (Key::Entry { parent: gfid, .. } | Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. }) =
            key;
        names::open(brick, gfid)?;
        let path = brick.with(|store| match key {
            Key::Entry { name, .. } => Some(store.path_in_volume(gfid, name)),
            _ => store.path_of_dir(gfid),
        })?;
        if path.is_none()
            && let Some(inode) = brick.scanner()?.named_inode(gfid)
        {
            self.wanted.entry(inode).or_default().push(self.paths.len());
        }
        self.paths.push(path);
        Ok(())
    }

    fn read(&mut self, brick: &mut impl Brick) -> Result<(), Stop> {
        let Some((dir, mut entries)) = self.reading.take() else { return Ok(()) };
        for _ in 0..EFFORT_ENTRIES.get() {
            let Some(Ok(entry)) = entries.next() else { return Ok(()) };
            if self.wanted.contains_key(&entry.inode)
                && let Some(path) = path_of(brick, dir, &entry.name)?
            {
                let indexes = self.wanted.remove(&entry.inode).into_iter().flatten();
                indexes.for_each(|index| self.paths[index] = Some(path.clone()));
            }
        }
        self.reading = Some((dir, entries));
        Ok(())
    }
}

/// The path as an operator can type it, or with escapes if it is not printable UTF-8.
fn path_of(brick: &mut impl Brick, mut dir: Gfid, name: &[u8]) -> Result<Option<String>, Stop> {
    let mut path = [b"/", name].concat();
    while dir != Gfid::ROOT {
        let place = brick.with(|store| store.dir_place(&dir))?.ok().flatten();
        let Some((parent, name)) = place.filter(|_| path.len() < PATH_BYTES_MAX) else { return Ok(None) };
        (dir, path) = (parent, [b"/", &name[..], &path].concat());
    }
    let plain = str::from_utf8(&path).ok().filter(|text| !text.contains(char::is_control));
    Ok(Some(plain.map_or_else(|| path.escape_ascii().to_string(), str::to_owned)))
}
