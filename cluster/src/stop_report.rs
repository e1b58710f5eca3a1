//! Whether a node can be stopped safely, as `peer can-stop` shows it.

use brickfs_common::ids::SetId;
use serde::{Deserialize, Serialize};

/// Most reasons that a report lists.
pub const REASONS_SHOWN: usize = 64;

/// The verdict on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopReport {
    /// The node's name.
    pub node: String,
    /// Without it, the cluster keeps its majority and all started volumes stay writable.
    pub safe: bool,
    /// The first reasons why not.
    pub reasons: Vec<StopReason>,
    /// The number of all reasons.
    pub reasons_count: usize,
}

/// One reason against stopping the node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopReason {
    /// `unconfirmed`, `majority`, `partition`, `unreplicated`, `replicas` or `fragments`.
    pub kind: String,
    /// The volume, if the reason concerns a set.
    pub volume: Option<String>,
    /// That set.
    pub set: Option<SetId>,
    /// One line for people.
    pub message: String,
}
