//! The manager's part of add-brick, rebalance and remove-brick. It checks a request and proposes one Raft command. The
//! bricks do the work from the volume map (`cluster::elastic`), so nothing here has to survive a restart.
//!
//! ```text
//! mod.rs     rebalance and remove-brick: from the request to the command
//! add.rs     add-brick: checks and creates the new bricks
//! checks.rs  whether the sets are up, and which file systems they use
//! survey.rs  plans and lists of lost files, which walk the bricks on a thread of their own
//! ```

pub(super) mod add;
pub(super) mod checks;
pub(super) mod survey;

use crate::manager::brick_path::parse_brick;
use crate::manager::context::propose_checked;
use crate::manager::heal::precheck::{Change, require_agreed_root, require_agreement};
use crate::manager::node::now_ms;
use crate::manager::{CommandId, Manager};
use anyhow::{anyhow, bail};
use brickfs_cluster::command::{Command, Resize, ResizeAction, apply};
use brickfs_cluster::resize_plan::weights_of;
use brickfs_cluster::resize_report::{RebalanceAction, RemoveAction, ResizeStatus};
use brickfs_cluster::snapshot::healing;
use brickfs_cluster::state::VolumeState;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::SetId;
use std::collections::BTreeSet;

/// Starts or steers a rebalance. `pause` and `resume` apply to a remove-brick too, which has no such subcommands.
pub(super) fn rebalance(manager: &Manager, id: CommandId, name: &str, action: RebalanceAction) -> anyhow::Result<()> {
    propose_checked(manager, id, || {
        let volume = manager.volume(name)?;
        let map = &volume.map;
        let action = match action {
            RebalanceAction::Start => return checked_start(manager, &volume, BTreeSet::new()),
            RebalanceAction::Pause => ResizeAction::Pause,
            RebalanceAction::Resume => ResizeAction::Resume,
            RebalanceAction::Stop if map.run().is_some_and(|run| run.is_removal()) => bail!(
                "bricks are being removed from volume '{name}': stop that with 'brickctl volume remove-brick {name} \
                 BRICK... stop'"
            ),
            RebalanceAction::Stop => ResizeAction::Stop,
        };
        Ok(command_for(map, action))
    })
}

/// Starts, stops or ends the removal of whole replica sets.
pub(super) fn remove_brick(
    manager: &Manager,
    id: CommandId,
    (name, bricks): (&str, &[String]),
    replica: Option<u16>,
    action: RemoveAction,
) -> anyhow::Result<()> {
    propose_checked(manager, id, || {
        let volume = manager.volume(name)?;
        check_replica(&volume, replica)?;
        let (map, leaving) = (&volume.map, sets_of(&volume.map, bricks)?);
        match action {
            RemoveAction::Start => checked_start(manager, &volume, leaving),
            RemoveAction::Stop => check_run_removes(map, &leaving).map(|()| command_for(map, ResizeAction::Stop)),
            RemoveAction::Commit => checked_commit(manager, &volume, leaving),
            RemoveAction::Force => checked_force(manager, &volume, leaving),
        }
    })
}

/// The status of the current or last run. If `bricks` are given, that run must be their removal.
pub(super) fn resize_status(manager: &Manager, name: &str, bricks: &[String]) -> anyhow::Result<ResizeStatus> {
    let volume = manager.volume(name)?;
    if !bricks.is_empty() {
        check_run_removes(&volume.map, &sets_of(&volume.map, bricks)?)?;
    }
    Ok(ResizeStatus::from(&*volume))
}

fn checked_start(manager: &Manager, volume: &VolumeState, leaving: BTreeSet<SetId>) -> anyhow::Result<Command> {
    let moves_root = leaving.contains(&volume.map.root_home);
    let command = try_start(manager, volume, leaving)?;
    checks::check_sets_ready(manager, volume)?;
    crate::manager::replace::check_code_is_known(manager, volume)?;
    if moves_root {
        require_agreed_root(manager, volume)?;
    }
    Ok(command)
}

/// The drain has seen only what the primaries hold.
fn checked_commit(manager: &Manager, volume: &VolumeState, leaving: BTreeSet<SetId>) -> anyhow::Result<Command> {
    let sets = leaving.iter().copied().collect();
    let command = command_for(&volume.map, ResizeAction::Commit { leaving });
    apply(&*manager.state()?, &command)?;
    check_images_healed(volume)?;
    require_agreement(manager, volume, sets, Change::Retire)?;
    Ok(command)
}

