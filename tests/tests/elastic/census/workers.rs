//! The programs of the census. Each knows what its files must contain, and fails at the first deviation. All files share
//! the same directories, so listings run beside renames and moves.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::close::close;
use brickfs_tests::locks::{self, Lock, is_refused};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

const DIRECTORIES: usize = 12;
const HOLE_BYTES: usize = 256 << 10;

/// Contents by path in the volume.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

pub trait Worker: Send {
    /// Does one operation and checks its result.
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()>;

    /// The files that it owns.
    fn files(&self) -> Files {
        Files::new()
    }
}

fn directory(number: usize) -> PathBuf {
    let number = number % DIRECTORIES;
    format!("top-{}/dir-{number}", number % 3).into()
}

fn must_contain(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let read = fs::read(path).at(path)?;
    ensure!(read == content, "{} is wrong: {} bytes instead of {}", path.display(), read.len(), content.len());
    Ok(())
}

/// Creates `count` files named after `kind`.
fn create_files(root: &Path, kind: &str, count: usize) -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
    let create = |number: usize| {
        let (path, content) = (directory(number).join(format!("{kind}-{number}")), format!("{kind} {number}\n"));
        fs::write(root.join(&path), &content).at(&path)?;
        Ok((path, content.into_bytes()))
    };
    (0..count).map(create).collect()
}

/// The files that never change. Every 50th is sparse, and every 20th is a second name of the one before it.
pub struct Residents(Vec<Resident>);

struct Resident {
    path: PathBuf,
    inode: u64,
    hole: usize,
    data: Vec<u8>,
}

impl Resident {
    fn content(&self) -> Vec<u8> {
        [&vec![0; self.hole][..], &self.data].concat()
    }

    fn check(&self, root: &Path) -> anyhow::Result<()> {
        let path = root.join(&self.path);
        must_contain(&path, &self.content())?;
        let meta = fs::metadata(&path).at(&path)?;
        ensure!(meta.ino() == self.inode, "{} has another inode number", path.display());
        ensure!(self.hole == 0 || meta.blocks() * 512 < self.hole as u64, "{} has lost its hole", path.display());
        Ok(())
    }
}

impl Residents {
    /// Every 30th has `large_bytes` more.
    pub fn create(root: &Path, count: usize, large_bytes: usize) -> anyhow::Result<Residents> {
        (0..DIRECTORIES).try_for_each(|number| fs::create_dir_all(root.join(directory(number))).at(root))?;
        let mut all: Vec<Resident> = Vec::new();
        for number in 0..count {
            let path = directory(number).join(format!("resident-{number}"));
            let resident = match all.last().filter(|_| number % 20 == 1) {
                Some(linked) => {
                    fs::hard_link(root.join(&linked.path), root.join(&path)).at(&path)?;
                    Resident { path, data: linked.data.clone(), ..*linked }
                }
                None => {
                    let hole = if number % 50 == 0 { HOLE_BYTES } else { 0 };
                    let (word, more) = (format!("{number} "), if number % 30 == 2 { large_bytes } else { 0 });
                    let data = word.repeat(number % 900 + more / word.len()).into_bytes();
                    let file = File::create_new(root.join(&path)).at(&path)?;
                    file.set_len(hole as u64).at(&path)?;
                    file.write_all_at(&data, hole as u64).at(&path)?;
                    Resident { inode: file.metadata().at(&path)?.ino(), path, hole, data }
                }
            };
            all.push(resident);
        }
        Ok(Residents(all))
    }

    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|resident| resident.path.as_path())
    }

    pub fn check_all(&self, root: &Path) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|resident| resident.check(root))
    }
}

/// Reads residents through either mount.
pub struct Reader<'a> {
    pub residents: &'a Residents,
    pub roots: [&'a Path; 2],
}

impl Worker for Reader<'_> {
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let root = self.roots[rng.random_range(0..2)];
        self.residents.0.sample(rng, 3).try_for_each(|resident| resident.check(root))
    }
}

/// Lists directories: every resident must appear, and no name twice.
pub struct Lister<'a> {
    pub residents: &'a Residents,
    pub roots: [&'a Path; 2],
}

impl Worker for Lister<'_> {
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let (root, number) = (self.roots[rng.random_range(0..2)], rng.random_range(0..DIRECTORIES));
        let (dir, mut listed) = (directory(number), BTreeSet::new());
        for entry in fs::read_dir(root.join(&dir)).at(&dir)? {
            let path = dir.join(entry.at(&dir)?.file_name());
            ensure!(listed.insert(path.clone()), "{} is listed twice in {}", path.display(), root.display());
        }
        for resident in self.residents.0.iter().skip(number).step_by(DIRECTORIES) {
            ensure!(listed.contains(&resident.path), "{} is not listed in {}", resident.path.display(), root.display());
        }
        Ok(())
    }
}

