//! A disk that hangs stops only its own bricks. The rest of its node keeps serving, and its replica sets go on elsewhere.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::HANGING_DISK;
use brickfs_tests::nodes::{Nodes, brick_on, name_of};
use brickfs_tests::process::waits_for_frozen;
use brickfs_tests::workers::{Workers, all_is_there};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

const DISK_MIB: u64 = 64;
const WITHIN: Duration = Duration::from_secs(30);

pub fn mount(nodes: &Nodes, node: usize, volume: &str, point: &Path) -> anyhow::Result<Mount> {
    Mount::start(&nodes.socket(node), &format!("{}:/{volume}", name_of(node)), point, &["-o", "strict,timeout=300"])
}

/// Writes a file from another process. While this process has a file of a hung volume open, it cannot start a program.
pub fn begin_write(path: &Path) -> anyhow::Result<Child> {
    Command::new("sh").args(["-c", "echo late >>\"$1\"", "sh"]).arg(path).spawn().at(path)
}

pub fn end_write(mut writer: Child, path: &Path) -> anyhow::Result<()> {
    ensure!(writer.wait()?.success(), "the write that waited for the disk has failed");
    ensure!(fs::read_to_string(path).at(path)? == "late\n");
    Ok(())
}

pub fn wait_blocked(nodes: &Nodes, node: usize) -> anyhow::Result<()> {
    let pid = nodes.process(node)?.pid();
    eventually("brickd waits for the frozen disk", WITHIN, || waits_for_frozen(pid))
}

/// Waits until a node reports that exactly this brick of a volume is not responding.
pub fn wait_not_responding(nodes: &Nodes, node: usize, volume: &str, brick: &Path) -> anyhow::Result<()> {
    eventually_ok("the brick is reported as not responding", WITHIN, || {
        let status = nodes.json(node, &["volume", "status", volume])?;
        let is_silent = |brick: &&Value| brick["error"].as_str().is_some_and(|error| error.contains("not responding"));
        let silent: Vec<_> = status["bricks"].as_array().context("no bricks")?.iter().filter(is_silent).collect();
        ensure!(silent.len() == 1 && silent[0]["path"].as_str() == brick.to_str(), "{status:#}");
        ensure!(silent[0]["online"] == false && status["healthy"] == false, "{status:#}");
        Ok(())
    })
}

/// The node's other volumes can be mounted, changed, created and stopped, although commands wait for the volume `hung`.
fn administer_beside_a_hung_volume(nodes: &Nodes, dir: &Path) -> anyhow::Result<()> {
    let line = nodes.brickctl(1, &["volume", "set", "hung", "reserve", "2%"])?.refused(1)?;
    ensure!(line.contains("is stored, but is not in effect on node 'node-1'"), "{line}");
    nodes.make_volume_over(1, "new", 1, &[dir.join("brick-new")])?;
    let new = mount(nodes, 1, "new", &dir.join("m-new"))?;
    let file = new.path().join("file");
    fs::write(&file, "written").at(&file)?;
    nodes.brickctl(1, &["volume", "set", "new", "read-only", "on"])?.ok()?;
    ensure!(fs::write(&file, "refused").is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem));
    ensure!(nodes.json(1, &["volume", "status", "new"])?["healthy"] == true);
    new.unmount()?;
    nodes.brickctl(1, &["volume", "stop", "new"])?.ok().map(drop)
}

#[test]
fn another_volume_on_the_node_goes_on_while_a_disk_is_frozen() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk", Kind::Ext4, DISK_MIB)?;
        let (nodes, brick) = (Nodes::cluster(&dir, 1)?, disk.path().join("brick"));
        nodes.make_volume_over(1, "hung", 1, std::slice::from_ref(&brick))?;
        nodes.make_volume_over(1, "well", 1, &[dir.join("brick-well")])?;
        let (hung, well) = (mount(&nodes, 1, "hung", &dir.join("m1"))?, mount(&nodes, 1, "well", &dir.join("m2"))?);
        let (others, late) = (Workers::start(well.path(), 2), hung.path().join("late"));
        let run = (|| {
            let frozen = disk.freeze()?;
            let writer = begin_write(&late)?;
            wait_blocked(&nodes, 1)?;
            others.go_on(5).context("the volume on the other disk")?;
            wait_not_responding(&nodes, 1, "hung", &brick)?;
            administer_beside_a_hung_volume(&nodes, &dir)?;
            drop(frozen);
            end_write(writer, &late)
        })();
        all_is_there(well.path(), &others.end(run)?)?;
        eventually_ok("the volume is healthy again", WITHIN, || {
            ensure!(nodes.json(1, &["volume", "status", "hung"])?["healthy"] == true);
            Ok(())
        })?;
        hung.unmount()?;
        well.unmount()
    });
}

