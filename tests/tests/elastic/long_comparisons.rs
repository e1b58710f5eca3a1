//! A comparison reads no more than it must, and continues after an interruption without overlooking anything.

use crate::pool::{PATIENCE, Pool};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{VOLUME, brick_on};
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::scrub::Scrub;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

const MIB: u64 = 1 << 20;
/// Makes the file for `run_halfway`. A comparison saves its first position after 3 s, and must not end soon afterwards. With
/// a budget of 1%, a fast machine compares about 75 MiB/s.
pub const IMAGE: &str = "yes | dd of=image bs=1M count=640 iflag=fullblock status=none";
pub const CHECK_IMAGE: &str = "yes | head -c 640M | cmp - image";
pub const LAST_MIB: u64 = 639 * MIB;

pub fn run_in(dir: &Path, script: &str) -> anyhow::Result<()> {
    shell(&format!("set -e; cd \"$1\"; {script}"), &[&dir])?.ok().map(drop)
}

pub fn fill(pool: &Pool, script: &str) -> anyhow::Result<()> {
    let mount = pool.mount("m")?;
    run_in(mount.path(), script)?;
    mount.unmount()?;
    pool.volume("sync", &[])?.ok().map(drop)
}

/// One set with checksums, and a spare node.
pub fn start(case: &Case, replica: usize, script: &str) -> anyhow::Result<Pool> {
    let pool = Pool::start(case, replica + 1, 1, replica)?;
    Scrub::new(pool.nodes.socket(1), VOLUME).wait_covered()?;
    fill(&pool, script).map(|()| pool)
}

fn bytes_read(pool: &Pool, node: usize) -> anyhow::Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{}/io", pool.nodes.process(node)?.pid()))?;
    Ok(io.lines().find_map(|line| line.strip_prefix("rchar: ")).context("no rchar")?.parse()?)
}

pub fn rot(pool: &Pool, member: usize, offset: u64) -> anyhow::Result<()> {
    run_in(&pool.path(0, member), &format!("printf rot | dd of=image bs=1 seek={offset} conv=notrunc status=none"))
}

pub fn primary(pool: &Pool) -> anyhow::Result<usize> {
    let status = pool.json("status", &[])?;
    pool.bricks(0).iter().position(|brick| status["sets"][0]["primary"] == brick.as_str()).context("no primary")
}

#[test]
fn a_dead_brick_is_replaced_without_reading_the_data_and_hidden_damage_does_not_spread() {
    case(MOUNT, |case| {
        let mut pool = start(
            case,
            3,
            "yes | dd of=image bs=1M count=8 iflag=fullblock status=none; yes | dd of=large bs=1M count=72 iflag=fullblock status=none",
        )?;
        let first = primary(&pool)?;
        let (backup, dead) = (pool.node_of(0, (first + 1) % 3), (first + 2) % 3);
        rot(&pool, first, MIB)?;
        pool.nodes.kill(pool.node_of(0, dead))?;
        let before = bytes_read(&pool, backup)?;
        pool.volume("replace-brick", &[&pool.bricks(0)[dead], &brick_on(4, &pool.path(0, 3)), "--force"])?.ok()?;
        let read = bytes_read(&pool, backup)? - before;
        ensure!(read < 4 * MIB, "the backup has read {read} bytes");
        let is_good = || run_in(&pool.path(0, 3), "yes | head -c 8M | cmp - image").is_ok();
        eventually("the new brick has the right data", PATIENCE, is_good)
    });
}

#[test]
fn stored_checksums_do_not_suffice_to_give_up_one_of_two_working_bricks() {
    case(MOUNT, |case| {
        let pool = start(case, 2, "seq 100000 > image")?;
        let (bad, new) = (primary(&pool)?, brick_on(3, &pool.path(0, 2)));
        rot(&pool, bad, 9)?;
        pool.must_refuse("replace-brick", &[&pool.bricks(0)[1 - bad], &new, "--force"], "differ in /image")?;
        pool.must_refuse("reset-brick", &[&pool.bricks(0)[1 - bad], "--force"], "differ in /image")
    });
}

