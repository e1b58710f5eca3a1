//! A changing tree and its model. Each change is atomic and synced, so a snapshot has to equal one state of the model.

use super::shape::Shape;
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file consists of records, each of which repeats a random tag. The tag 0 is unwritten.
const RECORD_BYTES: usize = 1_024;
/// A block is a hole exactly if its first record is unwritten.
const BLOCK_RECORDS: usize = 4;
const RECORDS_MAX: usize = 100;
/// The sizes of the files that a dispersed volume codes.
pub const LARGE_RECORDS: Range<usize> = 1_100..3_500;
const DIRECTORIES: usize = 3;
const NAMES_MAX: usize = 24;
/// A new file is written under this name, which the model ignores.
const UNFINISHED: &str = "unfinished";

/// The tags of each path. A directory has none. A file's first tag never changes, so it identifies its hard links.
#[derive(Clone, Default, PartialEq)]
pub struct Model(BTreeMap<PathBuf, Arc<Vec<u64>>>);

#[derive(Debug)]
pub enum Change {
    MakeDir(PathBuf),
    Replace(PathBuf, Vec<u64>),
    /// Overwrites or appends one record.
    Write(PathBuf, usize, u64),
    Truncate(PathBuf, usize),
    Link(PathBuf, PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

fn record(tag: u64) -> Vec<u8> {
    tag.to_le_bytes().repeat(RECORD_BYTES / 8)
}

fn read_tags(path: &Path) -> anyhow::Result<Vec<u64>> {
    let tag_of = |(index, bytes): (usize, &[u8])| {
        let tag = bytes.first_chunk().copied().map(u64::from_le_bytes);
        tag.filter(|tag| record(*tag) == bytes).with_context(|| format!("record {index} is damaged"))
    };
    fs::read(path)?.chunks(RECORD_BYTES).enumerate().map(tag_of).collect()
}

impl Model {
    pub fn read(root: &Path) -> anyhow::Result<Model> {
        let (mut model, mut waiting) = (Model::default(), vec![PathBuf::new()]);
        while let Some(dir) = waiting.pop() {
            for entry in fs::read_dir(root.join(&dir)).at(root)? {
                let entry = entry.at(root)?;
                let name = dir.join(entry.file_name());
                if entry.file_type()?.is_dir() {
                    waiting.push(name.clone());
                    model.0.insert(name, Arc::default());
                } else if entry.file_name() != UNFINISHED {
                    model.0.insert(name, read_tags(&entry.path()).at(entry.path())?.into());
                }
            }
        }
        Ok(model)
    }

    pub fn must_be_among(&self, states: &[Model]) -> anyhow::Result<()> {
        let differences = |other: &Model| -> Vec<PathBuf> {
            let paths = self.0.keys().chain(other.0.keys().filter(|path| !self.0.contains_key(*path)));
            paths.filter(|path| self.0.get(*path) != other.0.get(*path)).cloned().collect()
        };
        let nearest = || states.iter().map(&differences).min_by_key(Vec::len);
        ensure!(states.contains(self), "the nearest of {} possible states differs in {:?}", states.len(), nearest());
        Ok(())
    }

    /// The bytes and inodes that a quota has to report for this tree at `root`. Deletes the unfinished file first.
    pub fn usage(&self, root: &Path) -> anyhow::Result<(u64, u64)> {
        if root.join(UNFINISHED).exists() {
            fs::remove_file(root.join(UNFINISHED))?;
        }
        let files: BTreeMap<_, _> = self.0.values().filter_map(|tags| Some((*tags.first()?, tags))).collect();
        let blocks = files.values().flat_map(|tags| tags.chunks(BLOCK_RECORDS)).filter(|block| block[0] != 0).count();
        let dirs = 1 + self.0.values().filter(|tags| tags.is_empty()).count();
        Ok(((blocks * BLOCK_RECORDS * RECORD_BYTES) as u64, (files.len() + dirs) as u64))
    }

    pub fn choose_change(&self, shape: Shape, rng: &mut StdRng) -> Change {
        let name = PathBuf::from(format!("{:016x}", rng.random::<u64>()));
        let dirs: Vec<&PathBuf> = self.0.iter().filter(|(_, tags)| tags.is_empty()).map(|(path, _)| path).collect();
        if dirs.len() < DIRECTORIES {
            return Change::MakeDir(name);
        }
        let dir = dirs[rng.random_range(0..dirs.len())];
        let sizes = if shape.is_coded() && rng.random_ratio(1, 4) { LARGE_RECORDS } else { 1..RECORDS_MAX };
        let content: Vec<u64> = (0..rng.random_range(sizes)).map(|_| rng.random()).collect();
        let Some((file, tags)) = self.0.iter().filter(|(_, tags)| !tags.is_empty()).choose(rng) else {
            return Change::Replace(dir.join(name), content);
        };
        let (file, index) = (file.clone(), rng.random_range(1..=tags.len()));
        let outside_holes = |index: usize| match tags.get(index - index % BLOCK_RECORDS) {
            None | Some(0) => index.next_multiple_of(BLOCK_RECORDS),
            Some(_) => index,
        };
        let (index, beyond) = (outside_holes(index), outside_holes(tags.len() + RECORDS_MAX));
        match rng.random_range(0..14) {
            _ if self.0.len() > NAMES_MAX => Change::Remove(file),
            0..3 => Change::Replace(dir.join(name), content),
            3 => Change::Replace(file, content),
            4 | 5 => Change::Write(file, index, rng.random()),
            6 => Change::Write(file, tags.len(), rng.random()),
            7 => Change::Truncate(file, index),
            8 => Change::Link(file, dir.join(name)),
            9 => Change::Rename(file, dir.join(name)),
            10 => Change::Rename(dir.clone(), name),
            11 | 12 => Change::Write(file, beyond, rng.random()),
            _ => Change::Remove(file),
        }
    }

    pub fn after(&self, change: &Change) -> Model {
        let mut next = self.0.clone();
        let mut edit = |path: &PathBuf, tags: Vec<u64>| {
            next.values_mut().filter(|it| it.first() == self.0[path].first()).for_each(|it| *it = tags.clone().into());
        };
        match change {
            Change::Write(path, index, tag) => {
                let mut tags = self.0[path].to_vec();
                tags.resize(tags.len().max(index + 1), 0);
                tags[*index] = *tag;
                edit(path, tags);
            }
            Change::Truncate(path, records) => edit(path, self.0[path][..*records].to_vec()),
            Change::MakeDir(path) => drop(next.insert(path.clone(), Arc::default())),
            Change::Replace(path, tags) => drop(next.insert(path.clone(), tags.clone().into())),
            Change::Link(from, to) => drop(next.insert(to.clone(), self.0[from].clone())),
            Change::Remove(path) => drop(next.remove(path)),
            Change::Rename(from, to) => {
                let moved = |path: &PathBuf| -> PathBuf {
                    path.strip_prefix(from).map_or_else(|_| path.clone(), |rest| to.iter().chain(rest).collect())
                };
                next = self.0.iter().map(|(path, tags)| (moved(path), tags.clone())).collect();
            }
        }
        Model(next)
    }
}

impl Change {
    pub fn may_need_space(&self, shape: Shape) -> bool {
        match self {
            Change::Remove(_) => false,
            // A coded row has to be thawed before it can be cut.
            Change::Truncate(..) => shape.is_coded(),
            _ => true,
        }
    }

    /// Makes the change durably. Files are opened with the further `flags`.
    pub fn perform(&self, root: &Path, flags: i32) -> io::Result<()> {
        let open = |path: &Path, is_new: bool| {
            File::options().write(true).create(is_new).truncate(is_new).custom_flags(flags).open(root.join(path))
        };
        let write = |file: File, index: usize, tags: &[u64]| {
            let data = tags.iter().copied().map(record).collect::<Vec<_>>().concat();
            file.write_all_at(&data, (index * RECORD_BYTES) as u64).and_then(|()| file.sync_all())
        };
        let sync_name = |path: &Path| File::open(root.join(path).parent().unwrap_or(root))?.sync_all();
        match self {
            Change::MakeDir(path) => fs::create_dir(root.join(path)).and_then(|()| sync_name(path)),
            Change::Replace(path, tags) => {
                write(open(Path::new(UNFINISHED), true)?, 0, tags)?;
                Change::Rename(UNFINISHED.into(), path.clone()).perform(root, flags)
            }
            Change::Write(path, index, tag) => write(open(path, false)?, *index, &[*tag]),
            Change::Truncate(path, records) => {
                let file = open(path, false)?;
                file.set_len((records * RECORD_BYTES) as u64).and_then(|()| file.sync_all())
            }
            Change::Link(from, to) => fs::hard_link(root.join(from), root.join(to)).and_then(|()| sync_name(to)),
            Change::Rename(from, to) => fs::rename(root.join(from), root.join(to)).and_then(|()| sync_name(to)),
            Change::Remove(path) => fs::remove_file(root.join(path)).and_then(|()| sync_name(path)),
        }
    }
}
