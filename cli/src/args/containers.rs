//! `brickctl image` and `brickctl container` as typed, and their conversion to the library's options.

use super::Global;
use brickfs_admin::UsageError;
use brickfs_common::size_text;
use brickfs_containers::options;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use std::path::PathBuf;

impl Global {
    /// Refuses `--host`, which would suggest that the command acts on that host.
    pub fn check_local(&self) -> Result<(), UsageError> {
        let refusal =
            |host| UsageError(format!("image and container commands act on this host; run this one on {host}"));
        self.via_host.as_ref().map(refusal).map_or(Ok(()), Err)
    }
}

/// Where images, containers and LXC configs are kept.
#[derive(Args, Debug)]
pub struct Locations {
    /// Directory on a mounted volume that holds images and containers [default: lxc/ on the only mounted volume]
    #[arg(long, value_name = "DIR", env = "BRICKFS_STORE", global = true)]
    pub store: Option<PathBuf>,
    /// LXC's directory of container configs on this host [default: LXC's own, usually /var/lib/lxc]
    #[arg(long, value_name = "DIR", env = "BRICKFS_LXCPATH", global = true)]
    pub lxcpath: Option<PathBuf>,
}

/// How an image or a layer is stored.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum StorageFormat {
    /// One file on a loop device: EROFS for an image, ext4 for a layer
    File,
    /// A directory tree, which is slower
    Dir,
}

/// The format of a new image.
#[derive(Args, Debug)]
pub struct ImageFormat {
    /// How to store the image [default: file, if the store and this host support it]
    #[arg(long)]
    pub format: Option<StorageFormat>,
}

/// Parses a layer's size, such as `20G` or `1.5TiB`, and rounds it up to whole MiB.
fn parse_size(text: &str) -> Result<u64, &'static str> {
    let bytes = size_text::parse_size(text).filter(|bytes| (32 << 20..=8 << 40).contains(bytes));
    bytes.map(|bytes| bytes.next_multiple_of(1 << 20)).ok_or("the size must be from 32MiB to 8TiB, such as 20GiB")
}

/// `brickctl image ...`
#[derive(Args, Debug)]
pub struct ImageArgs {
    /// Options of every image command.
    #[command(flatten)]
    pub locations: Locations,
    /// What to do.
    #[command(subcommand)]
    pub command: ImageCommand,
}

/// The image commands.
#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Copy a root file system into a new image
    Import {
        /// Name of the new image
        name: String,
        /// A directory, a tar archive ('-' is standard input), a squashfs, LXD, OCI or Docker image, or a stopped LXC container
        source: PathBuf,
        /// The format.
        #[command(flatten)]
        format: ImageFormat,
    },
    /// Build a first image from BusyBox or with debootstrap
    #[command(group(ArgGroup::new("system").required(true)))]
    Bootstrap {
        /// Name of the new image
        name: String,
        /// A minimal system from this host's static BusyBox
        #[arg(long, group = "system")]
        busybox: bool,
        /// A Debian release, such as bookworm
        #[arg(long, value_name = "SUITE", group = "system")]
        suite: Option<String>,
        /// Package mirror for --suite [default: debootstrap's]
        #[arg(long, value_name = "URL", conflicts_with = "busybox")]
        mirror: Option<String>,
        /// The format.
        #[command(flatten)]
        format: ImageFormat,
    },
    /// List the images and the containers that use them
    List,
    /// Write an image to a tar archive
    Export {
        /// The image
        name: String,
        /// A new file, compressed if it ends in .gz, .xz or .zst; '-' is standard output
        file: PathBuf,
    },
    /// Store a directory image as one file; its containers must be stopped
    Convert {
        /// The image
        name: String,
    },
    /// Delete an image that no container uses
    Rm {
        /// The image
        name: String,
    },
}

/// `brickctl container ...`
#[derive(Args, Debug)]
pub struct ContainerArgs {
    /// Options of every container command.
    #[command(flatten)]
    pub locations: Locations,
    /// What to do.
    #[command(subcommand)]
    pub command: ContainerCommand,
}

