//! A container's `state` file: who owns the container, what the owner is doing, and which layer is current.

use super::{lock, volume};
use crate::options::StorageFormat;
use crate::tree::path_of;
use anyhow::ensure;
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// File name of the record.
pub const STATE: &str = "state";
/// What the names of layers begin with.
pub const LAYER_PREFIX: &str = "layer-";
/// One sector, so that a write of the record is atomic even if the power fails.
const RECORD_BYTES: usize = 512;

/// What the owner is doing. `container::ownership` has the transitions.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nobody can write to the layer.
    Stopped,
    /// A command is using the layer.
    Reading,
    /// The layer is mounted.
    Running,
    /// The container has exited, and its last writes may still be in flight.
    Stopping,
    /// The layer is being taken away from a failed host.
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
    /// ID of the current layer.
    pub layer: String,
    /// Its format.
    #[serde(default)]
    pub format: StorageFormat,
    /// Random token of the process that wrote this record.
    pub owner: String,
    /// Host of that process.
    pub host: String,
    /// The host that ran the container last; empty if none has.
    pub last_host: String,
    /// The mount through which it did.
    pub last_mount: String,
    /// What is wrong with the layer of the running container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Record {
    /// Creates the `state` file of a new container.
    pub fn create(directory: &Path, format: StorageFormat) -> anyhow::Result<Record> {
        let record = Record {
            phase: Phase::Stopped,
            layer: super::new_id(),
            format,
            owner: super::new_id(),
            host: host_name(),
            last_host: String::new(),
            last_mount: String::new(),
            problem: None,
        };
        super::write_new(&directory.join(STATE), &record.encode()?)?;
        Ok(record)
    }

    /// Reads the record without its lock, bypassing the page cache. Also returns whether the lock is held.
    pub fn peek(directory: &File) -> anyhow::Result<(Record, bool)> {
        let file = open_uncached(directory)?;
        // In this order, a container that stops meanwhile is not mistaken for a failed one.
        let was_held = lock::is_held(&file)?;
        Ok((Record::read(&file)?, was_held || lock::is_held(&file)?))
    }

    /// Reads the record from the servers.
    pub fn read_uncached(directory: &File) -> anyhow::Result<Record> {
        let record = open_uncached(directory).map_err(Into::into).and_then(|file| Record::read(&file));
        volume::check_not_restarted(directory)?;
        record
    }

    /// The current layer of the container in `directory`.
    pub fn layer_path(&self, directory: &Path) -> PathBuf {
        let extension = if self.format == StorageFormat::File { ".ext4" } else { "" };
        directory.join(format!("{LAYER_PREFIX}{}{extension}", self.layer))
    }

    /// Reads the record from an open state file.
    pub fn read(file: &File) -> anyhow::Result<Record> {
        #[repr(align(4096))] // for O_DIRECT
        struct Page([u8; 4096]);
        let mut page = Page([0; 4096]);
        let length = file.read_at(&mut page.0, 0)?;
        let record: Record = serde_json::from_slice(&page.0[..length])?;
        ensure!(super::is_id(&record.layer), "the layer's ID is not valid");
        Ok(record)
    }

    /// The contents of the state file.
    pub fn encode(&self) -> anyhow::Result<Vec<u8>> {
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
    pub fn busy_message(&self, name: &str) -> String {
        let host = &self.host;
        match self.phase {
            Phase::Running => format!(
                "container '{name}' is running on host {host}; stop it there first \
                 (if that host has failed, try again once its 15 s lease has expired)"
            ),
            Phase::Stopping => format!("container '{name}' is still stopping on host {host}; try again later"),
            Phase::Reading => {
                format!("container '{name}' is mounted, or is being copied or resized, on host {host}; try again later")
            }
            Phase::Recovering => format!("container '{name}' is being recovered on host {host}; try again later"),
            Phase::Deleting => format!("container '{name}' is being deleted on host {host}"),
            Phase::Stopped => format!("container '{name}' is locked by another command; try again later"),
        }
    }
}

fn open_uncached(directory: &File) -> io::Result<File> {
    let path = path_of(directory).join(STATE);
    match File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(&path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => File::open(&path), // not on a volume
        opened => opened,
    }
}

/// Explains an error after which the record can never be read again. `None` means that waiting may help.
pub fn final_reason(error: &anyhow::Error) -> Option<&'static str> {
    match error.root_cause().downcast_ref::<io::Error>().and_then(Errno::from_io_error)? {
        Errno::NOTCONN | Errno::CONNABORTED => Some("the volume's mount has died"),
        Errno::NOENT | Errno::STALE => Some("it has been deleted from the store"),
        _ => None,
    }
}

/// This host's name, as others are shown it.
pub fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.replace(|character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character), "?")
}