/// Two volumes have replicas on nodes 1 and 2, and share the connections between them. The disk under one replica hangs.
fn hang_one_replica(case: &Case, node: usize) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, &format!("disk-{node}"), Kind::Ext4, DISK_MIB)?;
    let safe = Copies::start_in(dir.clone(), 1, 2)?;
    let (nodes, brick) = (&safe.nodes, &safe.members(0)[node - 1].1);
    ensure!(safe.primary(0, 3)?.0 == 1);
    let bricks = [1, 2].map(|node| brick_on(node, &dir.join(format!("brick-well-{node}"))));
    nodes.brickctl(1, &["volume", "create", "well", "--force", "--replica", "2", &bricks[0], &bricks[1]])?.ok()?;
    nodes.brickctl(1, &["volume", "start", "well"])?.ok()?;
    // Both mounts are on the node whose disk hangs.
    let (hung, well) = (safe.mount(node, "m1")?, mount(nodes, node, "well", &dir.join("m2"))?);
    let (failing_over, others) = (Workers::start(hung.path(), 2), Workers::start(well.path(), 2));
    let run = (|| {
        failing_over.go_on(2)?;
        let frozen = disk.freeze()?;
        wait_blocked(nodes, node)?;
        failing_over.go_on(3).context("the volume with the frozen replica")?;
        ensure!(safe.primary(0, 3)?.0 != node);
        wait_not_responding(nodes, 3, brickfs_tests::copies::VOLUME, brick)?;
        others.go_on(3).context("the volume on the other disks")?;
        eventually_ok("the other volume has both replicas", WITHIN, || {
            let status = nodes.json(3, &["volume", "status", "well"])?;
            ensure!(status["healthy"] == true, "{status:#}");
            Ok(())
        })?;
        drop(frozen);
        safe.wait_whole(3)
    })();
    let (failing_over, others) = (failing_over.end(run), others.end(Ok(())));
    all_is_there(hung.path(), &failing_over?)?;
    all_is_there(well.path(), &others?)?;
    hung.unmount()?;
    well.unmount()?;
    safe.wait_whole(3)?;
    safe.members_are_equal()
}

#[test] // R3, R4
fn a_primary_on_a_frozen_disk_is_replaced_while_its_node_keeps_serving() {
    case(HANGING_DISK, |case| hang_one_replica(case, 1));
}

#[test] // R3
fn a_backup_on_a_frozen_disk_is_removed_while_its_node_keeps_serving() {
    case(HANGING_DISK, |case| hang_one_replica(case, 2));
}

#[test]
fn a_stop_fails_while_a_brick_on_another_node_cannot_be_closed() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk", Kind::Ext4, DISK_MIB)?;
        let nodes = Nodes::cluster(&dir, 2)?;
        nodes.create(1, "hung", &[brick_on(2, &disk.path().join("brick"))])?.ok()?;
        nodes.brickctl(1, &["volume", "start", "hung"])?.ok()?;
        let frozen = disk.freeze()?;
        let line = nodes.brickctl(1, &["volume", "stop", "hung"])?.refused(1)?;
        ensure!(line.contains("not in effect on node 'node-2': a brick is not responding"), "{line}");
        drop(frozen);
        // The brick may still be closing, and the start then takes effect afterwards.
        let start = nodes.brickctl(1, &["volume", "start", "hung"])?;
        ensure!(start.code == Some(0) || start.stderr.contains("takes effect when it responds"), "{}", start.stderr);
        eventually_ok("the brick is served", Duration::from_secs(30), || {
            nodes.brickctl(1, &["volume", "status", "hung", "--check"])?.ok().map(drop)
        })?;
        nodes.brickctl(1, &["volume", "stop", "hung"])?.ok().map(drop)
    });
}
