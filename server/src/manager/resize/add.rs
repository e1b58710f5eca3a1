//! add-brick: creates new bricks the way `volume create` does, and appends them to a volume as whole replica sets.
//!
//! ```text
//! check on all nodes ─▶ create on all nodes, each with a record ─▶ AddSets ─▶ end the records
//! ```
//!
//! New bricks are removed again only when Raft has recorded that the command will never be applied. While the outcome is
//! unknown the records stay, and each node settles its own (`creation::end_create_in_doubt`).

use super::checks::{self, disk_at};
use super::{check_replica, command_for};
use crate::manager::brick_orders::MakeAdded;
use crate::manager::brick_path::{BrickPath, check_brick};
use crate::manager::context::{propose, was_applied};
use crate::manager::create::{Site, check_coded_groups, make_brick, place_bricks, undo};
use crate::manager::node::now_ms;
use crate::manager::records::{PendingBrick, PendingCreate, Records};
use crate::manager::{BrickOrder, CommandId, Manager, coded_bricks, replace};
use anyhow::{Context as _, anyhow, bail};
use brickfs_cluster::command::elastic::check_addition;
use brickfs_cluster::command::{NewBrick, ResizeAction, apply};
use brickfs_cluster::resize_plan::{Disk, weights_of, weights_of_added};
use brickfs_cluster::state::ClusterState;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, VolumeId};
use brickfs_common::volume_spec::reserve_percent;
use brickfs_store::format::BrickIdentity;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::PoisonError;

/// The arguments of `volume add-brick`.
pub struct AddOrder<'a> {
    /// The volume.
    pub name: &'a str,
    /// The replica count that the operator has given.
    pub replica: Option<u16>,
    /// Accept bricks on the root file system.
    pub force: bool,
    /// The bricks as typed.
    pub bricks: &'a [String],
}