/// The container commands.
#[derive(Subcommand, Debug)]
pub enum ContainerCommand {
    /// Create a container from an image, without copying the image
    Create {
        /// Name of the new container, which is also its host name
        name: String,
        /// The image
        #[arg(long)]
        image: String,
        /// Network and mounts.
        #[command(flatten)]
        settings: Settings,
    },
    /// List the containers and the hosts on which they run
    List,
    /// Start a container on this host
    Start {
        /// The container
        name: String,
        /// After a host failure, reuse the layer without fencing it. Safe only if that host was powered off or rebooted
        #[arg(long)]
        assume_fenced: bool,
    },
    /// Shut down a container that runs on this host
    Stop {
        /// The container
        name: String,
        /// Seconds to wait for a clean shutdown before the container is killed; 0 kills it at once
        #[arg(long, value_name = "SECONDS", default_value_t = 60)]
        timeout: u16,
    },
    /// Delete a stopped container and its layer
    Rm {
        /// The container
        name: String,
    },
    /// Copy a stopped container; the copy shares its image, bridge and mounts, but not its address
    Clone {
        /// The container to copy
        source: String,
        /// Name of the copy
        name: String,
        /// Network and mounts.
        #[command(flatten)]
        settings: Settings,
    },
    /// Save the root file system of a stopped container as a new image
    Commit {
        /// The container
        name: String,
        /// Name of the new image
        image: String,
        /// The format.
        #[command(flatten)]
        format: ImageFormat,
    },
    /// Change the network or the mounts of a stopped container
    Set {
        /// The container
        name: String,
        /// What to change.
        #[command(flatten)]
        changes: Changes,
    },
    /// Grow the layer of a stopped container
    Resize {
        /// The container
        name: String,
        /// The new limit, such as 20GiB
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Store the directory layer of a stopped container as one file
    Convert {
        /// The container
        name: String,
        /// Limit of the layer, such as 20GiB [default: the volume's size, from 1GiB to 256GiB]
        #[arg(long, value_parser = parse_size)]
        size: Option<u64>,
    },
    /// Show the files of a stopped container, or of one in a mounted snapshot, read-only, until the directory is unmounted
    Mount {
        /// The container
        name: String,
        /// An existing directory on this host
        directory: PathBuf,
    },
    /// Started by 'container mount'
    #[command(hide = true)]
    Expose {
        /// The container
        name: String,
        /// The mount point
        directory: PathBuf,
    },
    /// Started for each layer file that is in use
    #[command(hide = true)]
    Disk(DiskArgs),
    /// Called by LXC through the container's config
    #[command(hide = true)]
    Hook(HookArgs),
    /// Started by the pre-start hook
    #[command(hide = true)]
    Supervise(HookArgs),
    /// Started by the supervisor
    #[command(hide = true)]
    Hold(HookArgs),
}

/// Network, mounts and layer of a new container.
#[derive(Args, Debug)]
pub struct Settings {
    /// Static address with prefix length, such as 172.16.1.30/24
    #[arg(long, value_name = "A/N")]
    pub ip: Option<String>,
    /// Default gateway
    #[arg(long, value_name = "G", requires = "ip")]
    pub gateway: Option<String>,
    /// Bridge on the host [default with any network option: lxcbr0; without one the container has no network]
    #[arg(long, value_name = "B")]
    pub bridge: Option<String>,
    /// Name of the veth peer on the host [default: a generated one]
    #[arg(long, value_name = "NAME")]
    pub veth: Option<String>,
    /// Bind a directory of a volume into the container; append :ro for read-only. May be repeated
    #[arg(long, value_name = "VOLUME-PATH:PATH")]
    pub mount: Vec<String>,
    /// Limit of the layer, such as 20GiB [default: the volume's size, from 1GiB to 256GiB; a clone keeps the limit]
    #[arg(long, value_parser = parse_size)]
    pub size: Option<u64>,
    /// How to store the layer [default: file, if the store and this host support it]
    #[arg(long)]
    pub format: Option<StorageFormat>,
    /// Run in a user namespace, with root's ranges from /etc/subuid and /etc/subgid
    #[arg(long)]
    pub unprivileged: bool,
}

/// The options of `container set`.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Changes {
    /// New static address with prefix length; the gateway stays if it is in that subnet
    #[arg(long, value_name = "A/N")]
    pub ip: Option<String>,
    /// New default gateway
    #[arg(long, value_name = "G")]
    pub gateway: Option<String>,
    /// New bridge on the host
    #[arg(long, value_name = "B")]
    pub bridge: Option<String>,
    /// New name of the veth peer on the host
    #[arg(long, value_name = "NAME")]
    pub veth: Option<String>,
    /// Drop the static address and the gateway
    #[arg(long, conflicts_with_all = ["ip", "gateway"])]
    pub no_ip: bool,
    /// Drop the network interface
    #[arg(long, conflicts_with_all = ["ip", "gateway", "bridge", "veth"])]
    pub no_network: bool,
    /// Add a mount, or replace the one on PATH; append :ro for read-only. May be repeated
    #[arg(long, value_name = "VOLUME-PATH:PATH")]
    pub mount: Vec<String>,
    /// Drop the mount on this path in the container. May be repeated
    #[arg(long, value_name = "PATH")]
    pub unmount: Vec<PathBuf>,
}

