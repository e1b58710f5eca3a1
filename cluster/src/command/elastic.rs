//! Commands that add sets to a volume, start and steer runs, and remove sets. `cluster::elastic` has the state.

use crate::command::coding;
use crate::command::volume::{check_bricks, follow_options, new_sets};
use crate::command::{CreateVolume, NewBrick, Refusal};
use crate::snapshot::drained;
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::elastic::{
    Elastic, LISTED_MAX, LayoutChange, Phase, Progress, Report, Run, RunState, SET_IDS_MAX,
};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_common::volume_spec::VOLUME_BRICKS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A command that concerns the growth or shrinking of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    /// The volume.
    pub volume: VolumeId,
    /// What to do.
    pub action: ResizeAction,
    /// The time of the sender, in milliseconds since 1970.
    pub now_ms: u64,
}

/// What a `Resize` does. `weights` are the measured capacities of the volume's sets, by id. They are needed only by the
/// first such command of a volume: later ones use the stored weights, so that the layout stays put.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs)] // the fields are described with their variants
pub enum ResizeAction {
    /// Appends whole replica sets and starts the layout change that gives them slots. Refused if `weights` is neither
    /// empty nor covers all existing sets: the volume has grown since the sender looked.
    AddSets { bricks: Vec<NewBrick>, weights: Vec<u64> },
    /// Starts a rebalance or, with `leaving`, the draining of those sets.
    Start { leaving: BTreeSet<SetId>, weights: Vec<u64> },
    /// Pauses the run.
    Pause,
    /// Resumes it.
    Resume,
    /// Stops it. Sets that were leaving get slots again.
    Stop,
    /// Removes the sets that have been drained.
    Commit { leaving: BTreeSet<SetId> },
    /// Removes sets at once, with everything that they hold.
    Force { leaving: BTreeSet<SetId>, weights: Vec<u64> },
    /// The primaries of `sets` have done the work of `step`.
    Acknowledge { step: u64, sets: BTreeSet<SetId> },
    /// The freeze of `step` takes too long and is lifted. It is tried again once all sets are ready.
    Thaw { step: u64 },
    /// The progress of a set's worker during `step`.
    Report { step: u64, set: SetId, report: Report },
}

/// Why a `Resize` was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // each variant is its message
pub enum ResizeRefusal {
    #[error(
        "the layout of volume '{0}' is still changing: wait until 'brickctl volume rebalance {0} status' shows no layout change"
    )]
    LayoutChanging(String),
    #[error("volume '{0}' is being rebalanced: wait for that, or run 'brickctl volume rebalance {0} stop'")]
    Rebalancing(String),
    #[error("bricks are being removed from volume '{0}': commit or stop that remove-brick first")]
    Removing(String),
    #[error("volume '{0}' has no rebalance or remove-brick that is {1}")]
    NoRun(String, &'static str),
    #[error(
        "volume '{name}' has {replica} bricks in each replica set: give a multiple of {replica} bricks, not {bricks}"
    )]
    NotWholeSets { name: String, replica: u16, bricks: usize },
    #[error("volume '{name}' has {group} bricks in each stripe group: give a multiple of {group} bricks, not {bricks}")]
    NotWholeGroups { name: String, group: usize, bricks: usize },
    #[error("remove-brick takes whole stripe groups: also give {missing} of volume '{name}'")]
    PartOfGroup { name: String, missing: String },
    #[error("volume '{0}' has had {SET_IDS_MAX} replica sets, which is the limit: create a new volume")]
    NoSetIds(String),
    #[error("volume '{0}' has no replica set {1}: see 'brickctl volume info {0}'")]
    NoSuchSet(String, SetId),
    #[error("volume '{0}' must keep at least one replica set: to remove all, delete the volume")]
    NothingLeft(String),
    #[error(
        "these bricks of volume '{0}' have not been drained: run remove-brick with 'start', and wait until 'status' says completed"
    )]
    NotDrained(String),
    #[error("the capacity of some bricks of volume '{0}' is unknown: start their nodes and try again")]
    NoWeights(String),
    #[error("another add-brick has changed volume '{0}' in the meantime: run this one again")]
    GrownMeanwhile(String),
    #[error("the volume has moved on to another step")]
    Outdated,
}

