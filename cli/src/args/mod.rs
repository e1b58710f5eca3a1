//! The command line as typed.

mod activity;
mod adopt;
mod bricks;
mod client;
mod containers;
mod create;
mod csi;
mod doctor;
mod heal;
mod mirror;
mod node;
mod peer;
mod playground;
mod quota;
mod recover;
mod resize;
mod scrub;
mod snapshot;
mod spare;
mod status;

pub use activity::{Evict, Top, Watch};
pub use adopt::Adopt;
pub use bricks::{ReplaceBrick, ResetBrick};
pub use client::ClientCommand;
pub use containers::{ContainerArgs, ContainerCommand, ImageArgs, ImageCommand};
pub use create::Create;
pub use csi::{CsiCommand, CsiManifest, CsiPlugin};
pub use doctor::DoctorArgs;
pub use heal::HealWhat;
pub use mirror::{MirrorCommand, MirrorEnds, MirrorRun};
pub use node::{FileSystem, NodeCommand, NodeInit};
pub use peer::PeerCommand;
pub use playground::{NODES_MAX, PlaygroundCommand, PlaygroundStart};
pub use quota::{Quota, QuotaCommand};
pub use recover::RecoverArgs;
pub use resize::{AddBrick, Rebalance, RebalanceWord, RemoveBrick, RemoveWord};
pub use scrub::{Scrub, ScrubWord};
pub use snapshot::SnapshotCommand;
pub use spare::SpareCommand;
pub use status::StatusArgs;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};
use std::path::PathBuf;

/// brickctl: manage a BrickFS cluster
#[derive(Parser, Debug)]
#[command(
    name = "brickctl",
    version,
    after_help = "Exit codes: 0 success, 1 failure, 2 usage error, 3 a check found a problem or a report is incomplete."
)]
pub struct Args {
    /// Options of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub group: Group,
}

/// Options of every command.
#[derive(ClapArgs, Debug, Default)]
pub struct Global {
    /// Use the playground in this state directory [default: the running playground, if any]
    #[arg(long, value_name = "STATE", env = "BRICKFS_PLAYGROUND", global = true)]
    pub dir: Option<PathBuf>,
    /// Unix socket of the local brickd [default: /run/brickfs/brickd.sock]
    #[arg(long, value_name = "PATH", global = true)]
    pub socket: Option<PathBuf>,
    /// Connect to a remote node, as a client that was added with --admin or --manage
    #[arg(long = "host", id = "via_host", value_name = "HOST[:PORT]", global = true, conflicts_with = "socket")]
    pub via_host: Option<String>,
    /// Administrator bundle for --host [default: the one installed in /etc/brickfs/clients]
    #[arg(long = "bundle", id = "admin_bundle", value_name = "FILE", global = true, requires = "via_host")]
    pub admin_bundle: Option<PathBuf>,
    /// Output format
    #[arg(short = 'o', long, value_name = "FORMAT", value_enum, default_value = "text", global = true)]
    pub output: Format,
    /// Do not ask for confirmation
    #[arg(short = 'y', long, global = true)]
    pub yes: bool,
}

/// How to print.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Format {
    /// Human-readable tables
    #[default]
    Text,
    /// JSON with a stable schema
    Json,
}

/// The groups of commands.
#[derive(Subcommand, Debug)]
pub enum Group {
    /// Show the whole cluster on one screen: its health, capacity, volumes and jobs
    Status(StatusArgs),
    /// Create, inspect, configure and repair volumes
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Take, list, schedule and restore snapshots of volumes
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Keep a copy of a volume at a second site
    #[command(subcommand)]
    Mirror(MirrorCommand),
    /// Inspect the cluster; back up and restore its configuration
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Set up this machine as a server
    #[command(subcommand)]
    Node(NodeCommand),
    /// Add, list and remove nodes
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Manage the spare bricks that replace failed replicas automatically
    #[command(subcommand)]
    Spare(SpareCommand),
    /// Manage access for remote clients and administrators
    #[command(subcommand)]
    Client(ClientCommand),
    /// Check clocks, ports, certificates, versions, disks and the kernel, and show how to fix each finding
    Doctor(DoctorArgs),
    /// Restore the files of a volume from its bricks, without a cluster
    Recover(RecoverArgs),
    /// Manage root file systems for LXC containers, stored once on a volume
    Image(ImageArgs),
    /// Manage LXC containers that are stored on a volume and can run on any host
    Container(ContainerArgs),
    /// Give Kubernetes pods shared volumes, through the Container Storage Interface (CSI)
    #[command(subcommand)]
    Csi(CsiCommand),
    /// Run a throwaway cluster on this machine
    #[command(subcommand)]
    Playground(PlaygroundCommand),
}

