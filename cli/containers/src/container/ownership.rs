//! Exclusive ownership of a container's layer, and the fencing of a failed host.
//!
//! The owner holds an exclusive lock on the container's `state` file and writes the [`Record`] in it only through the
//! locked descriptor. The volume rejects such writes once the lock is lost, so a former owner cannot change the record.
//!
//! A layer file has a lock of its own, which fences it in the same way (see `format::disk`). The files of a directory
//! layer have none, so a mount that comes back after its lease can still write to them. After a run that did not end
//! cleanly, the next owner therefore copies such a layer, records the copy, and deletes the old one.
//!
//! ```text
//! Stopped ──start──▶ Running ──init exits──▶ Stopping ──overlay gone, writes landed──▶ Stopped
//!   │ ▲                 └──────────┬────────────┘
//!   ▼ │                            │ the lock is free: the owner has failed
//! Reading (other commands)         ▼
//!                              Recovering ──layer fenced──▶ Stopped           any ──rm──▶ Deleting
//! ```

use super::catalogue::Container;
use crate::format::{Layer, LayerAccess, disk};
use crate::kernel::overlay::UPPER;
use crate::options::StorageFormat;
use crate::store::lock::{self, Access, RETRY_INTERVAL};
use crate::store::record::{LAYER_PREFIX, Phase, Record, STATE, final_reason, host_name};
use crate::store::{self, CACHE_LIFETIME, volume};
use crate::tree::{copy_tree, fingerprint, path_of};
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::notice;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// A mount sends writes to the parts of a striped file for this long after the file's home has confirmed its lock. Its
/// lease at a part's server can therefore end this much later than the lock.
fn stripe_lease_margin() -> Duration {
    brickfs_client::client_lease() / 3
}

