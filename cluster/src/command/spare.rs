//! The commands that change the pool of spares. `Use` checks the leader's decision again, because the brick may have
//! returned, or an operator may have intervened, while the command was on its way.

use super::volume::check_new_brick;
use super::{BrickAt, NewBrick, PathRelation, Refusal, ReplaceBrick, compare_paths, replace};
use crate::command::volume;
use crate::snapshot::healing::is_working;
use crate::spares::former::{Former, Role};
use crate::spares::{Findings, Pool, SPARES_MAX, Spare, Stage, Usage, brick_name, limit_reason};
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, NodeId};
use brickfs_common::membership::replace::begin_replace;
use brickfs_common::membership::set::Standing;
use brickfs_common::versions::{CLUSTER_VERSION_0_5, CLUSTER_VERSION_0_6};
use brickfs_common::volume_spec::spare_after_ms;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// What `spare list` says about a standby spare.
const STANDBY: &str = "it is smaller than that brick, which works again; it is used if a replica of that set fails";

/// A change of the pool, or of the former bricks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs)] // the operands are described in `Pool` and `Spare`
pub enum SpareAction {
    /// Adds a free spare.
    Add(Box<Spare>),
    /// Forgets a spare. A brick that was made on it stays in its volume.
    Remove { node: NodeId, path: String },
    /// Announces the maintenance of a node, or ends it.
    Maintenance { node: NodeId, ends_ms: Option<u64> },
    /// Begins a replacement with a free spare.
    Use(ReplaceBrick),
    /// Ends the replacement of `old` by the brick `new`. Before cluster version 10, that has to be on a spare.
    Abandon { old: BrickAt, new: BrickId, reason: String },
    /// Stores what the leader has found out.
    Note(Box<Findings>),
    /// `Use` with the spare's size, also for an old brick that is catching up.
    Fill { replacement: ReplaceBrick, room_bytes: u64, is_smaller: bool },
    /// Like `Abandon`, but `new` is remembered as a former brick.
    Pause { old: BrickAt, new: BrickId, reason: String },
    /// Begins the replacement of `old` by a former brick of its set.
    Readmit { old: BrickAt, former: BrickId, purpose: Purpose },
    /// Notes that a former brick may have unreadable data.
    Need(BrickAt),
    /// Forgets a former brick.
    Forget(BrickAt),
}

/// Why a former brick becomes the incoming one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Purpose {
    /// It takes its own place back as a predecessor, for its data or its room.
    Return,
    /// It is a successor, and takes its place again.
    Resume {
        /// See `Former`.
        known_damage: Option<u64>,
    },
    /// It replaces a member that does not work.
    Replace,
}

impl SpareAction {
    /// See `Command::needs_version`.
    pub(super) fn needs_version(&self) -> u32 {
        use SpareAction::{Fill, Forget, Need, Pause, Readmit};
        if matches!(self, Fill { .. } | Pause { .. } | Readmit { .. } | Need(_) | Forget(_)) {
            CLUSTER_VERSION_0_6
        } else {
            CLUSTER_VERSION_0_5
        }
    }
}

/// Why such a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages say it
pub enum SpareRefusal {
    #[error("this cluster has no volume that a spare could serve: create one first")]
    NoVolume,
    #[error("this cluster has {SPARES_MAX} spares, which is the limit: remove the used ones")]
    TooMany,
    #[error("this directory is, contains or is inside the spare {0}: see 'brickctl spare list'")]
    Overlaps(String),
    #[error("the spare {0} is on the same file system, so both would count its space: use another disk, or --force")]
    SharesDisk(String),
    #[error("there is no such spare: 'brickctl spare list' shows the spares")]
    Unknown,
    #[error("the brick, its volume or the spare has changed meanwhile")]
    Outdated,
    #[error("it may have newer data than the working replicas")]
    MayBeNewest,
    #[error("its set has too few replicas in sync, so an absent one may have the newest data")]
    NoQuorum,
    #[error("too few other bricks of its group have all their fragments")]
    NeededFragments,
    #[error("it has the last image of snapshot '{0}'")]
    LastImage(String),
    #[error("the incoming brick may not displace a working brick now")]
    Barred,
    #[error(
        "this would give up {1}, which may have the last good copy of some data: bring that brick back, or give it up with \
         'brickctl volume replace-brick {0} {1} --stop'"
    )]
    FormerBrickNeeded(String, String),
}

