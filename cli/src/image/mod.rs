//! `brickctl image`: root file systems that are stored once and shared by containers.

mod bootstrap;
pub mod catalogue;
mod compression;
mod from_lxc;
mod pack;
mod unpack;

use crate::Outcome;
use crate::args::{Format, Global, ImageArgs, ImageCommand, Locations};
use crate::container::{self, Lxc};
use crate::output::{confirm_on_terminal, print_done, print_json, size, table, write_out};
use crate::store::{self, Staging, Store};
use crate::tree::{Progress, catch_interrupts, read_tree, total_bytes};
use anyhow::{Context as _, bail, ensure};
use catalogue::{Image, ImageInfo};
use from_lxc::LxcRoot;
use serde::Serialize;
use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// An image as `-o json` shows it.
#[derive(Serialize)]
struct Listed {
    name: String,
    /// `ready`, or `deleting` for what an unfinished `rm` has left.
    state: &'static str,
    #[serde(flatten)]
    info: Option<ImageInfo>,
    containers: Vec<String>,
}

/// Runs an image command.
pub fn run(global: &Global, args: &ImageArgs) -> anyhow::Result<Outcome> {
    global.check_local()?;
    let typed = args.locations.store.as_deref();
    match &args.command {
        ImageCommand::Import { name, source } => {
            store::check_name("image", name)?;
            catch_interrupts()?;
            let info = import(&args.locations, name, source).with_context(|| format!("cannot import {source:?}"))?;
            print_new(global, name, info)?;
        }
        ImageCommand::Bootstrap { name, suite, mirror, .. } => {
            store::check_name("image", name)?;
            catch_interrupts()?;
            let info = bootstrap(&Store::open_or_create(typed)?, name, suite.as_deref(), mirror.as_deref())?;
            print_new(global, name, info)?;
        }
        ImageCommand::List => list(global, Store::find(typed)?.as_ref())?,
        ImageCommand::Export { name, file } => export(global, &Store::open(typed)?, name, file)?,
        ImageCommand::Rm { name } => {
            let store = Store::open(typed)?;
            store::check_name("image", name)?;
            confirm_on_terminal(global, &format!("Delete image '{name}'?"))?;
            catalogue::delete(&store, name)?;
            Staging::sweep(&store);
            print_done(global, &format!("Image '{name}' is deleted."))?;
        }
    }
    Ok(Outcome::Fine)
}

/// Reports a new image.
pub fn print_new(global: &Global, name: &str, info: ImageInfo) -> anyhow::Result<()> {
    match global.output {
        Format::Json => {
            print_json(&Listed { name: name.to_owned(), state: "ready", info: Some(info), containers: Vec::new() })
        }
        Format::Text => write_out(&format!("Image '{name}' is ready: {} files, {}.\n", info.files, size(info.bytes))),
    }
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

fn import(locations: &Locations, name: &str, typed: &Path) -> anyhow::Result<ImageInfo> {
    let source = open_source(locations, typed)?;
    let store = Store::open_or_create(locations.store.as_deref())?;
    let (label, origin) = (format!("Importing {name}"), typed.to_string_lossy());
    match source {
        Source::Archive(input, length) => {
            let progress = Progress::start(&label, || length);
            catalogue::add(&store, name, &origin, &Progress::hidden(), |sink| {
                unpack::read_archive(&mut compression::decompress(progress.reading(input))?, sink)
            })
        }
        Source::Directory(path) => import_directory(&store, name, &origin, &path),
        Source::Container(root) => {
            let progress = Progress::start(&label, || total_bytes(&root.path).ok());
            catalogue::add(&store, name, &origin, &progress, |sink| {
                read_tree(&root.path, &mut |mut entry| {
                    root.unshift(&mut entry.meta);
                    sink(entry)
                })
            })
        }
    }
}

fn import_directory(store: &Store, name: &str, origin: &str, path: &Path) -> anyhow::Result<ImageInfo> {
    let staging = store.root.join("staging");
    let holds_store = staging.starts_with(path) && path.metadata()?.dev() == staging.metadata()?.dev();
    ensure!(!holds_store, "it contains the store {}, which cannot be copied into itself", store.root.display());
    let progress = Progress::start(&format!("Importing {name}"), || total_bytes(path).ok());
    catalogue::add(store, name, origin, &progress, |sink| read_tree(path, sink))
}

fn bootstrap(store: &Store, name: &str, suite: Option<&str>, mirror: Option<&str>) -> anyhow::Result<ImageInfo> {
    use std::os::unix::fs::PermissionsExt as _;
    catalogue::check_unused(store, name)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("brickfs-bootstrap-").permissions(std::fs::Permissions::from_mode(0o700));
    // /tmp is often small, or mounted nodev.
    let parent = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    let temporary = builder.tempdir_in(parent).context("cannot create a temporary directory; set TMPDIR")?;
    let root = temporary.path().join("rootfs");
    match suite {
        Some(suite) => bootstrap::debian(&root, suite, mirror)?,
        None => bootstrap::busybox(&root)?,
    }
    let origin = suite.map_or_else(|| "busybox".to_owned(), |suite| format!("debootstrap {suite}"));
    import_directory(store, name, &origin, &root)
}

fn list(global: &Global, store: Option<&Store>) -> anyhow::Result<()> {
    let mut images = Vec::new();
    if let Some(store) = store {
        let containers = container::images_in_use(store)?;
        for name in store::names_in(&store.images())? {
            let info = catalogue::describe(store, &name)?;
            let containers = containers.get(&name).cloned().unwrap_or_default();
            images.push(Listed { name, state: if info.is_some() { "ready" } else { "deleting" }, info, containers });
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
    catch_interrupts()?;
    let write = |output: &mut dyn std::io::Write| {
        let progress = Progress::start(&format!("Exporting {name}"), || Some(image.info.bytes));
        compression::compress(file, output, |output| pack::write_archive(&image.rootfs, output, &progress))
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
