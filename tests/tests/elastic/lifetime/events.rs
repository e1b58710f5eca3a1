//! What happens to the volume, and what the operator does about it. Node 1 restarts only when all nodes lose power, so
//! that a leak shows there.

use super::PATIENCE;
use super::checks::{FIRST_SNAPSHOT, Snapshots, images_exist};
use super::programs::{Load, Programs};
use super::rot::{BLOCK_BYTES, Block, has_archive};
use super::shape::Shape;
use super::volume::{Disk, KINDS, Volume, words};
use super::{coding, overlaps, repairs, spares};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::say;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::run::shell;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use std::fs::{self, File};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

pub const MORTAL_NODES: [usize; 2] = [2, 3];
/// The events that end the mounts come once in so many rounds, so that a leak shows in those too.
const REMOUNT_ROUNDS: u64 = 6;
const XFS_BALLAST_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    Restart,
    /// One node loses power.
    PowerLoss,
    /// Two nodes and both clients do.
    Outage,
    DeadDisk,
    /// A file system shuts down, and is mounted again.
    DiskReturns,
    /// A working disk is replaced by another one of its node.
    SwapDisk,
    FullDisk,
    Rot,
    Grow,
    Shrink,
    Restore,
    PowerLossTwice,
    RotAndPowerLoss,
    RotAndOutage,
    RefillAndPowerLoss,
    RefillAndOutage,
    RefillAndRot,
    ReplaceAndRot,
    XfsRepair,
    XfsRepairLog,
    Spare,
    ReturnInRefill,
    SpareAndRot,
}

const EVENTS: [(&str, Event); 23] = [
    ("restart", Event::Restart),
    ("power-loss", Event::PowerLoss),
    ("outage", Event::Outage),
    ("dead-disk", Event::DeadDisk),
    ("disk-returns", Event::DiskReturns),
    ("swap-disk", Event::SwapDisk),
    ("full-disk", Event::FullDisk),
    ("rot", Event::Rot),
    ("grow", Event::Grow),
    ("shrink", Event::Shrink),
    ("restore", Event::Restore),
    ("power-loss-twice", Event::PowerLossTwice),
    ("rot-power-loss", Event::RotAndPowerLoss),
    ("rot-outage", Event::RotAndOutage),
    ("refill-power-loss", Event::RefillAndPowerLoss),
    ("refill-outage", Event::RefillAndOutage),
    ("refill-rot", Event::RefillAndRot),
    ("replace-rot", Event::ReplaceAndRot),
    ("xfs-repair", Event::XfsRepair),
    ("xfs-repair-log", Event::XfsRepairLog),
    ("spare", Event::Spare),
    ("refill-return", Event::ReturnInRefill),
    ("spare-rot", Event::SpareAndRot),
];

impl Event {
    pub fn named(name: &str) -> anyhow::Result<Event> {
        let event = EVENTS.iter().find(|it| it.0 == name).map(|it| it.1);
        event.with_context(|| format!("'{name}' is no event: choose from {}", EVENTS.map(|it| it.0).join(",")))
    }

    /// The events of a round, in random order.
    pub fn round(number: u64, shape: Shape, rng: &mut StdRng) -> Vec<Event> {
        let mut events = EVENTS.map(|it| it.1).to_vec();
        events
            .retain(|event| number.is_multiple_of(REMOUNT_ROUNDS) || !(*event == Event::Restore || event.is_outage()));
        // With three replicas, a spare never needs the old disk's copy of a damaged block.
        events.retain(|event| *event != Event::SpareAndRot || shape.replicas() == 2);
        events.shuffle(rng);
        events
    }

    pub fn restarts_node_1(self) -> bool {
        matches!(self, Event::RotAndOutage | Event::RefillAndOutage)
    }

    /// Whether the clients lose power.
    pub fn is_outage(self) -> bool {
        matches!(self, Event::Outage | Event::RotAndOutage | Event::RefillAndOutage)
    }

    /// Whether it can leave damage that only a scrub finds.
    pub fn hides_rot(self) -> bool {
        matches!(self, Event::RotAndPowerLoss | Event::RotAndOutage | Event::RefillAndRot | Event::ReplaceAndRot)
            || self == Event::SpareAndRot
    }