/// Whether a brick is out of sync and not being healed, or has never been in sync.
fn is_left_behind(set: &SetMap, brick: BrickId) -> bool {
    set.standing(brick) == Some(Standing::Out) || set.fresh.contains(&brick)
}

/// Refuses to give up a brick that the cluster state shows to be needed.
pub(crate) fn check_dispensable(volume: &VolumeState, set: &SetMap, old: BrickId) -> Result<(), SpareRefusal> {
    if set.recalled.is_some() || !set.held.is_empty() {
        return Err(SpareRefusal::NoQuorum);
    }
    if crate::coding::Group::of(volume, set.id).is_some_and(|group| group.needs(old)) {
        return Err(SpareRefusal::NeededFragments);
    }
    let last = volume.snapshots.all.iter().find(|it| it.copies(&volume.map, set.id).map(|it| it.brick).eq([old]));
    last.map_or(Ok(()), |snapshot| Err(SpareRefusal::LastImage(snapshot.name.clone())))
}

pub(super) fn apply(state: &mut ClusterState, action: &SpareAction) -> Result<(), Refusal> {
    if !can_store_pool(state) {
        return Err(SpareRefusal::NoVolume.into());
    }
    let mut pool = state.spare_pool.clone();
    match action {
        SpareAction::Add(spare) => add(state, &mut pool, spare)?,
        SpareAction::Remove { node, path } => {
            let index = pool.spares.iter().position(|spare| spare.node == *node && spare.path == *path);
            pool.spares.remove(index.ok_or(SpareRefusal::Unknown)?);
        }
        SpareAction::Maintenance { node, ends_ms } => {
            pool.maintenance.remove(node);
            pool.maintenance.extend(ends_ms.map(|ends_ms| (*node, ends_ms)));
        }
        SpareAction::Use(replacement) => take(state, &mut pool, replacement, None)?,
        SpareAction::Fill { replacement, room_bytes, is_smaller } => {
            take(state, &mut pool, replacement, Some(*room_bytes))?;
            pool.findings.smaller.extend(is_smaller.then_some(replacement.new.brick));
        }
        SpareAction::Abandon { old, new, reason } | SpareAction::Pause { old, new, reason } => {
            match usage_mut(&mut pool, *new).filter(|usage| usage.stage == Stage::Filling) {
                Some(usage) => usage.stage = Stage::Abandoned(limit_reason(reason)),
                None if state.cluster_version >= CLUSTER_VERSION_0_6 && is_incoming(state, old, *new) => {}
                None => return Err(SpareRefusal::Outdated.into()),
            }
            replace::end(state, old)?;
        }
        SpareAction::Note(findings) => pool.findings = Findings::clone(findings).limited(),
        SpareAction::Readmit { old, former, purpose } => readmit(state, &mut pool, old, *former, *purpose)?,
        SpareAction::Need(at) => {
            let volume = volume::by_id_mut(state, at.volume)?;
            let former = Former::find(volume, at.brick).ok_or(SpareRefusal::Outdated)?;
            Former::store(volume, at.brick, Some(Former { is_needed: true, ..former }));
        }
        SpareAction::Forget(at) => {
            let volume = volume::by_id_mut(state, at.volume)?;
            let is_outside = volume.map.sets.iter().all(|set| set.member(at.brick).is_none());
            let former = Former::find(volume, at.brick).filter(|_| is_outside).ok_or(SpareRefusal::Outdated)?;
            let is_retired = |usage: &Usage| former.role == Role::Predecessor && usage.stage == Stage::Used;
            if let Some(usage) = usage_mut(&mut pool, at.brick).filter(|usage| !is_retired(usage)) {
                usage.stage = Stage::Abandoned("its set has continued without it".to_owned());
            }
            Former::store(volume, at.brick, None);
        }
    }
    state.spare_pool = pool;
    Ok(())
}

