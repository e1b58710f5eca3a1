//! `brickctl image` and `brickctl container` as typed.

use super::Global;
use crate::UsageError;
use clap::{ArgGroup, Args, Subcommand};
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
        /// A directory, a tar archive (plain, gz, xz or zst; '-' is standard input), or a stopped LXC container
        source: PathBuf,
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
        /// After a host failure, reuse the layer without copying it. Safe only if that host was powered off or rebooted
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
    },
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

/// Network and mounts of a new container.
#[derive(Args, Debug, Default)]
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
}

/// Arguments of the hooks and of the processes that they start.
#[derive(Args, Debug, Clone)]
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
