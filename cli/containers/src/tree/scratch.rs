//! Temporary directories for root file systems. Only root can enter them, and they are deleted on drop.

use anyhow::Context as _;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tempfile::TempDir;

const PREFIX: &str = "brickfs-image-";
static OWN_PREFIX: LazyLock<String> = LazyLock::new(|| format!("{PREFIX}{:016x}-", rand::random::<u64>()));
/// Locked while the directory is in use.
const LOCK: &str = ".brickfs-lock";

/// A temporary directory.
pub struct Scratch {
    directory: TempDir,
    _lock: Option<File>,
}

impl Scratch {
    /// A directory on this host. Those that killed commands have left are deleted first.
    pub fn local() -> anyhow::Result<Scratch> {
        // /tmp is often small, or mounted nodev.
        #[allow(clippy::disallowed_methods, reason = "TMPDIR is a standard variable")]
        let parent = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
                && entry.metadata().is_ok_and(|meta| meta.is_dir() && meta.uid() == 0)
                && File::open(entry.path().join(LOCK)).is_ok_and(|file| file.try_lock().is_ok())
            {
                let _ = fs::remove_dir_all(entry.path()); // it only wastes space
            }
        }
        let directory = Scratch::inside(&parent).context("set TMPDIR to a writable directory")?.directory;
        let lock = tempfile::NamedTempFile::new_in(&directory)?;
        lock.as_file().lock()?;
        Ok(Scratch { _lock: Some(lock.persist(directory.path().join(LOCK))?), directory })
    }

    /// A directory in `parent`.
    pub fn inside(parent: &Path) -> anyhow::Result<Scratch> {
        let private = fs::Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix(&*OWN_PREFIX).permissions(private.clone()).tempdir_in(parent);
        let directory = directory.context("cannot create a temporary directory")?;
        // An image must inherit neither a group nor an ACL. Usually there is no ACL to remove.
        fs::set_permissions(&directory, private)?;
        let _ = rustix::fs::removexattr(directory.path(), "system.posix_acl_default");
        Ok(Scratch { directory, _lock: None })
    }

    /// Whether a name is that of a directory of this process. A walk of the host's own root must not enter the copy that it feeds.
    pub fn is_own_name(name: &std::ffi::OsStr) -> bool {
        name.as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes())
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}
