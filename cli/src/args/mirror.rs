//! `brickctl mirror` as typed.

use brickfs_common::size_text::parse_size;
use brickfs_common::spelling::parse_seconds;
use clap::{Args, Subcommand};
use std::path::PathBuf;

const INTERVAL_MAX_S: u64 = 366 * 86_400;

/// `brickctl mirror ...`
#[derive(Subcommand, Debug)]
pub enum MirrorCommand {
    /// Copy the changes since the last cycle, and take a snapshot of the target
    Run(MirrorRun),
    /// Show the age of the last good copy, and the last error
    Status {
        /// The volumes.
        #[command(flatten)]
        ends: MirrorEnds,
        /// Exit with 3 if there is no copy, it is overdue, a volume is unreachable or the last cycle has failed
        #[arg(long)]
        check: bool,
        /// The age from which the copy is overdue [default: twice the mirror's interval]
        #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
        max_age: Option<u64>,
    },
    /// At the second site: lock the source out, and make the target writable with the source's quotas
    TakeOver {
        /// The target volume
        volume: String,
        /// The copy to continue from [default: the newest]
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
    },
    /// At the first site: fetch the changes since a takeover, and make the target a mirror again
    Return {
        /// The volumes.
        #[command(flatten)]
        ends: MirrorEnds,
        /// Only fetch the changes so far, and leave the second site in service
        #[arg(long)]
        prepare: bool,
        /// Allow snapshots that are full copies, on bricks without reflinks
        #[arg(long)]
        copy: bool,
        /// Limit the file data to this many bytes a second, such as 10MiB
        #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
        bwlimit: Option<u64>,
    },
    /// End a mirror at this site; a target becomes writable and keeps its snapshots
    Remove {
        /// The source or the target
        volume: String,
        /// The other volume as 'volume info' shows it, if there are several
        #[arg(value_name = "HOST:/VOLUME")]
        partner: Option<String>,
    },
}

/// The source and target of a mirror.
#[derive(Args, Debug)]
pub struct MirrorEnds {
    /// The source volume
    pub volume: String,
    /// The target volume; with localhost, it is in the source's cluster [default: the stored one]
    #[arg(value_name = "HOST:/TARGET")]
    pub target: Option<String>,
    /// The target's bundle, of a client with --manage [default: the one installed in /etc/brickfs/clients]
    #[arg(long, value_name = "FILE")]
    pub target_bundle: Option<PathBuf>,
    /// Where the outcome of the last cycle is kept for 'mirror status'
    #[arg(long, value_name = "DIR", default_value = "/var/lib/brickfs-mirror")]
    pub state_dir: PathBuf,
}

/// `brickctl mirror run`.
#[derive(Args, Debug)]
pub struct MirrorRun {
    /// The volumes.
    #[command(flatten)]
    pub ends: MirrorEnds,
    /// Keep running, and start a cycle this often, such as 1h [default: one cycle]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub every: Option<u64>,
    /// How many of the mirror's snapshots the target keeps, 1 to 200 [default: the stored number, at first 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=200))]
    pub keep: Option<u8>,
    /// Allow snapshots that are full copies, on bricks without reflinks
    #[arg(long)]
    pub copy: bool,
    /// Save the target in a snapshot, compare all of it with the source, and overwrite or delete what differs
    #[arg(long)]
    pub verify: bool,
    /// Limit the file data to this many bytes a second, such as 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub bwlimit: Option<u64>,
}

fn parse_interval(text: &str) -> Result<u64, &'static str> {
    let seconds = parse_seconds(text).ok().filter(|seconds| (1..=INTERVAL_MAX_S).contains(seconds));
    seconds.ok_or("give a duration from 1s to 366d, such as 30min or 1h")
}

fn parse_rate(text: &str) -> Result<u64, &'static str> {
    let bytes = parse_size(text.strip_suffix("/s").unwrap_or(text)).filter(|bytes| *bytes >= 64 << 10);
    bytes.ok_or("give at least 64KiB, with a unit, such as 10MiB")
}
