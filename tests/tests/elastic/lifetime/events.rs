//! What happens to the volume, and what the operator does about it. Node 1 never restarts, so that a leak shows there.

use super::PATIENCE;
use super::checks::{FIRST_SNAPSHOT, Snapshots, drop_cached_archive, images_exist};
use super::programs::{ARCHIVE, Load, Programs};
use super::volume::{Disk, KINDS, Volume};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::say;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::run::shell;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::rc::Rc;

const MORTAL_NODES: [usize; 2] = [2, 3];
/// The events that end the mounts come once in so many rounds, so that a leak shows in those too.
const REMOUNT_ROUNDS: u64 = 6;
const BLOCK_BYTES: usize = 4_096;
const XFS_BALLAST_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    Restart,
    /// One node loses power.
    PowerLoss,
    /// Two nodes and both clients do.
    Outage,
    DeadDisk,
    FullDisk,
    Rot,
    Grow,
    Shrink,
    Restore,
}

const EVENTS: [(&str, Event); 9] = [
    ("restart", Event::Restart),
    ("power-loss", Event::PowerLoss),
    ("outage", Event::Outage),
    ("dead-disk", Event::DeadDisk),
    ("full-disk", Event::FullDisk),
    ("rot", Event::Rot),
    ("grow", Event::Grow),
    ("shrink", Event::Shrink),
    ("restore", Event::Restore),
];

impl Event {
    pub fn named(name: &str) -> anyhow::Result<Event> {
        let event = EVENTS.iter().find(|it| it.0 == name).map(|it| it.1);
        event.with_context(|| format!("'{name}' is no event: choose from {}", EVENTS.map(|it| it.0).join(",")))
    }

    /// The events of a round, in random order.
    pub fn round(number: u64, rng: &mut StdRng) -> Vec<Event> {
        let mut events = EVENTS.map(|it| it.1).to_vec();
        events
            .retain(|event| number.is_multiple_of(REMOUNT_ROUNDS) || !matches!(event, Event::Restore | Event::Outage));
        events.shuffle(rng);
        events
    }

    /// The part of the event during which the programs run.
    pub fn happen(self, volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
        let node = MORTAL_NODES[rng.random_range(0..2)];
        match self {
            Event::Restart => {
                let (nodes, is_crash) = (&mut volume.site.nodes, rng.random::<bool>());
                detail(&format!("node {node} is {}", if is_crash { "killed" } else { "stopped" }));
                if is_crash {
                    nodes.kill(node)?
                } else {
                    nodes.stop(node)?
                }
                load.must_advance(5)?;
                nodes.start(node)?;
            }
            Event::PowerLoss => {
                volume.site.nodes.pause(node)?;
                cut_power(volume, node)?;
                load.must_advance(5)?;
                volume.site.nodes.start(node)?;
            }
            Event::Outage => {
                MORTAL_NODES.iter().try_for_each(|node| volume.site.nodes.pause(*node))?;
                load.lose_power()?;
                MORTAL_NODES.iter().try_for_each(|node| cut_power(volume, *node))?;
                return MORTAL_NODES.iter().try_for_each(|node| volume.site.nodes.start(*node));
            }
            Event::DeadDisk => replace_dead_disk(volume, load, rng)?,
            Event::FullDisk => fill_disk(volume, load, rng)?,
            Event::Rot => rot(volume, rng)?,
            Event::Grow => grow(volume)?,
            Event::Shrink => shrink(volume, rng)?,
            Event::Restore => {}
        }
        volume.wait_healthy()?;
        images_exist(volume)?;
        load.must_advance(3)
    }
}

fn detail(text: &str) {
    say(&format!("           {text}"));
}

fn choose_disk(volume: &Volume, rng: &mut StdRng, suits: fn(&Disk) -> bool) -> anyhow::Result<Rc<Disk>> {
    let disk = volume.sets()?.into_values().flatten().filter(|disk| suits(disk)).choose(rng).context("no disk")?;
    detail(&format!("{} on {:?}", disk.brick(), disk.fs.kind()));
    Ok(disk)
}

fn cut_power(volume: &mut Volume, node: usize) -> anyhow::Result<()> {
    detail(&format!("node {node} loses power"));
    volume.file_systems(node).try_for_each(LoopFs::lose_power)?;
    volume.site.nodes.kill(node)?;
    volume.file_systems(node).try_for_each(LoopFs::mount_again)
}

fn replace_dead_disk(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (dead, kind) = (choose_disk(volume, rng, |_| true)?, KINDS[rng.random_range(0..2)]);
    dead.fs.lose_power()?;
    volume.wait_unhealthy()?;
    load.must_advance(5)?;
    if MORTAL_NODES.contains(&dead.node) && rng.random::<bool>() {
        detail(&format!("reset-brick onto {kind:?}"));
        volume.site.nodes.stop(dead.node)?;
        volume.remove_disk(&dead)?;
        let new = volume.new_disk(dead.node, kind, Some(&dead))?;
        volume.site.nodes.start(dead.node)?;
        volume.wait("the status shows the empty disk", "volume status", &[], |it| {
            it.to_string().contains("has no .brickfs")
        })?;
        volume.run("volume reset-brick", &[&new]).map(drop)
    } else {
        detail(&format!("replace-brick onto {kind:?}"));
        // The third node, because a set has at most one brick on each.
        let set = volume.sets()?.into_values().find(|set| set.iter().any(|disk| Rc::ptr_eq(disk, &dead)));
        let node = (1..=3).find(|node| set.iter().flatten().all(|disk| disk.node != *node)).context("no node")?;
        let new = volume.new_disk(node, kind, None)?;
        volume.run("volume replace-brick", &[&dead.brick(), &new]).map(drop)
    }
}

