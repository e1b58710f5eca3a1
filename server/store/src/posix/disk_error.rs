//! Remembers that a brick's disk has failed to store something (R8).
//!
//! Linux reports a failed write-back once. It then keeps the unwritten pages in its cache as if they were on the disk. So
//! the first error fails all later syncs of the open brick, and leaves a marker. The next opening drops the cached
//! pages and recovers the brick as after a power loss: replicas heal it, and mounts report their unsynced writes as lost.
//!
//! The marker is an empty file. It is stored in the node's state directory and on the brick, because either disk may refuse.

use super::mount_record;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use anyhow::Context as _;
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::errno::Errno;
use rustix::fs::OFlags;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The first error of a sync on one brick.
#[derive(Default)]
pub struct DiskError {
    markers: Vec<PathBuf>,
    /// Locked while the markers are written, so that no caller learns of the error before it is stored.
    first: Mutex<Option<Errno>>,
}

impl DiskError {
    /// Prepares the recovery from an earlier process's error, if there was one. Call it before anything reads the brick.
    /// `notes` is the node's directory of notes on its bricks.
    pub fn recover(member: &MemberMap, notes: &Path) -> anyhow::Result<DiskError> {
        DiskError::recover_at(Path::new(&member.path), markers_of(member, notes))
            .with_context(|| format!("cannot recover {} from a disk error", member.path))
    }

    /// Makes the next opening of a brick recover from a disk error.
    pub fn mark(member: &MemberMap, notes: &Path) -> io::Result<()> {
        create_markers(&markers_of(member, notes))
    }

    fn recover_at(brick: &Path, markers: Vec<PathBuf>) -> io::Result<DiskError> {
        let dot = brick.join(DOT_DIR);
        if fs::exists(&markers[0])? || fs::exists(&markers[1])? {
            tracing::warn!(brick = %brick.display(), "the disk has failed before: recovering as after a power loss");
            match_cache_to_disk(&dot)?;
            mount_record::note_disk_error(brick)?;
            markers.iter().try_for_each(|marker| unless_missing(fs::remove_file(marker)).map(drop))?;
        }
        Ok(DiskError { markers, first: Mutex::default() })
    }

    /// Takes the result of a sync. Returns the first error that any sync has had.
    pub(super) fn record(&self, result: Result<(), Errno>) -> Result<(), Errno> {
        let mut first = lock(&self.first);
        if let (None, Err(error)) = (*first, result) {
            *first = Some(error);
            if let Err(cause) = create_markers(&self.markers) {
                tracing::error!(
                    "cannot record the disk error ({cause}): make room in the state directory, or reboot this node; \
                     until then, brickd must keep running"
                );
            }
        }
        first.map_or(Ok(()), Err)
    }
}

/// For locks whose value no panic can leave half changed.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn markers_of(member: &MemberMap, notes: &Path) -> Vec<PathBuf> {
    let on_node = notes.join(format!("{}-{}.disk-error", member.brick, member.incarnation));
    vec![on_node, Path::new(&member.path).join(DOT_DIR).join("disk-error")]
}

/// Tries all of them. One is enough.
fn create_markers(markers: &[PathBuf]) -> io::Result<()> {
    markers.iter().map(|marker| create_marker(marker)).reduce(Result::or).unwrap_or(Ok(()))
}

/// Needs no sync: a reboot counts as a power loss anyway, because a failed brick never records a clean shutdown.
fn create_marker(marker: &Path) -> io::Result<()> {
    if let Some(dir) = marker.parent().filter(|dir| !dir.ends_with(DOT_DIR)) {
        fs::create_dir_all(dir)?;
    }
    File::create(marker).map(drop)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Writes the log again and drops the cached file data, checksums and change index. Otherwise a heal would compare pages
/// that the disk does not have.
fn match_cache_to_disk(dot: &Path) -> io::Result<()> {
    // Only clean pages can be dropped. An error here belongs to the loss that is being recovered.
    fs::flush_file_system(&File::open(dot)?).ok();
    for dir in ["handles", "orphans", "ledger", "index"] {
        each_file(&dot.join(dir), &|path| {
            let file = File::open(path)?;
            // Consumes the old error, which would otherwise fail the brick again at the file's next fsync.
            fs::finish_writeback(&file).ok();
            Ok(fs::drop_cache(&file)?)
        })?;
    }
    each_file(&dot.join("log"), &|path| {
        let file = File::open_with(path, OFlags::WRONLY)?;
        fs::finish_writeback(&file).ok();
        file.write_all_at(&fs::read(path)?, 0)?;
        file.sync_all()
    })
}

fn each_file(dir: &Path, visit: &dyn Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in unless_missing(fs::read_dir(dir.to_owned()))?.into_iter().flatten() {
        match entry? {
            (path, kind) if kind.is_dir() => each_file(&path, visit)?,
            (path, kind) if kind.is_file() => visit(&path)?,
            _ => {}
        }
    }
    Ok(())
}
