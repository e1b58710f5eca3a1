//! A volume that `volume create --disperse` has made, whose bricks can change, and the tests of that command and of `df`.

use super::volume::{MIB, WITHIN, contents, data_ranges, is_errno, must_equal, must_hold, write_synced};
use anyhow::{Context as _, bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, brick_on, name_of};
use brickfs_tests::run::{Ran, shell};
use rustix::fs::statvfs;
use rustix::io::Errno;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub const VOLUME: &str = "big";

/// Every brick has a tmpfs of its own.
pub struct Dispersed {
    pub nodes: Nodes,
    pub dir: PathBuf,
    /// The bricks as they were given.
    pub bricks: Vec<String>,
}

/// The directory of a brick.
pub fn path_of(brick: &str) -> &Path {
    Path::new(brick.split_once(':').map_or(brick, |(_, path)| path))
}

impl Dispersed {
    /// A cluster without a volume.
    pub fn cluster(case: &Case, nodes: usize) -> anyhow::Result<Dispersed> {
        let dir = case.in_memory()?;
        Ok(Dispersed { nodes: Nodes::cluster(&dir, nodes)?, dir, bricks: Vec::new() })
    }

    /// A started volume with one group, whose bricks are on these nodes. Data is coded after a second.
    pub fn start(case: &Case, nodes: usize, bricks_on: &[usize]) -> anyhow::Result<Dispersed> {
        let mut volume = Dispersed::cluster(case, nodes)?;
        volume.bricks = volume.new_disks("first", bricks_on, 200)?;
        volume.create(&["--disperse", &bricks_on.len().to_string()])?.ok()?;
        volume.run("volume set", &["coding-idle", "1s"])?.ok()?;
        volume.wait_healthy().map(|()| volume)
    }

    pub fn create(&self, flags: &[&str]) -> anyhow::Result<Ran> {
        let bricks = self.bricks.iter().map(String::as_str);
        self.run("volume create", &Vec::from_iter(["--start"].into_iter().chain(flags.iter().copied()).chain(bricks)))
    }

    /// Mounts a disk for each of these nodes, and returns their bricks.
    pub fn new_disks(&self, name: &str, nodes: &[usize], mib: usize) -> anyhow::Result<Vec<String>> {
        let disk = |(number, node): (usize, &usize)| {
            let point = self.dir.join(format!("{name}-{number}"));
            shell(r#"mkdir "$1" && mount -t tmpfs -o "size=$2m" tmpfs "$1""#, &[&point, &mib.to_string()])?.ok()?;
            Ok(brick_on(*node, &point.join("brick")))
        };
        nodes.iter().enumerate().map(disk).collect()
    }

    /// Runs `brickctl COMMAND VOLUME ARGS...` on the first node that is up.
    pub fn run(&self, command: &str, args: &[&str]) -> anyhow::Result<Ran> {
        let words = command.split(' ').chain([VOLUME]).chain(args.iter().copied());
        self.nodes.brickctl(*self.nodes.running().first().context("no node runs")?, &Vec::from_iter(words))
    }

    pub fn json(&self, command: &str, args: &[&str]) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.run(command, &[args, &["-o", "json"]].concat())?.stdout)?)
    }

    /// Waits until the status meets a condition.
    pub fn wait(&self, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        eventually_ok(what, WITHIN, || {
            let status = self.json("volume status", &[])?;
            ensure!(holds(&status), "{status:#}");
            Ok(())
        })
    }

    pub fn wait_healthy(&self) -> anyhow::Result<()> {
        self.wait("the volume is healthy", |status| status["healthy"] == true)
    }

    /// Waits until the volume has a problem with this cause, and can lose so many more bricks.
    pub fn wait_problem(&self, cause: &str, failures_left: u64) -> anyhow::Result<()> {
        self.wait(cause, |status| {
            status["coding"]["failures_left"] == failures_left
                && status["problems"].as_array().into_iter().flatten().any(|problem| problem["cause"] == cause)
        })
    }

    /// Waits until the status shows exactly so much coded data, and no replica of these files has plain data.
    pub fn wait_coded(&self, bytes: usize, names: &[String]) -> anyhow::Result<()> {
        self.wait("all is coded", |status| {
            status["coding"]["coded_bytes"] == bytes && status["coding"]["waiting_bytes"] == 0
        })?;
        let info = self.json("volume info", &[])?;
        let bricks = info["bricks"].as_array().into_iter().flatten().filter_map(|brick| brick["path"].as_str());
        let paths = Vec::from_iter(bricks.flat_map(|brick| names.iter().map(move |name| Path::new(brick).join(name))));
        for path in paths.iter().filter(|path| path.exists()) {
            ensure!(data_ranges(path)?.is_empty(), "{} has plain data", path.display());
        }
        Ok(())
    }

    pub fn mount(&self, name: &str) -> anyhow::Result<Mount> {
        self.mount_source(VOLUME, name)
    }

    pub fn mount_source(&self, source: &str, name: &str) -> anyhow::Result<Mount> {
        let node = *self.nodes.running().first().context("no node runs")?;
        let source = format!("{}:/{source}", name_of(node));
        Mount::start(&self.nodes.socket(node), &source, &self.dir.join(name), &["-o", "strict,timeout=90"])
    }

    /// Writes files of 2 MiB, and waits until they are coded.
    pub fn add_files(&self, case: &Case, count: usize) -> anyhow::Result<Files> {
        let (mount, names) = (self.mount("writer")?, Vec::from_iter((0..count).map(|number| format!("file-{number}"))));
        let data = Vec::from_iter((0..count as u64).map(|number| contents(case, number, 2 * MIB)));
        names.iter().zip(&data).try_for_each(|(name, data)| write_synced(&mount.path().join(name), data))?;
        mount.unmount()?;
        self.wait_coded(count * 2 * MIB, &names).map(|()| Files { names, data })
    }

    /// Reads the files through a new mount.
    pub fn check(&self, files: &Files) -> anyhow::Result<()> {
        let mount = self.mount("reader")?;
        files.check(mount.path())?;
        mount.unmount()
    }
}