/// Takes every block, except those of a ballast that an XFS brick has released: it has no second one.
fn fill_up_to_ballast(disk: &Disk) -> anyhow::Result<PathBuf> {
    let filler = disk.fs.fill()?;
    if matches!(disk.fs.kind(), Kind::Xfs) && fs::metadata(disk.path().join(".brickfs/ballast"))?.len() == 0 {
        let file = File::options().write(true).open(&filler)?;
        let size = file.metadata()?.len() - XFS_BALLAST_BYTES;
        file.set_len(size - size % BLOCK_BYTES as u64)?;
    }
    Ok(filler)
}

/// Another program takes every block. Deleting, truncating and reading a snapshot still have to work.
fn fill_disk(volume: &Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let disk = choose_disk(volume, rng, |_| true)?;
    load.expect_full_disk()?;
    // Snapshots that expire give space back.
    let filler = eventually_ok("the status reports a full brick", PATIENCE, || {
        let filler = load.while_paused(|| fill_up_to_ballast(&disk))?;
        let status = volume.run("volume status", &[])?;
        ensure!(status.contains("not healthy") && status.contains(": full, "), "{status}");
        Ok(filler)
    })?;
    load.must_advance(20)?;
    let frozen = volume.mount_snapshot(FIRST_SNAPSHOT)?;
    // A starting SQLite would inherit the descriptors of this process for a moment, and so prevent the unmounting.
    shell(r#"find "$1" -type f -exec cat {} + >/dev/null"#, &[&frozen.path()])?.ok()?;
    frozen.unmount()?;
    fs::remove_file(filler)?;
    disk.fs.sync()
}

/// Damages a block of the archive on the device, and so in the images that share it. One scrub has to repair them all.
fn rot(volume: &Volume, rng: &mut StdRng) -> anyhow::Result<()> {
    // A snapshot that is taken during the scrub could inherit the damage unseen.
    volume.settle()?;
    let disk = choose_disk(volume, rng, |disk| fs::read_dir(disk.path().join(ARCHIVE)).is_ok_and(|it| it.count() > 0))?;
    let file = fs::read_dir(disk.path().join(ARCHIVE))?.choose(rng).context("no file")??.path();
    let content = fs::read(&file)?;
    let block = content.chunks(BLOCK_BYTES).choose(rng).context("no block")?;
    disk.fs.sync()?;
    let device = File::options().read(true).write(true).open(disk.fs.path().with_extension("img"))?;
    let (mut chunk, mut damaged) = (vec![0; 1 << 20], 0);
    for start in (0..device.metadata()?.len()).step_by(chunk.len()) {
        device.read_exact_at(&mut chunk, start)?;
        for (index, _) in chunk.chunks(BLOCK_BYTES).enumerate().filter(|(_, found)| *found == block) {
            device.write_all_at(&[!block[0]], start + (index * BLOCK_BYTES) as u64)?;
            damaged += 1;
        }
    }
    ensure!(damaged > 0, "{} is not on its device", file.display());
    drop_cached_archive(&disk.path())?;
    volume.scrub().pass().map(drop)
}

fn wait_for_moves(volume: &Volume, command: &str, args: &[&str]) -> anyhow::Result<()> {
    let status = volume.wait("the files have moved", command, args, |it| it["state"] != "running")?;
    ensure!(status["state"] == "completed", "{status:#}");
    Ok(())
}

fn wait_for_layout(volume: &Volume) -> anyhow::Result<()> {
    volume
        .wait("the layout change has ended", "volume rebalance", &["status"], |it| it["layout_change"].is_null())
        .map(drop)
}

fn grow(volume: &mut Volume) -> anyhow::Result<()> {
    let [first, second] = volume.new_set()?;
    volume.run("volume add-brick", &[&first, &second])?;
    wait_for_layout(volume)?;
    volume.run("volume rebalance", &["start"])?;
    wait_for_moves(volume, "volume rebalance", &["status"])
}

/// Removes a set, or all but two: a restore brings removed sets back.
fn shrink(volume: &mut Volume, rng: &mut StdRng) -> anyhow::Result<()> {
    if volume.sets()?.len() == 1 {
        grow(volume)?;
    }
    let sets = volume.sets()?;
    for (set, disks) in sets.iter().choose_multiple(rng, (sets.len() - 2).max(1)) {
        detail(&format!("set {set} is removed"));
        let (first, second) = (disks[0].brick(), disks[1].brick());
        volume.run("volume remove-brick", &[&first, &second, "start"])?;
        wait_for_moves(volume, "volume remove-brick", &[&first, &second, "status"])?;
        volume.run("volume remove-brick", &[&first, &second, "commit"])?;
    }
    Ok(())
}

/// Returns the volume to one of its snapshots, while the programs are stopped.
pub fn restore(
    volume: &Volume,
    programs: &mut Programs,
    snapshots: &Snapshots,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let (name, contents) = snapshots.choose(rng)?;
    detail(&format!("'{name}' is restored"));
    programs.check(volume)?;
    programs.unmount()?;
    volume.run("volume stop", &[])?;
    volume.run("snapshot restore", &[name])?;
    volume.run("volume start", &[])?;
    volume.run("snapshot drop-previous", &[])?;
    wait_for_layout(volume)?;
    programs.continue_from(contents.clone());
    programs.mount(volume)
}
