//! The operations on images: root file systems that are stored once and shared by containers.

mod bootstrap;
mod from_lxc;

pub use crate::images::{ImageInfo, Listed};

use crate::archive::{self, compression, pack};
use crate::container;
use crate::images::{self, Image, NewImage};
use crate::lxc::Lxc;
use crate::options::{Locations, StorageFormat};
use crate::store::{self, Staging, Store};
use crate::tree::{Progress, Scratch, read_tree, total_bytes};
use anyhow::{Context as _, bail, ensure};
use from_lxc::LxcRoot;
use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Copies a directory, an archive or a stopped LXC container into a new image. The source `-` is standard input.
pub fn import(
    locations: &Locations,
    name: &str,
    source: &Path,
    format: Option<StorageFormat>,
) -> anyhow::Result<Listed> {
    store::check_name("image", name)?;
    brickfs_admin::interrupts::catch()?;
    let cannot_import = || format!("cannot import {source:?}");
    let opened = open_source(locations, source).with_context(cannot_import)?;
    let store = &Store::open_or_create(locations.store.as_deref())?;
    let info = add(&NewImage { store, name, format }, opened, &source.to_string_lossy()).with_context(cannot_import)?;
    Ok(Listed::new(store, name, Some(info), Vec::new()))
}

/// Builds an image of the Debian release `suite`, or without one from this host's BusyBox.
pub fn bootstrap(
    locations: &Locations,
    name: &str,
    suite: Option<&str>,
    mirror: Option<&str>,
    format: Option<StorageFormat>,
) -> anyhow::Result<Listed> {
    store::check_name("image", name)?;
    brickfs_admin::interrupts::catch()?;
    let store = &Store::open_or_create(locations.store.as_deref())?;
    let info = build(&NewImage { store, name, format }, suite, mirror)?;
    Ok(Listed::new(store, name, Some(info), Vec::new()))
}

/// Stores a directory image as one file. Its containers must be stopped.
pub fn convert(locations: &Locations, name: &str) -> anyhow::Result<()> {
    let store = Store::open(locations.store.as_deref())?;
    brickfs_admin::interrupts::catch()?;
    let check_unused = || users(&store, name)?.iter().try_for_each(|user| container::require_stopped(&store, user));
    images::convert(&store, name, check_unused).with_context(|| format!("cannot convert image {name:?}"))
}

/// Deletes an image that no container uses. `confirm` can refuse, after the store and the name have been checked.
pub fn delete(locations: &Locations, name: &str, confirm: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let store = Store::open(locations.store.as_deref())?;
    store::check_name("image", name)?;
    confirm()?;
    images::delete(&store, name, || users(&store, name))?;
    Staging::sweep(&store);
    Ok(())
}

fn users(store: &Store, image: &str) -> anyhow::Result<Vec<String>> {
    Ok(container::images_in_use(store)?.remove(image).unwrap_or_default())
}

enum Source {
    /// With its length, if that is known.
    Archive(Box<dyn Read>, Option<u64>),
    Directory(PathBuf),
    Container(LxcRoot),
}

/// A path takes precedence over a container of the same name.
fn open_source(locations: &Locations, typed: &Path) -> anyhow::Result<Source> {
    if typed == Path::new("-") {
        ensure!(!std::io::stdin().is_terminal(), "standard input is a terminal; pipe an archive into the command");
        return Ok(Source::Archive(Box::new(std::io::stdin()), None));
    }
    let container = |lxc: &Lxc, name: &str| LxcRoot::open(lxc, name).map(Source::Container);
    if typed.is_dir() {
        let path = typed.canonicalize()?;
        let config = path.join("config");
        let is_container =
            config.is_file() && std::fs::read_to_string(config).is_ok_and(|text| text.contains("lxc.rootfs"));
        return match (is_container, path.parent(), path.file_name().and_then(|name| name.to_str())) {
            (true, Some(lxcpath), Some(name)) => container(&Lxc::new(Some(lxcpath))?, name),
            _ => Ok(Source::Directory(path)),
        };
    }
    if typed.try_exists()? {
        let file = File::open(typed)?;
        let length = Some(file.metadata()?).filter(|meta| meta.is_file()).map(|meta| meta.len());
        return Ok(Source::Archive(Box::new(file), length));
    }
    let lxc = Lxc::new(locations.lxcpath.as_deref())?;
    match typed.to_str().filter(|name| store::is_name(name) && lxc.config_path(name).exists()) {
        Some(name) => container(&lxc, name),
        None => bail!("there is no such file or directory, and no such container in {}", lxc.path.display()),
    }
}