    pub fn is_repair(self) -> bool {
        matches!(self, Event::XfsRepair | Event::XfsRepairLog)
    }

    fn kills_disk(self) -> bool {
        matches!(
            self,
            Event::DeadDisk | Event::Spare | Event::RefillAndPowerLoss | Event::RefillAndOutage | Event::RefillAndRot
        ) || matches!(self, Event::ReturnInRefill | Event::SpareAndRot)
    }

    pub fn may_renew_ledgers(self) -> bool {
        self.kills_disk()
            || self.is_repair()
            || matches!(self, Event::Grow | Event::Shrink | Event::Restore | Event::ReplaceAndRot)
            || matches!(self, Event::DiskReturns | Event::SwapDisk)
    }

    pub fn may_damage_data(self) -> bool {
        self.kills_disk() || self.is_repair() || self.hides_rot() || matches!(self, Event::Rot | Event::DiskReturns)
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
            Event::PowerLoss => power_loss(volume, load, node)?,
            Event::Outage => outage(volume, load, &MORTAL_NODES)?,
            Event::DeadDisk => replace_dead_disk(volume, load, rng)?,
            Event::DiskReturns => remount_dead_disk(volume, load, rng)?,
            Event::SwapDisk => swap_disk(volume, rng)?,
            Event::FullDisk => fill_disk(volume, load, rng)?,
            Event::Rot => rot(volume, rng)?,
            Event::Grow => grow(volume)?,
            Event::Shrink => shrink(volume, rng)?,
            Event::Restore => {}
            Event::PowerLossTwice => overlaps::power_loss_twice(volume, load, node, rng)?,
            Event::RotAndPowerLoss => overlaps::rot_and_power_loss(volume, load, rng)?,
            Event::RotAndOutage => overlaps::rot_and_outage(volume, load, rng)?,
            Event::RefillAndPowerLoss => overlaps::refill_and_power_loss(volume, load, rng)?,
            Event::RefillAndOutage => overlaps::refill_and_outage(volume, load, rng)?,
            Event::RefillAndRot => overlaps::refill_and_rot(volume, load, rng)?,
            Event::ReplaceAndRot => overlaps::replace_and_rot(volume, rng)?,
            Event::XfsRepair => repairs::damaged_inode(volume, load, rng)?,
            Event::XfsRepairLog => repairs::discarded_journal(volume, load, rng)?,
            Event::Spare => spares::replace_dead_disk(volume, load, rng)?,
            Event::ReturnInRefill => spares::return_in_refill(volume, load, rng)?,
            Event::SpareAndRot => spares::return_with_good_copy(volume, load, rng)?,
        }
        if self.is_outage() {
            return Ok(());
        }
        volume.wait_healthy()?;
        images_exist(volume)?;
        load.must_advance(3)
    }
}

/// Prints a step with the time of day in UTC, as the logs have it.
pub fn detail(text: &str) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    say(&format!("           {:02}:{:02}:{:02} {text}", now / 3_600 % 24, now / 60 % 60, now % 60));
}

pub fn choose_disk(volume: &Volume, rng: &mut StdRng, suits: fn(&Disk) -> bool) -> anyhow::Result<Rc<Disk>> {
    let disk = volume.sets()?.into_values().flatten().filter(|disk| suits(disk)).choose(rng).context("no disk")?;
    detail(&format!("{} on {:?}", disk.brick(), disk.fs.kind()));
    Ok(disk)
}

pub fn cut_power(volume: &mut Volume, node: usize) -> anyhow::Result<()> {
    detail(&format!("node {node} loses power"));
    volume.file_systems(node).try_for_each(LoopFs::lose_power)?;
    volume.site.nodes.kill(node)
}

/// One node loses power, and the programs continue without it for a while.
pub fn power_loss(volume: &mut Volume, load: &Load<'_>, node: usize) -> anyhow::Result<()> {
    volume.site.nodes.pause(node)?;
    cut_power(volume, node)?;
    volume.mount_disks_again(node)?;
    load.must_advance(5)?;
    volume.site.nodes.start(node)
}

