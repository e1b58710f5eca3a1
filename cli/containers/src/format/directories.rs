//! The directory format: images and layers are plain trees on the volume, and overlayfs works directly on FUSE.

use super::{Layer, LayerAccess, Storage};
use crate::kernel::mount::Root;
use crate::tree::{Scratch, copy_tree, fingerprint, flush_tree};
use std::io::ErrorKind;
use std::path::Path;

/// The directory format.
pub struct Directories;

impl Storage for Directories {
    fn image_name(&self) -> &'static str {
        "rootfs"
    }

    fn workspace(&self, staging: &Path) -> anyhow::Result<Scratch> {
        Scratch::inside(staging)
    }

    fn store_image(&self, tree: &Path, target: &Path) -> anyhow::Result<()> {
        match std::fs::rename(tree, target) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => copy_tree(tree, target, "Storing the image"),
            renamed => Ok(renamed?),
        }
    }

    fn mount_image(&self, path: &Path) -> anyhow::Result<Root> {
        Ok(Root::Directory(path.to_owned()))
    }

    fn create_layer(&self, path: &Path, _size: u64) -> anyhow::Result<()> {
        Ok(std::fs::create_dir(path)?)
    }

    fn open_layer(&self, access: &LayerAccess) -> anyhow::Result<Box<dyn Layer>> {
        Ok(Box::new(DirectoryLayer { root: Root::Directory(access.path.clone()), flushed: None }))
    }
}

struct DirectoryLayer {
    root: Root,
    /// The fingerprint of the tree before its last flush.
    flushed: Option<u64>,
}

impl Layer for DirectoryLayer {
    fn root(&self) -> &Root {
        &self.root
    }

    fn failure(&mut self) -> Option<String> {
        None
    }

    fn sync(&mut self) -> anyhow::Result<()> {
        // A stat of a file is answered after its queued writes, so the fingerprint covers those.
        let current = Some(fingerprint(&self.upper())?);
        if current != self.flushed {
            flush_tree(&self.upper())?;
        }
        self.flushed = current;
        Ok(())
    }

    fn close(mut self: Box<Self>) -> anyhow::Result<()> {
        self.sync()
    }
}
