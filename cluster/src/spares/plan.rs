//! Decides what the leader does about overdue bricks and running replacements: at most one step for each set.
//!
//! A refill continues if the old brick returns, because a half-filled spare is of no use. It pauses if the spare is smaller.

use super::damage::unreadable;
use super::downtime::{Downtimes, blames_source};
use super::fit::{Candidate, SpareDisks, remark};
use super::former::{Former, Role};
use super::returns::Presence;
use super::{Findings, Pool, Stage, Usage, brick_name};
use crate::command::spare::{Purpose, SpareAction, SpareRefusal, check_dispensable};
use crate::command::{BrickAt, ChangeSet, Command, NewBrick, ReplaceBrick, SetAt};
use crate::health::ObservedVolume;
use crate::snapshot::healing::is_working;
use crate::state::ClusterState;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::Cause;
use brickfs_common::ids::{BrickId, VolumeId};
use brickfs_common::membership::set::{LeaveReason, Standing};
use brickfs_common::membership::transition::SetChange;
use brickfs_common::versions::CLUSTER_VERSION_0_6;
use brickfs_common::volume_spec::spare_after_ms;
use std::collections::BTreeSet;

/// Something to do about a set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Commit a command. The text is for the audit log.
    Run(Command, String),
    /// Replace the old brick with the first of these spares that works.
    Use(Vec<Candidate>),
}

impl Step {
    pub(super) fn spare(action: SpareAction, what: String) -> Step {
        Step::Run(Command::Spare(action), what)
    }
}

impl Candidate {
    /// The replacement of `old` by a brick with this ID on the spare, and the command that begins it.
    pub fn command(&self, cluster_version: u32, old: BrickAt, brick: BrickId) -> (ReplaceBrick, Command) {
        let Candidate { spare, room_bytes, is_smaller } = self.clone();
        let replacement = ReplaceBrick { old, new: NewBrick { brick, node: spare.node, path: spare.path, weight: 1 } };
        let action = match cluster_version >= CLUSTER_VERSION_0_6 {
            true => SpareAction::Fill { replacement: replacement.clone(), room_bytes, is_smaller },
            false => SpareAction::Use(replacement.clone()),
        };
        (replacement, Command::Spare(action))
    }
}

/// What the leader knows in one round.
pub struct Situation<'a> {
    /// The cluster state.
    pub state: &'a ClusterState,
    /// Its pool.
    pub pool: &'a Pool,
    /// The started volumes.
    pub volumes: &'a [ObservedVolume],
    /// Includes this observation.
    pub downtimes: &'a Downtimes,
    /// The free spares, and the former bricks that `returns::to_test` names.
    pub disks: &'a SpareDisks,
    /// Includes these tests.
    pub presence: &'a Presence,
    /// The volumes whose snapshots rely on shared blocks.
    pub need_reflinks: &'a BTreeSet<VolumeId>,
    /// The leader's clock, in milliseconds since 1970.
    pub now_ms: u64,
}

