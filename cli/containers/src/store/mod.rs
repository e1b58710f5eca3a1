//! The store: a directory on a volume that holds images and containers for all hosts.
//!
//! ```text
//! store.json                        format and ID; its lock serialises changes to the two catalogues
//! images/NAME/image.json            readers hold a shared lock; empty while the image is being deleted
//! images/NAME/rootfs.erofs          or the directory rootfs/
//! containers/NAME/container.json    image, network and mounts; replaced as a whole
//! containers/NAME/state             who uses the layer; see `container::ownership`
//! containers/NAME/layer-ID.ext4     or the directory layer-ID/; each holds upper/ and work/
//! **/.staging-ID/, .staging-ID.lock something under construction, next to its destination
//! staging/ID/, staging/ID.lock      the same, by releases up to 0.3
//! ```
//!
//! Lock order: `image.json`, a container's `state`, its layer, `store.json`. Every wait for a lock has a timeout.

pub mod lock;
pub mod record;
mod staging;
pub mod volume;

pub use staging::Staging;

use anyhow::{Context as _, bail, ensure};
use lock::Access;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Format 1 has only directories. Format 2 adds image files and layer files.
const FORMAT: u32 = 2;
const MARKER: &str = "store.json";
const SUBDIRECTORIES: [&str; 3] = ["images", "containers", "staging"];
/// The default store, relative to the only mounted volume.
const DEFAULT_DIRECTORY: &str = "lxc";
/// A container's name is also its host name.
const NAME_BYTES_MAX: usize = 63;
const JSON_BYTES_MAX: u64 = 1 << 20;
/// Longer than the lease, after which a dead host's locks are released.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// A mount caches names and attributes for one second. After this long, it shows every change made by other mounts.
pub const CACHE_LIFETIME: Duration = Duration::from_millis(1100);

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u32,
    id: String,
}

/// An open store.
pub struct Store {
    /// Absolute, without symbolic links.
    pub root: PathBuf,
    /// The same on all hosts, wherever they mount the volume.
    pub id: String,
    format: u32,
}

impl Store {
    /// Opens the store, or returns `None` if there is none yet at a place where one can be created.
    pub fn find(typed: Option<&Path>) -> anyhow::Result<Option<Store>> {
        let root = locate(typed)?;
        let marker: Marker = match File::open(root.join(MARKER)) {
            Ok(file) => read_json(&file).with_context(|| format!("cannot read {}", root.join(MARKER).display()))?,
            Err(error) if error.kind() == ErrorKind::NotFound => return check_on_volume(&root).map(|()| None),
            Err(error) => return Err(error).with_context(|| format!("cannot open the store {}", root.display())),
        };
        ensure!(
            (1..=FORMAT).contains(&marker.format),
            "the store {} has format {}; upgrade brickctl",
            root.display(),
            marker.format
        );
        ensure!(is_id(&marker.id), "{} is damaged: its ID is not valid", root.join(MARKER).display());
        Ok(Some(Store { root: root.canonicalize()?, id: marker.id, format: marker.format }))
    }

    /// Opens a store that must exist. A snapshot is refused: it has the live store's ID, so commands would act on this
    /// host's live containers and their configs.
    pub fn open(typed: Option<&Path>) -> anyhow::Result<Store> {
        let store = Store::open_to_read(typed)?;
        ensure!(
            !volume::is_in_snapshot(&store.root)?,
            "the store {} is in a snapshot; only 'list', 'container mount' and 'image export' work there",
            store.root.display()
        );
        Ok(store)
    }

    /// Opens a store that must exist, and may be in a snapshot.
    pub fn open_to_read(typed: Option<&Path>) -> anyhow::Result<Store> {
        match Store::find(typed)? {
            Some(store) => Ok(store),
            None => bail!(
                "{} holds no images or containers; check --store, or begin with 'brickctl image import' or 'bootstrap'",
                locate(typed)?.display()
            ),
        }
    }

    /// Opens the store, creating it on first use.
    pub fn open_or_create(typed: Option<&Path>) -> anyhow::Result<Store> {
        let root = locate(typed)?;
        if Store::find(Some(&root))?.is_none() {
            initialise(&root).with_context(|| format!("cannot create the store {}", root.display()))?;
        }
        Store::open(Some(&root))
    }

    /// Whether the store may hold images and layers as files.
    pub fn allows_files(&self) -> bool {
        self.format == FORMAT
    }

    /// Raises the store's format, so that releases which know only directories refuse it.
    pub fn allow_files(&self) -> anyhow::Result<()> {
        if self.allows_files() {
            return Ok(());
        }
        // In place, because the file carries the store's lock. Only one digit changes.
        let (mut file, marker) = (self.lock()?, serde_json::to_vec(&Marker { format: FORMAT, id: self.id.clone() })?);
        file.write_all(&marker).and_then(|()| file.sync_all()).with_context(|| format!("cannot update {MARKER}"))
    }

    /// The directory of all images.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// The directory of all containers.
    pub fn containers(&self) -> PathBuf {
        self.root.join("containers")
    }

    /// Excludes other changes to the catalogues, on all hosts, until the returned file is dropped.
    pub fn lock(&self) -> anyhow::Result<File> {
        let path = self.root.join(MARKER);
        let locked = lock::open(&path).and_then(|file| {
            lock::wait(&file, Access::Exclusive, LOCK_TIMEOUT)?;
            Ok(file)
        });
        locked.with_context(|| format!("cannot lock {}", path.display()))
    }
}

