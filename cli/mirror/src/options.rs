//! What a mirror copies, and how.

use std::path::PathBuf;

/// The source and target of a mirror.
#[derive(Clone)]
pub struct Ends {
    /// The source volume.
    pub volume: String,
    /// The target volume, as `HOST:/VOLUME`; with localhost, it is in the source's cluster.
    pub target: String,
    /// The target's bundle, of a client that may manage the volume. `None` uses an installed one.
    pub target_bundle: Option<PathBuf>,
    /// Where the outcome of the last cycle is kept.
    pub state_dir: PathBuf,
}

/// How a mirror runs.
#[derive(Clone)]
pub struct Options {
    /// The volumes.
    pub ends: Ends,
    /// Seconds between the starts of cycles. `None` runs one cycle.
    pub every: Option<u64>,
    /// How many of the mirror's snapshots the target keeps, 1 to 200. `None` uses the stored number.
    pub keep: Option<u8>,
    /// Allow snapshots that are full copies, on bricks without reflinks.
    pub copy: bool,
    /// Start by comparing all of the target with the source, and overwrite or delete what differs.
    pub verify: bool,
    /// Limit the file data to this many bytes a second.
    pub bwlimit: Option<u64>,
}
