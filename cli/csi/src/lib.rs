//! The driver that gives Kubernetes volumes through the Container Storage Interface (CSI).
//!
//! A claim is a directory with a quota, and its path is its CSI volume ID. Each Kubernetes node has one mount of the
//! BrickFS volume, in a pod of its own, and other pods get bind mounts of it. The driver keeps nothing in memory or open
//! between calls, so it can restart at any time, and so can the mount's serving process.
//!
//! | Module | Job |
//! |---|---|
//! | `manifest` | the Kubernetes objects and their clients |
//! | `server` | the socket |
//! | `identity`, `controller`, `node` | the gRPC services |
//! | `operations` | running calls that may block, one at a time for each claim or target |
//! | `request` | validating fields |
//! | `quotas` | the quotas of claims |
//! | `ca_rotation` | confirming the controller's new bundle |
//! | `target` | bind mounts for pods |
//! | `publications`, `recovery` | recording the targets, and binding them again after the mount has died |
//! | `removal` | deleting a claim's tree |
//! | `volume` | the node's mount, and the directories in it |

mod ca_rotation;
mod controller;
mod identity;
mod manifest;
mod node;
mod operations;
mod publications;
mod quotas;
mod recovery;
mod removal;
mod request;
mod server;
mod target;
mod volume;

pub use manifest::{Manifest, ManifestOptions};

use anyhow::Context as _;
use brickfs_client::security::installed::Installed;
use brickfs_csi_proto::registration::registration_server::RegistrationServer;
use brickfs_csi_proto::v1::controller_server::ControllerServer;
use brickfs_csi_proto::v1::identity_server::IdentityServer;
use brickfs_csi_proto::v1::node_server::NodeServer;
use controller::ControllerService;
use identity::IdentityService;
use node::NodeService;
use quotas::Quotas;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use tonic::service::Routes;
use volume::VolumeMount;

/// Pods wait for a server instead of getting `EIO`, lose no CPU time to polling, and reach no device through a claim.
const MOUNT_OPTIONS: &str = "timeout=0,poll=off,nodev";

/// The options that the controller and the node plugin share.
pub struct Plugin {
    /// The volume.
    pub volume: String,
    /// Where the volume is mounted; calls fail while it is not.
    pub mount: PathBuf,
    /// Name of the driver in Kubernetes.
    pub driver: String,
    /// Unix socket to listen on.
    pub endpoint: PathBuf,
}

/// Serves the controller until SIGTERM or SIGINT. `credentials` is the bundle of a shared client that may manage the volume.
pub fn serve_controller(plugin: &Plugin, credentials: &Path) -> anyhow::Result<()> {
    let mount = VolumeMount::new(&plugin.volume, &plugin.mount)?;
    let identity = IdentityServer::new(IdentityService::new(&plugin.driver, mount.clone()));
    let controller = ControllerService::new(mount, Quotas::new(&plugin.volume, credentials)?);
    ca_rotation::follow(credentials)?;
    server::serve(&plugin.endpoint, Routes::new(identity).add_service(ControllerServer::new(controller)))
}

/// Serves the plugin of one Kubernetes node until SIGTERM or SIGINT.
pub fn serve_node(plugin: &Plugin, node_id: &str) -> anyhow::Result<()> {
    let mount = VolumeMount::new(&plugin.volume, &plugin.mount)?;
    let identity = IdentityService::new(&plugin.driver, mount.clone());
    let routes = Routes::new(IdentityServer::new(identity.clone()))
        .add_service(RegistrationServer::new(identity))
        .add_service(NodeServer::new(NodeService::start(node_id, mount)?));
    server::serve(&plugin.endpoint, routes)
}

/// Runs `brickfs` in place of this process. A container that was killed has left its mount behind, and the image has no
/// shell to remove it with.
pub fn become_mount(volume: &str, point: &Path, credentials: &Path) -> anyhow::Result<()> {
    let source = format!("{}:/{volume}", Installed::read(credentials)?.bundle.addresses.join(","));
    VolumeMount::new(volume, point)?.detach_if_dead()?;
    std::fs::create_dir_all(point).with_context(|| format!("cannot create {}", point.display()))?;
    let mut brickfs = std::process::Command::new(std::env::current_exe()?.with_file_name("brickfs"));
    brickfs.args(["--foreground", "-o", MOUNT_OPTIONS, "--bundle"]).arg(credentials).arg(source).arg(point);
    Err(brickfs.exec()).context("cannot run brickfs, which must be in the same directory as brickctl")
}
