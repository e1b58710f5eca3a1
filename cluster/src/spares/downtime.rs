//! How long each replica has been down, as the Raft leaders have seen it.
//!
//! The dates in the cluster state would not do: after a clock step, or a night with all nodes off, every absent brick
//! would be overdue at once. So the leader adds up what it observes, and stores rounded totals for its successor.

use super::Pool;
use crate::health::ObservedVolume;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::Cause;
use brickfs_common::ids::BrickId;
use brickfs_common::jobs::{JobKind, JobStatus, REFUSED_BY_REPLICA};
use brickfs_common::membership::set::Standing;
use brickfs_common::volume_spec::spare_after_ms;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A brick's downtime is forgotten once it has worked for this long. Otherwise a disk or a node that fails again and again
/// would never be replaced, because its brick gets in sync each time.
pub(super) const PROBATION_MS: u64 = 3_600_000;
/// A heal that has made no progress for this long counts as downtime. A flush, or the wait for an image, takes less.
const STALLED_AFTER_MS: u64 = 900_000;
/// An incoming brick may be down for at least this long, because it is out of sync until it has been opened.
const START_MS: u64 = 10_000;
/// Each stored change is a Raft command, so a growing downtime is stored in steps of at most this.
const TOTAL_STEP_MS: u64 = 60_000;
const PROBATION_STEP_MS: u64 = 600_000;

/// The downtime of each brick and incarnation since it last passed its probation. It adds up, so that a disk that fails
/// during each heal becomes overdue, and a reboot during a long heal does not.
#[derive(Debug, Default)]
pub struct Downtimes {
    /// `None` before this leader's first observation.
    bricks: Option<BTreeMap<(BrickId, u64), Downtime>>,
}

/// What the next leader starts from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredDowntime {
    incarnation: u64,
    total_ms: u64,
    probation_ms: u64,
    stalled_ms: u64,
    record: Record,
}

/// What a brick has done since it became overdue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    #[default]
    Nothing,
    Recovered,
    FailedAgain,
}

#[derive(Clone, Debug, Default)]
struct Downtime {
    total_ms: u64,
    /// Why it is down now.
    cause: Option<String>,
    /// What is left of `PROBATION_MS`.
    probation_ms: u64,
    /// `None` before this leader has seen it.
    progress: Option<Progress>,
    /// For how long `progress` has not advanced.
    stalled_ms: u64,
    record: Record,
    /// Its volume's `spare-after`.
    limit_ms: Option<u64>,
}

/// How far the heals of a brick have come.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    counts: (u64, u64),
    done_ppm: u64,
}

impl Downtimes {
    /// Counts an observation that was made `elapsed_ms` after the previous one.
    pub fn advance(&mut self, pool: &Pool, volumes: &[ObservedVolume], elapsed_ms: u64, now_ms: u64) {
        let restore = |(brick, it): (&BrickId, &StoredDowntime)| {
            let StoredDowntime { incarnation, total_ms, probation_ms, stalled_ms, record } = *it;
            ((*brick, incarnation), Downtime { total_ms, probation_ms, stalled_ms, record, ..Downtime::default() })
        };
        let mut earlier = self.bricks.take().unwrap_or_else(|| pool.findings.downtimes.iter().map(restore).collect());
        let bricks = self.bricks.insert(BTreeMap::new());
        for volume in volumes {
            for set in volume.state.map.live_sets().filter(|set| set.members.len() > 1) {
                for member in set.bricks().filter(|member| !pool.is_in_maintenance(member.node, now_ms)) {
                    let key = (member.brick, member.incarnation);
                    let downtime = earlier.remove(&key).unwrap_or_default().advance(volume, set, member, elapsed_ms);
                    bricks.extend(downtime.map(|downtime| (key, downtime)));
                }
            }
        }
    }

    /// The totals for the next leader. They are rounded so that they change rarely.
    pub(super) fn to_store(&self) -> BTreeMap<BrickId, StoredDowntime> {
        let round = |((brick, incarnation), it): (&(BrickId, u64), &Downtime)| {
            let limit_ms = it.limit_ms?;
            let step_ms = if it.cause.is_some() { (limit_ms / 8).clamp(1, TOTAL_STEP_MS) } else { 1 };
            let total_ms = (it.total_ms / step_ms * step_ms).min(limit_ms);
            let probation_ms = it.probation_ms.next_multiple_of(PROBATION_STEP_MS);
            let stalled_ms = (it.stalled_ms / TOTAL_STEP_MS * TOTAL_STEP_MS).min(STALLED_AFTER_MS);
            let stored =
                StoredDowntime { incarnation: *incarnation, total_ms, probation_ms, stalled_ms, record: it.record };
            (total_ms + stalled_ms > 0).then_some((*brick, stored))
        };
        self.bricks.iter().flatten().filter_map(round).collect()
    }

    /// Why a brick is down, if it has been for this long.
    pub(super) fn down_for(&self, member: &MemberMap, limit_ms: u64) -> Option<&str> {
        let downtime = self.bricks.as_ref()?.get(&(member.brick, member.incarnation))?;
        downtime.cause.as_deref().filter(|_| downtime.total_ms >= limit_ms)
    }

    /// Whether a brick is down, and has been for as long as its volume allows.
    pub fn is_overdue(&self, volume: &ObservedVolume, member: &MemberMap) -> bool {
        spare_after_ms(&volume.state.map.options).is_some_and(|ms| self.down_for(member, ms).is_some())
    }

    /// Whether a brick that was overdue has recovered, and has failed again during its probation.
    pub(super) fn keeps_failing(&self, member: &MemberMap) -> bool {
        let downtime = self.bricks.as_ref().and_then(|bricks| bricks.get(&(member.brick, member.incarnation)));
        downtime.is_some_and(|it| it.record == Record::FailedAgain)
    }

