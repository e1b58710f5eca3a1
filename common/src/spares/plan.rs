//! Decides what the leader does about overdue bricks: at most one step for each set.
//!
//! A replacement that has begun is finished even if the old brick returns, because a half-filled spare is of no use.

use super::downtime::{Downtimes, has_bad_disk};
use super::{Findings, Pool, Spare, brick_name};
use crate::cluster::command::spare::{SpareRefusal, check_dispensable, is_left_behind};
use crate::cluster::command::{BrickAt, ChangeSet, SetAt};
use crate::cluster::map::{Incoming, MemberMap, SetMap};
use crate::cluster::state::ClusterState;
use crate::health::{Cause, ObservedVolume};
use crate::ids::{BrickId, VolumeId};
use crate::membership::set::{LeaveReason, Standing};
use crate::membership::transition::SetChange;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The file system of a spare that has passed its test.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpareDisk {
    /// Where it is mounted.
    pub mount_point: String,
    /// Its free space.
    pub available_bytes: u64,
    /// Whether its files can share blocks.
    pub has_reflinks: bool,
}

/// The result of each free spare's test, by `Spare::id`.
pub type SpareDisks = BTreeMap<BrickId, Result<SpareDisk, String>>;

/// Something to do about an old brick.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Take it out of sync. In an idle set, no request does that to a brick with a dead disk.
    Evict(ChangeSet),
    /// Replace it with the first of these spares that works.
    Use(Vec<Spare>),
    /// End its replacement, for this reason.
    Abandon(String),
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
    /// The free spares.
    pub disks: &'a SpareDisks,
    /// The volumes whose snapshots rely on shared blocks.
    pub need_reflinks: &'a BTreeSet<VolumeId>,
    /// The leader's clock, in milliseconds since 1970.
    pub now_ms: u64,
}

