//! Images in the store: opening, adding, converting and deleting them. The files of an image never change.

use crate::archive;
use crate::format::{self, storage};
use crate::kernel::mount::Root;
use crate::options::StorageFormat;
use crate::store::lock::{self, Access};
use crate::store::{self, Staging, Store};
use crate::tree::{Progress, Sink, Totals, TreeWriter, copy_tree, count, open_inside, path_of};
use anyhow::{Context as _, ensure};
use brickfs_admin::notice;
use brickfs_common::size_text::size;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::time::Duration;

const INFO: &str = "image.json";
/// A deletion waits for a `container create`, but not for an export.
const READER_TIMEOUT: Duration = Duration::from_secs(2);
/// mkfs.erofs writes holes out as zeros, so an image with more of them than this is stored as a directory.
const HOLE_BYTES_MAX: u64 = 1 << 30;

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
    lock: File,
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
        Ok(Image { info, lock: file })
    }
}

fn no_such_image(name: &str) -> String {
    format!("there is no image '{name}'; see 'brickctl image list'")
}

fn has_form(store: &Store, name: &str, format: StorageFormat) -> anyhow::Result<bool> {
    Ok(store::names_in(&store.images().join(name))?.iter().any(|listed| listed == storage(format).image_name()))
}

/// An image has both forms at the end of its conversion. The file counts then.
pub fn format_of(store: &Store, name: &str) -> anyhow::Result<StorageFormat> {
    Ok(if has_form(store, name, StorageFormat::File)? { StorageFormat::File } else { StorageFormat::Dir })
}

/// The root file system of an image.
pub fn mount(store: &Store, name: &str) -> anyhow::Result<Root> {
    let storage = storage(format_of(store, name)?);
    let path = store.images().join(name).join(storage.image_name());
    storage.mount_image(&path).with_context(|| format!("cannot mount {}", path.display()))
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

/// An image that is to be made.
pub struct NewImage<'a> {
    /// Where.
    pub store: &'a Store,
    /// Its name.
    pub name: &'a str,
    /// The value of `--format`.
    pub format: Option<StorageFormat>,
}

