//! The arguments of `brickctl recover`.

use clap::Args;
use std::path::PathBuf;

/// `brickctl recover ...`
#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// New or empty directory that receives the files
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Restore only this file or directory of the volume
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub path: PathBuf,
    /// Restore only what is at this place on one of the bricks, such as BRICK/.brickfs/aside/lost; excludes --path
    #[arg(long, value_name = "PLACE", conflicts_with = "path")]
    pub from: Option<PathBuf>,
    /// Brick directories of one volume, or the images of one snapshot, in any order
    #[arg(value_name = "BRICK", required = true)]
    pub bricks: Vec<PathBuf>,
}
