//! `brickctl image`: root file systems that are stored once and shared by containers.

mod bootstrap;
mod from_lxc;

use crate::Outcome;
use crate::args::{Format, Global, ImageArgs, ImageCommand, Locations};
use crate::containers::archive::{self, compression, pack};
use crate::containers::container;
use crate::containers::images::{self, Image, ImageInfo, Listed, NewImage, print_new};
use crate::containers::lxc::Lxc;
use crate::containers::store::{self, Staging, Store};
use crate::containers::tree::{Progress, Scratch, read_tree, total_bytes};
use crate::output::{confirm_on_terminal, print_done, print_json, size, table, write_out};
use anyhow::{Context as _, bail, ensure};
use from_lxc::LxcRoot;
use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Runs an image command.
pub fn run(global: &Global, args: &ImageArgs) -> anyhow::Result<Outcome> {
    global.check_local()?;
    let typed = args.locations.store.as_deref();
    match &args.command {
        ImageCommand::Import { name, source, format } => {
            store::check_name("image", name)?;
            crate::interrupts::catch()?;
            let cannot_import = || format!("cannot import {source:?}");
            let opened = open_source(&args.locations, source).with_context(cannot_import)?;
            let image = NewImage { store: &Store::open_or_create(typed)?, name, format: format.format };
            print_new(global, &image, import(&image, opened, &source.to_string_lossy()).with_context(cannot_import)?)?;
        }
        ImageCommand::Bootstrap { name, suite, mirror, format, .. } => {
            store::check_name("image", name)?;
            crate::interrupts::catch()?;
            let image = NewImage { store: &Store::open_or_create(typed)?, name, format: format.format };
            print_new(global, &image, bootstrap(&image, suite.as_deref(), mirror.as_deref())?)?;
        }
        ImageCommand::Convert { name } => {
            let store = Store::open(typed)?;
            crate::interrupts::catch()?;
            let check_unused =
                || users(&store, name)?.iter().try_for_each(|user| container::require_stopped(&store, user));
            images::convert(&store, name, check_unused).with_context(|| format!("cannot convert image {name:?}"))?;
            print_done(global, &format!("Image '{name}' is stored as a file."))?;
        }
        ImageCommand::List => list(global, Store::find(typed)?.as_ref())?,
        ImageCommand::Export { name, file } => export(global, &Store::open_to_read(typed)?, name, file)?,
        ImageCommand::Rm { name } => {
            let store = Store::open(typed)?;
            store::check_name("image", name)?;
            confirm_on_terminal(global, &format!("Delete image '{name}'?"))?;
            images::delete(&store, name, || users(&store, name))?;
            Staging::sweep(&store);
            print_done(global, &format!("Image '{name}' is deleted."))?;
        }
    }
    Ok(Outcome::Fine)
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

fn import(image: &NewImage<'_>, source: Source, origin: &str) -> anyhow::Result<ImageInfo> {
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

fn bootstrap(image: &NewImage<'_>, suite: Option<&str>, mirror: Option<&str>) -> anyhow::Result<ImageInfo> {
    images::check_unused(image.store, image.name)?;
    let temporary = Scratch::local()?;
    let root = temporary.path().join("rootfs");
    match suite {
        Some(suite) => bootstrap::debian(&root, suite, mirror)?,
        None => bootstrap::busybox(&root)?,
    }
    let origin = suite.map_or_else(|| "busybox".to_owned(), |suite| format!("debootstrap {suite}"));
    import(image, Source::Directory(root), &origin)
}

fn list(global: &Global, store: Option<&Store>) -> anyhow::Result<()> {
    let mut images = Vec::new();
    if let Some(store) = store {
        let containers = container::images_in_use(store)?;
        for name in store::names_in(&store.images())? {
            let info = images::describe(store, &name)?;
            let containers = containers.get(&name).cloned().unwrap_or_default();
            images.push(Listed::new(store, &name, info, containers));
        }
    }
    if global.output == Format::Json {
        return print_json(&images);
    }
    if images.is_empty() {
        return write_out(
            "There are no images. Make one with 'brickctl image bootstrap NAME --busybox' or 'import'.\n",
        );
    }
    let mut rows = vec![["NAME", "SIZE", "CONTAINERS", "CREATED", "SOURCE"].map(str::to_owned).to_vec()];
    rows.extend(images.into_iter().map(|Listed { name, info, containers, .. }| match info {
        Some(info) => {
            let (created, source) = (crate::clock::date(info.created_ms), info.source.escape_debug().to_string());
            vec![name, size(info.bytes), containers.len().to_string(), created, source]
        }
        None => vec![name, "(partly deleted)".to_owned()],
    }));
    write_out(&table(&rows))
}

fn export(global: &Global, store: &Store, name: &str, file: &Path) -> anyhow::Result<()> {
    let image = Image::open(store, name)?;
    let root = images::mount(store, name)?;
    crate::interrupts::catch()?;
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
    write_file().with_context(|| format!("cannot write {file:?}"))?;
    print_done(global, &format!("Image '{name}' is exported to {}.", file.display()))
}
