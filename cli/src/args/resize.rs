//! The arguments of `brickctl volume add-brick`, `rebalance` and `remove-brick`.

use brickfs_admin::UsageError;
use clap::{Args, ValueEnum};

/// `brickctl volume add-brick ...`
#[derive(Args, Debug)]
pub struct AddBrick {
    /// The volume
    pub name: String,
    /// A higher replica count adds the bricks to the existing replica sets, in set order
    #[arg(long, value_name = "N")]
    pub replica: Option<u16>,
    /// Also accept bricks on the root file system or on one with unsafe settings
    #[arg(long)]
    pub force: bool,
    /// The new bricks, NODE:/PATH each; with R replicas, every R consecutive bricks form one replica set
    #[arg(required = true, value_name = "BRICK")]
    pub bricks: Vec<String>,
}

/// `brickctl volume rebalance ...`
#[derive(Args, Debug)]
pub struct Rebalance {
    /// The volume
    pub name: String,
    /// What to do
    #[arg(value_enum)]
    pub action: RebalanceWord,
    /// With status: show a progress bar until the run ends
    #[arg(long)]
    pub watch: bool,
}

/// The subcommands of `rebalance`.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RebalanceWord {
    /// Show what would move and how full each replica set would be; changes nothing
    Plan,
    /// Start moving files in the background
    Start,
    /// Show progress, rate, time left and skipped files
    Status,
    /// Pause a rebalance or a remove-brick
    Pause,
    /// Continue after a pause
    Resume,
    /// End the rebalance; files that have moved stay where they are
    Stop,
}

/// `brickctl volume remove-brick ...`
#[derive(Args, Debug)]
#[command(
    override_usage = "brickctl volume remove-brick [OPTIONS] <NAME> <BRICK>... <plan|start|status|stop|commit|force>",
    after_help = "Actions:
  plan    Show what would move and whether it fits; changes nothing
  start   Start moving everything to the other replica sets
  status  Show progress, rate, time left and skipped files
  stop    Keep the bricks; files that have moved stay where they are
  commit  Remove the bricks once they are drained
  force   Give up a dead replica set and lose the files on it"
)]
pub struct RemoveBrick {
    /// The volume
    pub name: String,
    /// A lower replica count removes equally many bricks of every replica set, at once
    #[arg(long, value_name = "N")]
    pub replica: Option<u16>,
    /// With status: show a progress bar until the bricks are drained
    #[arg(long)]
    pub watch: bool,
    // One list, because clap would take a brick that precedes an option for the action.
    /// The bricks of whole replica sets, NODE:/PATH each, followed by the action
    #[arg(required = true, value_name = "BRICK")]
    pub words: Vec<String>,
}

/// The subcommands of `remove-brick`.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemoveWord {
    Plan,
    Start,
    Status,
    Stop,
    Commit,
    Force,
}

impl RemoveBrick {
    /// The bricks and the action that follows them.
    pub fn split(&self) -> Result<(&[String], RemoveWord), UsageError> {
        let split = self.words.split_last().filter(|(_, bricks)| !bricks.is_empty());
        let parsed = split.and_then(|(action, bricks)| Some((bricks, RemoveWord::from_str(action, false).ok()?)));
        let usage = "remove-brick needs the bricks, followed by one of plan, start, status, stop, commit or force";
        parsed.ok_or_else(|| UsageError(usage.to_owned()))
    }
}