/// Renames files across directories, or replaces them by new ones, and checks the result through the other mount.
pub struct Renamer<'a> {
    root: &'a Path,
    observer: &'a Path,
    files: Vec<(PathBuf, Vec<u8>)>,
    serial: usize,
}

impl<'a> Renamer<'a> {
    pub fn create(root: &'a Path, observer: &'a Path) -> anyhow::Result<Renamer<'a>> {
        Ok(Renamer { root, observer, files: create_files(root, "wanderer", 200)?, serial: 0 })
    }
}

impl Worker for Renamer<'_> {
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        self.serial += 1;
        let index = rng.random_range(0..self.files.len());
        let (path, content) = &mut self.files[index];
        let new = directory(rng.random_range(0..DIRECTORIES)).join(format!("renamed-{}", self.serial));
        let (from, to) = (self.root.join(&*path), self.root.join(&new));
        match rng.random_range(0..8) {
            0 => {
                *content = format!("replacement {}", self.serial).into_bytes();
                File::create_new(&to).and_then(|mut file| file.write_all(content)).at(&to)?;
                fs::remove_file(&from).at(&from)?;
            }
            1 => {
                let stopover = to.with_extension("dir");
                fs::create_dir(&stopover).at(&stopover)?;
                fs::rename(&from, stopover.join("file")).at(&from)?;
                fs::rename(stopover.join("file"), &to).at(&to)?;
                fs::remove_dir(&stopover).at(&stopover)?;
            }
            _ => fs::rename(&from, &to).at(&from)?,
        }
        let old = fs::symlink_metadata(self.observer.join(&*path)).map(drop).map_err(|error| error.kind());
        ensure!(old == Err(ErrorKind::NotFound), "{} after its rename: {old:?}", path.display());
        *path = new;
        must_contain(&self.observer.join(&*path), content)
    }

    fn files(&self) -> Files {
        self.files.iter().cloned().collect()
    }
}

/// Opens a file, overwrites a range and closes it. The other mount must then read the result.
pub struct Writer<'a> {
    root: &'a Path,
    observer: &'a Path,
    /// Writes start below this offset.
    span: usize,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl<'a> Writer<'a> {
    pub fn create(root: &'a Path, observer: &'a Path, span: usize) -> anyhow::Result<Writer<'a>> {
        Ok(Writer { root, observer, span, files: create_files(root, "rewritten", 100)? })
    }
}

impl Worker for Writer<'_> {
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let index = rng.random_range(0..self.files.len());
        let (path, content) = &mut self.files[index];
        let (offset, data) = (rng.random_range(0..self.span), vec![rng.random::<u8>(); rng.random_range(1..9000)]);
        let file = File::options().write(true).open(self.root.join(&*path)).at(&*path)?;
        file.write_all_at(&data, offset as u64).at(&*path)?;
        close(file).at(&*path)?;
        content.resize(content.len().max(offset + data.len()), 0);
        content[offset..][..data.len()].copy_from_slice(&data);
        must_contain(&self.observer.join(&*path), content)
    }

    fn files(&self) -> Files {
        self.files.iter().cloned().collect()
    }
}

/// Keeps files open and locked throughout and appends to them. The other mount must never get the lock.
pub struct Appender<'a> {
    observer: &'a Path,
    files: Vec<(PathBuf, Vec<u8>, File)>,
}

impl<'a> Appender<'a> {
    pub fn create(root: &Path, observer: &'a Path) -> anyhow::Result<Appender<'a>> {
        let mut files = Vec::new();
        for (path, content) in create_files(root, "growing", 12)? {
            let file = File::options().append(true).open(root.join(&path)).at(&path)?;
            locks::set(&file, Lock::Exclusive, (0, 0)).at(&path)?;
            files.push((path, content, file));
        }
        Ok(Appender { observer, files })
    }
}

impl Worker for Appender<'_> {
    fn step(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let index = rng.random_range(0..self.files.len());
        let (path, content, file) = &mut self.files[index];
        let record = format!("record at {}\n", content.len());
        file.write_all(record.as_bytes()).at(&*path)?;
        content.extend(record.bytes());
        if rng.random_ratio(1, 4) {
            file.sync_data().at(&*path)?;
            let observed = self.observer.join(&*path);
            must_contain(&observed, content)?;
            let tried = locks::set(&File::open(&observed).at(&observed)?, Lock::Shared, (0, 0));
            ensure!(is_refused(&tried), "the lock on {} excludes nobody: {tried:?}", path.display());
        }
        Ok(())
    }

    fn files(&self) -> Files {
        self.files.iter().map(|(path, content, _)| (path.clone(), content.clone())).collect()
    }
}
