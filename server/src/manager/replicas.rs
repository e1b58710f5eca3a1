//! `add-brick --replica` and `remove-brick --replica`: checks the bricks, then proposes the new replica count.
//!
//! New bricks are created like those of any add-brick, and the ordinary catch-up fills them. Before bricks are removed, the
//! nodes examine the ones that stay, because the map may not know yet that one of them is dead or out of date.

use crate::manager::brick_orders::MakeAdded;
use crate::manager::brick_path::parse_brick;
use crate::manager::create::{Site, place_bricks};
use crate::manager::heal::precheck::{Change, require_agreement};
use crate::manager::node::now_ms;
use crate::manager::reset_set::with_names;
use crate::manager::resize::add;
use crate::manager::{BrickOrder, CommandId, Manager, context, replace, volume_sync};
use anyhow::{Context as _, anyhow, bail, ensure};
use brickfs_cluster::command::replicas::{AddReplicas, RemoveReplicas, check_addition};
use brickfs_cluster::command::{Command, NewBrick, apply};
use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_common::membership::replica_count::good_members;
use brickfs_common::volume_spec::lease_ms;
use brickfs_lifecycle::conversion::{ROOM_BYTES, check_complete};
use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

/// The arguments of both commands.
pub struct ReplicaOrder<'a> {
    /// The volume.
    pub name: &'a str,
    /// The new replica count.
    pub replica: u16,
    /// The bricks as typed.
    pub bricks: &'a [String],
}

fn shown(member: &MemberMap) -> String {
    format!("{}:{}", member.node_name, member.path)
}

fn try_out(state: &ClusterState, command: &Command) -> anyhow::Result<()> {
    apply(state, command).map(drop).map_err(|refusal| anyhow!(with_names(state, refusal.to_string())))
}

fn all_sets(volume: &VolumeState) -> Vec<SetId> {
    volume.map.live_sets().map(|set| set.id).collect()
}

fn find_bricks(volume: &VolumeState, typed: &[String]) -> anyhow::Result<BTreeSet<BrickId>> {
    let (name, mut found) = (&volume.map.name, BTreeSet::new());
    for text in typed {
        let brick = parse_brick(text)?.to_string();
        let Some(member) = volume.members().find(|member| shown(member) == brick) else {
            bail!("{brick} is not a brick of volume '{name}': see 'brickctl volume info {name}'");
        };
        ensure!(found.insert(member.brick), "brick {brick} is given twice");
    }
    Ok(found)
}

