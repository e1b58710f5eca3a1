//! Decides when a former brick returns to its set, and when it is forgotten.
//!
//! | Role | It returns when its disk works, and | It is forgotten when |
//! |---|---|---|
//! | predecessor | the set has unreadable data that it has not been asked for, or a spare in its place shrinks the set | neither holds, and no member can repair another |
//! | successor | the predecessor has supplied what it can, or has failed | an operator says so |
//! | standby | a member is overdue (`plan`), or as a predecessor for its data | its spare is removed |

use super::damage::{all_work, is_settled, unreadable};
use super::downtime::PROBATION_MS;
use super::fit::{SpareDisks, needed_bytes, set_bytes, shrinks};
use super::former::{Former, Role, others_work};
use super::plan::{Situation, Step};
use super::{Pool, brick_name};
use crate::command::spare::{Purpose, SpareAction};
use crate::health::ObservedVolume;
use crate::snapshot::healing::is_working;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::BrickId;
use brickfs_common::volume_spec::spare_after_ms;
use std::collections::{BTreeMap, BTreeSet};

/// A returning predecessor keeps other replacements waiting, so it may be down for at most this long.
const RETURN_MAX_MS: u64 = 600_000;
/// How long a successor waits for a predecessor that is down.
const OUTAGE_MAX_MS: u64 = 90_000;
/// How long a successor waits for repairs that do not end.
const REPAIRS_MAX_MS: u64 = 3_600_000;

/// For how long each former brick's disk has passed its tests without a break, as this leader has seen it.
#[derive(Debug, Default)]
pub struct Presence(BTreeMap<BrickId, u64>);

impl Presence {
    /// Counts the tests of a round that began `elapsed_ms` after the previous one.
    pub fn advance(&mut self, disks: &SpareDisks, elapsed_ms: u64) {
        let working = disks.iter().filter(|(_, disk)| disk.is_ok());
        self.0 = working.map(|(id, _)| (*id, self.0.get(id).map_or(0, |ms| ms + elapsed_ms))).collect();
    }
}

/// A time, or the volume's `spare-after` if that is shorter.
fn limit_of(volume: &ObservedVolume, max_ms: u64) -> u64 {
    spare_after_ms(&volume.state.map.options).map_or(max_ms, |ms| ms.min(max_ms))
}

fn may_have_data(former: &Former, unreadable: Option<u64>) -> bool {
    unreadable.is_some() && unreadable != former.known_damage
}

/// Whether a brick is a spare that would shrink its set. `old_bytes` is the size of an absent old brick, if that is known.
fn is_smaller(pool: &Pool, volume: &ObservedVolume, set: &SetMap, brick: BrickId, old_bytes: Option<u64>) -> bool {
    let Some(usage) = pool.usage_of(brick) else { return false };
    let room_bytes = usage.room_bytes.or(volume.bricks.get(&brick).filter(|it| it.online).map(|it| it.total_bytes));
    let sizes = set_bytes(volume, set, brick, &pool.findings.smaller).into_iter().chain(old_bytes);
    match room_bytes.zip(sizes.min()) {
        Some((room_bytes, bytes)) => shrinks(room_bytes, bytes),
        None => pool.findings.smaller.contains(&brick),
    }
}

/// The former bricks that may be needed. The disks of the others are left alone, because an operator may be removing them.
pub fn to_test(pool: &Pool, volume: &ObservedVolume) -> Vec<MemberMap> {
    let is_wanted = |former: &Former| {
        let Some(set) = volume.state.map.sets.get(usize::from(former.set.0)) else { return false };
        set.member(former.member.brick).is_none()
            && (former.role != Role::Predecessor
                || may_have_data(former, unreadable(volume, set))
                || is_smaller(pool, volume, set, former.place, None))
    };
    volume.state.former_bricks.iter().filter(|former| is_wanted(former)).map(|former| former.member.clone()).collect()
}

/// What the status says about the former bricks of a set.
pub(crate) fn faults(volume: &ObservedVolume, set: &SetMap) -> Vec<Fault> {
    let describe = |former: Former| {
        let (name, place) = (brick_name(&former.member), brick_name(set.member(former.place)?));
        let is_outside = set.member(former.member.brick).is_none();
        let message = match former.role {
            Role::Predecessor if former.is_returning(set) => {
                format!("{name} is taking its place back from {place}, because it may have more data or room")
            }
            Role::Predecessor | Role::Standby if is_outside && may_have_data(&former, unreadable(volume, set)) => {
                let failure = former.failure.map_or(String::new(), |why| format!("; its last return failed: {why}"));
                format!("{name} has been replaced, but may have good copies of the unreadable data{failure}")
            }
            Role::Successor if is_outside => format!("{name} replaces {place} again once that has supplied its data"),
            _ => return None,
        };
        Some(Fault::new(Cause::FormerBrick, message))
    };
    Former::of_set(&volume.state, set.id).into_iter().filter_map(describe).collect()
}

