//! The arguments of `brickctl volume scrub`.

use clap::{Args, ValueEnum};

/// `brickctl volume scrub ...`
#[derive(Args, Debug)]
pub struct Scrub {
    /// The volume
    pub name: String,
    /// What to do
    #[arg(value_enum)]
    pub action: ScrubWord,
    /// With accept: the damaged file, as a path from the root of the volume
    pub path: Option<String>,
    /// With start or status: show a progress bar until the scrub ends; exit with 3 unless it leaves the volume healthy
    #[arg(long)]
    pub watch: bool,
}

/// The subcommands of `scrub`.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubWord {
    /// Start a scrub in the background, or continue the one in progress
    Start,
    /// Show progress, checksum coverage, repairs and damaged files
    Status,
    /// Pause the scrub
    Pause,
    /// Continue after a pause
    Resume,
    /// End the scrub; the next one starts from the beginning
    Stop,
    /// Make a file without a good replica readable again, with its damaged contents
    Accept,
}