fn add(image: &NewImage<'_>, source: Source, origin: &str) -> anyhow::Result<ImageInfo> {
    let label = format!("Importing {}", image.name);
    match source {
        Source::Archive(input, length) => {
            let progress = Progress::start(&label, || length);
            image.add(origin, Progress::hidden(), move |sink| archive::read(progress.reading(input), sink))
        }
        Source::Directory(path) => {
            let store = &image.store.root;
            ensure!(
                !contains(&path, &image.store.images()),
                "it contains the store {}, which cannot be copied into itself",
                store.display()
            );
            image.add(origin, Progress::start(&label, || total_bytes(&path).ok()), |sink| read_tree(&path, sink))
        }
        Source::Container(root) => {
            let progress = Progress::start(&label, || total_bytes(&root.path).ok());
            image.add(origin, progress, |sink| {
                read_tree(&root.path, &mut |mut entry| {
                    root.unshift(&mut entry.meta);
                    sink(entry)
                })
            })
        }
    }
}

/// Whether a walk of `tree` would reach `inner`.
fn contains(tree: &Path, inner: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|meta| meta.dev());
    inner.starts_with(tree) && device(tree) == device(inner)
}

fn build(image: &NewImage<'_>, suite: Option<&str>, mirror: Option<&str>) -> anyhow::Result<ImageInfo> {
    images::check_unused(image.store, image.name)?;
    let temporary = Scratch::local()?;
    let root = temporary.path().join("rootfs");
    match suite {
        Some(suite) => bootstrap::debian(&root, suite, mirror)?,
        None => bootstrap::busybox(&root)?,
    }
    let origin = suite.map_or_else(|| "busybox".to_owned(), |suite| format!("debootstrap {suite}"));
    add(image, Source::Directory(root), &origin)
}

/// Lists the images and the containers that use them.
pub fn list(locations: &Locations) -> anyhow::Result<Vec<Listed>> {
    let mut images = Vec::new();
    if let Some(store) = &Store::find(locations.store.as_deref())? {
        let containers = container::images_in_use(store)?;
        for name in store::names_in(&store.images())? {
            let info = images::describe(store, &name)?;
            let containers = containers.get(&name).cloned().unwrap_or_default();
            images.push(Listed::new(store, &name, info, containers));
        }
    }
    Ok(images)
}

/// Writes an image to a new tar archive. The file `-` is standard output.
pub fn export(locations: &Locations, name: &str, file: &Path) -> anyhow::Result<()> {
    let store = &Store::open_to_read(locations.store.as_deref())?;
    let image = Image::open(store, name)?;
    let root = images::mount(store, name)?;
    brickfs_admin::interrupts::catch()?;
    let write = |output: &mut dyn std::io::Write| {
        let progress = Progress::start(&format!("Exporting {name}"), || Some(image.info.bytes));
        compression::compress(file, output, |output| pack::write_archive(&root.path(), output, &progress))
    };
    if file == Path::new("-") {
        ensure!(!std::io::stdout().is_terminal(), "standard output is a terminal; redirect it, or name a file");
        return write(&mut std::io::stdout().lock());
    }
    ensure!(file.symlink_metadata().is_err(), "{file:?} already exists; choose another name, or delete it");
    let write_file = || -> anyhow::Result<()> {
        let file = std::path::absolute(file)?;
        let mut temporary = tempfile::NamedTempFile::new_in(file.parent().context("it is not a file name")?)?;
        write(&mut temporary)?;
        temporary.as_file().sync_all()?;
        temporary.persist_noclobber(&file).map(drop).map_err(|failed| failed.error.into())
    };
    write_file().with_context(|| format!("cannot write {file:?}"))
}