pub(super) fn apply(state: &mut ClusterState, resize: &Resize) -> Result<(), Refusal> {
    let known = state.volume_by_id(resize.volume).ok_or_else(|| Refusal::NoSuchVolume(resize.volume.to_string()))?;
    let mut volume = known.clone();
    match &resize.action {
        ResizeAction::AddSets { bricks, weights } => add_sets(state, &mut volume, bricks, weights)?,
        ResizeAction::Start { leaving, weights } => start(&mut volume, leaving, weights, resize.now_ms)?,
        ResizeAction::Pause => switch(&mut volume.map, (RunState::Running, "running"), RunState::Paused)?,
        ResizeAction::Resume => switch(&mut volume.map, (RunState::Paused, "paused"), RunState::Running)?,
        ResizeAction::Stop => stop(&mut volume.map)?,
        ResizeAction::Commit { leaving } => commit(&mut volume.map, leaving)?,
        ResizeAction::Force { leaving, weights } => force(&mut volume, leaving, weights, resize.now_ms)?,
        ResizeAction::Acknowledge { step, sets } => at_step(&mut volume.map, *step)?.done.extend(sets),
        ResizeAction::Thaw { step } => thaw(&mut volume.map, *step)?,
        ResizeAction::Report { step, set, report } => take_report(&mut volume, (*step, *set), report, resize.now_ms)?,
    }
    advance(&mut volume);
    if state.cluster_version >= CLUSTER_VERSION_0_4 {
        drained::keep_retired(&known.map, &mut volume);
    }
    state.volumes.insert(volume.map.name.clone(), Arc::new(volume));
    Ok(())
}

/// Refuses a new layout change or run while another one is under way.
pub fn check_idle(map: &VolumeMap) -> Result<(), ResizeRefusal> {
    check_no_run(map)?;
    match map.layout_change() {
        Some(_) => Err(ResizeRefusal::LayoutChanging(map.name.clone())),
        None => Ok(()),
    }
}

fn check_no_run(map: &VolumeMap) -> Result<(), ResizeRefusal> {
    match map.run() {
        Some(run) if run.is_removal() => Err(ResizeRefusal::Removing(map.name.clone())),
        Some(run) if run.is_active() => Err(ResizeRefusal::Rebalancing(map.name.clone())),
        _ => Ok(()),
    }
}

/// The checks of add-brick that need no look at the bricks themselves.
pub fn check_addition(volume: &VolumeState, bricks: usize) -> Result<(), Refusal> {
    volume.coding.map_or(Ok(()), |it| coding::check_count(&volume.map.name, it.geometry, bricks))?;
    let (name, replica) = (volume.map.name.clone(), volume.replica);
    let group = usize::from(replica) * usize::from(volume.stripe);
    if volume.stripe > 1 && (bricks == 0 || !bricks.is_multiple_of(group)) {
        return Err(ResizeRefusal::NotWholeGroups { name, group, bricks }.into());
    }
    if bricks == 0 || !bricks.is_multiple_of(usize::from(replica)) {
        return Err(ResizeRefusal::NotWholeSets { name, replica, bricks }.into());
    }
    let total = volume.members().count() + bricks;
    if total > VOLUME_BRICKS_MAX {
        return Err(Refusal::BadBrickCount(total));
    }
    if volume.map.sets.len() + bricks / usize::from(replica) > SET_IDS_MAX {
        return Err(ResizeRefusal::NoSetIds(name).into());
    }
    Ok(check_idle(&volume.map)?)
}

