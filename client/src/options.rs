//! How to reach a volume.

use crate::away::Away;
use std::path::PathBuf;
use std::time::Duration;

/// How a node is reached.
#[derive(Clone)]
pub enum Target {
    /// By these Unix sockets of its `brickd`, tried in order.
    Sockets(Vec<PathBuf>),
    /// Over TLS, by what the nodes have told of it.
    Beside,
    /// Over TLS, from a machine that is no node, at the first of its addresses that answers.
    Away(Away),
}

/// Where a volume is and how long to wait for it.
#[derive(Clone)]
pub struct ConnectOptions {
    /// The node to ask.
    pub target: Target,
    /// The volume; empty for the only one that the node serves.
    pub volume: String,
    /// How long an operation waits for its set; `None` for ever.
    pub timeout: Option<Duration>,
    /// Look for the next message for a moment before sleeping, where nobody else wants the CPU.
    pub poll: bool,
}

impl ConnectOptions {
    /// Whether the node is reached over the network.
    pub(crate) fn is_remote(&self) -> bool {
        matches!(self.target, Target::Beside | Target::Away(_))
    }
}
