//! Comparisons, replacements and reports of damage survive a restart of their node.

use crate::long_comparisons::{CHECK_IMAGE, IMAGE, LAST_MIB, fill, primary, rot, run_halfway, run_in, start};
use crate::pool::{PATIENCE, Pool};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::{VOLUME, brick_on};
use brickfs_tests::process::waits_for_frozen;
use brickfs_tests::run::{program, run};
use brickfs_tests::scrub::wait_without_ledger;
use std::process::Command;

const POSITION: &str = "job-comparison";

/// Without checksums, every comparison reads the data, and nothing else repairs it.
fn start_without_checksums(case: &Case, replica: usize, script: &str) -> anyhow::Result<Pool> {
    let pool = Pool::start(case, 3, 1, replica)?;
    pool.volume("set", &["checksums", "off"])?.ok()?;
    (0..replica).try_for_each(|member| wait_without_ledger(&pool.path(0, member)))?;
    fill(&pool, script).map(|()| pool)
}

fn has_problem(pool: &Pool, cause: &str) -> anyhow::Result<bool> {
    let status = pool.json("status", &[])?;
    Ok(status["problems"].as_array().into_iter().flatten().any(|it| it["cause"] == cause))
}

fn start_at_full_speed(pool: &mut Pool, node: usize) -> anyhow::Result<()> {
    pool.nodes.start(node)?;
    pool.volume("set", &["job-budget", "100%"])?.ok().map(drop)
}

#[test]
fn heal_full_continues_after_its_node_is_killed_and_breaks_ties_as_before() {
    case(MOUNT, |case| {
        let mut pool = start_without_checksums(case, 2, IMAGE)?;
        pool.volume("set", &["min-in-sync", "1"])?.ok()?;
        ensure!(primary(&pool)? == 0);
        rot(&pool, 1, LAST_MIB)?;
        let args = ["heal", VOLUME, "full"];
        let heal = run_halfway(&pool, &args, POSITION, |mut it| std::thread::spawn(move || run(&mut it)))?;
        pool.nodes.kill(1)?;
        eventually("the other brick is the primary", PATIENCE, || primary(&pool).is_ok_and(|it| it == 1))?;
        start_at_full_speed(&mut pool, 1)?;
        heal.join().ok().context("the heal panicked")??.ok()?;
        (0..2).try_for_each(|member| run_in(&pool.path(0, member), CHECK_IMAGE))
    });
}

#[test]
fn a_check_whose_client_died_with_its_node_still_reports_its_result() {
    case(MOUNT, |case| {
        let mut pool = start_without_checksums(case, 2, IMAGE)?;
        rot(&pool, 1, LAST_MIB)?;
        let mut check = run_halfway(&pool, &["heal", VOLUME, "check"], POSITION, |mut it| it.spawn())??;
        check.kill()?;
        check.wait()?;
        pool.nodes.kill(1)?;
        start_at_full_speed(&mut pool, 1)?;
        eventually("the difference is reported", PATIENCE, || has_problem(&pool, "replicas-differ").unwrap_or(false))
    });
}

#[test]
fn a_heal_from_a_named_brick_overwrites_nothing_after_its_client_and_its_node_were_killed() {
    case(MOUNT, |case| {
        let mut pool = start_without_checksums(case, 2, IMAGE)?;
        pool.volume("set", &["min-in-sync", "1"])?.ok()?;
        rot(&pool, 0, LAST_MIB)?;
        let wrong = brick_on(1, &pool.path(0, 0));
        let mut heal = run_halfway(&pool, &["heal", VOLUME, "full", "--from", &wrong], POSITION, |mut it| it.spawn())??;
        heal.kill()?;
        heal.wait()?;
        pool.nodes.kill(1)?;
        start_at_full_speed(&mut pool, 1)?;
        let has_finished = || pool.nodes.log(1).contains("the interrupted comparison has finished");
        eventually("the comparison has finished", 2 * PATIENCE, has_finished)?;
        run_in(&pool.path(0, 1), CHECK_IMAGE)?;
        ensure!(has_problem(&pool, "replicas-differ")?);
        Ok(())
    });
}

#[test]
fn a_check_of_a_set_that_is_known_to_differ_continues_at_its_position() {
    case(MOUNT, |case| {
        let mut pool = start_without_checksums(case, 2, IMAGE)?;
        rot(&pool, 1, LAST_MIB)?;
        ensure!(pool.volume("heal", &["check"])?.code == Some(3));
        let args = ["heal", VOLUME, "check"];
        let check = run_halfway(&pool, &args, POSITION, |mut it| std::thread::spawn(move || run(&mut it)))?;
        pool.nodes.kill(1)?;
        // Only a check that starts again sees this.
        rot(&pool, 1, 9)?;
        start_at_full_speed(&mut pool, 1)?;
        let ran = check.join().ok().context("the check panicked")??;
        ensure!(ran.stdout.contains(&format!("/image: data at {}", LAST_MIB)), "{ran:?}");
        Ok(())
    });
}