impl Situation<'_> {
    /// The spares that would shrink their sets, among those whose old bricks are members or predecessors.
    pub(super) fn smaller_spares(&self) -> BTreeSet<BrickId> {
        let mut smaller = BTreeSet::new();
        for volume in self.volumes {
            let (map, formers) = (&volume.state.map, volume.state.former_bricks.clone());
            for set in map.live_sets() {
                let predecessors = formers.iter().filter(|it| it.set == set.id && it.role == Role::Predecessor);
                // A predecessor returns for its data even if it is small.
                let incoming = set.incoming.iter().filter(|new| predecessors.clone().all(|it| it.member != new.member));
                // Any spare is better than a brick that keeps failing.
                let keeps_failing = |old| set.member(old).is_some_and(|old| self.downtimes.keeps_failing(old));
                let incoming = incoming
                    .filter(|new| !keeps_failing(new.replaces))
                    .map(|it| (it.member.brick, self.size_of(volume, it.replaces)));
                let pairs =
                    incoming.chain(predecessors.clone().map(|it| (it.place, self.size_of(volume, it.member.brick))));
                smaller
                    .extend(pairs.filter(|(new, old)| is_smaller(self.pool, volume, set, *new, *old)).map(|it| it.0));
            }
        }
        smaller
    }

    fn size_of(&self, volume: &ObservedVolume, brick: BrickId) -> Option<u64> {
        let served = volume.bricks.get(&brick).filter(|status| status.online).map(|status| status.total_bytes);
        served.or(self.disks.get(&brick).and_then(|disk| Some(disk.as_ref().ok()?.total_bytes)))
    }

    /// Whether a former brick can become the incoming brick for a member now.
    pub(super) fn can_return(&self, volume: &ObservedVolume, set: &SetMap, former: &Former, replaces: BrickId) -> bool {
        let own = &former.member;
        // A predecessor that keeps failing has to work for longer each time: 0, 1, 3, 7 minutes and so on.
        let pause_ms = (((1u64 << former.returns.min(8)) - 1) * 60_000).min(PROBATION_MS);
        let needed_ms = if former.role == Role::Predecessor { pause_ms } else { 0 };
        self.presence.0.get(&own.brick).is_some_and(|ms| *ms >= needed_ms)
            && self.size_of(volume, own.brick) >= Some(needed_bytes(volume, set))
            && !self.pool.is_in_maintenance(own.node, self.now_ms)
            && set.members.iter().all(|member| member.node != own.node || member.brick == replaces)
            && crate::coding::Group::of(&volume.state, set.id).is_none_or(|it| it.has_room_on(own.node, replaces))
    }

    /// The step that makes a former brick the incoming one.
    pub(super) fn readmit(
        &self,
        volume: &ObservedVolume,
        former: &Former,
        replaces: &MemberMap,
        purpose: Purpose,
    ) -> Step {
        let action =
            SpareAction::Readmit { old: self.at(volume, replaces.brick), former: former.member.brick, purpose };
        Step::spare(
            action,
            format!("replace-brick {} {} {}", volume.state.map.name, brick_name(replaces), brick_name(&former.member)),
        )
    }

    /// The step for a former brick that is outside its set.
    pub(super) fn decide_former(&self, volume: &ObservedVolume, set: &SetMap, former: &Former) -> Option<Step> {
        let (place, unreadable) = (set.member(former.place)?, unreadable(volume, set));
        let can_return = set.incoming.is_none() && self.can_return(volume, set, former, place.brick);
        let readmit = |purpose| self.readmit(volume, former, place, purpose);
        match former.role {
            Role::Predecessor | Role::Standby if may_have_data(former, unreadable) => {
                let what = format!("keep {} {}", volume.state.map.name, brick_name(&former.member));
                let need = || Step::spare(SpareAction::Need(self.at(volume, former.member.brick)), what);
                (can_return && all_work(volume, set))
                    .then(|| readmit(Purpose::Return))
                    .or((!former.is_needed).then(need))
            }
            Role::Predecessor if !is_settled(volume, set) => None,
            Role::Predecessor => {
                match is_smaller(self.pool, volume, set, place.brick, self.size_of(volume, former.member.brick)) {
                    true => can_return.then(|| readmit(Purpose::Return)),
                    false => {
                        let what = format!("forget {} {}", volume.state.map.name, brick_name(&former.member));
                        Some(Step::spare(SpareAction::Forget(self.at(volume, former.member.brick)), what))
                    }
                }
            }
            Role::Successor if can_return && set.held.is_empty() => {
                let has_waited = self.presence.0.get(&former.member.brick).is_some_and(|ms| *ms >= REPAIRS_MAX_MS);
                if is_settled(volume, set) || has_waited && all_work(volume, set) {
                    return Some(readmit(Purpose::Resume { known_damage: unreadable }));
                }
                // A short outage is normal: a brick that joins on its successor's node is opened again.
                let failure = self.downtimes.refill_failure(place, limit_of(volume, OUTAGE_MAX_MS));
                failure.map(|_| readmit(Purpose::Resume { known_damage: None }))
            }
            Role::Successor | Role::Standby | Role::UnfilledStandby => None,
        }
    }

    /// Why a predecessor that is the incoming brick has to leave again.
    pub(super) fn why_return_fails(&self, volume: &ObservedVolume, set: &SetMap, former: &Former) -> Option<String> {
        if former.is_returning(set) && is_working(set, former.place) && !others_work(set, former.place) {
            return Some("another replica of its set has dropped out".to_owned());
        }
        self.downtimes.refill_failure(&former.member, limit_of(volume, RETURN_MAX_MS)).map(str::to_owned)
    }
}
