//! The commands that change the pool of spares. `Use` checks the leader's decision again, because the brick may have
//! returned, or an operator may have intervened, while the command was on its way.

use super::volume::check_new_brick;
use super::{BrickAt, NewBrick, PathRelation, Refusal, ReplaceBrick, compare_paths, replace};
use crate::cluster::map::SetMap;
use crate::cluster::state::{ClusterState, VolumeState};
use crate::ids::{BrickId, NodeId};
use crate::membership::set::Standing;
use crate::spares::{Findings, Pool, SPARES_MAX, Spare, Stage, Usage, brick_name, limit_reason};
use crate::volume_spec::spare_after_ms;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A change of the pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs)] // the operands are described in `Pool` and `Spare`
pub enum SpareAction {
    /// Adds a free spare.
    Add(Spare),
    /// Forgets a spare. A brick that was made on it stays in its volume.
    Remove { node: NodeId, path: String },
    /// Announces the maintenance of a node, or ends it.
    Maintenance { node: NodeId, ends_ms: Option<u64> },
    /// Begins a replacement with a free spare.
    Use(ReplaceBrick),
    /// Ends the replacement of `old` by the brick `new`.
    Abandon { old: BrickAt, new: BrickId, reason: String },
    /// Stores what the leader has found out.
    Note(Findings),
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
    #[error("it has the last image of snapshot '{0}'")]
    LastImage(String),
}

/// Whether a brick is out of sync and not being healed, or has never been in sync.
pub(crate) fn is_left_behind(set: &SetMap, brick: BrickId) -> bool {
    set.standing(brick) == Some(Standing::Out) || set.fresh.contains(&brick)
}

/// Refuses to give up a brick that the cluster state shows to be needed.
pub(crate) fn check_dispensable(volume: &VolumeState, set: &SetMap, old: BrickId) -> Result<(), SpareRefusal> {
    if set.recalled.is_some() || !set.held.is_empty() {
        return Err(SpareRefusal::NoQuorum);
    }
    let last = volume.snapshots.all.iter().find(|it| it.copies(&volume.map, set.id).map(|it| it.brick).eq([old]));
    last.map_or(Ok(()), |snapshot| Err(SpareRefusal::LastImage(snapshot.name.clone())))
}

pub(super) fn apply(state: &mut ClusterState, action: &SpareAction) -> Result<(), Refusal> {
    if state.volumes.is_empty() {
        return Err(SpareRefusal::NoVolume.into());
    }
    let mut pool = Pool::of(state);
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
        SpareAction::Use(replacement) => take(state, &mut pool, replacement)?,
        SpareAction::Abandon { old, new, reason } => {
            let mut usages = pool.spares.iter_mut().filter_map(|spare| spare.usage.as_mut());
            let usage = usages.find(|usage| usage.brick == *new && usage.stage == Stage::Filling);
            usage.ok_or(SpareRefusal::Outdated)?.stage = Stage::Abandoned(limit_reason(reason));
            replace::end(state, old)?;
        }
        SpareAction::Note(findings) => pool.findings = findings.clone().limited(),
    }
    follow(pool, state);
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

fn take(state: &mut ClusterState, pool: &mut Pool, replacement: &ReplaceBrick) -> Result<(), Refusal> {
    let ReplaceBrick { old: at, new } = replacement;
    let volume = state.volume_by_id(at.volume).ok_or(SpareRefusal::Outdated)?;
    let place = volume.map.live_sets().find_map(|set| Some((set, set.member(at.brick)?)));
    let (set, old) = place.ok_or(SpareRefusal::Outdated)?;
    check_dispensable(volume, set, old.brick)?;
    if !is_left_behind(set, old.brick) || pool.findings.protected.contains(&old.brick) {
        return Err(SpareRefusal::MayBeNewest.into());
    }
    let is_paused = [old.node, new.node].into_iter().any(|node| pool.is_in_maintenance(node, at.now_ms));
    if is_paused || spare_after_ms(&volume.map.options).is_none() {
        return Err(SpareRefusal::Outdated.into());
    }
    let usage =
        Usage { brick: new.brick, volume: volume.map.name.clone(), replaces: brick_name(old), stage: Stage::Filling };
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
    pool.store(state);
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
    pool.findings.protected.retain(|brick| is_in_sync.contains_key(brick));
}