fn usage_mut(pool: &mut Pool, brick: BrickId) -> Option<&mut Usage> {
    pool.spares.iter_mut().filter_map(|spare| spare.usage.as_mut()).find(|usage| usage.brick == brick)
}

fn is_incoming(state: &ClusterState, old: &BrickAt, new: BrickId) -> bool {
    let mut sets = state.volume_by_id(old.volume).into_iter().flat_map(|volume| &volume.map.sets);
    sets.any(|set| set.incoming.as_ref().is_some_and(|it| it.replaces == old.brick && it.member.brick == new))
}

fn readmit(
    state: &mut ClusterState,
    pool: &mut Pool,
    old: &BrickAt,
    brick: BrickId,
    purpose: Purpose,
) -> Result<(), Refusal> {
    let volume = volume::by_id_mut(state, old.volume)?;
    let mut former = Former::find(volume, brick).filter(|_| volume.started).ok_or(SpareRefusal::Outdated)?;
    let set = volume.map.sets.get_mut(usize::from(former.set.0)).ok_or(SpareRefusal::Outdated)?;
    let replaces = brick_name(set.member(old.brick).ok_or(SpareRefusal::Outdated)?);
    match (purpose, former.place == old.brick) {
        (Purpose::Return, true) if former.role != Role::UnfilledStandby => former.role = Role::Predecessor,
        (Purpose::Resume { known_damage }, true) if former.role == Role::Successor => {
            former.known_damage = known_damage
        }
        (Purpose::Replace, _) if !is_working(set, old.brick) => {}
        _ => return Err(SpareRefusal::Outdated.into()),
    }
    let begun = begin_replace(set, old.brick, former.member.clone(), old.now_ms);
    *set = begun.map_err(|reason| Refusal::Set { volume: volume.map.name.clone(), set: former.set, reason })?;
    if former.role != Role::UnfilledStandby {
        // It has data of its own, like a member that was absent.
        set.fresh.remove(&brick);
    }
    if former.role == Role::Predecessor {
        former.returns = former.returns.saturating_add(1);
    }
    if let Some(usage) = usage_mut(pool, brick).filter(|_| purpose != Purpose::Return) {
        (usage.stage, usage.replaces) = (Stage::Filling, replaces);
    }
    pool.findings.smaller.extend(former.is_standby().then_some(brick));
    pool.findings.obstacles.remove(&old.brick);
    Former::store(volume, brick, Some(Former { failure: None, stands_in: purpose == Purpose::Replace, ..former }));
    Ok(())
}

fn add(state: &ClusterState, pool: &mut Pool, new: &Spare) -> Result<(), Refusal> {
    check_new_brick(state, &NewBrick { brick: new.id, node: new.node, path: new.path.clone(), weight: 1 })?;
    for other in pool.spares.iter().filter(|other| other.node == new.node) {
        if compare_paths(Path::new(&new.path), Path::new(&other.path)) != PathRelation::Apart {
            return Err(SpareRefusal::Overlaps(other.name(state)).into());
        }
        if !new.force && other.usage.is_none() && other.mount_point == new.mount_point {
            return Err(SpareRefusal::SharesDisk(other.name(state)).into());
        }
    }
    if pool.spares.len() >= SPARES_MAX {
        return Err(SpareRefusal::TooMany.into());
    }
    pool.spares.push(new.clone());
    Ok(())
}

