//! The arguments of `brickctl node`.

use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

/// `brickctl node ...`
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Format an empty disk for bricks, add it to /etc/fstab, mount it, and start brickd
    Init(NodeInit),
}

/// `brickctl node init ...`
#[derive(Args, Debug)]
pub struct NodeInit {
    /// The block device; one that is in use or has any signature is refused
    #[arg(long, value_name = "DEVICE")]
    pub disk: PathBuf,
    /// The file system [default: xfs]
    #[arg(long, value_name = "TYPE", value_enum)]
    pub fs: Option<FileSystem>,
    /// An empty or new directory [default: the first free /srv/diskN]
    #[arg(long, value_name = "DIR")]
    pub mount_point: Option<PathBuf>,
    /// Take over the mount point of an unmounted disk that 'node init' has set up, and disable its line in /etc/fstab
    #[arg(long, requires = "mount_point")]
    pub replace: bool,
}

/// The file systems that `node init` makes.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileSystem {
    #[default]
    Xfs,
    Btrfs,
    Ext4,
}
