//! A mount that fails leaves nothing behind, `bg` keeps trying, and the doctor finds a mount that has died.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::kernel_mounts;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::process::{Process, find_processes};
use brickfs_tests::run::{program, run, shell};
use rustix::process::Signal;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

struct Point {
    path: PathBuf,
    socket: PathBuf,
}

impl Point {
    fn new(dir: &Path, name: &str, socket: PathBuf) -> anyhow::Result<Point> {
        fs::create_dir(dir.join(name))?;
        Ok(Point { path: dir.join(name), socket })
    }

    fn mount(&self, subdirectory: &str, options: &str) -> anyhow::Result<Command> {
        let mut command = Command::new(program("brickfs")?);
        command.args(["--mount-helper", &format!("localhost:/{VOLUME}/{subdirectory}"), "-o", options]).arg(&self.path);
        command.arg("--socket").arg(&self.socket).arg("--log-file").arg(self.path.with_extension("log"));
        Ok(command)
    }

    fn mount_later(&self, options: &str) -> anyhow::Result<()> {
        let ran = run(&mut self.mount("", options)?)?;
        ensure!(ran.code == Some(0) && ran.stderr.contains("keeps trying") && self.mounts() == 0, "{ran:?}");
        Ok(())
    }

    fn mounts(&self) -> usize {
        kernel_mounts::all().iter().filter(|mount| mount.point == self.path).count()
    }

    fn processes(&self) -> Vec<u32> {
        find_processes("brickfs", &self.path)
    }

    fn wait_for_log(&self, words: &str) -> anyhow::Result<()> {
        eventually(words, SOON, || {
            fs::read_to_string(self.path.with_extension("log")).is_ok_and(|log| log.contains(words))
        })
    }

    fn check_nothing_is_left(&self) -> anyhow::Result<()> {
        ensure!(self.mounts() == 0, "{} is still mounted", self.path.display());
        eventually("the mount process exits", SOON, || self.processes().is_empty())
    }
}

fn one_brick(dir: &Path) -> anyhow::Result<(Cluster, Point)> {
    let mut cluster = Cluster::empty(dir)?;
    cluster.add_started_volume(VOLUME, &[dir.join("brick")])?;
    let point = Point::new(dir, "point", cluster.socket())?;
    Ok((cluster, point))
}

#[test]
fn a_bad_subdirectory_or_volume_is_refused_even_with_bg() {
    case(MOUNT, |case| {
        let (cluster, point) = one_brick(&case.in_memory()?)?;
        run(&mut point.mount("", "bg")?)?.ok()?;
        shell("touch $1/file && ln -s . $1/link && umount $1", &[&point.path])?.ok()?;
        for (name, words) in [("file", "not a directory"), ("link", "symbolic link"), ("missing", "ENOENT")] {
            for options in ["rw", "bg"] {
                let line = run(&mut point.mount(name, options)?)?.refused(32)?;
                ensure!(line.contains(words), "{line}");
                point.check_nothing_is_left()?;
            }
        }
        cluster.brickctl(&["volume", "stop", VOLUME, "-y"])?.ok()?;
        ensure!(run(&mut point.mount("", "bg")?)?.refused(32)?.contains("does not exist"));
        point.check_nothing_is_left()
    });
}

#[test]
fn while_the_root_is_unavailable_nothing_is_mounted_and_only_bg_keeps_trying() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::cluster(&dir, 2)?;
        nodes.create(1, VOLUME, &[brick_on(2, &dir.join("brick"))])?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        nodes.kill(2)?;
        let point = |name| Point::new(&dir, name, nodes.socket(1));
        let (patient, timed_out, interrupted) = (point("patient")?, point("timed-out")?, point("interrupted")?);

        let mut command = interrupted.mount("", "timeout=0")?.spawn()?;
        patient.mount_later("bg,timeout=1")?;
        let line = run(&mut timed_out.mount("", "bg,fg,timeout=2")?)?.refused(32)?;
        ensure!(line.contains("gave up after 2 s: the root directory"), "{line}");
        timed_out.check_nothing_is_left()?;
        interrupted.wait_for_log("the root directory does not answer")?;
        command.kill()?;
        command.wait()?;
        interrupted.check_nothing_is_left()?;

        nodes.start(2)?;
        eventually("the volume is mounted", SOON, || patient.mounts() == 1)?;
        Ok(fs::create_dir(patient.path.join("dir"))?)
    });
}

#[test]
fn repeated_bg_mounts_wait_for_the_server_and_mount_once() {
    case(MOUNT, |case| {
        let (mut cluster, point) = one_brick(&case.in_memory()?)?;
        cluster.stop_brickd()?;
        point.mount_later("bg")?;
        point.mount_later("bg")?;
        cluster.start_brickd()?;
        point.wait_for_log("is already mounted")?;
        ensure!(point.mounts() == 1);
        Ok(fs::create_dir(point.path.join("dir"))?)
    });
}

#[test]
fn terminating_a_detached_mount_leaves_its_successor_mounted() {
    case(MOUNT, |case| {
        let (_cluster, point) = one_brick(&case.in_memory()?)?;
        run(&mut point.mount("", "rw")?)?.ok()?;
        let (old, _busy) = (Process::open(point.processes()[0])?, File::open(&point.path)?);
        shell("umount -l $1", &[&point.path])?.ok()?;
        run(&mut point.mount("", "rw")?)?.ok()?;
        old.signal(Signal::TERM)?;
        point.wait_for_log("another mount is there now")?;
        ensure!(point.mounts() == 1);
        Ok(())
    });
}

#[test]
fn the_doctor_finds_a_hung_mount_and_a_dead_one() {
    case(MOUNT, |case| {
        let (mut cluster, point) = one_brick(&case.in_memory()?)?;
        run(&mut point.mount("", "strict,timeout=0")?)?.ok()?;
        let expect = |level: &str, words: &str| -> anyhow::Result<()> {
            let ran =
                run(Command::new(program("brickctl")?).args(["doctor", "-o", "json", "--socket"]).arg(&point.socket))?;
            let report: serde_json::Value = serde_json::from_str(&ran.stdout)?;
            let mut findings = report["findings"].as_array().into_iter().flatten();
            let found = findings.find(|it| it["subject"].as_str() == point.path.to_str()).context(ran.stdout)?;
            ensure!(found["level"] == level && found["message"].to_string().contains(words), "{found}");
            Ok(())
        };
        expect("ok", "answers")?;
        cluster.stop_brickd()?;
        expect("problem", "does not answer")?;
        Process::open(point.processes()[0])?.kill()?;
        expect("problem", "is dead")
    });
}