/// A brick gets no more images once it is removed.
fn check_images_healed(volume: &VolumeState) -> anyhow::Result<()> {
    for set in volume.map.live_sets().filter(|set| volume.map.is_leaving(set.id)) {
        let mut working = set.members.iter().filter(|member| healing::is_working(set, member.brick));
        if let Some(member) = working.find(|member| !healing::missing(volume, set.id, member).is_empty()) {
            bail!(
                "brick {}:{} is still copying images of snapshots: wait for that (see 'brickctl volume jobs {}'), or use \
                 'force' to keep them with fewer copies",
                member.node_name,
                member.path,
                volume.map.name
            );
        }
    }
    Ok(())
}

/// The command that starts a run, if the cluster state allows it.
fn try_start(manager: &Manager, volume: &VolumeState, leaving: BTreeSet<SetId>) -> anyhow::Result<Command> {
    let command = command_for(&volume.map, ResizeAction::Start { leaving, weights: weights_of(&volume.map) });
    apply(&*manager.state()?, &command)?;
    check_started(volume)?;
    Ok(command)
}

fn checked_force(manager: &Manager, volume: &VolumeState, leaving: BTreeSet<SetId>) -> anyhow::Result<Command> {
    let action = ResizeAction::Force { leaving: leaving.clone(), weights: weights_of(&volume.map) };
    let command = command_for(&volume.map, action);
    apply(&*manager.state()?, &command)?;
    check_started(volume)?;
    checks::check_beyond_saving(manager, volume, &leaving)?;
    Ok(command)
}

fn command_for(map: &VolumeMap, action: ResizeAction) -> Command {
    Command::Resize(Resize { volume: map.id, action, now_ms: now_ms() })
}

fn check_started(volume: &VolumeState) -> anyhow::Result<()> {
    let name = &volume.map.name;
    if !volume.started {
        bail!("volume '{name}' is stopped: run 'brickctl volume start {name}' first");
    }
    Ok(())
}

fn check_replica(volume: &VolumeState, replica: Option<u16>) -> anyhow::Result<()> {
    let (name, count) = (&volume.map.name, volume.replica);
    match replica {
        Some(given) if given != count => {
            bail!("volume '{name}' has replica count {count}, not {given}: give --replica {count}, or leave it out")
        }
        _ => Ok(()),
    }
}

/// Refuses unless the current or last run is the removal of exactly these sets.
fn check_run_removes(map: &VolumeMap, sets: &BTreeSet<SetId>) -> anyhow::Result<()> {
    let name = &map.name;
    let leaving: Vec<String> =
        map.live_sets().filter(|set| map.is_leaving(set.id)).flat_map(SetMap::brick_names).collect();
    match map.run() {
        Some(run) if run.leaving == *sets => Ok(()),
        _ if leaving.is_empty() => bail!("these bricks are not being removed from volume '{name}': use 'start' first"),
        _ => bail!("the remove-brick of volume '{name}' was started for {}: give those bricks", leaving.join(" ")),
    }
}

/// The replica sets that these bricks form. Every member of a set must be given, once.
fn sets_of(map: &VolumeMap, bricks: &[String]) -> anyhow::Result<BTreeSet<SetId>> {
    let name = &map.name;
    let (mut given, mut sets) = (BTreeSet::new(), BTreeSet::new());
    for text in bricks {
        let brick = parse_brick(text)?.to_string();
        let set = map.live_sets().find(|set| set.brick_names().contains(&brick));
        let set =
            set.ok_or_else(|| anyhow!("{brick} is not a brick of volume '{name}': see 'brickctl volume info {name}'"))?;
        sets.insert(set.id);
        if !given.insert(brick.clone()) {
            bail!("brick {brick} is given twice");
        }
    }
    if sets.is_empty() {
        bail!("give the bricks to remove from volume '{name}'");
    }
    for set in map.live_sets().filter(|set| sets.contains(&set.id)) {
        let missing: Vec<String> = set.brick_names().into_iter().filter(|brick| !given.contains(brick)).collect();
        if !missing.is_empty() {
            let missing = missing.join(" ");
            bail!("remove-brick takes whole replica sets: also give {missing} of set {} of volume '{name}'", set.id);
        }
    }
    Ok(sets)
}
