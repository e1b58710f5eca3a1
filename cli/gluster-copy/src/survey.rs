//! Condenses the names and attributes of a whole volume into one number, which shows later whether anybody has changed it.

use crate::node::{Fault, Node, Stat, shown};
use crate::pool::{self, Found, lock};
use crate::report::Report;
use crate::shards::Shards;
use anyhow::bail;
use rustix::fs::FileType;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use xxhash_rust::xxh3::xxh3_64;

/// A sum of hashes, so the order of the names does not matter.
pub struct Tally<'a> {
    is_glusterfs: bool,
    /// The mount that shows the shards, if the volume is GlusterFS and has any.
    shard_root: Option<&'a Node>,
    sum: Mutex<u64>,
}

impl<'a> Tally<'a> {
    pub fn new(is_glusterfs: bool, shard_root: Option<&'a Node>) -> Tally<'a> {
        Tally { is_glusterfs, shard_root: shard_root.filter(|_| is_glusterfs), sum: Mutex::new(0) }
    }

    /// Leaves out what changes without a user: the times of directories, and the change times that GlusterFS's heals set.
    pub fn add(&self, path: &Path, stat: &Stat) -> Result<(), Fault> {
        let file = (!stat.is_dir()).then_some((stat.size, stat.modified, (!self.is_glusterfs).then_some(stat.changed)));
        self.add_text(&format!("{} {:?}", shown(path), (stat.kind.as_raw_mode(), stat.permissions, stat.owner, file)));
        // A write beyond the first shard changes none of that.
        let Some(root) = self.shard_root.filter(|_| stat.kind == FileType::RegularFile) else { return Ok(()) };
        let Some(shards) = Shards::of(root, path, stat.inode, stat.size)? else { return Ok(()) };
        for index in 1..stat.size.div_ceil(shards.block_size()) {
            if let Some(shard) = shards.stat(index)? {
                self.add_text(&format!("{} {:?}", shown(path), (index, shard.size, shard.modified)));
            }
        }
        Ok(())
    }

    fn add_text(&self, text: &str) {
        let mut sum = lock(&self.sum);
        *sum = sum.wrapping_add(xxh3_64(text.as_bytes()));
    }

    pub fn sum(&self) -> u64 {
        *lock(&self.sum)
    }
}

/// A name, by its directory and its path from the root.
type Task = (Arc<Node>, PathBuf);

/// Adds all names below `root` to `tally`, and returns its sum.
pub fn survey(root: &Node, tally: &Tally<'_>, jobs: usize, report: &Report) -> anyhow::Result<u64> {
    let failure = OnceLock::new();
    let or_note = |path: &Path, found: Result<Found<Task>, Fault>| {
        found.unwrap_or_else(|fault| {
            failure.get_or_init(|| format!("{}: {fault}", shown(path)));
            Found::nothing()
        })
    };
    let top = Path::new(".");
    pool::run(jobs, or_note(top, root.duplicate().and_then(|root| list(root, top))), |(parent, path)| {
        let (Some(name), None) = (path.file_name(), failure.get()) else { return Found::nothing() };
        let found = parent.existing_child(name).and_then(|node| {
            tally.add(&path, node.stat())?;
            report.count(|counts| counts.surveyed += 1);
            if node.stat().is_dir() { list(node, &path) } else { Ok(Found::nothing()) }
        });
        or_note(&path, found)
    });
    match failure.get() {
        Some(failure) => bail!("{failure}"),
        None => Ok(tally.sum()),
    }
}

fn list(directory: Node, path: &Path) -> Result<Found<Task>, Fault> {
    let (entries, directory, mut found) = (directory.list()?, Arc::new(directory), Found::nothing());
    entries.into_iter().for_each(|entry| found.add((directory.clone(), path.join(entry.name)), entry.is_dir));
    Ok(found)
}
