//! Images in the store: opening, adding and deleting them. A published image is never written to again.

use crate::container;
use crate::store::lock::{self, Access};
use crate::store::{self, Staging, Store};
use crate::tree::{Progress, Sink, TreeWriter};
use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

const INFO: &str = "image.json";
const ROOTFS: &str = "rootfs";
/// A deletion waits for a `container create`, but not for an export.
const READER_TIMEOUT: Duration = Duration::from_secs(2);
/// Overlayfs would obey these attributes if it found them in an image.
const OVERLAY_XATTRS: &str = "trusted.overlay.";

/// The contents of `image.json`.
#[derive(Serialize, Deserialize, Clone)]
pub struct ImageInfo {
    /// Tells this image from an earlier or later one of the same name.
    pub id: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// What it was made from, for people.
    pub source: String,
    /// Entries other than directories.
    pub files: u64,
    /// File data.
    pub bytes: u64,
}

/// An image that cannot be deleted while this value exists.
pub struct Image {
    /// Its description.
    pub info: ImageInfo,
    /// Its root file system.
    pub rootfs: PathBuf,
    _lock: File,
}

impl Image {
    /// Opens an image for reading.
    pub fn open(store: &Store, name: &str) -> anyhow::Result<Image> {
        store::check_name("image", name)?;
        let file = store::open_member(&store.images(), name, INFO)?.with_context(|| no_such_image(name))?;
        let is_locked = lock::try_lock(&file, Access::Shared).with_context(|| format!("cannot lock image '{name}'"))?;
        ensure!(
            is_locked && file.metadata()?.len() > 0,
            "image '{name}' is being deleted; if that was interrupted, finish it with 'brickctl image rm {name}'"
        );
        let info = store::read_json(&file).with_context(|| format!("{INFO} of image '{name}' is damaged"))?;
        Ok(Image { info, rootfs: rootfs_of(store, name), _lock: file })
    }
}

fn no_such_image(name: &str) -> String {
    format!("there is no image '{name}'; see 'brickctl image list'")
}

/// The root file system of an image.
pub fn rootfs_of(store: &Store, name: &str) -> PathBuf {
    store.images().join(name).join(ROOTFS)
}

/// Reads an image's description without locking it. Returns `None` if the image is missing or partly deleted.
pub fn describe(store: &Store, name: &str) -> anyhow::Result<Option<ImageInfo>> {
    match store::open_member(&store.images(), name, INFO)? {
        Some(file) if file.metadata()?.len() > 0 => {
            store::read_json(&file).map(Some).with_context(|| format!("{INFO} of image '{name}' is damaged"))
        }
        _ => Ok(None),
    }
}

/// Refuses a name that is invalid or taken.
pub fn check_unused(store: &Store, name: &str) -> anyhow::Result<()> {
    store::check_name("image", name)?;
    let is_taken = store::names_in(&store.images())?.iter().any(|taken| taken == name);
    ensure!(
        !is_taken,
        "image '{name}' already exists; choose another name, or delete it with 'brickctl image rm {name}'"
    );
    Ok(())
}

/// Makes an image of the entries that `produce` passes to its sink. If anything fails, no image appears.
pub fn add(
    store: &Store,
    name: &str,
    source: &str,
    progress: &Progress,
    produce: impl FnOnce(Sink<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<ImageInfo> {
    check_unused(store, name)?;
    Staging::sweep(store);
    let staging = Staging::new(store)?;
    let mut writer = TreeWriter::create(&staging.path().join(ROOTFS), progress)?;
    produce(&mut |mut entry| {
        entry.meta.xattrs.retain(|(key, _)| !key.starts_with(OVERLAY_XATTRS));
        writer.add(entry)
    })?;
    let totals = writer.finish()?;
    ensure!(totals.files > 0, "it holds no files");
    let info = ImageInfo {
        id: store::new_id(),
        created_ms: crate::clock::now_ms(),
        source: source.to_owned(),
        files: totals.files,
        bytes: totals.bytes,
    };
    store::write_json(&staging.path().join(INFO), &info)?;
    let _catalogue = store.lock()?;
    check_unused(store, name)?;
    staging.publish(&store.images().join(name))?;
    Ok(info)
}

/// Deletes an image that nothing uses, or finishes an interrupted deletion.
pub fn delete(store: &Store, name: &str) -> anyhow::Result<()> {
    store::check_name("image", name)?;
    let path = store.images().join(name);
    let file = store::open_member(&store.images(), name, INFO)?;
    let directory = File::open(&path).ok().with_context(|| no_such_image(name))?;
    let is_leftover = || std::fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
    ensure!(
        file.is_some() || is_leftover(),
        "{} has no {INFO}; save what you need from it, then delete it",
        path.display()
    );
    // `container create` holds the shared lock until the container is listed.
    if let Some(file) = &file {
        lock::wait(file, Access::Exclusive, READER_TIMEOUT).with_context(|| format!("cannot delete image '{name}'"))?;
    }
    let users = container::images_in_use(store)?.remove(name).unwrap_or_default();
    ensure!(users.is_empty(), "image '{name}' is in use; first delete its containers: {}", users.join(", "));
    if let Some(file) = &file {
        // This fails if the lock was lost since the check.
        file.set_len(0).and_then(|()| file.sync_all()).with_context(|| format!("cannot delete image '{name}'"))?;
    }
    store::delete_member(&directory, &path, &[INFO])
}
