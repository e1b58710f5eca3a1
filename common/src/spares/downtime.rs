//! How long each replica has been down, as one Raft leader has seen it.
//!
//! The dates in the cluster state would not do: after a clock step, or a night with all nodes off, every absent brick
//! would be overdue at once. The cost is that a new leader counts from zero.

use super::Pool;
use crate::cluster::map::{MemberMap, SetMap};
use crate::health::{Cause, ObservedVolume};
use crate::ids::BrickId;
use crate::membership::set::Standing;
use crate::volume_spec::spare_after_ms;
use std::collections::BTreeMap;

/// A failed brick reopens by itself within minutes, and may get in sync each time. So its downtime is forgotten only once it has
/// worked for this long. Otherwise a disk that fails again and again would never be replaced.
const PROBATION_MS: u64 = 3_600_000;

/// The downtime of each brick and incarnation since it last worked in sync. It adds up, so that a disk that fails during
/// each heal becomes overdue, and a reboot during a long heal does not.
#[derive(Debug, Default)]
pub struct Downtimes(BTreeMap<(BrickId, u64), Downtime>);

#[derive(Clone, Copy, Debug, Default)]
struct Downtime {
    total_ms: u64,
    is_down: bool,
    /// What is left of `PROBATION_MS`.
    probation_ms: u64,
}

impl Downtimes {
    /// Counts an observation that was made `elapsed_ms` after the previous one.
    pub fn advance(&mut self, pool: &Pool, volumes: &[ObservedVolume], elapsed_ms: u64, now_ms: u64) {
        let earlier = std::mem::take(&mut self.0);
        for volume in volumes {
            for set in volume.state.map.live_sets().filter(|set| set.members.len() > 1) {
                for member in set.bricks().filter(|member| !pool.is_in_maintenance(member.node, now_ms)) {
                    let (key, is_down) = ((member.brick, member.incarnation), is_down(volume, set, member));
                    let before = earlier.get(&key).copied().unwrap_or_default();
                    let total_ms = before.total_ms + if is_down && before.is_down { elapsed_ms } else { 0 };
                    let probation_ms = match volume.outage(member).map(|fault| fault.cause) {
                        Some(Cause::DiskFailed) => PROBATION_MS,
                        _ => before.probation_ms.saturating_sub(elapsed_ms),
                    };
                    let works = !is_down && set.in_sync.contains(&member.brick) && volume.outage(member).is_none();
                    if !works || probation_ms > 0 {
                        self.0.insert(key, Downtime { total_ms, is_down, probation_ms });
                    }
                }
            }
        }
    }

    /// Whether a brick is down, and has been for as long as its volume allows.
    pub fn is_overdue(&self, volume: &ObservedVolume, member: &MemberMap) -> bool {
        let Some(downtime) = self.0.get(&(member.brick, member.incarnation)) else { return false };
        downtime.is_down && spare_after_ms(&volume.state.map.options).is_some_and(|ms| downtime.total_ms >= ms)
    }
}

/// Whether a brick's node answers, and says that the disk does not work.
pub(super) fn has_bad_disk(volume: &ObservedVolume, member: &MemberMap) -> bool {
    volume.outage(member).is_some_and(|it| matches!(it.cause, Cause::NotServed | Cause::DiskFailed | Cause::DiskHangs))
}

fn is_down(volume: &ObservedVolume, set: &SetMap, member: &MemberMap) -> bool {
    // A node that only the leader cannot reach keeps its standing.
    let is_out = set.standing(member.brick) == Some(Standing::Out);
    if has_bad_disk(volume, member) || set.held.contains_key(&member.brick) {
        true
    } else if volume.outage(member).is_some() {
        is_out
    } else if set.fresh.contains(&member.brick) {
        // If a working new brick gets no data, the next spare would fare no better.
        volume.bricks.get(&member.brick).is_some_and(|status| status.is_full)
    } else {
        is_out && !set.is_read_only() && set.catching_up.is_empty()
    }
}
