//! The arguments of `volume create`.

use clap::Args;

/// The shape and the bricks of a new volume.
#[derive(Clone, Debug, Args)]
pub struct Create {
    /// Name of the new volume
    pub name: String,
    /// Replica count, 1 to 5; every R consecutive bricks form one replica set and must be on different nodes
    #[arg(long, default_value_t = 1, value_name = "R")]
    pub replica: u16,
    /// Stripe count, 1 to 32; every S consecutive replica sets form one stripe group, over which a large file is spread
    #[arg(long, default_value_t = 1, value_name = "S")]
    pub stripe: u16,
    /// Block size of a striped volume, a multiple of 64KiB up to 64MiB; 1MiB if not given
    #[arg(long, value_name = "SIZE", value_parser = brickfs_common::stripes::parse_block_size)]
    pub block_size: Option<u64>,
    /// Erasure-code large files over groups of N consecutive bricks on XFS or btrfs (preview)
    #[arg(long, value_name = "N", conflicts_with_all = ["replica", "stripe", "block_size"])]
    pub disperse: Option<u16>,
    /// Number of bricks that each group can lose; 1 for 3 or 5 bricks, and 2 for 6 or 10, if not given
    #[arg(long, value_name = "M", requires = "disperse")]
    pub redundancy: Option<u16>,
    /// Allow bricks on the root file system or on one with unsafe settings (two replicas on one node are never allowed)
    #[arg(long)]
    pub force: bool,
    /// Start the volume too
    #[arg(long)]
    pub start: bool,
    /// The bricks in order, each as NODE:/PATH; the last path component is created
    #[arg(required = true, value_name = "BRICK")]
    pub bricks: Vec<String>,
}
