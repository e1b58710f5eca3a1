//! The arguments of `volume clients`, `locks`, `profile`, `top` and `evict`.

use brickfs_common::activity::FILES_MAX;
use clap::Args;

/// A report on a volume that can be repeated.
#[derive(Args, Debug)]
pub struct Watch {
    /// The volume
    pub name: String,
    /// Print the report every 2 seconds, until interrupted
    #[arg(long)]
    pub watch: bool,
}

/// `volume top`
#[derive(Args, Debug)]
pub struct Top {
    /// The volume, and whether to repeat the report.
    #[command(flatten)]
    pub report: Watch,
    /// How many mounts and files to show, up to 100
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=FILES_MAX as i64))]
    pub limit: u16,
}

/// `volume evict`
#[derive(Args, Debug)]
pub struct Evict {
    /// The volume
    pub name: String,
    /// The mount's ID from 'volume clients', or a host, address or certificate name that has only one mount
    pub client: String,
}
