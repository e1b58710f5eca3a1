//! The arguments of `brickctl csi`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `brickctl csi ...`
#[derive(Subcommand, Debug)]
pub enum CsiCommand {
    /// Authorise the driver's clients and print its Kubernetes manifests, which contain private keys
    Manifest(CsiManifest),
    /// Create, grow and delete claims; the manifests run this
    Controller {
        #[command(flatten)]
        plugin: CsiPlugin,
        /// Bundle of a client that was added with --shared and --manage
        #[arg(long, value_name = "FILE")]
        credentials: PathBuf,
    },
    /// Give claims to the pods of one Kubernetes node; the manifests run this
    Node {
        #[command(flatten)]
        plugin: CsiPlugin,
        /// Name of this Kubernetes node
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        node_id: String,
    },
    /// Detach a dead mount, then become the brickfs of one Kubernetes node; the manifests run this
    #[command(hide = true)]
    Mount {
        /// The volume
        volume: String,
        /// The mount point, which is created
        #[arg(long, value_name = "DIRECTORY")]
        mount: PathBuf,
        /// Bundle of a client that was added with --shared
        #[arg(long, value_name = "FILE")]
        credentials: PathBuf,
    },
}

/// The arguments that the controller and the node plugin share.
#[derive(Args, Debug)]
pub struct CsiPlugin {
    /// The volume
    pub volume: String,
    /// Where the volume is mounted; calls fail while it is not
    #[arg(long, value_name = "DIRECTORY")]
    pub mount: PathBuf,
    /// Name of the driver in Kubernetes
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub driver: String,
    /// Unix socket to listen on
    #[arg(long, value_name = "PATH")]
    pub endpoint: PathBuf,
}

/// `brickctl csi manifest`
#[derive(Args, Debug)]
pub struct CsiManifest {
    /// The volume
    pub volume: String,
    /// The image that 'make image' has built, as the Kubernetes nodes pull it
    #[arg(long, value_name = "IMAGE")]
    pub image: String,
    /// Image of the standard sidecar csi-provisioner; adds the controller and a StorageClass (preview)
    #[arg(long, value_name = "IMAGE", requires = "resizer")]
    pub provisioner: Option<String>,
    /// Image of the standard sidecar csi-resizer
    #[arg(long, value_name = "IMAGE", requires = "provisioner")]
    pub resizer: Option<String>,
    /// Name of this installation, in lower-case letters, digits and dashes [default: the volume's name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The kubelet's root directory
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/kubelet")]
    pub kubelet_dir: String,
    /// Leave out the Secrets and issue no bundles, to upgrade an installation that has them
    #[arg(long)]
    pub no_secrets: bool,
}
