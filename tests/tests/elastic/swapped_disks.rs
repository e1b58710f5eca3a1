//! Disks that are mounted at each other's mount points. Every message says where they belong, and none gives up a brick.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::shell;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(60);

/// Three nodes, and the disks `one` and `two`.
struct Site {
    nodes: Nodes,
    dir: PathBuf,
    disks: [LoopFs; 2],
}

impl Site {
    fn start(case: &Case) -> anyhow::Result<Site> {
        let dir = case.in_memory()?;
        let disks = [LoopFs::make(&dir, "one", Kind::Ext4, 64)?, LoopFs::make(&dir, "two", Kind::Ext4, 64)?];
        Ok(Site { nodes: Nodes::cluster(&dir, 3)?, dir, disks })
    }

    fn brick(&self, node: usize, path: &str) -> String {
        brick_on(node, &self.dir.join(path))
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        self.nodes.brickctl(3, args)?.ok()
    }

    fn create(&self, volume: &str, bricks: &[&str]) -> anyhow::Result<()> {
        let replicas = bricks.len().to_string();
        self.run(&[&["volume", "create", volume, "--force", "--start", "--replica", &replicas], bricks].concat())?;
        self.wait_healthy(volume)
    }

    fn wait_healthy(&self, volume: &str) -> anyhow::Result<()> {
        eventually_ok("the volume is healthy", WITHIN, || self.run(&["volume", "status", volume, "--check"])).map(drop)
    }

    /// Mounts each disk where the other one is. A test of a disk may keep it busy for a moment.
    fn swap(&self) -> anyhow::Result<()> {
        let points = self.disks.each_ref().map(LoopFs::path);
        let unmount = |point: &Path| {
            let line = r#"findmnt -no SOURCE "$1" && umount "$1""#;
            eventually_ok("the disk is unmounted", WITHIN, || shell(line, &[&point])?.ok())
        };
        let devices = [unmount(points[1])?, unmount(points[0])?];
        for (device, point) in devices.iter().zip(points) {
            shell(r#"mount "$1" "$2""#, &[&device.trim(), &point])?.ok()?;
        }
        Ok(())
    }

    fn swap_while_stopped(&mut self) -> anyhow::Result<()> {
        self.nodes.stop(1)?;
        self.swap()?;
        self.nodes.start(1)
    }

    /// Waits until the error of a brick and the advice about it name the home of a misplaced brick.
    fn wait_status(&self, volume: &str, brick: &str, home: &str) -> anyhow::Result<()> {
        eventually_ok("the status says where the disk belongs", WITHIN, || {
            let status = self.nodes.json(3, &["volume", "status", volume])?;
            must_name(status["bricks"][0]["error"].as_str().context("no error")?, home)?;
            let problem = status["problems"].as_array().into_iter().flatten().find(|it| it["brick"] == brick);
            must_name(problem.and_then(|it| it["fix"].as_str()).context("no problem")?, home)
        })
    }

    fn must_refuse(&self, args: &[&str], home: &str) -> anyhow::Result<()> {
        must_name(&self.nodes.brickctl(3, args)?.refused(1)?, home)
    }
}

fn must_name(text: &str, home: &str) -> anyhow::Result<()> {
    ensure!(text.contains(&format!("so that the brick is at {home} again")), "{home} is not named: {text}");
    ensure!(["empty this", "reset-brick", "Replace a"].iter().all(|advice| !text.contains(advice)), "{text}");
    Ok(())
}

/// A replica's disk is swapped with that of a volume without replicas, whose brick is in this directory.
fn swap_two_bricks(case: &Case, other_dir: &str) -> anyhow::Result<()> {
    let mut site = Site::start(case)?;
    let (replica, peer) = (site.brick(1, "one/b"), site.brick(2, "peer"));
    let single = site.brick(1, &format!("two/{other_dir}"));
    fs::create_dir_all(site.dir.join("two").join(other_dir))?;
    site.create("pair", &[&replica, &peer])?;
    site.create("single", &[&single])?;
    site.swap_while_stopped()?;
    site.wait_status("pair", &replica, &single)?;
    site.wait_status("single", &single, &replica)?;
    must_name(&site.nodes.log(1), &single)?;

    let (new, other) = (site.brick(1, "one/new"), site.brick(3, "other"));
    site.must_refuse(&["volume", "reset-brick", "pair", &replica], &single)?;
    site.must_refuse(&["volume", "reset-brick", "pair", &replica, "--force", "--no-compare"], &single)?;
    site.must_refuse(&["volume", "replace-brick", "pair", &replica, &new, "--force"], &single)?;
    site.must_refuse(&["volume", "create", "third", &new, "--force"], &single)?;
    site.must_refuse(&["spare", "add", &new, "--force"], &single)?;
    site.create("third", &[&other])?;
    site.must_refuse(&["volume", "add-brick", "third", &new, "--force"], &single)?;

    // Only the doctor looks at the bricks of a stopped volume.
    site.run(&["volume", "stop", "single"])?;
    let findings = site.nodes.brickctl(1, &["doctor"])?.stdout;
    must_name(&findings, &replica)?;
    must_name(&findings, &single)?;
    site.nodes.brickctl(3, &["volume", "start", "single"])?;
    site.swap()?;
    site.wait_healthy("pair")?;
    site.wait_healthy("single")
}

#[test]
fn a_brick_at_the_path_of_another_is_recognised() {
    case(LOOP_MOUNT, |case| swap_two_bricks(case, "b"));
}

#[test]
fn a_brick_in_another_directory_of_a_swapped_disk_is_recognised() {
    case(LOOP_MOUNT, |case| swap_two_bricks(case, "bricks/c"));
}

#[test]
fn a_brick_is_not_reset_on_the_disk_of_a_spare() {
    case(LOOP_MOUNT, |case| {
        let mut site = Site::start(case)?;
        let replica = site.brick(1, "one/b");
        site.create("pair", &[&replica, &site.brick(2, "peer")])?;
        site.run(&["spare", "add", &site.brick(1, "two/s"), "--force"])?;
        site.swap_while_stopped()?;
        site.wait_status("pair", &replica, &replica)?;
        site.must_refuse(&["volume", "reset-brick", "pair", &replica, "--force"], &replica)?;
        site.swap()?;
        site.wait_healthy("pair")
    });
}

#[test]
fn only_a_brick_of_another_node_makes_a_correctly_mounted_disk_suspect() {
    case(LOOP_MOUNT, |case| {
        let site = Site::start(case)?;
        std::os::unix::fs::symlink("one", site.dir.join("link"))?;
        let linked = site.brick(1, "link/b");
        site.create("linked", &[&linked])?;
        site.create("beside", &[&site.brick(1, "one/c")])?;
        let elsewhere = site.brick(2, "one/d");
        site.run(&["volume", "create", "shared", "--start", "--replica=2", &site.brick(3, "two/d"), &elsewhere])?;
        site.wait_healthy("shared")?;
        // This is how the disk would look in the wrong server.
        fs::rename(site.dir.join("one/d"), site.dir.join("one/gone"))?;
        site.must_refuse(&["volume", "reset-brick", "shared", &elsewhere, "--no-compare"], &linked)
    });
}
