//! An unfinished image in `.brickfs/snapshots/healing/<number>`. It gets its final name only when it is complete and durable.
//! Its saved position lies inside it, so the two cannot outlast each other.

use brickfs_common::attr::Timestamp;
use brickfs_common::ids::Gfid;
use brickfs_jobs::{Job, JobKind, Jobs};
use brickfs_store::format::{self, BrickIdentity};
use brickfs_store::fs::{self, File};
use brickfs_store::images::{self, HEALING_DIR, btrfs};
use brickfs_store::limit::Limit;
use brickfs_store::posix::copies::transfer::Position;
use brickfs_store::posix::copies::transfer::import::{Base, Importer};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Each saved position flushes the file system.
const SAVE_EVERY: Limit<Duration> = Limit { real: Duration::from_secs(30), small: Duration::from_millis(10) };

/// See the file's header.
pub struct Partial {
    pub number: u64,
    pub importer: Importer,
    brick: PathBuf,
    /// The image that it shares data with, once that has been chosen.
    neighbour: Option<Option<u64>>,
    saved_at: Instant,
    /// The job of a brick that was closed may still be finishing its last step.
    _lock: File,
}

fn path_of(brick: &Path, number: u64) -> PathBuf {
    brick.join(HEALING_DIR).join(number.to_string())
}

fn position_in(image: &Path) -> Job {
    Jobs::new(image).start(JobKind::ImageHeal)
}

fn lock(brick: &Path) -> io::Result<File> {
    let dir = File::open(brick.join(HEALING_DIR))?;
    dir.lock().map(|()| dir)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    if fs::exists(path)? { images::remove(path) } else { Ok(()) }
}

/// Deletes an unfinished image that is not open.
pub fn discard(brick: &Path, number: u64) -> io::Result<()> {
    let path = path_of(brick, number);
    if !fs::exists(&path)? {
        return Ok(());
    }
    let dir = lock(brick)?;
    position_in(&path).delete_position::<Position>(number)?;
    fs::flush_file_system(&dir)?;
    images::remove(&path)
}

/// Deletes the unfinished images of a brick on which none is open, except those to keep.
pub fn discard_all_but(brick: &Path, is_kept: impl Fn(u64) -> bool) -> io::Result<()> {
    let numbers = images::numbered(brick.join(HEALING_DIR))?.into_iter().map(|(number, _)| number);
    numbers.filter(|number| !is_kept(*number)).try_for_each(|number| discard(brick, number))
}

impl Partial {
    /// Continues the image from its saved position, or begins it.
    pub fn open(brick: &Path, number: u64, identity: &BrickIdentity, now: Timestamp) -> anyhow::Result<Partial> {
        fs::create_dir_all(&brick.join(HEALING_DIR))?;
        let (_lock, path) = (lock(brick)?, path_of(brick, number));
        let saved: Option<Position> = position_in(&path).load(number);
        if saved.is_none() {
            position_in(&path).delete_position::<Position>(number)?;
            remove_if_present(&path)?;
            // A plain directory would be part of every later snapshot of the brick's subvolume.
            if !(btrfs::is_subvolume(brick) && btrfs::try_create(&path)) {
                fs::create_dir(&path)?;
            }
            format::initialise(&path, identity, now)?;
        }
        let importer = Importer::new(images::open_unsealed(&path, identity.set)?, saved)?;
        Ok(Partial { number, importer, brick: brick.to_owned(), neighbour: None, saved_at: Instant::now(), _lock })
    }

    /// Takes data from a neighbouring image, from the live brick, and from what is left of a lost image.
    pub fn share_with(&mut self, neighbour: Option<u64>) {
        if self.neighbour.replace(neighbour) != Some(neighbour) {
            let image = |number| images::path_of(&self.brick, number);
            let base =
                neighbour.filter(|_| !images::lacks_reflinks(&self.brick)).and_then(|it| Base::open(&image(it), it));
            let lenders = neighbour.map(image).into_iter().chain([self.brick.clone(), image(self.number)]);
            self.importer.share_with(base, &Vec::from_iter(lenders));
        }
    }

    pub fn save(&mut self) -> anyhow::Result<()> {
        position_in(&path_of(&self.brick, self.number)).save(self.number, &self.importer.checkpoint()?);
        self.saved_at = Instant::now();
        Ok(())
    }

    pub fn save_if_due(&mut self) -> anyhow::Result<()> {
        if self.saved_at.elapsed() < SAVE_EVERY.get() { Ok(()) } else { self.save() }
    }

    /// Puts the complete image in its place. Returns its damaged ranges.
    pub fn install(self) -> anyhow::Result<Vec<(Gfid, Range<u64>)>> {
        let (from, to) = (path_of(&self.brick, self.number), images::path_of(&self.brick, self.number));
        let damaged = self.importer.finish()?;
        images::seal(&from)?;
        remove_if_present(&to)?;
        fs::rename(&from, &to)?;
        position_in(&to).forget_position();
        fs::flush_file_system(&File::open(&to)?)?;
        Ok(damaged)
    }
}
