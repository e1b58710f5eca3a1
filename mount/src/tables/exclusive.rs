//! The directories that this mount has to itself under its permit, although it has not made them. It may queue removals
//! there, because another client's lookup waits for them. No I/O.
//!
//! ```text
//!          a removal          all nodes agree          no removal is queued, and none is recent
//! (none) ────────────▶ Asked ─────────────────▶ Held ──────────────────────────────────────────▶ (none)
//!                        └─ another mount uses it ─▶ Refused ── after a pause ─▶ (none)
//! ```

use brickfs_common::ids::Gfid;
use brickfs_common::writeback::EXCLUSIVE_MAX;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After a crash of this mount, others wait for its directories. So an unused one is given up soon.
const UNUSED_MAX: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The times are those of the last removal, and of the refusal.
#[derive(Clone, Copy)]
enum Stage {
    Asked,
    Held(Instant),
    Refused(Instant),
}

/// See the module.
#[derive(Default)]
pub struct Exclusive(BTreeMap<Gfid, Stage>);

impl Exclusive {
    /// The directories that the nodes have to know.
    pub fn wanted(&self) -> Vec<Gfid> {
        self.0.iter().filter(|(_, stage)| !matches!(stage, Stage::Refused(_))).map(|(gfid, _)| *gfid).collect()
    }

    /// Begins to ask for a directory. Returns false if it is known already, or if too many have queued changes.
    pub fn ask(&mut self, directory: Gfid, is_queued: impl Fn(Gfid) -> bool) -> bool {
        if self.0.contains_key(&directory) {
            return false;
        }
        if self.0.len() >= EXCLUSIVE_MAX {
            self.0.retain(|gfid, stage| matches!(stage, Stage::Asked) || is_queued(*gfid));
        }
        self.0.len() < EXCLUSIVE_MAX && self.0.insert(directory, Stage::Asked).is_none()
    }

    /// Takes the nodes' answer.
    pub fn answered(&mut self, directory: Gfid, is_granted: bool, now: Instant) {
        if let Some(stage) = self.0.get_mut(&directory) {
            *stage = if is_granted { Stage::Held(now) } else { Stage::Refused(now) };
        }
    }

    /// Whether a removal may be queued in a directory. That counts as a use.
    pub fn try_use(&mut self, directory: Gfid, now: Instant) -> bool {
        let Some(Stage::Held(used)) = self.0.get_mut(&directory) else { return false };
        *used = now;
        true
    }

    /// Gives up the unused directories, and forgets old refusals.
    pub fn expire(&mut self, now: Instant, is_queued: impl Fn(Gfid) -> bool) {
        self.0.retain(|gfid, stage| match *stage {
            Stage::Asked => true,
            Stage::Held(used) => now < used + UNUSED_MAX || is_queued(*gfid),
            Stage::Refused(at) => now < at + RETRY_AFTER,
        });
    }
}