impl Situation<'_> {
    /// The steps, each with the brick that it concerns, those for the sets with the fewest replicas first; and what is to be
    /// reported.
    pub fn plan(&self) -> (Vec<(BrickAt, Step)>, Findings) {
        let mut findings =
            Findings { protected: self.protected(), smaller: self.smaller_spares(), ..Findings::default() };
        let (mut sets, mut steps) = (Vec::new(), Vec::new());
        for volume in self.volumes {
            sets.extend(volume.state.map.live_sets().map(|set| (volume, set)));
        }
        sets.sort_by_key(|(_, set)| set.in_sync.len());
        for (volume, set) in sets {
            let outside = self.outside(volume, set);
            let mut first = outside.iter().find_map(|it| Some((it.member.brick, self.decide_former(volume, set, it)?)));
            for old in &set.members {
                match self.decide(volume, set, old, &findings) {
                    Ok(step) => first = first.or(step.map(|step| (old.brick, step))),
                    Err(why) => drop(findings.obstacles.insert(old.brick, why)),
                }
            }
            steps.extend(first.map(|(brick, step)| (self.at(volume, brick), step)));
        }
        self.judge_spares(&mut findings);
        findings.downtimes = self.downtimes.to_store();
        (steps, findings.for_version(self.state.cluster_version, self.pool))
    }

    pub(super) fn at(&self, volume: &ObservedVolume, brick: BrickId) -> BrickAt {
        BrickAt { volume: volume.state.map.id, brick, now_ms: self.now_ms }
    }

    /// The former bricks of a set, except its incoming one.
    fn outside(&self, volume: &ObservedVolume, set: &SetMap) -> Vec<Former> {
        let mut formers = Former::of_set(&volume.state, set.id);
        formers.retain(|former| set.member(former.member.brick).is_none());
        formers
    }

    fn judge_spares(&self, findings: &mut Findings) {
        for (id, disk) in self.pool.free().filter_map(|spare| Some((spare.id, self.disks.get(&spare.id)?))) {
            match disk.as_ref().map_err(String::clone).and_then(|disk| remark(self.volumes, disk)) {
                Ok(remark) => findings.remarks.extend(remark.map(|remark| (id, remark))),
                Err(why) => drop(findings.unusable.insert(id, why)),
            }
        }
    }

    fn protected(&self) -> BTreeSet<BrickId> {
        let mut protected = self.pool.findings.protected.clone();
        for volume in self.volumes {
            for set in volume.state.map.live_sets() {
                for member in &set.members {
                    let cause = volume.outage(member).map(|fault| fault.cause);
                    if cause == Some(Cause::OlderCopy) {
                        protected.insert(member.brick);
                    } else if cause.is_none() && set.standing(member.brick) != Some(Standing::Out) {
                        protected.remove(&member.brick);
                    }
                }
            }
        }
        protected
    }

    /// The step for one member, or why there is none although it needs one.
    fn decide(
        &self,
        volume: &ObservedVolume,
        set: &SetMap,
        old: &MemberMap,
        findings: &Findings,
    ) -> Result<Option<Step>, String> {
        match &set.incoming {
            // Its dead disk may keep the running replacement from ending.
            Some(_) if is_working(set, old.brick) && self.downtimes.is_overdue(volume, old) => {
                self.eviction(volume, set, old)
            }
            Some(incoming) if incoming.replaces == old.brick => {
                self.supervise(volume, set, (old, &incoming.member), findings)
            }
            _ if !self.downtimes.is_overdue(volume, old) => Ok(None),
            Some(_) => Err("another brick of its set is being replaced first".to_owned()),
            None => self.replace(volume, set, old, findings).map(Some),
        }
    }

    fn replace(
        &self,
        volume: &ObservedVolume,
        set: &SetMap,
        old: &MemberMap,
        findings: &Findings,
    ) -> Result<Step, String> {
        if findings.protected.contains(&old.brick) {
            return Err(SpareRefusal::MayBeNewest.to_string());
        }
        check_dispensable(&volume.state, set, old.brick).map_err(|refusal| refusal.to_string())?;
        let eviction = self.eviction(volume, set, old)?;
        let step = match (self.candidates(volume, set, old), self.former_for(volume, set, old)) {
            (Ok(spares), former) if former.is_none() || spares.first().is_some_and(|it| !it.is_smaller) => {
                Step::Use(spares)
            }
            (_, Some(former)) => self.readmit(volume, &former, old, Purpose::Replace),
            (spares, None) => Step::Use(spares?),
        };
        Ok(eviction.unwrap_or(step))
    }

    /// The step that takes a brick out of sync, if it is in sync. In an idle set, no request does that to a brick with a dead disk.
    fn eviction(&self, volume: &ObservedVolume, set: &SetMap, old: &MemberMap) -> Result<Option<Step>, String> {
        let working = set.successors(old.brick).filter(|other| volume.outage(other).is_none());
        let sources: Vec<BrickId> = working.map(|other| other.brick).collect();
        let is_out = !set.in_sync.contains(&old.brick);
        let has_source = if is_out { sources.contains(&set.primary) } else { sources.len() >= set.min_in_sync() };
        if !has_source {
            return Err("too few other replicas work, so it may have the newest data".to_owned());
        }
        let change = SetChange::RemoveMember {
            brick: old.brick,
            reason: LeaveReason::Lost,
            successor: sources.first().copied(),
        };
        let at = SetAt { volume: volume.state.map.id, set: set.id, epoch: set.epoch };
        let command = Command::ChangeSet(ChangeSet { set: at, change, now_ms: self.now_ms });
        Ok((!is_out)
            .then(|| Step::Run(command, format!("take out of sync {} {}", volume.state.map.name, brick_name(old)))))
    }

    /// A former brick that can replace a member. A predecessor has been retired, so it comes last, and only if its data is needed.
    fn former_for(&self, volume: &ObservedVolume, set: &SetMap, old: &MemberMap) -> Option<Former> {
        let is_wanted = |former: &Former| former.role != Role::Predecessor || unreadable(volume, set).is_some();
        let fits = |former: &Former| self.can_return(volume, set, former, old.brick) && is_wanted(former);
        self.outside(volume, set).into_iter().filter(fits).min_by_key(|former| former.role == Role::Predecessor)
    }

    /// The step for a replacement that is running.
    fn supervise(
        &self,
        volume: &ObservedVolume,
        set: &SetMap,
        (old, new): (&MemberMap, &MemberMap),
        findings: &Findings,
    ) -> Result<Option<Step>, String> {
        let (at, map) = (self.at(volume, old.brick), &volume.state.map);
        let stop = |keeps: bool, reason: String| {
            let what = format!("replace-brick {} {} --stop ({}: {reason})", map.name, brick_name(old), brick_name(new));
            let action = match keeps && self.state.cluster_version >= CLUSTER_VERSION_0_6 {
                true => SpareAction::Pause { old: at, new: new.brick, reason },
                false => SpareAction::Abandon { old: at, new: new.brick, reason },
            };
            Some(Step::spare(action, what))
        };
        if let Some(former) = Former::find(&volume.state, new.brick).filter(|it| it.role == Role::Predecessor) {
            return Ok(self.why_return_fails(volume, set, &former).and_then(|why| stop(true, why)));
        }
        let is_spare = self.pool.usage_of(new.brick).is_some();
        if is_spare && findings.protected.contains(&old.brick) && set.standing(old.brick) == Some(Standing::Out) {
            return Ok(stop(false, "the old brick has returned, and may have newer data".to_owned()));
        }
        let old_works = is_working(set, old.brick) && volume.outage(old).is_none();
        if findings.smaller.contains(&new.brick) && old_works {
            return Ok(stop(true, "it is smaller than that brick, which works again".to_owned()));
        }
        let failure = spare_after_ms(&map.options).and_then(|limit_ms| self.downtimes.refill_failure(new, limit_ms));
        let Some(failure) = failure.filter(|_| is_spare || self.state.cluster_version >= CLUSTER_VERSION_0_6) else {
            return Ok(None);
        };
        let has_failed_so = |it: &Usage| {
            it.replaces == brick_name(old) && matches!(&it.stage, Stage::Abandoned(why) if blames_source(why))
        };
        if !old_works && blames_source(failure) && self.pool.spares.iter().flat_map(|it| &it.usage).any(has_failed_so) {
            return Err(format!("a second spare cannot be filled, so check the primary of its set: {failure}"));
        }
        // Without an alternative, the best hope is that this brick recovers.
        let mut overdue = set.members.iter().filter(|member| self.downtimes.is_overdue(volume, member));
        if is_spare && old_works || overdue.any(|member| self.replace(volume, set, member, findings).is_ok()) {
            return Ok(stop(false, failure.to_owned()));
        }
        match self.replace(volume, set, old, findings) {
            Err(why) if is_spare => Err(format!("spare {} has failed ({failure}); {why}", brick_name(new))),
            _ => Ok(None),
        }
    }
}