/// Arguments of the process that serves a layer file.
#[derive(Args, Debug)]
pub struct DiskArgs {
    /// The layer file
    pub layer: PathBuf,
    /// The owner's token in the container's state file
    pub token: String,
    /// Extend the file to this many bytes
    pub min_size: u64,
    /// Wait through outages instead of failing
    #[arg(long)]
    pub waits: bool,
}

/// Arguments of the hooks and of the processes that they start.
#[derive(Args, Debug)]
pub struct HookArgs {
    /// Which hook; for the supervisor, the PID of LXC's monitor
    pub step: String,
    /// The container's name
    pub name: String,
    /// The container's ID
    pub id: String,
    /// Arguments that LXC appends
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub ignored: Vec<String>,
}

impl From<StorageFormat> for options::StorageFormat {
    fn from(format: StorageFormat) -> Self {
        match format {
            StorageFormat::File => Self::File,
            StorageFormat::Dir => Self::Dir,
        }
    }
}

impl From<&Locations> for options::Locations {
    fn from(args: &Locations) -> Self {
        Self { store: args.store.clone(), lxcpath: args.lxcpath.clone() }
    }
}

impl From<&Settings> for options::Settings {
    fn from(args: &Settings) -> Self {
        Self {
            ip: args.ip.clone(),
            gateway: args.gateway.clone(),
            bridge: args.bridge.clone(),
            veth: args.veth.clone(),
            mount: args.mount.clone(),
            size: args.size,
            format: args.format.map(Into::into),
            unprivileged: args.unprivileged,
        }
    }
}

impl From<&Changes> for options::Changes {
    fn from(args: &Changes) -> Self {
        Self {
            ip: args.ip.clone(),
            gateway: args.gateway.clone(),
            bridge: args.bridge.clone(),
            veth: args.veth.clone(),
            no_ip: args.no_ip,
            no_network: args.no_network,
            mount: args.mount.clone(),
            unmount: args.unmount.clone(),
        }
    }
}

impl From<&DiskArgs> for options::DiskOptions {
    fn from(args: &DiskArgs) -> Self {
        Self { layer: args.layer.clone(), token: args.token.clone(), min_size: args.min_size, waits: args.waits }
    }
}

impl From<&HookArgs> for options::HookOptions {
    fn from(args: &HookArgs) -> Self {
        Self { step: args.step.clone(), name: args.name.clone(), id: args.id.clone() }
    }
}
