//! `brickfs --upgrade`: replaces the worker of a mount with another program, while the kernel queues the requests.
//!
//! ```text
//!  command ── its own program ──▶ old worker: drains, saves, exits ──▶ keeper ──▶ new worker ── ready ──▶ serves
//!     ▲                               │ cannot drain                                  │ dies, or is late
//!     └─────────── outcome ───────────┴── goes on serving                             └─▶ the old program takes over
//! ```
//!
//! A successor reads no request before the keeper has accepted it. Until then the saved state stays valid, so the old program
//! can continue from it too.

pub mod command;
mod hand_over;
mod take_over;
#[cfg(test)]
mod tests;

pub use hand_over::Listener;
pub use take_over::take_over;

use crate::adapter::Requests;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The version of all that a successor reads: `Saved`, the ledger, the records, and what they assume of the kernel's `INIT`.
const STATE_VERSION: u32 = 1;
/// For how long an upgrade tries to reach a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRAM_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Only root may enter it. It is not below `/run/brickfs`, which systemd removes when `brickd` stops.
const SOCKET_DIRECTORY: &str = "/run/brickfs-mounts";

/// The socket of the mount with this `MAJOR:MINOR`. The next mount with that number replaces it.
fn socket_path(device_number: &str) -> PathBuf {
    Path::new(SOCKET_DIRECTORY).join(device_number)
}

/// What the command sends, with a descriptor of its program.
#[derive(Serialize, Deserialize)]
struct Offer {
    version: String,
    /// The values of `STATE_VERSION` that the program reads.
    reads: Vec<u32>,
}

/// What the command gets from the worker that serves in the end.
#[derive(Serialize, Deserialize)]
enum Outcome {
    Upgraded { from: String },
    Failed { version: String, reason: String },
}

impl Outcome {
    fn failed(reason: String) -> Outcome {
        tracing::warn!("an upgrade has failed, and this program goes on serving: {reason}");
        Outcome::Failed { version: PROGRAM_VERSION.to_owned(), reason }
    }
}

/// What a drained worker leaves, beside the ledger and the records.
#[derive(Serialize, Deserialize)]
struct Saved {
    version: String,
    mount: brickfs_mount::Handover,
    requests: Requests,
    /// See `Volume::known_sizes`.
    sizes: Vec<(Gfid, u64)>,
    /// The sessions that were connected.
    connected: Vec<usize>,
}
