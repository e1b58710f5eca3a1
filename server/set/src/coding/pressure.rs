//! Slows writers down to the coder's speed when the set's disks are nearly full, because plain data takes more space than coded.
//!
//! ```text
//!   free space:  0 ── reserve ── + margin ── + two margins ──────────▶
//!                     ENOSPC     writers wait  the coder ignores idle times and its budget
//! ```
//!
//! Writers wait only while coding can free something: a whole segment, or half of what is left. Otherwise they fill the margin,
//! and then get ENOSPC.

use super::Agenda;
use crate::SetEngine;
use crate::admission::rules::{Rule, Verdict, wait_if};
use crate::admission::space::capacity;
use crate::commit::Change;
use brickfs_records::effect::Step;
use tokio::time::Instant;

/// The margin has room for the fragments of this many segments, from any set of the group, unless the disks are tiny.
const MARGIN_SEGMENTS: u64 = 4;
const MARGIN_SHARE_MAX: u64 = 4;

/// If the set has less than so many margins above its reserve, the plain data for whose coding a writer should wait. The rule for
/// free space reports any error.
fn shortage(set: &SetEngine, margins: u64, growth: u64) -> Option<u64> {
    let segment_bytes = set.coding.settings?.geometry.segment_bytes();
    let room = capacity(set).ok().filter(|room| room.total_bytes > 0)?;
    let margin = (MARGIN_SEGMENTS * segment_bytes).min(room.total_bytes / MARGIN_SHARE_MAX);
    let left = room.spare_bytes.saturating_sub(growth);
    (left < margins * margin).then_some(segment_bytes.min(left / 2))
}

fn is_on(set: &SetEngine) -> bool {
    set.coding.settings.is_some_and(|coding| coding.is_on)
}

/// Whether the set has less than two margins left.
pub fn is_nearly_full(set: &SetEngine) -> bool {
    shortage(set, 2, 0).is_some()
}

/// Whether the coder has to hurry.
pub fn is_pressed(set: &SetEngine) -> bool {
    is_on(set) && is_nearly_full(set)
}

/// See the module.
pub struct AwaitsCoder;

impl Rule for AwaitsCoder {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let ([Step::Write { length, .. }, ..], Some(_)) = (change.steps(), change.author()) else { return Ok(()) };
        let Some(bytes) = is_on(set).then(|| shortage(set, 1, (*length).into())).flatten() else { return Ok(()) };
        // After a failover or a change of the settings, the next coder starts within a second.
        let may_free = |agenda: &mut Agenda| agenda.can_free(bytes, Instant::now()) || agenda.is_young(Instant::now());
        wait_if(set.coding.inbox.with(may_free) != Some(false))
    }
}
