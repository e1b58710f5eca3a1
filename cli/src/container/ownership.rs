//! Exclusive ownership of a container's layer, and the fencing of a failed host.
//!
//! The owner holds an exclusive lock on the container's `state` file and writes the [`Record`] in it only through the
//! locked descriptor. The volume rejects such writes once the lock is lost, so a former owner cannot change the record.
//!
//! The volume does not fence any other file: a mount that comes back after its lease can still write to the layer that
//! it was using. So a host that gets the lock after a run that did not end cleanly copies the layer to a new
//! directory, records that one, and deletes the old. The failed host holds no inode of the copy. The cost is one copy
//! of the layer per failure; a clean move between hosts copies nothing.
//!
//! ```text
//! Stopped ──start──▶ Running ──init exits──▶ Stopping ──overlay gone, writes landed──▶ Stopped
//!   │ ▲                 └──────────┬────────────┘
//!   ▼ │                            │ the lock is free: the owner has failed
//! Reading (clone, commit)          ▼
//!                              Recovering ──layer copied──▶ Stopped           any ──rm──▶ Deleting
//! ```

use super::catalogue::Container;
use crate::store::lock::{self, Access, RETRY_INTERVAL};
use crate::store::{self, CACHE_LIFETIME, volume};
use crate::tree::{copy_tree, fingerprint, path_of};
use anyhow::{Context as _, bail, ensure};
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// File name of the record.
pub const STATE: &str = "state";
const LAYER_PREFIX: &str = "layer-";
/// One sector, so that a write of the record is atomic even if the power fails.
const RECORD_BYTES: usize = 512;
/// How long to wait for an owner that is about to let go.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
const COPY_ATTEMPTS: usize = 3;

/// What the owner is doing. See the diagram above.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nobody can write to the layer.
    Stopped,
    /// The layer is being read for a clone or an image.
    Reading,
    /// The layer is mounted.
    Running,
    /// The container has exited, and its last writes may still be in flight.
    Stopping,
    /// The layer is being copied away from a failed host.
    Recovering,
    /// The container can only be deleted.
    Deleting,
}

impl Phase {
    /// Whether some host may still be able to write to the layer.
    pub fn is_dirty(self) -> bool {
        matches!(self, Phase::Running | Phase::Stopping | Phase::Recovering)
    }
}

/// The contents of the `state` file.
#[derive(Serialize, Deserialize, Clone)]
pub struct Record {
    /// What the owner is doing.
    pub phase: Phase,
    /// ID of the current layer directory.
    layer: String,
    /// Random token of the process that wrote this record.
    owner: String,
    /// Host of that process.
    pub host: String,
    /// The host that ran the container last; empty if none has.
    pub last_host: String,
    /// The mount through which it did.
    last_mount: String,
}

impl Record {
    /// Creates the `state` file of a new container. Returns the path for its layer.
    pub fn create(directory: &Path) -> anyhow::Result<PathBuf> {
        let record = Record {
            phase: Phase::Stopped,
            layer: store::new_id(),
            owner: String::new(),
            host: host_name(),
            last_host: String::new(),
            last_mount: String::new(),
        };
        store::write_new(&directory.join(STATE), &record.encode()?)?;
        Ok(layer_path(directory, &record.layer))
    }

    /// Reads the record without its lock, bypassing the page cache. Also returns whether the lock is held.
    pub fn peek(container: &Container) -> anyhow::Result<(Record, bool)> {
        let path = path_of(&container.directory).join(STATE);
        let peek = || -> anyhow::Result<(Record, bool)> {
            let direct = File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(&path);
            let file = direct.or_else(|_| File::open(&path))?;
            // In this order, a container that stops meanwhile is not mistaken for a failed one.
            let was_held = lock::is_held(&file)?;
            Ok((Record::read(&file)?, was_held || lock::is_held(&file)?))
        };
        peek().with_context(|| format!("cannot read {}", container.path.join(STATE).display()))
    }

    fn read(file: &File) -> anyhow::Result<Record> {
        #[repr(align(4096))] // for O_DIRECT
        struct Page([u8; 4096]);
        let mut page = Page([0; 4096]);
        let length = file.read_at(&mut page.0, 0)?;
        let record: Record = serde_json::from_slice(&page.0[..length])?;
        ensure!(store::is_id(&record.layer), "the layer's ID is not valid");
        Ok(record)
    }

    fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let mut bytes = serde_json::to_vec(self)?;
        ensure!(bytes.len() < RECORD_BYTES, "the container's state does not fit into {RECORD_BYTES} bytes");
        bytes.resize(RECORD_BYTES - 1, b' ');
        bytes.push(b'\n');
        Ok(bytes)
    }

    /// Whether one process wrote both records.
    pub fn is_same_owner(&self, other: &Record) -> bool {
        self.owner == other.owner
    }

    /// Why a locked container cannot be used.
    fn busy_message(&self, name: &str) -> String {
        let host = &self.host;
        match self.phase {
            Phase::Running => format!(
                "container '{name}' is running on host {host}; stop it there first \
                 (if that host has failed, try again once its 15 s lease has expired)"
            ),
            Phase::Stopping => format!("container '{name}' is still stopping on host {host}; try again later"),
            Phase::Reading => {
                format!("container '{name}' is being cloned or committed on host {host}; try again later")
            }
            Phase::Recovering => format!("container '{name}' is being recovered on host {host}; try again later"),
            Phase::Deleting => format!("container '{name}' is being deleted on host {host}"),
            Phase::Stopped => format!("container '{name}' is locked by another command; try again later"),
        }
    }
}

fn layer_path(directory: &Path, id: &str) -> PathBuf {
    directory.join(format!("{LAYER_PREFIX}{id}"))
}

/// This host's name, as others are shown it.
pub fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.replace(|character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character), "?")
}

/// The answer to "does this process still own the container?"
pub enum Standing {
    /// Yes, as of when the question was asked.
    Held,
    /// No, and it never will again.
    Lost(String),
    /// The volume cannot say at the moment.
    Unknown(anyhow::Error),
}

/// Exclusive use of a container, across all hosts, until this value is dropped.
pub struct Owner<'a> {
    container: &'a Container,
    file: File,
    record: Record,
    token: String,
}

