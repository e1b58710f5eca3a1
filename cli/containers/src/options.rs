//! The options of operations on images and containers.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Where images, containers and LXC configs are kept. `None` selects the default directory.
pub struct Locations {
    /// Directory on a mounted volume that holds images and containers.
    pub store: Option<PathBuf>,
    /// LXC's directory of container configs on this host.
    pub lxcpath: Option<PathBuf>,
}

/// How an image or a layer is stored. The default applies to records that name no format.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "lowercase")]
pub enum StorageFormat {
    /// One file on a loop device: EROFS for an image, ext4 for a layer.
    File,
    /// A directory tree, which is slower.
    #[default]
    Dir,
}

/// Network, mounts and layer of a new container.
#[derive(Default)]
pub struct Settings {
    /// Static address with prefix length, such as 172.16.1.30/24.
    pub ip: Option<String>,
    /// Default gateway.
    pub gateway: Option<String>,
    /// Bridge on the host.
    pub bridge: Option<String>,
    /// Name of the veth peer on the host.
    pub veth: Option<String>,
    /// Bind mounts, each as `VOLUME-PATH:PATH[:ro]`.
    pub mount: Vec<String>,
    /// Limit of the layer in bytes.
    pub size: Option<u64>,
    /// How to store the layer.
    pub format: Option<StorageFormat>,
    /// Run in a user namespace, with root's ranges from /etc/subuid and /etc/subgid.
    pub unprivileged: bool,
}

/// Changes to the network and the mounts of a container.
pub struct Changes {
    /// New static address with prefix length; the gateway stays if it is in that subnet.
    pub ip: Option<String>,
    /// New default gateway.
    pub gateway: Option<String>,
    /// New bridge on the host.
    pub bridge: Option<String>,
    /// New name of the veth peer on the host.
    pub veth: Option<String>,
    /// Drop the static address and the gateway.
    pub no_ip: bool,
    /// Drop the network interface.
    pub no_network: bool,
    /// Mounts to add or replace, each as `VOLUME-PATH:PATH[:ro]`.
    pub mount: Vec<String>,
    /// Drop the mounts on these paths in the container.
    pub unmount: Vec<PathBuf>,
}

/// Options of the process that serves a layer file.
#[derive(Clone)]
pub struct DiskOptions {
    /// The layer file.
    pub layer: PathBuf,
    /// The owner's token in the container's state file.
    pub token: String,
    /// Extend the file to this many bytes.
    pub min_size: u64,
    /// Wait through outages instead of failing.
    pub waits: bool,
}

/// Options of the hooks and of the processes that they start.
#[derive(Clone)]
pub struct HookOptions {
    /// Which hook; for the supervisor, the PID of LXC's monitor.
    pub step: String,
    /// The container's name.
    pub name: String,
    /// The container's ID.
    pub id: String,
}