    /// Why an incoming brick is down, if it has been for this long.
    pub(super) fn refill_failure(&self, member: &MemberMap, limit_ms: u64) -> Option<&str> {
        self.down_for(member, limit_ms.max(START_MS))
    }
}

impl Downtime {
    /// `None` once there is nothing to remember.
    fn advance(self, volume: &ObservedVolume, set: &SetMap, member: &MemberMap, elapsed_ms: u64) -> Option<Downtime> {
        let progress = Progress::of(volume, set, member);
        let is_healed = set.standing(member.brick) == Some(Standing::CatchingUp) && has_source(volume, set);
        // New writes lower the share that is done, so only its growth is progress.
        let has_advanced =
            self.progress.is_some_and(|it| progress.counts != it.counts || progress.done_ppm > it.done_ppm);
        let stalled_ms = if is_healed && !has_advanced { self.stalled_ms + elapsed_ms } else { 0 };
        let stall = || (stalled_ms >= STALLED_AFTER_MS).then(|| "its heal makes no progress".to_owned());
        let cause = why_down(volume, set, member).or_else(stall);
        // An outage that is seen only once counts too, or a node with many short ones would never become overdue.
        let total_ms = self.total_ms + elapsed_ms * (u64::from(cause.is_some()) + u64::from(self.cause.is_some())) / 2;
        let works = cause.is_none() && set.in_sync.contains(&member.brick) && volume.outage(member).is_none();
        let probation_ms = match (&cause, works) {
            (Some(_), _) => PROBATION_MS,
            (None, true) => self.probation_ms.saturating_sub(elapsed_ms),
            (None, false) => self.probation_ms,
        };
        let limit_ms = spare_after_ms(&volume.state.map.options);
        let record = match self.record {
            Record::Nothing if works && limit_ms.is_some_and(|ms| total_ms >= ms) => Record::Recovered,
            Record::Recovered if cause.is_some() => Record::FailedAgain,
            record => record,
        };
        (!works || probation_ms > 0).then_some(Downtime {
            total_ms,
            cause,
            probation_ms,
            progress: Some(progress),
            stalled_ms,
            record,
            limit_ms,
        })
    }
}

impl Progress {
    fn of(volume: &ObservedVolume, set: &SetMap, member: &MemberMap) -> Progress {
        heals_of(volume, set, member).fold(Progress::default(), |sum, job| Progress {
            counts: (sum.counts.0.wrapping_add(job.objects), sum.counts.1.wrapping_add(job.bytes)),
            done_ppm: sum.done_ppm + u64::from(job.done_ppm.unwrap_or(0)),
        })
    }
}

/// The jobs that a brick which is not in sync waits for: the primary's heal of it, and an incoming brick's heal of its images.
fn heals_of<'a>(volume: &'a ObservedVolume, set: &SetMap, member: &MemberMap) -> impl Iterator<Item = &'a JobStatus> {
    let is_behind = !set.in_sync.contains(&member.brick);
    let is_incoming = !set.members.contains(member);
    let jobs = |brick, counts: bool| volume.bricks.get(&brick).filter(|_| counts).into_iter().flat_map(|it| &it.jobs);
    let name = if is_behind { super::brick_name(member) } else { String::new() };
    let data = jobs(set.primary, is_behind).filter(move |job| job.kind == JobKind::Heal && job.subject == name);
    data.chain(jobs(member.brick, is_incoming).filter(|job| job.kind == JobKind::ImageHeal))
}

/// Whether the set's primary can heal another brick.
fn has_source(volume: &ObservedVolume, set: &SetMap) -> bool {
    !set.held.contains_key(&set.primary) && set.member(set.primary).is_some_and(|it| volume.outage(it).is_none())
}

/// Whether a brick's node answers, but its disk does not work or cannot take the data of its set.
pub(super) fn has_bad_disk(volume: &ObservedVolume, set: &SetMap, member: &MemberMap) -> bool {
    match volume.outage(member) {
        Some(fault) => matches!(fault.cause, Cause::NotServed | Cause::DiskFailed | Cause::DiskHangs),
        None => why_unhealed(volume, set, member).is_some(),
    }
}

/// Whether a cause of downtime is an error of the brick from which the heal reads.
pub(super) fn blames_source(cause: &str) -> bool {
    cause.strip_prefix("its heal fails: ").is_some_and(|error| !error.starts_with(REFUSED_BY_REPLICA))
}

fn why_unhealed(volume: &ObservedVolume, set: &SetMap, member: &MemberMap) -> Option<String> {
    if !set.in_sync.contains(&member.brick) && volume.bricks.get(&member.brick).is_some_and(|status| status.is_full) {
        return Some("it is full".to_owned());
    }
    heals_of(volume, set, member)
        .find_map(|job| Some(format!("its {} fails: {}", job.kind.name(), job.error.as_ref()?)))
}

fn why_down(volume: &ObservedVolume, set: &SetMap, member: &MemberMap) -> Option<String> {
    let (is_out, is_held) = (set.standing(member.brick) == Some(Standing::Out), set.held.contains_key(&member.brick));
    match volume.outage(member) {
        // A node that only the leader cannot reach keeps its standing.
        Some(fault) => (is_out || is_held || has_bad_disk(volume, set, member)).then_some(fault.message),
        None if is_held => Some("it has dropped out".to_owned()),
        None => why_unhealed(volume, set, member).or_else(|| {
            let is_neglected = is_out && set.held.is_empty() && set.recalled.is_none() && has_source(volume, set);
            is_neglected.then(|| "the primary of its set cannot reach it, or finds it too slow".to_owned())
        }),
    }
}
