//! `brickctl volume replace-brick` and `reset-brick` as typed.

use clap::Args;

/// Arguments of `volume replace-brick`.
#[derive(Args, Debug)]
pub struct ReplaceBrick {
    /// The volume
    pub name: String,
    /// The brick to replace, as NODE:/PATH; its files are not deleted
    pub old: String,
    /// The new brick, as NODE:/PATH; the last path component is created
    #[arg(required_unless_present = "stop")]
    pub new: Option<String>,
    /// Cancel a replacement in progress and keep the old brick, or give up a replaced brick that the status names
    #[arg(long, conflicts_with_all = ["new", "force", "no_wait", "no_compare"])]
    pub stop: bool,
    /// Allow a brick on the root file system or on one with unsafe settings; on a dispersed volume, also give up fragments that are still needed
    #[arg(long)]
    pub force: bool,
    /// Return without waiting for the copy; 'volume status' shows its progress
    #[arg(long)]
    pub no_wait: bool,
    /// Do not compare the replicas first; if they differ, the correct version may be lost
    #[arg(long)]
    pub no_compare: bool,
}

/// Arguments of `volume reset-brick`.
#[derive(Args, Debug)]
pub struct ResetBrick {
    /// The volume
    pub name: String,
    /// The brick, as NODE:/PATH; any previous contents are moved to .brickfs/former
    pub brick: String,
    /// Allow a brick on the root file system or on one with unsafe settings; on a dispersed volume, also give up fragments that are still needed
    #[arg(long)]
    pub force: bool,
    /// Return without waiting for the copy; 'volume status' shows its progress
    #[arg(long)]
    pub no_wait: bool,
    /// Do not compare the replicas first; if they differ, the correct version may be lost
    #[arg(long)]
    pub no_compare: bool,
}
