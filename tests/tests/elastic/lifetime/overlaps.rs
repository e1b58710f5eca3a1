//! Events in which a second fault comes before the first has healed. Each leaves one good copy of all synced data.

use super::PATIENCE;
use super::coding::damage_fragment;
use super::events::{MORTAL_NODES, choose_disk, detail, kill_disk, outage, power_loss, replace_brick, reset_brick};
use super::programs::Load;
use super::rot::{Block, has_archive};
use super::volume::{Disk, KINDS, Volume};
use anyhow::ensure;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::scrub::is_covered;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::rc::Rc;

const ALL_NODES: [usize; 3] = [1, 2, 3];

/// Shows whether the second fault overlaps the first. That depends on timing, so it is not required.
fn show_problems(volume: &Volume) -> anyhow::Result<()> {
    let status = volume.json("volume status", &[])?;
    let causes = status["problems"].as_array().into_iter().flatten().filter_map(|it| it["cause"].as_str());
    detail(&format!("problems at the second fault: {:?}", Vec::from_iter(causes)));
    Ok(())
}

/// Slows the heals during `faults`. The volume is so small that they would otherwise end before the second fault.
pub fn with_slow_heals(
    volume: &mut Volume,
    faults: impl FnOnce(&mut Volume) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    volume.run("volume set", &["job-budget", "20%"])?;
    faults(volume)?;
    volume.site.nodes.leader()?;
    volume.run("volume set", &["job-budget", "100%"]).map(drop)
}

/// A node loses power again while it catches up.
pub fn power_loss_twice(volume: &mut Volume, load: &Load<'_>, node: usize, rng: &mut StdRng) -> anyhow::Result<()> {
    with_slow_heals(volume, |volume| {
        power_loss(volume, load, node)?;
        load.must_advance(rng.random_range(0..3))?;
        show_problems(volume)?;
        power_loss(volume, load, node)
    })
}

/// Damages a block, which nobody reads.
fn hide_rot(volume: &Volume, rng: &mut StdRng) -> anyhow::Result<(Rc<Disk>, Block)> {
    volume.settle()?;
    // The file may have just arrived on its brick. Only checksums that are on the disk outlast a power loss.
    volume.run("volume sync", &[])?;
    let disk = choose_disk(volume, rng, has_archive)?;
    let block = Block::choose(&disk, rng)?;
    block.damage(&disk)?;
    if volume.shape.is_coded() {
        damage_fragment(&disk, rng)?;
    }
    Ok((disk, block))
}

/// The file is written, and either the damaged replica or the good one loses power.
pub fn rot_and_power_loss(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (damaged, block) = hide_rot(volume, rng)?;
    block.rewrite_neighbour(load.root(), rng)?;
    let mut nodes = vec![damaged.node, volume.partner_of(&damaged)?.node];
    nodes.retain(|node| MORTAL_NODES.contains(node));
    power_loss(volume, load, nodes[rng.random_range(0..nodes.len())])
}

/// Each replica loses a different block, so the source of the heal is damaged whichever it is.
pub fn rot_and_outage(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (damaged, block) = hide_rot(volume, rng)?;
    block.following().damage(&*volume.partner_of(&damaged)?)?;
    block.rewrite_neighbour(load.root(), rng)?;
    outage(volume, load, &ALL_NODES)
}

/// Replaces a disk with an empty one, which it returns.
fn begin_refill(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<Rc<Disk>> {
    let dead = choose_disk(volume, rng, |disk| MORTAL_NODES.contains(&disk.node) && has_archive(disk))?;
    kill_disk(volume, load, &dead)?;
    let new = reset_brick(volume, &dead, KINDS[rng.random_range(0..2)])?;
    volume.wait("the new brick is open", "volume status", &[], |it| !it.to_string().contains("not-served"))?;
    load.must_advance(rng.random_range(0..4))?;
    Ok(new)
}

/// The new brick loses power.
pub fn refill_and_power_loss(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    with_slow_heals(volume, |volume| {
        let new = begin_refill(volume, load, rng)?;
        show_problems(volume)?;
        power_loss(volume, load, new.node)
    })
}

/// The source loses power too. It has the only copy of the unsynced changes, so the programs could not continue.
pub fn refill_and_outage(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    with_slow_heals(volume, |volume| {
        begin_refill(volume, load, rng)?;
        show_problems(volume)?;
        outage(volume, load, &ALL_NODES)
    })
}

/// A block rots as soon as it has reached the new brick. On the source, that would destroy its only copy.
pub fn refill_and_rot(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    with_slow_heals(volume, |volume| {
        let new = begin_refill(volume, load, rng)?;
        let block = Block::choose(&*volume.partner_of(&new)?, rng)?;
        eventually_ok("the block has reached the new brick", PATIENCE, || block.places_on(&new))?;
        volume.wait("all data has checksums", "volume scrub", &["status"], is_covered)?;
        show_problems(volume)?;
        block.damage(&new)
    })
}

/// A block rots on a working brick that is being replaced, and that may be the source of the refill.
pub fn replace_and_rot(volume: &mut Volume, rng: &mut StdRng) -> anyhow::Result<()> {
    let old = choose_disk(volume, rng, has_archive)?;
    let block = Block::choose(&old, rng)?;
    with_slow_heals(volume, |volume| {
        replace_brick(volume, &old, KINDS[rng.random_range(0..2)], &["--no-wait"])?;
        block.damage(&old)?;
        show_problems(volume)
    })?;
    eventually_ok("the old brick has left its set", PATIENCE, || {
        ensure!(volume.sets()?.values().flatten().all(|disk| !Rc::ptr_eq(disk, &old)));
        Ok(())
    })
}