fn locate(typed: Option<&Path>) -> anyhow::Result<PathBuf> {
    ensure!(rustix::process::geteuid().is_root(), "images and containers are managed by root; use sudo");
    if let Some(typed) = typed {
        return std::path::absolute(typed).context("--store");
    }
    match &volume::mount_points()?[..] {
        [only] => Ok(only.join(DEFAULT_DIRECTORY)),
        [] => bail!("no BrickFS volume is mounted; mount one, and the store will be its directory 'lxc'"),
        _ => bail!("several BrickFS volumes are mounted; choose the store with --store DIR or BRICKFS_STORE"),
    }
}

/// Keeps a store from being created on the local disk, below the mount point of a volume that is not mounted.
fn check_on_volume(root: &Path) -> anyhow::Result<()> {
    let existing = root.ancestors().find(|path| path.exists()).unwrap_or(root);
    ensure!(
        volume::mount_point_of(existing)?.is_some(),
        "{} is not on a mounted BrickFS volume; mount the volume, or correct --store",
        root.display()
    );
    Ok(())
}

/// Safe to run on several hosts at once, and again after a crash: the marker appears last and whole.
fn initialise(root: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(root)?;
    let is_in_use = |name: &&str| fs::read_dir(root.join(name)).is_ok_and(|mut entries| entries.next().is_some());
    if let Some(name) = SUBDIRECTORIES.into_iter().find(is_in_use) {
        let is_store_by_now = names_in(root)?.iter().any(|listed| listed == MARKER);
        ensure!(is_store_by_now, "it already has a directory '{name}' with other contents; choose another --store");
        return Ok(());
    }
    for name in SUBDIRECTORIES {
        let path = root.join(name);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        ensure!(fs::metadata(&path)?.uid() == 0, "{} does not belong to root; is root squashed?", path.display());
        // Images hold setuid programs and devices, which the host's users must not reach. Nothing may be inherited.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        match rustix::fs::removexattr(&path, "system.posix_acl_default") {
            Ok(()) | Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let mut marker = tempfile::NamedTempFile::new_in(root)?;
    serde_json::to_writer(&mut marker, &Marker { format: FORMAT, id: new_id() })?;
    marker.as_file().sync_all()?;
    match marker.persist_noclobber(root.join(MARKER)) {
        Err(failed) if failed.error.kind() != ErrorKind::AlreadyExists => Err(failed.error.into()),
        _ => Ok(File::open(root)?.sync_all()?),
    }
}

/// 64 random bits in hexadecimal.
pub fn new_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Whether `text` has the form of [`new_id`].
pub fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `name` is safe as a file name, a host name, a word of a shell command and a value in an LXC config.
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Refuses a name that fails [`is_name`]. `what` is "image" or "container".
pub fn check_name(what: &str, name: &str) -> anyhow::Result<()> {
    ensure!(
        is_name(name),
        "{name:?} is not a valid {what} name: use up to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.', \
         beginning with a letter or digit"
    );
    Ok(())
}

fn all_names_in(directory: &Path) -> anyhow::Result<Vec<String>> {
    let list = || fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>();
    let listed = list().with_context(|| format!("cannot list {}", directory.display()))?;
    Ok(listed.into_iter().filter_map(|name| name.into_string().ok()).collect())
}

/// The valid names in a directory, sorted. Unlike lookups, listings are never answered from a mount's cache.
pub fn names_in(directory: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = all_names_in(directory)?;
    names.retain(|name| is_name(name));
    names.sort();
    Ok(names)
}

/// Opens `directory/name/file`, or returns `None` if it does not exist. Another host may have just created it, so
/// "not found" for a name that the directory lists counts only after the mount's cache has expired.
pub fn open_member(directory: &Path, name: &str, file: &str) -> anyhow::Result<Option<File>> {
    let path = directory.join(name).join(file);
    let open = || match lock::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).with_context(|| format!("cannot open {}", path.display())),
    };
    match open()? {
        None if names_in(directory)?.iter().any(|listed| listed == name) => {
            std::thread::sleep(CACHE_LIFETIME);
            open()
        }
        opened => Ok(opened),
    }
}

/// Reads a small JSON file.
pub fn read_json<T: DeserializeOwned>(file: &File) -> anyhow::Result<T> {
    let mut bytes = Vec::new();
    file.take(JSON_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Creates a JSON file and makes it durable.
pub fn write_json(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    write_new(path, format!("{}\n", serde_json::to_string_pretty(value)?).as_bytes())
}

/// Creates a file and makes it durable.
pub fn write_new(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let written = File::create_new(path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Deletes an image's or a container's directory, `last` after everything else in it. The contents are reached through
/// `directory`, so a command that stalled cannot delete a newer directory of the same name.
pub fn delete_member(directory: &File, path: &Path, last: &[&str]) -> anyhow::Result<()> {
    let pinned = crate::tree::path_of(directory);
    let delete = || -> io::Result<()> {
        let mut entries = fs::read_dir(&pinned)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(|entry| last.iter().position(|name| entry.file_name() == *name));
        for entry in entries {
            if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }?;
        }
        fs::remove_dir(path)
    };
    delete().with_context(|| format!("cannot delete all of {}; run the command again", path.display()))
}