impl<'a> Owner<'a> {
    /// Takes the lock, or says who has it. Changes nothing.
    pub fn acquire(container: &'a Container) -> anyhow::Result<Owner<'a>> {
        let cannot_lock = || format!("cannot lock container '{}'", container.name);
        let file = lock::open(&path_of(&container.directory).join(STATE)).with_context(cannot_lock)?;
        let started = Instant::now();
        while !lock::try_lock(&file, Access::Exclusive).with_context(cannot_lock)? {
            let (record, is_held) = Record::peek(container)?;
            let is_letting_go = !is_held || matches!(record.phase, Phase::Stopped | Phase::Stopping);
            ensure!(is_letting_go && started.elapsed() < HANDOVER_TIMEOUT, record.busy_message(&container.name));
            std::thread::sleep(RETRY_INTERVAL);
        }
        let record =
            Record::read(&file).with_context(|| format!("cannot read {}", container.path.join(STATE).display()))?;
        Ok(Owner { container, file, record, token: store::new_id() })
    }

    /// The directory with `upper` and `work`.
    pub fn layer(&self) -> PathBuf {
        layer_path(&self.container.path, &self.record.layer)
    }

    /// Records a phase durably. Fails if the lock has been lost.
    pub fn set(&mut self, phase: Phase) -> anyhow::Result<()> {
        self.write(Record { phase, ..self.record.clone() })
    }

    /// Records that the container runs here. This must precede the first write to the layer.
    pub fn set_running(&mut self) -> anyhow::Result<()> {
        let last_mount = volume::mount_id(&self.container.path)?;
        self.write(Record { phase: Phase::Running, last_host: host_name(), last_mount, ..self.record.clone() })
    }

    fn write(&mut self, record: Record) -> anyhow::Result<()> {
        let record = Record { owner: self.token.clone(), host: host_name(), ..record };
        let written = self.file.write_all_at(&record.encode()?, 0).and_then(|()| self.file.sync_data());
        written.with_context(|| format!("cannot update the state of container '{}'", self.container.name))?;
        self.record = record;
        Ok(())
    }

    /// Waits until this mount can have nothing cached from before another mount's last run.
    pub fn expire_caches(&self) -> anyhow::Result<()> {
        let last_mount = &self.record.last_mount;
        if !last_mount.is_empty() && *last_mount != volume::mount_id(&self.container.path)? {
            std::thread::sleep(CACHE_LIFETIME);
        }
        Ok(())
    }

    /// Makes sure that no former owner can write to the layer. With `assume_fenced`, the operator guarantees that.
    pub fn fence(&mut self, assume_fenced: bool) -> anyhow::Result<()> {
        let name = &self.container.name;
        ensure!(
            self.record.phase != Phase::Deleting,
            "container '{name}' is partly deleted; finish that with 'brickctl container rm {name}'"
        );
        if !self.record.phase.is_dirty() {
            return Ok(());
        }
        if assume_fenced {
            return self.set(Phase::Stopped);
        }
        let last_host = self.record.last_host.clone();
        eprintln!(
            "Container '{name}' did not stop cleanly on host {last_host}. Copying its layer to fence that run off."
        );
        // From here on, the failed host finds another owner's token when it comes back, and kills its container.
        self.write_and_prune(Record { phase: Phase::Recovering, ..self.record.clone() })?;
        let layer =
            self.copy_layer().with_context(|| format!("cannot recover container '{name}'; its layer is unchanged"))?;
        self.write_and_prune(Record { phase: Phase::Stopped, layer, last_mount: String::new(), ..self.record.clone() })
    }

    /// Writes the record and deletes all other layers. They are listed first, so the successful write proves that none
    /// of them belongs to a later owner.
    fn write_and_prune(&mut self, record: Record) -> anyhow::Result<()> {
        let names = store::names_in(&self.container.path)?;
        self.write(record)?;
        for id in names.iter().filter_map(|name| name.strip_prefix(LAYER_PREFIX)) {
            let path = layer_path(&self.container.path, id);
            if id != self.record.layer
                && let Err(error) = fs::remove_dir_all(&path)
            {
                eprintln!("brickctl: warning: cannot delete the unused layer {}: {error}", path.display());
            }
        }
        Ok(())
    }

    /// Copies the layer and returns the copy's ID. If the failed host wakes up meanwhile, its pending writes still reach
    /// the old layer, and a copy taken across them could be torn. So a copy counts only if the layer has not changed.
    fn copy_layer(&self) -> anyhow::Result<String> {
        let upper = self.layer().join("upper");
        for _ in 0..COPY_ATTEMPTS {
            let id = store::new_id();
            let layer = layer_path(&self.container.path, &id);
            let before = fingerprint(&upper).ok();
            let copied = create_layer(&layer).and_then(|to| copy_tree(&upper, &to, "Copying the layer"));
            std::thread::sleep(CACHE_LIFETIME);
            let is_unchanged = before == fingerprint(&upper).ok();
            if is_unchanged && before.is_some() && copied.is_ok() {
                return Ok(id);
            }
            let _ = fs::remove_dir_all(&layer); // or else the next recovery does
            if is_unchanged {
                copied?;
            }
        }
        bail!("host {} is still writing to it; stop the container there with 'lxc-stop --kill'", self.record.last_host)
    }

    /// Asks the volume whether this process is still the owner. If the lease has expired but nobody else has taken the
    /// container, the lock is taken again. Requires that this owner has written a record.
    pub fn confirm(&mut self) -> Standing {
        let is_one_of = |error: &anyhow::Error, codes: [Errno; 2]| {
            let code = error.root_cause().downcast_ref::<io::Error>().and_then(Errno::from_io_error);
            code.is_some_and(|code| codes.contains(&code))
        };
        match self.relock() {
            Ok((record, _)) if record.owner != self.token => {
                Standing::Lost(format!("host {} has taken it over", record.host))
            }
            Ok((_, true)) => Standing::Held,
            Ok((_, false)) => Standing::Unknown(anyhow::anyhow!("another process holds the lock")),
            Err(error) if is_one_of(&error, [Errno::NOTCONN, Errno::CONNABORTED]) => {
                Standing::Lost("the volume's mount has died".to_owned())
            }
            Err(error) if is_one_of(&error, [Errno::NOENT, Errno::STALE]) => {
                Standing::Lost("it has been deleted from the store".to_owned())
            }
            Err(error) => Standing::Unknown(error),
        }
    }

    /// The current record, and whether this process holds the lock.
    fn relock(&mut self) -> anyhow::Result<(Record, bool)> {
        if !matches!(lock::try_lock(&self.file, Access::Exclusive), Ok(true)) {
            // A descriptor that has lost its lock stays unusable. After a mere timeout it still has the lock, so it is
            // kept until a new descriptor gets that.
            let file = lock::open(&path_of(&self.container.directory).join(STATE))?;
            if !lock::try_lock(&file, Access::Exclusive)? {
                return Ok((Record::peek(self.container)?.0, false));
            }
            self.file = file;
        }
        Ok((Record::read(&self.file)?, true))
    }
}

impl Drop for Owner<'_> {
    fn drop(&mut self) {
        let _ = lock::unlock(&self.file); // the close releases it too, but asynchronously
    }
}

/// Creates a layer directory with its `work`. Returns the path of its `upper`, which the caller creates.
pub fn create_layer(layer: &Path) -> anyhow::Result<PathBuf> {
    let created = fs::create_dir(layer).and_then(|()| fs::create_dir(layer.join("work")));
    created.with_context(|| format!("cannot create {}", layer.display()))?;
    Ok(layer.join("upper"))
}
