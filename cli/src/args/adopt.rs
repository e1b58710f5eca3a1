//! `brickctl volume adopt`.

use clap::Args;

/// The arguments of `volume adopt`.
#[derive(Args, Debug)]
pub struct Adopt {
    /// Name of the new volume
    pub name: String,
    /// The directory, or the brick of a stopped GlusterFS volume, as NODE:/PATH
    #[arg(value_name = "BRICK")]
    pub brick: String,
    /// Only list the obstacles, and exit with 3 if there are any
    #[arg(long)]
    pub check: bool,
    /// Accept the obstacles that are marked with --force, such as a directory on the root file system
    #[arg(long)]
    pub force: bool,
}