#[test]
fn the_comparison_after_a_conflict_continues_after_all_nodes_are_killed() {
    case(MOUNT, |case| {
        let mut pool = start_without_checksums(case, 3, &format!("{IMAGE}; echo old > name"))?;
        pool.volume("set", &["job-budget", "1%"])?.ok()?;
        run_in(&pool.path(0, primary(&pool)?), "rm name")?;
        fill(&pool, "echo new > name")?;
        let is_comparing = || pool.json("jobs", &[]).is_ok_and(|jobs| jobs.to_string().contains("comparison"));
        eventually("the comparison runs", PATIENCE, is_comparing)?;
        let has_saved = |member| pool.path(0, member).join(".brickfs").join(POSITION).exists();
        eventually("its position is saved", PATIENCE, || (0..3).all(has_saved))?;
        ensure!(has_problem(&pool, "replicas-differ")?);
        (1..=3).try_for_each(|node| pool.nodes.kill(node))?;
        (1..=3).try_for_each(|node| pool.nodes.launch(node))?;
        (1..=3).try_for_each(|node| pool.nodes.wait_ready(node))?;
        eventually_ok("the cluster takes commands", PATIENCE, || pool.volume("set", &["job-budget", "100%"])?.ok())?;
        pool.wait_healthy()?;
        ensure!((1..=3).any(|node| pool.nodes.log(node).contains("continues from its saved position")));
        Ok(())
    });
}

#[test]
fn a_finding_that_cannot_be_decoded_lasts_until_the_next_comparison() {
    case(MOUNT, |case| {
        let pool = start(case, 2, "echo data > image")?;
        run_in(&pool.path(0, 1), "chmod 600 image")?;
        ensure!(pool.volume("heal", &["check"])?.code == Some(3));
        for node in 1..=2 {
            run_in(pool.nodes.state_dir(node), "truncate -s 9 bricks/*.findings/replicas-differ")?;
        }
        ensure!(has_problem(&pool, "replicas-differ")?);
        run_in(&pool.path(0, 1), &format!("chmod --reference={} image", pool.path(0, 0).join("image").display()))?;
        pool.volume("heal", &["check"])?.ok()?;
        pool.wait_healthy()
    });
}

#[test]
fn damage_survives_a_restart_and_ends_with_a_check_or_a_stop_of_the_volume() {
    case(MOUNT, |case| {
        let mut pool = start(case, 2, "echo data > image")?;
        let is_damaged_after_restart = |pool: &mut Pool, script: &str| {
            pool.nodes.stop(2)?;
            run_in(&pool.path(0, 1), script)?;
            pool.nodes.start(2)?;
            eventually_ok("the brick is back in sync", PATIENCE, || {
                let status = pool.json("status", &[])?;
                let problems = status["problems"].as_array().cloned().unwrap_or_default();
                ensure!(problems.iter().all(|it| it["cause"] == "damaged"), "{status:#}");
                Ok(!problems.is_empty())
            })
        };
        let remedies: [&[(&str, &[&str])]; 2] = [&[("heal", &["check"])], &[("stop", &[]), ("start", &[])]];
        for remedy in remedies {
            ensure!(is_damaged_after_restart(&mut pool, "rmdir .brickfs/limbo")?);
            ensure!(is_damaged_after_restart(&mut pool, "true")?, "the restart has dropped the report");
            remedy.iter().try_for_each(|(command, args)| pool.volume(command, args)?.ok().map(drop))?;
            pool.wait_healthy()?;
            ensure!(!is_damaged_after_restart(&mut pool, "true")?, "the report has returned after {remedy:?}");
        }
        Ok(())
    });
}

#[test]
fn a_lost_and_found_that_cannot_be_read_counts_as_a_sign_of_a_repair() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        run_in(&dir, "mkdir disk-0; mount -t tmpfs tmpfs disk-0; ln -s lost+found disk-0/lost+found")?;
        let mut pool = Pool::start_in(dir, 3, 1, (1, 2))?;
        pool.wait_healthy()?;
        // Without the second replica, the check stays due.
        (1..=2).try_for_each(|node| pool.nodes.kill(node))?;
        // The brick now looks as if it were mounted anew.
        run_in(pool.nodes.state_dir(1), "rm bricks/names/*")?;
        pool.nodes.start(1)?;
        eventually("the status shows the sign", PATIENCE, || has_problem(&pool, "names-unchecked").unwrap_or(false))
    });
}

#[test]
fn replace_brick_accepts_the_directory_that_it_made_before_its_node_was_killed() {
    case(&[Need::Root, Need::Fuse, Need::Loop, Need::Program("mkfs.ext4")], |case| {
        let mut pool = start(case, 2, "echo data > image")?;
        let disk = LoopFs::make(&pool.dir, "new-disk", Kind::Ext4, 128)?;
        let (new, frozen) = (disk.path().join("brick"), disk.freeze()?);
        let mut command = Command::new(program("brickctl")?);
        command.arg("--socket").arg(pool.nodes.socket(1)).args(["-y", "volume", "replace-brick", VOLUME]);
        command.args([&pool.bricks(0)[1], &brick_on(3, &new), "--force", "--no-compare"]);
        let (replace, maker) = (std::thread::spawn(move || run(&mut command)), pool.nodes.process(3)?.pid());
        eventually("node 3 makes the brick", PATIENCE, || waits_for_frozen(maker))?;
        pool.nodes.kill(1)?;
        drop(frozen);
        eventually("the brick is made", PATIENCE, || new.join(".brickfs/format").exists())?;
        pool.nodes.start(1)?;
        // brickctl repeats its call by itself.
        replace.join().ok().context("the command panicked")??.ok()?;
        eventually("the new brick is filled", PATIENCE, || run_in(&new, "echo data | cmp - image").is_ok())?;
        pool.nodes.kill(3)
    });
}