/// Adds replica sets to a volume. A retry under the same id succeeds if the first attempt did.
pub(in crate::manager) fn add_brick(manager: &Manager, id: CommandId, order: &AddOrder<'_>) -> anyhow::Result<()> {
    let _creating = manager.creating.lock().unwrap_or_else(PoisonError::into_inner);
    replace::settle_record(manager, &id)?;
    let state = manager.state()?;
    // The first new brick has the command's id.
    if state.bricks().any(|(_, member)| member.brick == BrickId(id)) {
        return Ok(());
    }
    match check_add(manager, &state, id, order) {
        Ok((make, nodes)) => make_and_commit(manager, make, &nodes),
        Err(_) if was_applied(manager, id).unwrap_or(false) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Runs every check and changes nothing. Returns the order that creates the bricks, and the nodes that get it.
fn check_add(
    manager: &Manager,
    state: &ClusterState,
    id: CommandId,
    order: &AddOrder<'_>,
) -> anyhow::Result<(MakeAdded, BTreeSet<NodeId>)> {
    let volume = manager.volume(order.name)?;
    check_replica(&volume, order.replica)?;
    check_addition(&volume, order.bricks.len())?;
    replace::check_code_is_known(manager, &volume)?;
    let arranged = volume.coding.map(|coding| coded_bricks::arranged(coding.geometry, order.bricks));
    let placed = place_bricks(state, volume.replica, arranged.as_deref().unwrap_or(order.bricks))?;
    manager.check_reachable(&placed)?;
    let sites = manager.check_sites(state, order.name, order.force, &placed)?;
    if let Some(coding) = volume.coding {
        check_coded_groups(coding.geometry, &placed, &sites, order.force)?;
    }
    let disks = checks::check_sets_ready(manager, &volume)?;
    let disk = |site: &Site| Disk {
        node: site.node,
        device: site.device,
        total_bytes: site.total_bytes,
        available_bytes: 0,
        free_inodes: None,
    };
    let weights = weights_of_added(&volume.map, &disks, &sites.iter().map(disk).collect::<Vec<Disk>>());
    let ids = std::iter::once(id).chain(std::iter::repeat_with(rand::random)).map(BrickId);
    let new = |((site, weight), brick): ((&Site, u64), BrickId)| NewBrick {
        brick,
        node: site.node,
        path: site.path.clone(),
        weight,
    };
    let bricks = sites.iter().zip(weights).zip(ids).map(new).collect();
    let command = command_for(&volume.map, ResizeAction::AddSets { bricks, weights: weights_of(&volume.map) });
    apply(state, &command)?;
    let (volume, force, applied) = (volume.map.id, order.force, state.applied);
    let nodes = sites.iter().map(|site| site.node).collect();
    Ok((MakeAdded { id, volume, command, force, made_ms: now_ms(), applied }, nodes))
}

/// Creates the new bricks on `nodes` and proposes the command that adds them.
pub(in crate::manager) fn make_and_commit(
    manager: &Manager,
    make: MakeAdded,
    nodes: &BTreeSet<NodeId>,
) -> anyhow::Result<()> {
    let id = make.id;
    let orders = nodes.iter().map(|node| (*node, BrickOrder::MakeAdded(Box::new(make.clone())))).collect();
    let made: anyhow::Result<()> = manager.give::<()>(orders)?.into_iter().collect();
    let outcome = match made {
        Ok(()) => propose(manager, id, make.command)?.map_or(Ok(()), |refusal| Err(anyhow!(refusal))),
        Err(error) => match was_applied(manager, id) {
            Ok(true) => Ok(()),
            Ok(false) => Err(error),
            Err(_) => return Err(error),
        },
    };
    manager.end_create(VolumeId(id), nodes, outcome.is_ok());
    manager.bricks.follow(&*manager.state()?);
    outcome
}

/// Creates this node's part of the bricks that a command adds. After an error nothing is left of them.
pub fn make_added(records: &Records, state: &ClusterState, node: NodeId, make: &MakeAdded) -> anyhow::Result<()> {
    let _making = records.lock_making();
    let next = apply(state, &make.command)?;
    let map = &next.volume_by_id(make.volume).context("the volume has been deleted")?.map;
    let known: BTreeSet<BrickId> = state.bricks().map(|(_, member)| member.brick).collect();
    let all = map.sets.iter().flat_map(|set| set.bricks().map(move |member| (set, member)));
    let own: Vec<(&SetMap, &MemberMap)> = all.filter(|(_, it)| it.node == node && !known.contains(&it.brick)).collect();
    let checked = own.iter().map(|(_, member)| check_new_brick(state, map, member, make.force));
    let added: Vec<BrickId> = own.iter().map(|(_, member)| member.brick).collect();
    let pending = PendingCreate {
        volume: VolumeId(make.id),
        command: Some(make.id),
        brick: Some(*added.first().context("the command adds no brick on this node")?),
        added,
        bricks: checked.collect::<anyhow::Result<_>>()?,
    };
    records.put_pending(&pending)?;
    let made = own.iter().zip(&pending.bricks).try_for_each(|((set, member), brick)| {
        make_brick(&BrickIdentity::of(map, set, member), member, brick.old_mode.is_some(), make.made_ms)
    });
    if made.is_err() {
        undo(&pending);
        records.drop_pending(&pending.volume)?;
    }
    made
}

/// Checks a directory again under the lock, since another command may have taken it, and refuses a full file system.
fn check_new_brick(
    state: &ClusterState,
    map: &VolumeMap,
    member: &MemberMap,
    force: bool,
) -> anyhow::Result<PendingBrick> {
    let checked = check_brick(BrickPath { node: member.node_name.clone(), path: member.path.clone() }, state, force)?;
    let path = Path::new(&member.path);
    let existing = if checked.existing.is_some() { path } else { path.parent().unwrap_or(path) };
    if disk_at(member.node, existing)?.room(reserve_percent(&map.options)) == 0 {
        bail!("brick {}: its file system is full: free some space or use another disk", checked.brick);
    }
    Ok(PendingBrick { path: path.to_owned(), old_mode: checked.existing.map(|(mode, _)| mode) })
}
