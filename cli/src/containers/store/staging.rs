//! Images and containers are built in `staging/` and published with one rename, so nobody ever sees half of one.
//! The builder locks `staging/ID.lock`. A directory whose lock is free belongs to a command that was killed.

use super::lock::{self, Access};
use super::{Store, names_in, new_id};
use anyhow::Context as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// A directory under construction. It is deleted on drop unless it was published.
pub struct Staging {
    path: PathBuf,
    _lock: File,
}

impl Staging {
    /// Creates an empty directory.
    pub fn new(store: &Store, _parent: &Path) -> anyhow::Result<Staging> {
        let path = store.root.join("staging").join(new_id());
        let _catalogue = store.lock()?; // a sweep must not see the lock file before it is locked
        let create = || -> io::Result<File> {
            let file = File::create_new(path.with_extension("lock"))?;
            lock::wait(&file, Access::Exclusive, super::LOCK_TIMEOUT)?;
            fs::create_dir(&path)?;
            Ok(file)
        };
        let lock = create().with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Staging { path, _lock: lock })
    }

    /// Where to build.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the directory to `target`, durably. Fails if `target` exists and is not empty.
    pub fn publish(&self, target: &Path) -> anyhow::Result<()> {
        let publish = || -> io::Result<()> {
            let directory = File::open(&self.path)?;
            directory.sync_all()?;
            fs::rename(&self.path, target)?;
            directory.sync_all()?;
            File::open(target.parent().unwrap_or(target))?.sync_all()
        };
        publish().with_context(|| format!("cannot create {}", target.display()))
    }

    /// Moves one file into `directory`, durably. It replaces a file of the same name.
    pub fn publish_file(&self, name: &str, directory: &File) -> anyhow::Result<()> {
        let publish = || -> io::Result<()> {
            let file = File::open(self.path.join(name))?;
            rustix::fs::renameat(rustix::fs::CWD, self.path.join(name), directory, name)?;
            file.sync_all().and_then(|()| directory.sync_all())
        };
        publish().with_context(|| format!("cannot store {name}"))
    }

    /// Deletes what killed commands left behind. A failure only wastes space, so it is a warning.
    pub fn sweep(store: &Store) {
        if let Err(error) = sweep(store) {
            eprintln!("brickctl: warning: cannot clean up after an interrupted command: {error:#}");
        }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let _ = discard(&self.path); // the next sweep tries again
    }
}

/// The rename comes first. It competes with `publish`, also that of a stalled builder that lost its lock, and only one
/// of them can succeed.
fn discard(path: &Path) -> io::Result<()> {
    let unless_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    };
    let discarded = path.with_extension("discarded");
    unless_missing(fs::rename(path, &discarded))?;
    unless_missing(fs::remove_dir_all(&discarded))?;
    unless_missing(fs::remove_file(path.with_extension("lock")))
}

fn sweep(store: &Store) -> anyhow::Result<()> {
    let directory = store.root.join("staging");
    for name in names_in(&directory)? {
        let Some(id) = name.strip_suffix(".lock") else { continue };
        let catalogue = store.lock()?;
        let file = match lock::open(&directory.join(&name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let is_abandoned = lock::try_lock(&file, Access::Exclusive)?;
        drop(catalogue);
        if is_abandoned {
            discard(&directory.join(id))?;
        }
    }
    Ok(())
}
