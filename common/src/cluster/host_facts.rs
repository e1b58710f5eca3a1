//! What a node observes about its own machine, for `brickctl doctor`. Unknown fields are ignored and missing ones take their
//! defaults, because the nodes of a cluster may run different releases.

use serde::{Deserialize, Serialize};

/// With less free space than this, the file system of a state directory counts as full.
pub const STATE_FULL_BYTES: u64 = 16 << 20;

/// The answer of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The node's name.
    pub node: String,
    /// Its observations, if it answered.
    pub facts: Option<HostFacts>,
    /// Why it did not.
    pub error: Option<String>,
    /// Whether its `brickd` starts at boot. `None` if systemd does not run it, or if its release does not say.
    pub boot: Option<BootStart>,
}

/// What a node sends when it is inspected. Older releases send and read only the fields of `host`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Its kernel, disks and certificates.
    #[serde(flatten)]
    pub host: HostFacts,
    /// See `HostReport::boot`.
    #[serde(default)]
    pub boot: Option<BootStart>,
}

/// Whether systemd starts the unit of a `brickd` at boot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BootStart {
    /// The unit, such as `brickd.service`.
    pub unit: String,
    /// Another unit wants or requires it.
    pub is_enabled: bool,
    /// It is masked, so nothing can start it.
    pub is_masked: bool,
    /// Why systemd's files could not be read. The flags then mean nothing.
    pub error: Option<String>,
}

/// The kernel, disks and certificates of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFacts {
    /// The kernel release, as `uname -r` prints it.
    pub kernel: String,
    /// The state directory.
    pub state: DirectoryFacts,
    /// The longest recent sync of the cluster store, in milliseconds.
    pub store_sync_ms: u64,
    /// The node's certificate should have been renewed by now.
    pub is_renewal_overdue: bool,
    /// The node's bricks.
    pub bricks: Vec<BrickFacts>,
}

/// A brick directory.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrickFacts {
    /// The volume's option `reserve`.
    pub reserve_percent: u8,
    /// The directory and its file system.
    pub directory: DirectoryFacts,
}

/// A directory and the file system that holds it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectoryFacts {
    /// The directory.
    pub path: String,
    /// Why it could not be inspected. The fields below then mean nothing.
    pub error: Option<String>,
    /// It contains a brick's format file.
    pub is_brick: bool,
    /// The file system's type, such as `xfs`.
    pub fs_type: String,
    /// Its mount point.
    pub mount_point: String,
    /// Its mount options.
    pub options: Vec<String>,
    /// Its size.
    pub total_bytes: u64,
    /// Its free space, without the blocks reserved for root.
    pub free_bytes: u64,
    /// Its number of inodes; 0 if it has no limit.
    pub total_inodes: u64,
    /// Its free inodes.
    pub free_inodes: u64,
}