/// Coded files, and their contents.
pub struct Files {
    pub names: Vec<String>,
    pub data: Vec<Vec<u8>>,
}

impl Files {
    pub fn check(&self, root: &Path) -> anyhow::Result<()> {
        self.names.iter().zip(&self.data).try_for_each(|(name, data)| must_hold(&root.join(name), data))
    }

    /// Runs `work` while a program reads the files and syncs a log. Returns the longest time for one file and one line.
    pub fn use_during(&self, root: &Path, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
        let is_over = AtomicBool::new(false);
        let program = || {
            let (mut log, mut longest, mut lines) = (File::create(root.join("log")).at(root)?, Duration::ZERO, 0);
            for (name, data) in
                self.names.iter().zip(&self.data).cycle().take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                let begun = Instant::now();
                must_hold(&root.join(name), data)?;
                log.write_all(b"line\n").and_then(|()| log.sync_data()).at(root)?;
                (longest, lines) = (longest.max(begun.elapsed()), lines + 1);
            }
            ensure!(lines > 0, "the program has not run");
            must_hold(&root.join("log"), &b"line\n".repeat(lines)).map(|()| longest)
        };
        std::thread::scope(|scope| {
            let program = scope.spawn(program);
            let worked = work();
            is_over.store(true, Ordering::Relaxed);
            let Ok(longest) = program.join() else { bail!("the program has panicked") };
            worked.and(longest)
        })
    }
}

#[test]
fn a_shape_that_cannot_work_is_refused_and_bricks_may_be_given_node_by_node() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::cluster(case, 3)?;
        volume.bricks = volume.new_disks("crowded", &[1, 1, 1, 2, 2, 3], 100)?;
        let refusals: [(&[&str], &str); 4] = [
            (&["disperse", "6", "redundency", "2"], "'redundency' is not a brick"),
            (&["--disperse", "6", "--redundancy", "3"], "the nearest shapes are 'disperse 6 redundancy 2'"),
            (&["--disperse", "5"], "whole groups of 5 bricks"),
            (&["--disperse", "6"], "has 3 bricks of one group"),
        ];
        for (flags, words) in refusals {
            let line = volume.create(flags)?.refused(1)?;
            ensure!(line.contains(words), "{line}");
        }
        ensure!(!volume.bricks.iter().any(|brick| path_of(brick).exists()), "a refusal has left a brick");

        volume.bricks = volume.new_disks("disk", &[1, 1, 2, 2, 3, 3], 100)?;
        volume.create(&["disperse", "6", "redundancy", "2"])?.ok()?;
        let options = volume.run("volume get", &["coding"])?.ok()?;
        ensure!(options.split_whitespace().any(|word| word == "4+2"), "{options}");
        let info = volume.run("volume info", &[])?.ok()?;
        ensure!(info.contains("Type: Disperse\n") && info.contains("Number of Bricks: 1 x (4 + 2) = 6\n"), "{info}");
        volume.wait("two bricks may fail", |status| {
            status["healthy"] == true && status["coding"]["failures_left"] == 2
        })?;
        let mount = volume.mount("m")?;
        let size = statvfs(mount.path()).map(|stat| stat.f_blocks * stat.f_frsize)?;
        ensure!(size == 400 * MIB as u64, "df shows {size} bytes");
        let location = volume.run("volume locate", &["/"])?.ok()?;
        ensure!(location.contains("brickctl recover"), "{location}");
        let answer = volume.run("volume reset", &["coding"])?.ok()?;
        ensure!(answer.contains("turned back into replicas"), "{answer}");
        mount.unmount()
    });
}

