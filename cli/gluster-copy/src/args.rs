//! The command line.

use brickfs_common::size_text::parse_size;
use clap::{Parser, ValueEnum};
use std::path::PathBuf;

const NOTES: &str = "\
Exit codes:
  0   the copy is complete and on disk, or the volumes are equal
  1   a refusal, an error or a difference
  2   wrong arguments
  24  files vanished or shrank meanwhile; run it again

The procedure is in migration.md of the manual.";

/// Copies a GlusterFS volume to a BrickFS volume or back, or compares the two.
#[derive(Parser)]
#[command(name = "brickfs-gluster-copy", version, after_help = NOTES)]
pub struct Args {
    /// 'copy' makes TO equal to FROM, and so also deletes; 'repair' does so and reads all files; 'compare' lists differences
    pub action: Action,
    /// The mount point of the GlusterFS volume
    pub from: PathBuf,
    /// The mount point of the BrickFS volume
    pub to: PathBuf,
    /// Go back: FROM is the BrickFS volume, and TO the GlusterFS volume
    #[arg(long)]
    pub back: bool,
    /// Overwrite TO even if it has data that did not come from FROM
    #[arg(long)]
    pub force: bool,
    /// With 'compare': do not read files that were found equal before and have not changed since
    #[arg(long)]
    pub changed: bool,
    /// Skip the shards whose own times and size are unchanged; otherwise, files of several shards are always read
    #[arg(long)]
    pub trust_shard_times: bool,
    /// How many files to work on at once
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// The most file data to transfer to or from each volume per second, such as 50M [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub bwlimit: Option<u64>,
    /// Where to remember which files are equal
    #[arg(long, value_name = "DIR", default_value = "/var/lib/brickfs-gluster-copy")]
    pub state_dir: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Action {
    /// Make TO equal to FROM, which deletes what only TO has; skips the files that are known to be equal
    Copy,
    /// The same, but read all files
    Repair,
    /// Read all files, list the differences, and print 'equal' if there are none
    Compare,
}

/// A bare number is refused, because users of rsync would mean KiB by it.
fn parse_rate(text: &str) -> Result<u64, &'static str> {
    let rate = parse_size(text).filter(|rate| *rate >= 1024 && text.ends_with(char::is_alphabetic));
    rate.ok_or("give at least 1K, with a unit such as K, M or G")
}