/// These nodes and both clients lose power at once.
pub fn outage(volume: &mut Volume, load: &Load<'_>, nodes: &[usize]) -> anyhow::Result<()> {
    nodes.iter().try_for_each(|node| volume.site.nodes.pause(*node))?;
    load.lose_power()?;
    nodes.iter().try_for_each(|node| cut_power(volume, *node))?;
    nodes.iter().try_for_each(|node| volume.mount_disks_again(*node))?;
    nodes.iter().try_for_each(|node| volume.site.nodes.start(*node))
}

pub fn kill_disk(volume: &Volume, load: &Load<'_>, disk: &Disk) -> anyhow::Result<()> {
    disk.fs.lose_power()?;
    volume.wait_unhealthy()?;
    load.must_advance(5)
}

/// Puts an empty disk in the place of a dead one, and starts its refill.
pub fn reset_brick(volume: &mut Volume, dead: &Rc<Disk>, kind: Kind) -> anyhow::Result<Rc<Disk>> {
    detail(&format!("reset-brick onto {kind:?}"));
    volume.remove_disk(dead)?;
    let new = volume.new_disk(dead.node, kind, Some(dead))?;
    volume.wait("the status shows the empty disk", "volume status", &[], |it| {
        it.to_string().contains("has no .brickfs")
    })?;
    volume.run("volume reset-brick", &[&new, "--no-wait"])?;
    volume.disk_of(&dead.path().to_string_lossy())
}

fn replace_dead_disk(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (dead, kind) = (choose_disk(volume, rng, |_| true)?, KINDS[rng.random_range(0..2)]);
    kill_disk(volume, load, &dead)?;
    if rng.random::<bool>() {
        reset_brick(volume, &dead, kind).map(drop)
    } else {
        replace_brick(volume, &dead, kind, &[])
    }
}

fn remount_dead_disk(volume: &Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let disk = choose_disk(volume, rng, |_| true)?;
    kill_disk(volume, load, &disk)?;
    eventually_ok("brickd has released the disk", PATIENCE, || disk.fs.mount_again())
}

fn swap_disk(volume: &mut Volume, rng: &mut StdRng) -> anyhow::Result<()> {
    let old = choose_disk(volume, rng, |_| true)?;
    let new = volume.new_disk(old.node, KINDS[rng.random_range(0..2)], None)?;
    volume.run("volume replace-brick", &[&old.brick(), &new]).map(drop)
}

/// Moves a brick to the third node, if its set leaves one free.
pub fn replace_brick(volume: &mut Volume, old: &Rc<Disk>, kind: Kind, flags: &[&str]) -> anyhow::Result<()> {
    detail(&format!("replace-brick onto {kind:?}"));
    let node = volume.nodes_for(old)?.into_iter().find(|node| *node != old.node).unwrap_or(old.node);
    let (old, new) = (old.brick(), volume.new_disk(node, kind, None)?);
    volume.run("volume replace-brick", &[&[old.as_str(), new.as_str()], flags].concat()).map(drop)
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
    let disk = choose_disk(volume, rng, has_archive)?;
    Block::choose(&disk, rng)?.damage(&disk)?;
    if volume.shape.is_coded() {
        coding::damage_fragment(&disk, rng)?;
    }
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
    let bricks = volume.new_group()?;
    volume.run("volume add-brick", &words(&bricks))?;
    wait_for_layout(volume)?;
    volume.run("volume rebalance", &["start"])?;
    wait_for_moves(volume, "volume rebalance", &["status"])
}

/// Removes a group of sets, or all but two: a restore brings removed sets back.
fn shrink(volume: &mut Volume, rng: &mut StdRng) -> anyhow::Result<()> {
    if volume.groups()?.len() == 1 {
        grow(volume)?;
    }
    let groups = volume.groups()?;
    for disks in groups.iter().sample(rng, (groups.len() - 2).max(1)) {
        let bricks = Vec::from_iter(disks.iter().map(|disk| disk.brick()));
        detail(&format!("{} are removed", bricks.join(" ")));
        let args = |action| [words(&bricks), vec![action]].concat();
        volume.run("volume remove-brick", &args("start"))?;
        wait_for_moves(volume, "volume remove-brick", &args("status"))?;
        volume.run("volume remove-brick", &args("commit"))?;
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