/// `brickctl volume ...`
#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create a volume; without --start it stays stopped until 'volume start'
    Create(Create),
    /// Turn an existing directory, or a brick of a replicated GlusterFS volume, into a volume without copying it
    Adopt(Adopt),
    /// Show on which bricks the data of a file is stored
    Locate {
        /// The volume
        name: String,
        /// The file or directory, as a path from the root of the volume
        path: String,
    },
    /// Start a volume, so that it can be mounted
    Start {
        /// The volume
        name: String,
    },
    /// Stop a volume; I/O on its mounts fails until it is started again
    Stop {
        /// The volume
        name: String,
    },
    /// Delete a stopped volume; the files on its bricks are kept
    Delete {
        /// The volume
        name: String,
    },
    /// List the volumes
    List,
    /// Show the type, bricks and options of one volume or all volumes
    Info {
        /// The volume
        name: Option<String>,
    },
    /// Show the health and free space of a volume's bricks and the state of its replica sets
    Status {
        /// The volume [default: all]
        name: Option<String>,
        /// Exit with 3 unless everything is healthy
        #[arg(long)]
        check: bool,
    },
    /// List the mounts of a volume with their hosts, versions, open files and traffic
    Clients(Watch),
    /// List the file locks that are held or waited for
    Locks(Watch),
    /// End the lease of a mount, which releases its locks; takes up to 15 s
    Evict(Evict),
    /// Show the operations, bytes and latency percentiles of each brick
    Profile(Watch),
    /// Show the busiest mounts and files of the last 5 to 10 seconds
    Top(Top),
    /// Flush all changes that the volume has acknowledged to its disks; 'sync' on a mount does not
    Sync {
        /// The volume
        name: String,
    },
    /// Show the heal backlog, or compare and repair the replicas
    Heal {
        /// The volume
        name: String,
        /// The action
        #[arg(value_enum, default_value = "info")]
        what: HealWhat,
        /// With full: repair only this brick's set, and prefer this brick's version to the primary's
        #[arg(long, value_name = "BRICK")]
        from: Option<String>,
    },
    /// Show the progress, rate and time left of heals, scrubs and other background jobs
    Jobs {
        /// The volume
        name: String,
    },
    /// Verify all data against its checksums, and repair damage from the replicas
    Scrub(Scrub),
    /// Limit the space and the number of files of directories
    Quota(Quota),
    /// Set an option
    Set {
        /// The volume
        name: String,
        /// The option
        key: String,
        /// Its value
        value: String,
    },
    /// Show options and their values
    Get {
        /// The volume
        name: String,
        /// The option [default: all]
        key: Option<String>,
    },
    /// Replace a brick online, without reducing redundancy during the copy
    ReplaceBrick(ReplaceBrick),
    /// Refill a brick from the other replicas after its disk was replaced
    ResetBrick(ResetBrick),
    /// Add replica sets to a volume while it is in use; new files use them at once
    AddBrick(AddBrick),
    /// Move existing files so that every replica set holds its share
    Rebalance(Rebalance),
    /// Move everything off some replica sets, then remove them from the volume
    RemoveBrick(RemoveBrick),
    /// Last resort when a set has lost its in-sync bricks: keep one brick's data and discard the others'
    ResetSet {
        /// The volume
        name: String,
        /// Number of the set, as 'volume status' shows it
        set: u16,
        /// The brick whose data is kept, as NODE:/PATH
        #[arg(long, value_name = "BRICK")]
        from: String,
        /// Confirm that acknowledged changes missing from this brick will be lost
        #[arg(long)]
        accept_loss: bool,
    },
    /// Reset one option or all options to the default
    Reset {
        /// The volume
        name: String,
        /// The option [default: all]
        key: Option<String>,
    },
}

/// `brickctl cluster ...`
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Show the nodes, the Raft leader, the voters and their connectivity
    Status {
        /// Exit with 3 unless everything is healthy
        #[arg(long)]
        check: bool,
    },
    /// Show each node's Raft state: term, vote, leader and log position
    Raft {
        /// Print a new table after every change, until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Replace the cluster's certificate authority (CA) while volumes stay in use
    RotateCa {
        #[command(subcommand)]
        step: RotateCa,
    },
    /// Back up the cluster configuration (nodes, volumes, options, clients); file data is not included
    Backup {
        /// The backup file
        file: PathBuf,
        /// Include the CA key, encrypted with the passphrase in this file
        #[arg(long, value_name = "F")]
        passphrase_file: Option<PathBuf>,
    },
    /// Re-create the cluster from a backup on this empty node, after a majority of voters is permanently lost
    Restore {
        /// The backup file
        file: PathBuf,
        /// File with the passphrase that decrypts the CA key
        #[arg(long, value_name = "F")]
        passphrase_file: Option<PathBuf>,
        /// The node in the backup that this node becomes [default: the only one, or the one with this node's name]
        #[arg(long = "as", value_name = "NODE")]
        as_node: Option<String>,
        /// Create a new CA even if the backup contains one; clients then need new bundles
        #[arg(long, conflicts_with = "passphrase_file")]
        new_authority: bool,
    },
}

/// `brickctl cluster rotate-ca ...`
#[derive(Subcommand, Debug)]
pub enum RotateCa {
    /// Create a new CA, and accept the old one only for certificates that the cluster has recorded
    Start {
        /// Continue even if some clients will need reissued bundles
        #[arg(long)]
        force: bool,
    },
    /// Show the nodes and clients that still need new credentials
    Status,
    /// Drop the old CA, and close the connections that depend on it
    Finish {
        /// Continue even if some clients lose access
        #[arg(long)]
        force: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent_and_reads_what_scripts_type() {
        Args::command().debug_assert();
        let typed = "brickctl playground start --nodes 1 --bricks 4 --replica 1 --stripe 1 --volume v --mount /m \
                     --dir /d --no-mount --base-port 30000";
        let args = Args::try_parse_from(typed.split_whitespace()).unwrap();
        assert_eq!(args.global.dir.as_deref(), Some(std::path::Path::new("/d")));
        let args = Args::try_parse_from(["brickctl", "volume", "info", "v", "-o", "json"]).unwrap();
        assert_eq!(args.global.output, Format::Json);
        let args = Args::try_parse_from(["brickctl", "volume", "stop", "v", "-y"]).unwrap();
        assert!(args.global.yes);
        assert!(Args::try_parse_from(["brickctl", "volume", "create", "v"]).is_err());
    }
}
