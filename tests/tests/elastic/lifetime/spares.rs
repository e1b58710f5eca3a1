//! The events in which a disk drops out and is replaced by a spare, and those in which it returns meanwhile or afterwards.

use super::PATIENCE;
use super::events::{choose_disk, detail, kill_disk};
use super::overlaps::with_slow_heals;
use super::programs::Load;
use super::rot::{Block, has_archive};
use super::volume::{Disk, KINDS, Volume};
use crate::pool::make_files;
use anyhow::{Context as _, ensure};
use brickfs_tests::eventually::eventually_ok;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use serde_json::Value;
use std::rc::Rc;

/// A new disk on a node that has no other replica of the old one's set.
fn new_disk(volume: &mut Volume, old: &Rc<Disk>, rng: &mut StdRng) -> anyhow::Result<Rc<Disk>> {
    let kind = KINDS[rng.random_range(0..2)];
    let node = volume.nodes_for(old)?.into_iter().choose(rng).context("no node")?;
    let brick = volume.new_disk(node, kind, None)?;
    detail(&format!("new disk {brick} on {kind:?}"));
    volume.disk_of(brick.split_once(':').context("no path")?.1)
}

fn spare(volume: &Volume, action: &str, disk: &Disk) -> anyhow::Result<()> {
    volume.site.nodes.brickctl(1, &["spare", action, &disk.brick()])?.ok().map(drop)
}

fn wait_for_words(volume: &Volume, load: &Load<'_>, words: &str) -> anyhow::Result<()> {
    eventually_ok(words, PATIENCE, || {
        load.must_advance(1)?;
        let status = volume.run("volume status", &[])?;
        ensure!(status.contains(words), "{status}");
        Ok(())
    })
}

fn is_being_replaced(status: &Value) -> bool {
    status["sets"].as_array().into_iter().flatten().any(|set| !set["replacing"].is_null())
}

fn wait_until_settled(volume: &Volume) -> anyhow::Result<()> {
    volume
        .wait("the replacement has ended", "volume status", &[], |it| it["healthy"] == true && !is_being_replaced(it))
        .map(drop)
}

/// Takes a dead disk out once `brickd` has released it, and mounts it again after `work`.
fn while_absent<T>(disk: &Disk, work: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    // The inner result keeps a failure of the work from being retried.
    eventually_ok("brickd has released the disk", PATIENCE, || disk.fs.while_unmounted(|_| Ok(work())))?
}

pub fn replace_dead_disk(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let dead = choose_disk(volume, rng, |_| true)?;
    let new = new_disk(volume, &dead, rng)?;
    spare(volume, "add", &new)?;
    kill_disk(volume, load, &dead)?;
    volume.run("volume set", &["spare-after", "2s"])?;
    wait_for_words(volume, load, &format!("this spare has replaced {}", dead.brick()))?;
    volume.run("volume reset", &["spare-after"])?;
    spare(volume, "remove", &new)
}

/// The old disk returns while a spare, or an operator's new brick, is being filled.
pub fn return_in_refill(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let old = choose_disk(volume, rng, |_| true)?;
    let (new, is_spare, is_stopped) = (new_disk(volume, &old, rng)?, rng.random::<bool>(), rng.random_ratio(1, 3));
    detail(&format!("by a spare: {is_spare}; the operator keeps the old brick: {is_stopped}"));
    // Without these files, the refill would end before it had to keep to its budget.
    volume.on_extra_mount(|root| make_files(root, "bulk", 3_000, 1_000))?;
    kill_disk(volume, load, &old)?;
    with_slow_heals(volume, |volume| {
        volume.run("volume set", &["job-budget", "1%"])?;
        let frozen = while_absent(&old, || {
            if is_spare {
                spare(volume, "add", &new)?;
                volume.run("volume set", &["spare-after", "2s"])?;
                volume.wait("the refill has begun", "volume status", &[], is_being_replaced)?;
                volume.run("volume reset", &["spare-after"])?;
            } else {
                volume.run("volume replace-brick", &[&old.brick(), &new.brick(), "--no-wait"])?;
            }
            // This keeps the refill from ending before the old brick is back.
            new.fs.freeze()
        })?;
        eventually_ok("the old brick is served during the refill", PATIENCE, || {
            let status = volume.json("volume status", &[])?;
            let is_old = |brick: &&Value| brick["path"].as_str().is_some_and(|path| old.path().as_os_str() == path);
            let brick = status["bricks"].as_array().into_iter().flatten().find(is_old);
            ensure!(is_being_replaced(&status) && brick.is_some_and(|it| it["online"] == true), "{status}");
            Ok(())
        })?;
        if is_stopped {
            volume.run("volume replace-brick", &[&old.brick(), "--stop"])?;
        }
        drop(frozen);
        load.must_advance(5)
    })?;
    if is_spare {
        spare(volume, "remove", &new)?;
    }
    volume.on_extra_mount(|root| Ok(std::fs::remove_dir_all(root.join("bulk"))?))?;
    wait_until_settled(volume)
}

/// A block rots on the only other replica, and the old disk returns after a spare has replaced it.
pub fn return_with_good_copy(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    // A snapshot that is taken while the old brick is away would have the damage for good.
    volume.settle()?;
    let old = choose_disk(volume, rng, has_archive)?;
    let (partner, new) = (volume.partner_of(&old)?, new_disk(volume, &old, rng)?);
    let block = Block::choose(&partner, rng)?;
    kill_disk(volume, load, &old)?;
    block.damage(&partner)?;
    while_absent(&old, || {
        spare(volume, "add", &new)?;
        volume.run("volume set", &["spare-after", "2s"])?;
        wait_for_words(volume, load, &format!("{} has been replaced, but may have good copies", old.brick()))?;
        volume.run("volume reset", &["spare-after"])?;
        spare(volume, "remove", &new)
    })?;
    wait_until_settled(volume)?;
    ensure!(volume.sets()?.values().flatten().any(|disk| Rc::ptr_eq(disk, &new)), "the spare has not returned");
    Ok(())
}
