//! Creates erasure-coded volumes, and checks the bricks of a volume that is about to become one.

use crate::manager::brick_path::parse_brick;
use crate::manager::coded_bricks::{arranged, refuse_small_xattrs};
use crate::manager::create::Order;
use crate::manager::health::{Purpose, assess};
use crate::manager::{CommandId, Manager};
use anyhow::{anyhow, bail};
use brickfs_cluster::command::coding::check_count;
use brickfs_cluster::command::{Command, CreateVolume};
use brickfs_cluster::spares::brick_name;
use brickfs_common::coding::Geometry;

/// Carries out `volume create --disperse`.
pub(super) fn create(
    manager: &Manager,
    id: &CommandId,
    (name, bricks): (&str, &[String]),
    (disperse, redundancy): (u16, Option<u16>),
    force: bool,
) -> anyhow::Result<()> {
    // A mistyped keyword would otherwise be counted as a brick.
    bricks.iter().try_for_each(|text| parse_brick(text).map(drop))?;
    let geometry = Geometry::of_group(disperse, redundancy).map_err(|why| anyhow!(why))?;
    check_count(name, geometry, bricks.len())?;
    let bricks = arranged(geometry, bricks);
    for group in bricks.chunks(geometry.width().into()) {
        let nodes: Vec<String> = group.iter().map(|text| Ok(parse_brick(text)?.node)).collect::<anyhow::Result<_>>()?;
        let count = |node: &String| nodes.iter().filter(|other| *other == node).count();
        // `arranged` cannot have found an order then.
        let most = usize::from(geometry.sets_per_group()).min(geometry.parity().into());
        if let Some(node) = nodes.iter().find(|node| count(node) > most) {
            let count = count(node);
            bail!(
                "node '{node}' has {count} bricks of one group, but with coding {geometry} a node may have {most}: use more nodes"
            );
        }
    }
    let order = Order { name, replica: geometry.replicas(), stripe: 1, force, bricks: &bricks, code: Some(geometry) };
    manager.create(id, &order, |create: CreateVolume| Command::CreateDispersed { create, geometry })
}

/// Refuses to turn coding on if a brick says that it cannot store fragments. The status reports one that is absent now.
pub(super) fn check_bricks(manager: &Manager, name: &str) -> anyhow::Result<()> {
    let observed = assess(manager, Purpose::Volume(name))?.observed;
    refuse_small_xattrs(observed.volumes.iter().flat_map(|volume| {
        volume
            .state
            .members()
            .filter_map(|it| Some((brick_name(it), volume.bricks.get(&it.brick)?.coding.has_small_xattrs)))
    }))
}