/// How long to wait for a reader, such as a `container mount` that has just been unmounted.
const READER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for an owner that is about to let go.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
const COPY_ATTEMPTS: usize = 3;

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
            let (record, is_held) = container.peek()?;
            let is_letting_go = !is_held
                || matches!(record.phase, Phase::Stopped | Phase::Stopping)
                || record.phase == Phase::Reading && started.elapsed() < READER_TIMEOUT;
            ensure!(is_letting_go && started.elapsed() < HANDOVER_TIMEOUT, record.busy_message(&container.name));
            std::thread::sleep(RETRY_INTERVAL);
        }
        let record =
            Record::read(&file).with_context(|| format!("cannot read {}", container.path.join(STATE).display()))?;
        Ok(Owner { container, file, record, token: store::new_id() })
    }

    /// Runs `read` on a container's layer while no host can start the container.
    pub fn read_layer(
        container: &Container,
        read: impl FnOnce(&dyn Layer) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut owner = Owner::acquire(container)?;
        owner.reserve()?;
        let layer = owner.layer().open()?;
        let result = read(&*layer);
        if owner.record.format == StorageFormat::File {
            layer.close()?;
        }
        result.and(owner.release())
    }

    /// The current layer. It can be opened once this owner has written a record.
    pub fn layer(&self) -> LayerAccess {
        self.access_to(&self.record)
    }

    fn access_to(&self, record: &Record) -> LayerAccess {
        let (path, token) = (record.layer_path(&self.container.path), self.token.clone());
        LayerAccess { format: record.format, path, token, waits: record.phase == Phase::Running }
    }

    /// Prepares the layer for a command, and deletes copies that interrupted commands have left.
    pub fn reserve(&mut self) -> anyhow::Result<()> {
        self.fence(false)?;
        self.write_and_prune(Record { phase: Phase::Reading, ..self.record.clone() })?;
        self.expire_caches()
    }

    /// Records that the layer is no longer in use.
    pub fn release(&mut self) -> anyhow::Result<()> {
        self.require_held().and_then(|()| self.set(Phase::Stopped))
    }

    /// Fails unless the volume confirms that this process is still the owner.
    pub fn require_held(&mut self) -> anyhow::Result<()> {
        match self.confirm() {
            Standing::Held => Ok(()),
            Standing::Lost(reason) => bail!("lost the lock on container '{}': {reason}", self.container.name),
            Standing::Unknown(error) => {
                Err(error.context(format!("lost the lock on container '{}'", self.container.name)))
            }
        }
    }

    /// Has `build` create a new layer, switches to it, and deletes the old one.
    pub fn replace_layer(
        &mut self,
        format: StorageFormat,
        build: impl FnOnce(&LayerAccess) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (layer, last_mount) = (store::new_id(), String::new());
        let record = Record { phase: Phase::Stopped, layer, format, last_mount, ..self.record.clone() };
        let access = self.access_to(&record);
        // If the deletion fails, the next command repeats it.
        build(&access).inspect_err(|_| drop(delete_layer(&access.path)))?;
        self.write_and_prune(record)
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

    /// Records what is wrong with the running container, if that has changed.
    pub fn set_problem(&mut self, problem: Option<&str>) -> anyhow::Result<()> {
        if self.record.problem.as_deref() == problem {
            return Ok(());
        }
        self.write(Record { problem: problem.map(str::to_owned), ..self.record.clone() })
    }

    fn write(&mut self, record: Record) -> anyhow::Result<()> {
        let problem = record.problem.filter(|_| record.phase == Phase::Running);
        let record = Record { owner: self.token.clone(), host: host_name(), problem, ..record };
        let written = self.file.write_all_at(&record.encode()?, 0).and_then(|()| self.file.sync_data());
        written.with_context(|| format!("cannot update the state of container '{}'", self.container.name))?;
        self.record = record;
        Ok(())
    }

    /// Waits until this mount can have nothing cached from before another mount's last run.
    pub fn expire_caches(&self) -> anyhow::Result<()> {
        let last_mount = &self.record.last_mount;
        if self.record.format == StorageFormat::Dir
            && !last_mount.is_empty()
            && *last_mount != volume::mount_id(&self.container.path)?
        {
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
        // Even a reader mounts a layer file, which writes to it.
        let is_file = self.record.format == StorageFormat::File;
        if !(self.record.phase.is_dirty() || is_file && self.record.phase == Phase::Reading) {
            return Ok(());
        }
        sync_after_failure(&self.file).with_context(|| format!("cannot update the state of container '{name}'"))?;
        if assume_fenced {
            return self.set(Phase::Stopped);
        }
        let Record { phase, last_host, .. } = &self.record;
        if phase.is_dirty() {
            let action = if is_file { "Taking over" } else { "Copying" };
            eprintln!(
                "Container '{name}' did not stop cleanly on host {last_host}. {action} its layer to fence that run off."
            );
        }
        // From here on, the failed host finds another owner's token when it comes back, and kills its container.
        self.write_and_prune(Record { phase: Phase::Recovering, ..self.record.clone() })?;
        let old = self.layer().path;
        let fenced = if is_file {
            disk::wait_for_lock(&old).and_then(|layer| {
                // A stalled server extends its leases, so the margin counts from when every part has answered.
                sync_after_failure(&layer)?;
                std::thread::sleep(stripe_lease_margin());
                layer.sync_data()?;
                self.set(Phase::Stopped)
            })
        } else {
            self.replace_layer(StorageFormat::Dir, |new| copy_while_unchanged(&old.join(UPPER), new))
        };
        fenced.with_context(|| format!("cannot recover container '{name}'; its layer is unchanged"))
    }

    /// Writes the record and deletes all other layers. They are listed first, so the successful write proves that none
    /// of them belongs to a later owner.
    fn write_and_prune(&mut self, record: Record) -> anyhow::Result<()> {
        let names = store::names_in(&self.container.path)?;
        self.write(record)?;
        for name in names.iter().filter(|name| name.starts_with(LAYER_PREFIX)) {
            let path = self.container.path.join(name);
            if path != self.layer().path
                && let Err(error) = delete_layer(&path)
            {
                notice::report(&format!("warning: cannot delete the unused layer {}: {error}", path.display()));
            }
        }
        Ok(())
    }

    /// Asks the volume whether this process is still the owner. If the lease has expired but nobody else has taken the
    /// container, the lock is taken again. Requires that this owner has written a record.
    pub fn confirm(&mut self) -> Standing {
        let relocked = self.relock();
        // Afterwards, because a restarted mount may have granted the lock anew.
        match volume::check_not_restarted(&self.container.directory).map_err(Into::into).and(relocked) {
            Ok((record, _)) if record.owner != self.token => {
                Standing::Lost(format!("host {} has taken it over", record.host))
            }
            Ok((record, true)) => {
                // A `set_problem` whose sync has failed may have changed the file all the same.
                self.record.problem = record.problem;
                Standing::Held
            }
            Ok((_, false)) => Standing::Unknown(anyhow::anyhow!("another process holds the lock")),
            Err(error) => {
                final_reason(&error).map_or(Standing::Unknown(error), |reason| Standing::Lost(reason.to_owned()))
            }
        }
    }

    /// The current record, and whether this process holds the lock.
    fn relock(&mut self) -> anyhow::Result<(Record, bool)> {
        if lock::renew(&mut self.file, || lock::open(&path_of(&self.container.directory).join(STATE)))? {
            return Ok((Record::read(&self.file)?, true));
        }
        Ok((self.container.peek()?.0, false))
    }
}

impl Drop for Owner<'_> {
    fn drop(&mut self) {
        let _ = lock::unlock(&self.file); // the close releases it too, but asynchronously
    }
}

/// Syncs a file of a failed run. If that run was on this mount and has lost unsynced writes, the first sync reports them.
fn sync_after_failure(file: &File) -> std::io::Result<()> {
    file.sync_data().or_else(|_| file.sync_data())
}

fn delete_layer(path: &Path) -> std::io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

/// If the failed host wakes up, its pending writes still reach the old directory, and a copy taken across them could be
/// torn. So a copy counts only if the directory has not changed meanwhile.
fn copy_while_unchanged(upper: &Path, new: &LayerAccess) -> anyhow::Result<()> {
    for _ in 0..COPY_ATTEMPTS {
        let before = fingerprint(upper).ok();
        let copied = new.build(0, |layer| copy_tree(upper, &layer.upper(), "Copying the layer"));
        std::thread::sleep(CACHE_LIFETIME);
        if before == fingerprint(upper).ok() && (before.is_some() || copied.is_err()) {
            return copied;
        }
        delete_layer(&new.path)?;
    }
    bail!("its last host is still writing to it; stop the container there with 'lxc-stop --kill'")
}