/// Refuses to remove sets that do not exist, a part of a stripe group, or all sets.
pub fn check_leaving(map: &VolumeMap, leaving: &BTreeSet<SetId>) -> Result<(), ResizeRefusal> {
    if let Some(unknown) = leaving.iter().find(|id| map.live_sets().all(|set| set.id != **id)) {
        return Err(ResizeRefusal::NoSuchSet(map.name.clone(), *unknown));
    }
    let groups = map.stripes.iter().flat_map(|stripes| leaving.iter().flat_map(|set| stripes.group_with(*set)));
    let rest: BTreeSet<SetId> = groups.filter(|set| !leaving.contains(set)).collect();
    if !rest.is_empty() {
        let missing: Vec<String> =
            map.live_sets().filter(|set| rest.contains(&set.id)).flat_map(|set| set.brick_names()).collect();
        return Err(ResizeRefusal::PartOfGroup { name: map.name.clone(), missing: missing.join(" ") });
    }
    match map.live_sets().all(|set| leaving.contains(&set.id)) {
        true => Err(ResizeRefusal::NothingLeft(map.name.clone())),
        false => Ok(()),
    }
}

/// The elastic state of a volume, which is created with these weights if it has none yet.
fn elastic_of<'a>(map: &'a mut VolumeMap, weights: &[u64]) -> Result<&'a mut Elastic, ResizeRefusal> {
    if map.elastic.is_none() && weights.len() != map.sets.len() {
        return Err(ResizeRefusal::NoWeights(map.name.clone()));
    }
    Ok(map.elastic.get_or_insert_with(|| Elastic { weights: weights.to_vec(), ..Elastic::default() }))
}

fn at_step(map: &mut VolumeMap, step: u64) -> Result<&mut Elastic, ResizeRefusal> {
    map.elastic.as_mut().filter(|elastic| elastic.step == step).ok_or(ResizeRefusal::Outdated)
}

fn add_sets(
    state: &ClusterState,
    volume: &mut VolumeState,
    bricks: &[NewBrick],
    weights: &[u64],
) -> Result<(), Refusal> {
    check_addition(volume, bricks.len())?;
    // The new bricks carry their set ids on disk already, and those follow from the sets that the sender saw.
    if !weights.is_empty() && weights.len() < volume.map.sets.len() && volume.map.elastic.is_some() {
        return Err(ResizeRefusal::GrownMeanwhile(volume.map.name.clone()).into());
    }
    let known_sets = volume.map.sets.len();
    let VolumeState { map, replica, stripe, force, .. } = volume;
    let (name, id, bricks) = (map.name.clone(), map.id, bricks.to_vec());
    let addition = CreateVolume { name, id, replica: *replica, stripe: *stripe, force: *force, bricks };
    check_bricks(state, &addition)?;
    let (sets, added_weights) = new_sets(state, &addition, map.sets.len());
    let elastic = elastic_of(map, weights)?;
    elastic.weights.extend(added_weights);
    elastic.joining = sets.len();
    map.sets.extend(sets);
    coding::check_nodes(volume, known_sets)?;
    follow_options(volume);
    begin_change(&mut volume.map);
    Ok(())
}

/// Starts the change to the layout that the weights call for, without the sets that are leaving.
pub(super) fn begin_change(map: &mut VolumeMap) {
    let leaving: BTreeSet<SetId> = map.sets.iter().map(|set| set.id).filter(|set| map.is_leaving(*set)).collect();
    let Some(elastic) = &map.elastic else { return };
    let other = map.layout_without(&elastic.weights, &leaving);
    let staying = || map.live_sets().map(|set| set.id).filter(|set| !leaving.contains(set));
    let root_home = staying().find(|set| *set == map.root_home).or_else(|| staying().next()).unwrap_or(map.root_home);
    if let Some(elastic) = &mut map.elastic {
        elastic.change = Some(LayoutChange { phase: Phase::Preparing, other, root_home, thaws: 0 });
        elastic.next_step();
    }
}

