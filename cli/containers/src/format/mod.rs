//! The two ways to store images and layers, behind one interface. An image of either format works with a layer of either.

mod directories;
pub mod disk;
mod erofs;
mod files;

use crate::kernel::mount::Root;
use crate::kernel::overlay::{UPPER, WORK};
use crate::options::StorageFormat;
use crate::store::Store;
use crate::tree::Scratch;
use anyhow::Context as _;
use brickfs_admin::notice;
use std::path::{Path, PathBuf};

pub use files::{default_layer_size, grow_layer};

/// A storage format.
pub trait Storage {
    /// The name of the root file system in an image's directory.
    fn image_name(&self) -> &'static str;

    /// A directory in which to assemble the tree of a new image.
    fn workspace(&self, staging: &Path) -> anyhow::Result<Scratch>;

    /// Stores a finished tree as `target`, durably. The tree may be used up.
    fn store_image(&self, tree: &Path, target: &Path) -> anyhow::Result<()>;

    /// Makes the files of an image accessible.
    fn mount_image(&self, path: &Path) -> anyhow::Result<Root>;

    /// Creates an empty layer. Only a file has a size.
    fn create_layer(&self, path: &Path, size: u64) -> anyhow::Result<()>;

    /// Makes the files of a layer accessible.
    fn open_layer(&self, access: &LayerAccess) -> anyhow::Result<Box<dyn Layer>>;
}

/// An open layer. Its root holds the directories `upper` and `work`.
pub trait Layer {
    /// Where its files are.
    fn root(&self) -> &Root;

    /// Why the layer has stopped working, if it has.
    fn failure(&mut self) -> Option<String>;

    /// The disk below a layer file.
    fn disk(&self) -> Option<&disk::Disk> {
        None
    }

    /// Makes all changes durable.
    fn sync(&mut self) -> anyhow::Result<()>;

    /// Makes all changes durable and lets go of the layer. No overlay may use it any more.
    fn close(self: Box<Self>) -> anyhow::Result<()>;

    /// The directory with the container's changes.
    fn upper(&self) -> PathBuf {
        self.root().path().join(UPPER)
    }
}

/// The right to use a layer.
pub struct LayerAccess {
    /// The layer's format.
    pub format: StorageFormat,
    /// The layer, next to its container's state file.
    pub path: PathBuf,
    /// The right ends when the state file has another token than this.
    pub token: String,
    /// Whether I/O waits through an outage, as a running container needs. A command fails instead.
    pub waits: bool,
}

impl LayerAccess {
    /// Opens the layer.
    pub fn open(&self) -> anyhow::Result<Box<dyn Layer>> {
        storage(self.format).open_layer(self).with_context(|| format!("cannot open {}", self.path.display()))
    }

    /// Creates the layer, durably. `fill` creates its upper directory.
    pub fn build(&self, size: u64, fill: impl FnOnce(&dyn Layer) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let cannot_create = || format!("cannot create {}", self.path.display());
        storage(self.format).create_layer(&self.path, size).with_context(cannot_create)?;
        let layer = self.open()?;
        std::fs::create_dir(layer.root().path().join(WORK)).with_context(cannot_create)?;
        let filled = fill(&*layer);
        if self.format == StorageFormat::Dir {
            return filled.and_then(|()| layer.close());
        }
        layer.close().and(filled) // a failed disk is the cause of any other error
    }
}

/// The implementation of a format.
pub fn storage(format: StorageFormat) -> &'static dyn Storage {
    match format {
        StorageFormat::Dir => &directories::Directories,
        StorageFormat::File => &files::Files,
    }
}

/// The format of a new image or layer: the one that was asked for, or else files wherever they work.
pub fn choose(store: &Store, asked: Option<StorageFormat>) -> anyhow::Result<StorageFormat> {
    match asked {
        Some(StorageFormat::Dir) => Ok(StorageFormat::Dir),
        Some(StorageFormat::File) => files::check_host().map(|()| StorageFormat::File),
        None if obstacle_to_files(store).is_some() => Ok(StorageFormat::Dir),
        None => Ok(StorageFormat::File),
    }
}

/// Tells the user why [`choose`] did not choose files.
pub fn explain_default(store: &Store, asked: Option<StorageFormat>) {
    if let Some(reason) = obstacle_to_files(store).filter(|_| asked.is_none()) {
        notice::report(&format!("note: using the slower directory format, because {reason}"));
    }
}

fn obstacle_to_files(store: &Store) -> Option<String> {
    if !store.allows_files() {
        return Some("BrickFS 0.2 made this store; once all hosts are upgraded, run 'brickctl image convert'".into());
    }
    files::check_host().err().map(|error| error.to_string())
}