#[test]
fn one_copy_fills_nine_tenths_of_the_free_space_long_before_its_data_is_idle() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::cluster(case, 3)?;
        volume.bricks = volume.new_disks("disk", &[1, 2, 3, 1, 2, 3], 40)?;
        volume.create(&["--replica", "3"])?.ok()?;
        // The segments are as small in comparison with these disks as the real ones with a disk of 2 GiB.
        volume.run("volume set", &["coding", "4+2/65536/8"])?.ok()?;
        volume.run("volume set", &["coding-idle", "1h"])?.ok()?;
        volume.wait("the bricks know the code", |status| {
            status["healthy"] == true && status["coding"]["coded_bytes"] == 0
        })?;
        let mount = volume.mount("m")?;
        let free = statvfs(mount.path()).map(|stat| (stat.f_bavail * stat.f_frsize) as usize)?;
        ensure!(free > 110 * MIB, "df shows {free} free bytes");
        let (data, path) = (contents(case, 0, free + 4 * MIB), mount.path().join("copy"));
        let (copy, rest) = data.split_at(free / 10 * 9);
        let mut file = File::create(&path).at(&path)?;
        // A primary learns of a new code within a second, which is long enough to fill these tiny disks.
        let (start, remainder) = copy.split_at(2 * MIB);
        file.write_all(start).and_then(|()| file.sync_all()).at(&path)?;
        volume.wait("the file's primary knows the code", |status| status["coding"]["waiting_bytes"] != 0)?;
        remainder.chunks(MIB).try_for_each(|chunk| file.write_all(chunk)).and_then(|()| file.sync_all()).at(&path)?;

        // What does not fit gets an error, and does not wait for ever.
        let more = rest.chunks(MIB).try_for_each(|chunk| file.write_all(chunk)).and_then(|()| file.sync_all());
        ensure!(is_errno(&more, Errno::NOSPC), "{more:?}");
        drop(file);
        must_equal(&fs::read(&path).at(&path)?[..copy.len()], copy)?;
        mount.unmount()?;

        let warning = volume.run("volume set", &["coding", "off"])?.stderr;
        ensure!(warning.contains("to hold its data plain"), "{warning}");
        ensure!(
            volume.json("volume status", &[])?["problems"].to_string().contains("cannot-thaw"),
            "no problem is shown"
        );
        Ok(())
    });
}

#[test]
fn two_bricks_of_a_group_on_one_disk_need_force_and_count_as_one_failure() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::cluster(case, 3)?;
        let apart = volume.new_disks("disk", &[1, 2, 3, 1, 2, 3], 100)?;
        let beside = format!("{}-too", apart[0]);
        volume.bricks = [&apart[..3], std::slice::from_ref(&beside), &apart[4..]].concat();
        let line = volume.create(&["--disperse", "6"])?.refused(1)?;
        ensure!(line.contains("is on the same disk as"), "{line}");

        volume.create(&["--disperse", "6", "--force"])?.ok()?;
        volume.wait_problem("shared-disk", 1)?;
        volume.run("volume replace-brick", &[&beside, &apart[3]])?.ok()?;
        volume.wait("two disks may fail", |it| it["healthy"] == true && it["coding"]["failures_left"] == 2)?;
        let line = volume.run("volume replace-brick", &[&apart[3], &format!("{}-again", apart[0])])?.refused(1)?;
        ensure!(line.contains("is on the same disk as"), "{line}");
        Ok(())
    });
}