fn start(volume: &mut VolumeState, leaving: &BTreeSet<SetId>, weights: &[u64], now_ms: u64) -> Result<(), Refusal> {
    let map = &mut volume.map;
    check_leaving(map, leaving)?;
    // A removal that has failed is started again once its cause is fixed. Its layout is in force already.
    let is_again = map.run().is_some_and(|run| run.state == RunState::Failed && run.leaving == *leaving);
    match (is_again, leaving.is_empty()) {
        (true, _) => {}
        (false, true) => check_no_run(map)?,
        (false, false) => check_idle(map)?,
    }
    begin_run(volume, leaving, weights, now_ms)?;
    if !is_again && !leaving.is_empty() {
        begin_change(&mut volume.map);
    }
    Ok(())
}

fn begin_run(volume: &mut VolumeState, leaving: &BTreeSet<SetId>, weights: &[u64], now_ms: u64) -> Result<(), Refusal> {
    let elastic = elastic_of(&mut volume.map, weights)?;
    let id = elastic.run.as_ref().map_or(1, |run| run.id + 1);
    elastic.run =
        Some(Run { id, leaving: leaving.clone(), state: RunState::Running, is_forced: false, moves_parts: false });
    if elastic.change.is_none() {
        elastic.next_step();
    }
    volume.map.layout.generation += 1;
    volume.progress = Some(Progress { started_ms: now_ms, updated_ms: now_ms, ..Progress::default() });
    Ok(())
}

fn run_mut(map: &mut VolumeMap) -> Option<&mut Run> {
    map.elastic.as_mut()?.run.as_mut()
}