/// Raises the replica count. A retry under the same id succeeds if the first attempt did.
pub(super) fn add_replicas(
    manager: &Manager,
    id: CommandId,
    order: &ReplicaOrder<'_>,
    force: bool,
) -> anyhow::Result<()> {
    let _creating = manager.creating.lock().unwrap_or_else(PoisonError::into_inner);
    replace::settle_record(manager, &id)?;
    match check_new_replicas(manager, id, order, force) {
        Ok((make, nodes)) => add::make_and_commit(manager, make, &nodes),
        Err(_) if context::was_applied(manager, id).unwrap_or(false) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

fn check_new_replicas(
    manager: &Manager,
    id: CommandId,
    order: &ReplicaOrder<'_>,
    force: bool,
) -> anyhow::Result<(MakeAdded, BTreeSet<NodeId>)> {
    let (state, volume) = (manager.state()?, manager.volume(order.name)?);
    let each = check_addition(&state, &volume, order.replica, order.bricks.len())?;
    replace::check_code_is_known(manager, &volume)?;
    let placed = place_bricks(&state, u16::try_from(each)?, order.bricks)?;
    manager.check_reachable(&placed)?;
    let sites = manager.check_sites(&state, order.name, force, &placed)?;
    // Copies of a wrong primary would outvote the correct replica from then on.
    require_agreement(manager, &volume, all_sets(&volume), Change::Copy(None))?;
    if volume.started && volume.replica == 1 {
        prepare_conversion(manager, &volume)?;
    }
    let new = |site: &Site| NewBrick {
        brick: BrickId(rand::random()),
        node: site.node,
        path: site.path.clone(),
        weight: site.total_bytes,
    };
    let (volume, bricks) = (volume.map.id, sites.iter().map(new).collect());
    let command = Command::AddReplicas(AddReplicas { volume, replica: order.replica, bricks, now_ms: now_ms() });
    try_out(&state, &command)?;
    let nodes = sites.iter().map(|site| site.node).collect();
    Ok((MakeAdded { id, volume, command, force, made_ms: now_ms(), applied: state.applied }, nodes))
}

/// Programs wait while the lone bricks of a started volume are flushed and converted, so that must be quick and succeed.
fn prepare_conversion(manager: &Manager, volume: &VolumeState) -> anyhow::Result<()> {
    let (name, (served, _)) = (&volume.map.name, manager.statuses(volume)?);
    for member in volume.members() {
        let Some(status) = served.iter().find(|it| it.brick == member.brick && it.online && it.error.is_none()) else {
            bail!("brick {} is down: see 'brickctl volume status {name}' and try again", shown(member));
        };
        ensure!(
            status.free_bytes >= ROOM_BYTES,
            "brick {} needs {} MiB free to get a replica: free some space and try again",
            shown(member),
            ROOM_BYTES >> 20
        );
    }
    volume_sync::run(manager, name)
}

/// Lowers the replica count. The removed bricks keep their files.
pub(super) fn remove_replicas(manager: &Manager, id: CommandId, order: &ReplicaOrder<'_>) -> anyhow::Result<()> {
    context::propose_checked(manager, id, || {
        check_removal(manager, order)?;
        let volume = manager.volume(order.name)?;
        replace::check_code_is_known(manager, &volume)?;
        require_agreement(manager, &volume, all_sets(&volume), Change::Drop(find_bricks(&volume, order.bricks)?))?;
        // A brick may have failed during the comparison.
        check_removal(manager, order)
    })
}

fn check_removal(manager: &Manager, order: &ReplicaOrder<'_>) -> anyhow::Result<Command> {
    let (state, volume) = (manager.state()?, manager.volume(order.name)?);
    let bricks = find_bricks(&volume, order.bricks)?;
    let good = volume.map.live_sets().flat_map(good_members);
    let staying: Vec<&MemberMap> = good.filter(|member| !bricks.contains(&member.brick)).collect();
    let epochs = volume.map.sets.iter().map(|set| set.epoch).collect();
    let (replica, now_ms) = (order.replica, now_ms());
    let command = Command::RemoveReplicas(RemoveReplicas { volume: volume.map.id, replica, bricks, epochs, now_ms });
    try_out(&state, &command)?;
    match volume.started {
        true => check_served(manager, &volume, &staying)?,
        false => check_stopped(manager, &volume, &staying, state.applied)?,
    }
    Ok(command)
}

fn check_served(manager: &Manager, volume: &VolumeState, staying: &[&MemberMap]) -> anyhow::Result<()> {
    let (served, _) = manager.statuses(volume)?;
    let is_well = |member: &MemberMap| {
        served.iter().any(|it| it.brick == member.brick && it.online && it.error.is_none() && !it.is_mending)
    };
    match staying.iter().find(|member| !is_well(member)) {
        Some(member) => bail!(
            "brick {} would stay, but is down or recovering: see 'brickctl volume status {}' and try again",
            shown(member),
            volume.map.name
        ),
        None => Ok(()),
    }
}

fn check_stopped(manager: &Manager, volume: &VolumeState, staying: &[&MemberMap], applied: u64) -> anyhow::Result<()> {
    let away = manager.unreachable_among(staying.iter().map(|member| member.node))?;
    if let Some(member) = staying.iter().find(|member| away.contains(&member.node)) {
        bail!("brick {} would stay, but its node cannot be reached: start brickd on it and try again", shown(member));
    }
    let nodes: BTreeSet<NodeId> = staying.iter().map(|member| member.node).collect();
    let order = |node: NodeId| {
        let bricks = staying.iter().filter(|member| member.node == node).map(|member| member.brick).collect();
        (node, BrickOrder::CheckComplete { volume: volume.map.id, bricks, applied })
    };
    manager.give::<()>(nodes.into_iter().map(order).collect())?.into_iter().collect::<anyhow::Result<()>>()?;
    // A primary behind a network partition may still serve reads under its last lease, and a lone brick does not wait
    // for that. The bricks that stay are closed now, so they renew it no more.
    let (served, silent) = manager.statuses(volume)?;
    if !served.is_empty() || !silent.is_empty() {
        std::thread::sleep(Duration::from_millis(lease_ms(&volume.map.options) * 11 / 10));
    }
    Ok(())
}

/// Examines bricks of this node while their volume is stopped.
pub(super) fn check_complete_here(
    manager: &Manager,
    state: &ClusterState,
    volume: VolumeId,
    bricks: &[BrickId],
) -> anyhow::Result<()> {
    let known = state.volume_by_id(volume).context("the volume has been deleted")?;
    let map = &known.map;
    manager.bricks.follow(state);
    let (name, host) = (&map.name, manager.bricks.host());
    for brick in bricks {
        let found = map.sets.iter().find_map(|set| Some((set, set.member(*brick)?)));
        let (set, member) = found.with_context(|| format!("the bricks of volume '{name}' have changed: try again"))?;
        let checked = manager.bricks.while_stopped(volume, || check_complete(known, set, member, host.notes_dir()));
        checked.with_context(|| format!("volume '{name}' is not stopped on node '{}'", member.node_name))?.map_err(
            |error| {
                anyhow!(
                    "brick {} would stay, but may not have everything ({error:#}): start the volume and wait until \
                     'brickctl volume status {name}' shows it in sync",
                    shown(member)
                )
            },
        )?;
    }
    Ok(())
}