impl Situation<'_> {
    /// The steps, those for the sets with the fewest replicas first, and what is to be reported.
    pub fn plan(&self) -> (Vec<(BrickAt, Step)>, Findings) {
        let unusable = self.disks.iter().filter_map(|(id, disk)| Some((*id, disk.as_ref().err()?.clone()))).collect();
        let mut findings = Findings { unusable, obstacles: BTreeMap::new(), protected: self.protected() };
        let (mut sets, mut steps) = (Vec::new(), Vec::new());
        for volume in self.volumes {
            sets.extend(volume.state.map.live_sets().map(|set| (volume, set)));
        }
        sets.sort_by_key(|(_, set)| set.in_sync.len());
        for (volume, set) in sets {
            let mut first = None;
            for old in &set.members {
                match self.decide(volume, set, old, findings.protected.contains(&old.brick)) {
                    Ok(step) => {
                        let at = BrickAt { volume: volume.state.map.id, brick: old.brick, now_ms: self.now_ms };
                        first = first.or(step.map(|step| (at, step)));
                    }
                    Err(why) => drop(findings.obstacles.insert(old.brick, why)),
                }
            }
            steps.extend(first);
        }
        (steps, findings)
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
        is_protected: bool,
    ) -> Result<Option<Step>, String> {
        match &set.incoming {
            Some(incoming) if incoming.replaces == old.brick => {
                self.supervise(volume, set, (old, incoming), is_protected)
            }
            _ if !self.downtimes.is_overdue(volume, old) => Ok(None),
            Some(_) => Err("another brick of its set is being replaced first".to_owned()),
            None if is_protected => Err(SpareRefusal::MayBeNewest.to_string()),
            None => self.replace(volume, set, old).map(Some),
        }
    }

    fn replace(&self, volume: &ObservedVolume, set: &SetMap, old: &MemberMap) -> Result<Step, String> {
        check_dispensable(&volume.state, set, old.brick).map_err(|refusal| refusal.to_string())?;
        let working = set.successors(old.brick).filter(|other| volume.outage(other).is_none());
        let sources: Vec<BrickId> = working.map(|other| other.brick).collect();
        let is_out = is_left_behind(set, old.brick);
        let has_source = if is_out { sources.contains(&set.primary) } else { sources.len() >= set.min_in_sync() };
        if !has_source {
            return Err("too few other replicas work, so it may have the newest data".to_owned());
        }
        let spares = self.candidates(volume, set, old)?;
        if is_out {
            return Ok(Step::Use(spares));
        }
        let successor = sources.first().copied();
        let change = SetChange::RemoveMember { brick: old.brick, reason: LeaveReason::Lost, successor };
        let set = SetAt { volume: volume.state.map.id, set: set.id, epoch: set.epoch };
        Ok(Step::Evict(ChangeSet { set, change, now_ms: self.now_ms }))
    }

    fn supervise(
        &self,
        volume: &ObservedVolume,
        set: &SetMap,
        (old, Incoming { member: new, .. }): (&MemberMap, &Incoming),
        is_protected: bool,
    ) -> Result<Option<Step>, String> {
        if self.pool.usage_of(new.brick).is_none() {
            // An operator has begun this replacement.
            return Ok(None);
        }
        if is_protected && set.standing(old.brick) == Some(Standing::Out) {
            return Ok(Some(Step::Abandon("the old brick has returned, and may have newer data".to_owned())));
        }
        if !self.downtimes.is_overdue(volume, new) {
            return Ok(None);
        }
        if !set.is_whole() {
            // Without an alternative, the best hope is that this spare returns.
            self.replace(volume, set, old).map_err(|why| format!("spare {} has failed; {why}", brick_name(new)))?;
        }
        Ok(Some(Step::Abandon(volume.outage(new).map_or_else(|| "it is full".to_owned(), |fault| fault.message))))
    }

    /// The spares that fit, the best first: on another node, so that the old brick stays a member during the refill; as
    /// large as the set's bricks, so that the set does not shrink; and closest to them in size.
    fn candidates(&self, volume: &ObservedVolume, set: &SetMap, old: &MemberMap) -> Result<Vec<Spare>, String> {
        let sources = || set.successors(old.brick).filter_map(|it| volume.bricks.get(&it.brick)).filter(|it| it.online);
        let used = sources().map(|it| it.total_bytes.saturating_sub(it.free_bytes).saturating_add(it.reserve_bytes));
        let needed_bytes = used.min().unwrap_or(0);
        // An empty file system has a few percent less available than its size.
        let wanted_bytes = sources().map(|it| it.total_bytes / 10 * 9).min().unwrap_or(0);
        let needs_reflinks = self.need_reflinks.contains(&volume.state.map.id);
        let (mut fitting, mut reasons) = (Vec::new(), Vec::new());
        for spare in self.pool.free() {
            let is_beside =
                |it: &MemberMap| it.node == spare.node && (it.brick != old.brick || !has_bad_disk(volume, it));
            let why = match self.disks.get(&spare.id) {
                _ if self.pool.is_in_maintenance(spare.node, self.now_ms) => "is on a node in maintenance",
                None | Some(Err(_)) => "is unusable",
                _ if set.members.iter().any(is_beside) => "is on a node that has a replica of this set",
                Some(Ok(disk)) if disk.available_bytes < needed_bytes => "is too small",
                Some(Ok(disk)) if needs_reflinks && !disk.has_reflinks => "lacks the reflinks that snapshots need",
                Some(Ok(SpareDisk { available_bytes: bytes, .. })) => {
                    fitting
                        .push(((spare.node == old.node, *bytes < wanted_bytes, bytes.abs_diff(wanted_bytes)), spare));
                    continue;
                }
            };
            reasons.push(format!("{} {why}", spare.name(self.state)));
        }
        fitting.sort_by_key(|(rank, _)| *rank);
        match (fitting.is_empty(), reasons.is_empty()) {
            (false, _) => Ok(fitting.into_iter().map(|(_, spare)| spare.clone()).collect()),
            (true, true) => Err("no spare is free".to_owned()),
            (true, false) => Err(format!("no spare fits: {}", reasons.join("; "))),
        }
    }
}