fn switch(map: &mut VolumeMap, (from, word): (RunState, &'static str), to: RunState) -> Result<(), ResizeRefusal> {
    let name = map.name.clone();
    run_mut(map).filter(|run| run.state == from).ok_or(ResizeRefusal::NoRun(name, word))?.state = to;
    Ok(())
}

fn stop(map: &mut VolumeMap) -> Result<(), ResizeRefusal> {
    let refusal = ResizeRefusal::NoRun(map.name.clone(), "under way");
    let Some(Elastic { run: Some(run), .. }) = &mut map.elastic else { return Err(refusal) };
    if run.state == RunState::Stopping || !(run.is_active() || run.is_removal()) {
        return Err(refusal);
    }
    run.state = RunState::Stopping;
    map.elastic.iter_mut().filter(|elastic| elastic.change.is_none()).for_each(Elastic::next_step);
    Ok(())
}

fn commit(map: &mut VolumeMap, leaving: &BTreeSet<SetId>) -> Result<(), ResizeRefusal> {
    check_leaving(map, leaving)?;
    if !map.run().is_some_and(|run| run.state == RunState::Completed && run.is_removal() && run.leaving == *leaving) {
        return Err(ResizeRefusal::NotDrained(map.name.clone()));
    }
    retire(map, leaving);
    Ok(())
}

/// Takes the bricks of these sets out of the map, and ends the run as a completed one that keeps no set out.
fn retire(map: &mut VolumeMap, leaving: &BTreeSet<SetId>) {
    for set in map.sets.iter_mut().filter(|set| leaving.contains(&set.id)) {
        set.epoch += 1;
        (set.members, set.in_sync, set.catching_up) = Default::default();
        (set.held, set.left, set.fresh, set.incoming, set.recalled) = Default::default();
    }
    if let Some(run) = run_mut(map) {
        (run.leaving, run.state) = (BTreeSet::new(), RunState::Completed);
    }
    map.layout.generation += 1;
}

/// A dead set acknowledges nothing, so this is accepted whatever is under way, and takes its place.
fn force(volume: &mut VolumeState, leaving: &BTreeSet<SetId>, weights: &[u64], now_ms: u64) -> Result<(), Refusal> {
    check_leaving(&volume.map, leaving)?;
    begin_run(volume, leaving, weights, now_ms)?;
    let map = &mut volume.map;
    retire(map, leaving);
    // Moves between the other sets may be under way. The run counts as active until they have ended.
    run_mut(map).into_iter().for_each(|run| (run.state, run.is_forced) = (RunState::Stopping, true));
    if map.previous_layout().is_none() {
        begin_change(map);
    } else if let Some(elastic) = &mut map.elastic {
        // The sweep has to end first, because only one previous layout is kept. `advance` then starts the next change.
        elastic.next_step();
    }
    Ok(())
}

fn thaw(map: &mut VolumeMap, step: u64) -> Result<(), ResizeRefusal> {
    let elastic = at_step(map, step)?;
    let change = elastic.change.as_mut().filter(|it| it.phase == Phase::Frozen).ok_or(ResizeRefusal::Outdated)?;
    (change.phase, change.thaws) = (Phase::Preparing, change.thaws.saturating_add(1));
    elastic.next_step();
    Ok(())
}

fn take_report(
    volume: &mut VolumeState,
    (step, set): (u64, SetId),
    report: &Report,
    now_ms: u64,
) -> Result<(), ResizeRefusal> {
    if at_step(&mut volume.map, step)?.done.contains(&set) {
        return Err(ResizeRefusal::Outdated);
    }
    let progress = volume.progress.get_or_insert_default();
    progress.updated_ms = progress.updated_ms.max(now_ms);
    let others = progress.sets.iter().filter(|(id, _)| **id != set);
    let room = LISTED_MAX.saturating_sub(others.map(|(_, other)| other.report.skipped.len()).sum());
    let own = progress.sets.entry(set).or_default();
    if own.report.worker != report.worker {
        own.earlier += own.report.moved;
    }
    own.report = report.clone();
    own.report.skipped.truncate(room);
    Ok(())
}

/// Starts the next step if the current one has all its acknowledgements.
fn advance(volume: &mut VolumeState) {
    let VolumeState { map, progress, .. } = volume;
    if !map.awaited_sets().is_empty() {
        return;
    }
    if map.layout_change().is_some() {
        return advance_change(map);
    }
    let has_failed = progress.iter().flat_map(|it| it.sets.values()).any(|set| set.report.has_failed);
    let is_striped = map.stripes.is_some();
    let Some(run) = run_mut(map).filter(|run| run.is_active()) else { return };
    if is_striped && run.state != RunState::Stopping && !std::mem::replace(&mut run.moves_parts, true) {
        return map.elastic.iter_mut().for_each(Elastic::next_step);
    }
    run.state = match run.state {
        RunState::Stopping => RunState::Stopped,
        _ if has_failed => RunState::Failed,
        _ => RunState::Completed,
    };
    let gives_slots_back = run.state == RunState::Stopped && !run.leaving.is_empty();
    map.layout.generation += 1;
    map.elastic.iter_mut().for_each(Elastic::next_step);
    if gives_slots_back {
        begin_change(map);
    }
}

fn advance_change(map: &mut VolumeMap) {
    let Some(elastic) = &mut map.elastic else { return };
    elastic.next_step();
    let Some(change) = &mut elastic.change else { return };
    match change.phase {
        Phase::Preparing => change.phase = Phase::Frozen,
        Phase::Frozen => {
            (change.phase, elastic.joining) = (Phase::Sweeping, 0);
            change.other.generation = map.layout.generation + 1;
            std::mem::swap(&mut map.layout, &mut change.other);
            map.root_home = change.root_home;
        }
        Phase::Sweeping => {
            elastic.change = None;
            // A set was given up during the sweep, and still has a part in the layout.
            if map.is_retired(map.root_home) || map.layout.runs.iter().any(|(_, set)| map.is_retired(*set)) {
                begin_change(map);
            }
        }
    }
}

#[cfg(test)]
mod tests;