impl NewImage<'_> {
    /// Makes the image from the entries that `produce` passes to its sink. If anything fails, no image appears.
    pub fn add(
        &self,
        source: &str,
        progress: Progress,
        produce: impl FnOnce(Sink<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<ImageInfo> {
        let NewImage { store, name, .. } = *self;
        check_unused(store, name)?;
        let mut format = format::choose(store, self.format)?;
        Staging::sweep(store);
        let staging = Staging::new(store, &store.images())?;
        let workspace = storage(format).workspace(staging.path())?;
        let unpacked = workspace.path().join("rootfs");
        let mut writer = TreeWriter::create(&unpacked, &progress)?;
        drop(progress); // the bar ends with the writer
        produce(&mut |entry| writer.add_to_image(entry))?;
        writer.finish()?;
        let tree = archive::find_root(&unpacked, &workspace.path().join("merged"))?;
        let (totals, has_init) = (count(&tree)?, open_inside(&tree, "sbin/init").is_ok());
        ensure!(totals.files > 0, "it holds no files");
        if format == StorageFormat::File
            && let Err(reason) = check_fits_file(&totals)
        {
            ensure!(self.format.is_none(), "{reason}; use --format dir");
            notice::report(&format!("note: image '{name}' is stored as a directory, because {reason}"));
            format = StorageFormat::Dir;
        }
        storage(format).store_image(&tree, &staging.path().join(storage(format).image_name()))?;
        drop(workspace);
        let info = ImageInfo {
            id: store::new_id(),
            created_ms: brickfs_admin::clock::now_ms(),
            source: source.to_owned(),
            files: totals.files,
            bytes: totals.bytes,
        };
        store::write_json(&staging.path().join(INFO), &info)?;
        if format == StorageFormat::File {
            store.allow_files()?;
        }
        let _catalogue = store.lock()?;
        check_unused(store, name)?;
        staging.publish(&store.images().join(name))?;
        format::explain_default(store, self.format);
        if let Some(folder) = tree.strip_prefix(&unpacked).ok().filter(|_| tree != unpacked) {
            notice::report(&format!("note: the folder {folder:?} is the root of image '{name}'"));
        }
        if !has_init {
            notice::report(&format!(
                "warning: image '{name}' has no /sbin/init; its containers need lxc.init.cmd to start"
            ));
        }
        Ok(info)
    }
}

fn check_fits_file(totals: &Totals) -> anyhow::Result<()> {
    if let Some(path) = &totals.lost_and_found {
        anyhow::bail!("mkfs.erofs would leave out {path:?}");
    }
    let bytes = totals.hole_bytes;
    ensure!(bytes <= HOLE_BYTES_MAX, "an image file cannot keep the {} of holes in its sparse files", size(bytes));
    Ok(())
}

/// Replaces an image's directory with a file, or finishes an interrupted conversion. `check_unused` fails if one of the
/// image's containers is running.
pub fn convert(store: &Store, name: &str, check_unused: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (image, path) = (Image::open(store, name)?, store.images().join(name));
    Staging::sweep_in(store, &path);
    if !has_form(store, name, StorageFormat::Dir)? {
        return Ok(());
    }
    let files = storage(format::choose(store, Some(StorageFormat::File))?);
    let directory = File::open(&path)?;
    let old = path_of(&directory).join(storage(StorageFormat::Dir).image_name());
    check_unused()?;
    Staging::sweep(store);
    if !has_form(store, name, StorageFormat::File)? {
        let staging = Staging::new(store, &path)?;
        let workspace = files.workspace(staging.path())?;
        let tree = workspace.path().join("rootfs");
        copy_tree(&old, &tree, &format!("Converting {name}"))?;
        check_fits_file(&count(&tree)?)?;
        files.store_image(&tree, &staging.path().join(files.image_name()))?;
        store.allow_files()?;
        let _catalogue = store.lock()?;
        // Otherwise another command has converted it, and may have deleted files while they were copied here.
        if !has_form(store, name, StorageFormat::File)? {
            staging.publish_file(files.image_name(), &directory)?;
        }
    }
    // An interrupted command may not have flushed its rename.
    File::open(path_of(&directory).join(files.image_name()))?.sync_all()?;
    // New users take the file, so it is enough that each earlier one has finished.
    lock::wait(&image.lock, Access::Exclusive, READER_TIMEOUT)?;
    lock::try_lock(&image.lock, Access::Shared)?;
    check_unused()?;
    std::fs::remove_dir_all(old).context("cannot delete its directory; run the command again")
}

/// Deletes an image that nothing uses, or finishes an interrupted deletion. `users` lists its containers.
pub fn delete(store: &Store, name: &str, users: impl FnOnce() -> anyhow::Result<Vec<String>>) -> anyhow::Result<()> {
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
    let users = users()?;
    ensure!(users.is_empty(), "image '{name}' is in use; first delete its containers: {}", users.join(", "));
    if let Some(file) = &file {
        // This fails if the lock was lost since the check.
        file.set_len(0).and_then(|()| file.sync_all()).with_context(|| format!("cannot delete image '{name}'"))?;
    }
    store::delete_member(&directory, &path, &[INFO])
}

/// An image in a listing. Its JSON form is stable.
#[derive(Serialize)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// `ready`, or `deleting` for what an unfinished `rm` has left.
    state: &'static str,
    /// Its description, if it is ready.
    #[serde(flatten)]
    pub info: Option<ImageInfo>,
    format: Option<StorageFormat>,
    /// The containers that use it.
    pub containers: Vec<String>,
}

impl Listed {
    /// Describes an image of the store.
    pub(crate) fn new(store: &Store, name: &str, info: Option<ImageInfo>, containers: Vec<String>) -> Listed {
        let (state, format) = if info.is_some() { ("ready", format_of(store, name).ok()) } else { ("deleting", None) };
        Listed { name: name.to_owned(), state, info, format, containers }
    }
}
