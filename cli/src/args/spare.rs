//! `brickctl spare` as typed.

use super::peer::parse_duration;
use clap::Subcommand;
use std::time::Duration;

/// `brickctl spare ...`
#[derive(Subcommand, Debug)]
pub enum SpareCommand {
    /// Add a spare, which can replace a replica that is down for longer than its volume's spare-after
    Add {
        /// An empty or new directory, as NODE:/PATH
        brick: String,
        /// Allow the root file system, one with unsafe settings, or a disk that has a replica or a spare already
        #[arg(long)]
        force: bool,
    },
    /// List the spares, what they have replaced, and the nodes in maintenance
    List,
    /// Forget a spare; if it has been used, its brick stays in the volume
    Remove {
        /// The spare, as NODE:/PATH
        brick: String,
    },
    /// Announce maintenance of a node: its bricks are not replaced, and its spares are not used
    Maintenance {
        /// The node's name
        node: String,
        /// How long it lasts, such as 90m, 8h or 2d
        #[arg(long = "for", default_value = "4h", value_name = "TIME", value_parser = parse_duration)]
        duration: Duration,
        /// End it now
        #[arg(long, conflicts_with = "duration")]
        end: bool,
    },
}
