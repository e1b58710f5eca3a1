//! The arguments of `brickctl doctor`.

use brickfs_client::security::installed::CLIENT_CONFIG;
use clap::Args;
use std::path::PathBuf;

/// `brickctl doctor ...`
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Configuration file of the local brickd [default: /etc/brickfs/brickd.toml if it exists]
    #[arg(long, value_name = "TOML")]
    pub config: Option<PathBuf>,
    /// State directory of the local brickd, inspected if brickd is down [default: the one in its configuration]
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Configuration file of this machine's mounts; client bundles are in the directory clients/ next to it
    #[arg(long, value_name = "TOML", default_value = CLIENT_CONFIG)]
    pub client_config: PathBuf,
}
