//! The arguments of `brickctl status`.

use clap::Args;

/// `brickctl status ...`
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Print the status every 2 seconds, until interrupted
    #[arg(long)]
    pub watch: bool,
    /// Exit with 3 unless the cluster is healthy
    #[arg(long, conflicts_with = "watch")]
    pub check: bool,
}