/// `room_bytes` is `None` for `SpareAction::Use`.
fn take(
    state: &mut ClusterState,
    pool: &mut Pool,
    replacement: &ReplaceBrick,
    room_bytes: Option<u64>,
) -> Result<(), Refusal> {
    let ReplaceBrick { old: at, new } = replacement;
    let volume = state.volume_by_id(at.volume).ok_or(SpareRefusal::Outdated)?;
    let place = volume.map.live_sets().find_map(|set| Some((set, set.member(at.brick)?)));
    let (set, old) = place.ok_or(SpareRefusal::Outdated)?;
    check_dispensable(volume, set, old.brick)?;
    let is_behind =
        if room_bytes.is_some() { !set.in_sync.contains(&old.brick) } else { is_left_behind(set, old.brick) };
    if !is_behind || pool.findings.protected.contains(&old.brick) {
        return Err(SpareRefusal::MayBeNewest.into());
    }
    let is_paused = [old.node, new.node].into_iter().any(|node| pool.is_in_maintenance(node, at.now_ms));
    if is_paused || spare_after_ms(&volume.map.options).is_none() {
        return Err(SpareRefusal::Outdated.into());
    }
    let usage = Usage {
        brick: new.brick,
        volume: volume.map.name.clone(),
        replaces: brick_name(old),
        stage: Stage::Filling,
        room_bytes,
    };
    let spare = pool.spares.iter_mut().find(|it| it.usage.is_none() && it.node == new.node && it.path == new.path);
    spare.ok_or(SpareRefusal::Outdated)?.usage = Some(usage);
    pool.findings.obstacles.remove(&at.brick);
    replace::begin(state, replacement)
}

/// Adapts a pool to what a command has done to the nodes and bricks, and stores it.
pub(super) fn follow(mut pool: Pool, state: &mut ClusterState) {
    pool.maintenance.retain(|node, _| state.nodes.contains_key(node));
    if !pool.spares.is_empty() {
        follow_bricks(&mut pool, state);
    }
    if pool.spares.is_empty() {
        pool.findings = Findings::default();
    }
    if can_store_pool(state) {
        state.spare_pool = pool;
    }
}

/// Before cluster version 10, the pool is stored in a volume.
fn can_store_pool(state: &ClusterState) -> bool {
    state.cluster_version >= CLUSTER_VERSION_0_6 || !state.volumes.is_empty()
}

fn follow_bricks(pool: &mut Pool, state: &ClusterState) {
    // An operator may make a brick on a free spare.
    let taken: BTreeSet<(NodeId, &str)> = state.bricks().map(|(_, it)| (it.node, it.path.as_str())).collect();
    pool.spares.retain(|spare| {
        state.nodes.contains_key(&spare.node)
            && (spare.usage.is_some() || !taken.contains(&(spare.node, spare.path.as_str())))
    });
    let mut is_in_sync = BTreeMap::new();
    for set in state.volumes.values().flat_map(|volume| &volume.map.sets) {
        is_in_sync.extend(set.bricks().map(|member| (member.brick, set.in_sync.contains(&member.brick))));
    }
    for usage in pool.spares.iter_mut().filter_map(|it| it.usage.as_mut()).filter(|it| it.stage == Stage::Filling) {
        match is_in_sync.get(&usage.brick).copied() {
            Some(true) => usage.stage = Stage::Used,
            Some(false) => {}
            None => usage.stage = Stage::Abandoned("it was taken out of its set".to_owned()),
        }
    }
    let formers = state.volumes.values().flat_map(|volume| volume.former_bricks.clone());
    for former in formers.filter(|it| it.is_standby() && !is_in_sync.contains_key(&it.member.brick)) {
        if let Some(usage) = usage_mut(pool, former.member.brick) {
            usage.stage = Stage::Abandoned(STANDBY.to_owned());
        }
    }
    pool.findings.protected.retain(|brick| is_in_sync.contains_key(brick));
}