#[test]
fn each_name_that_any_replica_of_a_large_directory_lacks_is_found_once() {
    case(MOUNT, |case| {
        let pool = start(case, 3, "mkdir d; cd d; touch $(seq 1100)")?;
        for (member, names) in ["1 400 500", "2 400 1100", "3 500 1100"].into_iter().enumerate() {
            run_in(&pool.path(0, member), &format!("cd d; rm {names}"))?;
        }
        let report: Value = serde_json::from_str(&pool.volume("heal", &["check", "-o", "json"])?.stdout)?;
        let differences = report["sets"][0]["differences"].as_array().into_iter().flatten();
        let mut paths: Vec<&str> = differences.filter_map(|it| it["path"].as_str()).collect();
        paths.sort_unstable();
        ensure!(paths == ["/d/1", "/d/1100", "/d/2", "/d/3", "/d/400", "/d/500"], "{report:#}");
        Ok(())
    });
}

/// Slows down the jobs, starts a command on node 1, and waits until its saved position lies within the only file.
pub fn run_halfway<T>(pool: &Pool, args: &[&str], file: &str, start: impl FnOnce(Command) -> T) -> anyhow::Result<T> {
    pool.volume("set", &["job-budget", "1%"])?.ok()?;
    let (mut command, before) = (Command::new(program("brickctl")?), bytes_read(pool, 2)?);
    command.arg("--socket").arg(pool.nodes.socket(1)).args(["-y", "volume"]).args(args);
    let started = start(command);
    eventually("the file is read", PATIENCE, || bytes_read(pool, 2).is_ok_and(|read| read > before + 8 * MIB))?;
    let saved = |member: usize| std::fs::read(pool.path(0, member).join(".brickfs").join(file)).ok();
    let earlier = [0, 1].map(saved);
    eventually("a later position is saved", PATIENCE, || (0..2).all(|member| saved(member) != earlier[member]))?;
    Ok(started)
}

#[test]
fn an_interrupted_reset_does_not_skip_a_difference_that_was_found_meanwhile() {
    case(MOUNT, |case| {
        let mut pool = start(case, 2, IMAGE)?;
        let brick = &pool.bricks(0)[0];
        let (args, file) = (["reset-brick", VOLUME, brick, "--force"], "job-comparison-change-of-replicas");
        let mut reset = run_halfway(&pool, &args, file, |mut it| it.spawn())??;
        reset.kill()?;
        reset.wait()?;
        pool.nodes.kill(1)?;
        pool.nodes.start(1)?;
        pool.volume("set", &["job-budget", "100%"])?.ok()?;
        pool.wait_healthy()?;
        rot(&pool, 1, 9)?;
        ensure!(
            pool.volume("heal", &["check"])?.code == Some(3) && pool.path(0, 1).join(".brickfs").join(file).exists()
        );
        pool.must_refuse("reset-brick", &[brick, "--force"], "differ in /image (data at 0)")
    });
}

#[test]
fn a_check_continues_within_a_file_after_its_node_is_killed_and_the_next_one_starts_anew() {
    case(MOUNT, |case| {
        let mut pool = start(case, 2, IMAGE)?;
        rot(&pool, 1, LAST_MIB)?;
        let check = run_halfway(&pool, &["heal", VOLUME, "check"], "job-comparison", |mut it| {
            std::thread::spawn(move || run(&mut it))
        })?;
        pool.nodes.kill(1)?;
        rot(&pool, 1, 9)?;
        pool.nodes.start(1)?;
        pool.volume("set", &["job-budget", "100%"])?.ok()?;
        let ran = check.join().ok().context("the check panicked")??;
        ensure!(ran.stdout.contains(&format!("/image: data at {}", LAST_MIB)), "{ran:?}");
        let ran = pool.volume("heal", &["check"])?;
        ensure!(ran.stdout.contains("/image: data at 0"), "{ran:?}");
        Ok(())
    });
}

#[test]
fn a_check_does_not_call_a_replica_identical_that_was_dropped_meanwhile() {
    case(MOUNT, |case| {
        let mut pool = start(case, 2, IMAGE)?;
        rot(&pool, 1, LAST_MIB)?;
        let mount = pool.mount("writer")?;
        let check = run_halfway(&pool, &["heal", VOLUME, "check"], "job-comparison", |mut it| {
            std::thread::spawn(move || run(&mut it))
        })?;
        pool.nodes.kill(2)?;
        // This returns once the set has dropped the replica.
        run_in(mount.path(), "mkdir meanwhile")?;
        mount.unmount()?;
        pool.volume("set", &["job-budget", "100%"])?.ok()?;
        // A check that goes on without the replica ends in this time. One that waits for it is right too.
        eventually("the check ends", std::time::Duration::from_secs(3), || check.is_finished()).ok();
        pool.nodes.start(2)?;
        let ran = check.join().ok().context("the check panicked")??;
        ensure!(ran.code == Some(3), "{ran:?}");
        Ok(())
    });
}
