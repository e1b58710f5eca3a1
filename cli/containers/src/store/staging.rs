//! Images and containers are built in a directory `.staging-ID` and published with one rename, so nobody ever sees half
//! of one. That directory is next to the destination, because a rename cannot cross the boundary of a quota.
//! The builder locks `.staging-ID.lock`. A directory whose lock is free belongs to a command that was killed.

use super::lock::{self, Access};
use super::{Store, all_names_in, is_id, new_id};
use anyhow::Context as _;
use brickfs_admin::notice;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// No release lists a name with a leading dot as an image or a container.
const PREFIX: &str = ".staging-";

/// A directory under construction. It is deleted on drop unless it was published.
pub struct Staging {
    path: PathBuf,
    lock: File,
}

impl Staging {
    /// Creates an empty directory for something that will be published in `parent`.
    pub fn new(store: &Store, parent: &Path) -> anyhow::Result<Staging> {
        Staging::sweep_in(store, parent);
        let path = parent.join(format!("{PREFIX}{}", new_id()));
        let _catalogue = store.lock()?; // a sweep must not see the lock file before it is locked
        let create = || -> io::Result<Staging> {
            // A mount reports a power loss once per directory. One from before this command must not fail `publish`.
            let _ = File::open(parent)?.sync_all();
            let staging = Staging { lock: File::create_new(path.with_extension("lock"))?, path };
            lock::wait(&staging.lock, Access::Exclusive, super::LOCK_TIMEOUT)?;
            fs::create_dir(&staging.path)?;
            Ok(staging)
        };
        create().with_context(|| format!("cannot create a directory in {}", parent.display()))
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

    /// Deletes the unfinished images and containers of killed commands, also those of earlier releases.
    pub fn sweep(store: &Store) {
        Staging::sweep_in(store, &store.images());
        Staging::sweep_in(store, &store.containers());
        sweep(store, &store.root.join("staging"), "").unwrap_or_else(|error| warn(&error));
    }

    /// Deletes what killed commands left in one directory.
    pub fn sweep_in(store: &Store, parent: &Path) {
        sweep(store, parent, PREFIX).unwrap_or_else(|error| warn(&error));
    }
}

/// A failed sweep only wastes space.
fn warn(error: &anyhow::Error) {
    notice::report(&format!("warning: cannot clean up after an interrupted command: {error:#}"));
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

fn sweep(store: &Store, directory: &Path, prefix: &str) -> anyhow::Result<()> {
    let is_staging = |stem: &&str| stem.strip_prefix(prefix).is_some_and(is_id);
    for name in all_names_in(directory)? {
        let Some(stem) = name.strip_suffix(".lock").filter(is_staging) else { continue };
        let catalogue = store.lock()?;
        let file = match lock::open(&directory.join(&name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let is_abandoned = lock::try_lock(&file, Access::Exclusive)?;
        drop(catalogue);
        if is_abandoned {
            discard(&directory.join(stem))?;
        }
    }
    Ok(())
}
