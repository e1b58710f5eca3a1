//! No move, removal, replacement or change of the replica count gives up a good replica on the word of a damaged one, and
//! the repair that each refusal suggests lets the operation finish.

use crate::pool::{Pool, make_files, with};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::wait_without_ledger;
use brickfs_tests::tree::{Detail, Tree};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Shell functions: `rot` overwrites a few bytes of files, and `lose` removes a file together with its handle.
const TOOLS: &str = r#"set -e; cd "$1"
    rot() { for f; do printf rot | dd of="$f" bs=1 seek="${AT:-9}" conv=notrunc status=none; done; }
    lose() { rm $(find . -samefile "$1"); }
"#;

fn run_in(dir: &Path, script: &str) -> anyhow::Result<()> {
    shell(&format!("{TOOLS}{script}"), &[&dir])?.ok().map(drop)
}

/// Fills the volume with a script, and returns its contents. It gets no checksums, which would settle most differences.
fn fill(pool: &Pool, script: &str) -> anyhow::Result<Tree> {
    pool.volume("set", &["checksums", "off"])?.ok()?;
    (0..pool.bricks(0).len()).try_for_each(|member| wait_without_ledger(&pool.path(0, member)))?;
    let mount = pool.mount("fill")?;
    run_in(mount.path(), script)?;
    mount.unmount()?;
    contents(pool)
}

fn contents(pool: &Pool) -> anyhow::Result<Tree> {
    let mount = pool.mount("read")?;
    let tree = Tree::of(mount.path(), Detail::Contents)?;
    mount.unmount().map(|()| tree)
}

/// One set with the files `a` and `b`.
fn small_volume(case: &Case, nodes: usize, replica: usize) -> anyhow::Result<(Pool, Tree)> {
    let pool = Pool::start(case, nodes, 1, replica)?;
    let tree = fill(&pool, "seq 100000 > a; seq 99 > b")?;
    Ok((pool, tree))
}

/// The member of the first group that is the primary of this replica set.
fn primary(pool: &Pool, set: usize) -> anyhow::Result<usize> {
    let status = pool.json("status", &[])?;
    pool.bricks(0).iter().position(|brick| status["sets"][set]["primary"] == brick.as_str()).context("no primary")
}

fn heal_from(pool: &Pool, member: usize) -> anyhow::Result<()> {
    pool.volume("heal", &["full", "--from", &pool.bricks(0)[member]])?.ok().map(drop)
}

/// The paths that a run has skipped because their replicas differ.
fn differing(status: &Value) -> BTreeSet<&str> {
    let skipped = status["skipped"].as_array().into_iter().flatten();
    let differ = skipped.filter(|it| it["reason"].as_str().is_some_and(|reason| reason.contains("replicas differ")));
    differ.filter_map(|it| it["path"].as_str()).collect()
}

#[test]
fn a_rebalance_moves_only_the_version_of_the_majority() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 3)?;
        let good = fill(&pool, "for i in $(seq 24); do seq 99 > p$i; seq 99 > b$i; done")?;
        pool.add_set()?;
        let first = primary(&pool, 0)?;
        run_in(&pool.path(0, first), "rot p*")?;
        run_in(&pool.path(0, (first + 1) % 3), "rot b*")?;
        let status = pool.rebalance()?;
        let kept = differing(&status);
        ensure!(!kept.is_empty() && kept.iter().all(|path| path.starts_with("/p")), "{status:#}");
        ensure!(pool.json("status", &[])?["problems"][0]["cause"] == "replicas-differ");
        run_in(&pool.path(1, 0), "ls b*; ! ls p*")?;
        pool.volume("heal", &["full"])?.ok()?;
        ensure!(pool.rebalance()?["skipped_count"] == 0);
        contents(&pool)?.must_equal(&good)?;
        pool.check_bricks(48)
    });
}

#[test]
fn a_drain_repairs_by_checksum_and_keeps_a_file_without_a_good_replica() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let mount = pool.mount("m")?;
        run_in(mount.path(), "for f in a b crossed lost; do seq 200000 > $f; done")?;
        pool.volume("sync", &[])?.ok()?;
        pool.add_set()?;
        run_in(&pool.path(0, 0), "rot a crossed lost")?;
        run_in(&pool.path(0, 1), "rot b lost; AT=900000 rot crossed")?;
        pool.remove(0, "start")?;
        let status = pool.wait_for_end("failed")?;
        ensure!(status["skipped_count"] == 1 && status["skipped"][0]["path"] == "/lost", "{status:#}");
        run_in(&pool.path(1, 0), "for f in a b crossed; do seq 200000 | cmp - $f; done; ! ls lost")?;
        mount.unmount()
    });
}

#[test]
fn a_drain_keeps_objects_whose_data_attributes_or_names_differ() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let files = "for f in data short mode linked fine; do seq 200000 > $f; done; ln linked second; mkdir dir";
        let good = fill(&pool, &format!("{files}; seq 900000 > hole; truncate -s 20M fine"))?;
        pool.add_set()?;
        let bad = primary(&pool, 0)?;
        run_in(&pool.path(0, bad), "chmod o+t .")?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(0), &["start"]), "the attributes of /")?;
        let damage = "AT=900000 rot data; truncate -s 9 short; chmod 700 mode dir; rm second; fallocate -p -l 5M hole";
        run_in(&pool.path(0, bad), &format!("chmod o-t .; {damage}"))?;
        pool.remove(0, "start")?;
        let status = pool.wait_for_end("failed")?;
        ensure!(differing(&status) == ["/data", "/dir", "/hole", "/linked", "/mode", "/short"].into(), "{status:#}");
        heal_from(&pool, 1 - bad)?;
        pool.drain_and_commit(0)?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_removal_is_not_committed_while_a_brick_holds_files_that_the_primary_had_lost() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let good = fill(&pool, "mkdir dir; for i in 1 2 3 4; do seq 9 > dir/lost$i; done; seq 9 > fine")?;
        let bad = primary(&pool, 0)?;
        run_in(&pool.path(0, bad), "rm dir/lost1 dir/lost2; lose dir/lost3; lose dir/lost4")?;
        pool.add_set()?;
        pool.remove(0, "start")?;
        pool.wait_for_end("completed")?;
        let bricks = pool.bricks(0);
        pool.must_refuse("remove-brick", &with(&bricks, &["commit"]), "differ in /dir/lost")?;
        heal_from(&pool, 1 - bad)?;
        pool.must_refuse("remove-brick", &with(&bricks, &["commit"]), "still holds /dir/lost")?;
        pool.remove(0, "stop")?;
        pool.wait_until("the set has slots again", |status| status["layout_change"].is_null())?;
        pool.drain_and_commit(0)?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_part_stays_if_it_differs_or_if_only_a_backup_has_its_file() {
    case(MOUNT, |case| {
        let mut pool = Pool::start_striped(case, 3, 1, (2, 2))?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "large", 2, 300_000)?;
        mount.unmount()?;
        let good = fill(&pool, ":")?;
        pool.add_set()?;
        let bad = [primary(&pool, 0)?, primary(&pool, 1)?];
        for member in bad {
            let script =
                "f=large/dir-0/file-0; [ ! -e $f ] || lose $f; rot $(find .brickfs/handles -name '*.p' -size +0)";
            run_in(&pool.path(0, member), script)?;
        }
        pool.remove(0, "start")?;
        let status = pool.wait_for_end("failed")?;
        ensure!(differing(&status).len() >= 2, "{status:#}");
        // The other set is only compared, and still differs.
        let first = pool.volume("heal", &["full", "--from", &pool.bricks(0)[bad[0] ^ 1]])?;
        ensure!(first.code == Some(1) && first.stdout.contains("/large/dir-1/file-1: data at"), "{first:?}");
        heal_from(&pool, bad[1] ^ 1)?;
        pool.drain_and_commit(0)?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_good_brick_is_not_replaced_reset_or_outnumbered_by_copies_of_a_damaged_one() {
    case(MOUNT, |case| {
        let (pool, good) = small_volume(case, 3, 2)?;
        let (bad, new) = (primary(&pool, 0)?, brick_on(3, &pool.path(0, 2)));
        let backup = &pool.bricks(0)[1 - bad];
        run_in(&pool.path(0, bad), "rot a")?;
        pool.must_refuse("replace-brick", &[backup, &new, "--force"], "differ in /a (data at 0)")?;
        pool.must_refuse("reset-brick", &[backup, "--force"], "differ in /a")?;
        pool.must_refuse("add-brick", &["--replica=3", &new, "--force"], "differ in /a")?;
        pool.must_refuse("heal", &["full", "--from", &new], "is not a brick")?;
        ensure!(!pool.path(0, 2).exists(), "the new brick was created");
        pool.volume("reset-brick", &[&pool.bricks(0)[bad], "--force", "--no-compare"])?.ok()?;
        pool.volume("replace-brick", &[backup, &new, "--force"])?.ok()?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_dead_brick_is_replaced_once_the_survivors_agree() {
    case(MOUNT, |case| {
        let (mut pool, good) = small_volume(case, 4, 3)?;
        let (dead, new) = (&pool.bricks(0)[2], brick_on(4, &pool.path(0, 3)));
        run_in(&pool.path(0, 0), "rot a")?;
        pool.nodes.kill(3)?;
        pool.must_refuse("replace-brick", &[dead, &new, "--force"], "differ in /a")?;
        pool.volume("set", &["min-in-sync", "1"])?.ok()?;
        let healed = pool.volume("heal", &["full", "--from", &pool.bricks(0)[1]])?;
        ensure!(healed.stdout.contains("(healed)"), "{healed:?}");
        pool.volume("replace-brick", &[dead, &new, "--force"])?.ok()?;
        contents(&pool)?.must_equal(&good)?;
        pool.wait_healthy()?;
        pool.volume("heal", &["check"])?.ok().map(drop)
    });
}

#[test]
fn a_lower_replica_count_keeps_only_good_bricks_also_on_a_stopped_volume() {
    case(MOUNT, |case| {
        let (pool, good) = small_volume(case, 3, 3)?;
        let bricks = pool.bricks(0);
        run_in(&pool.path(0, 0), "rot a; lose b")?;
        pool.must_refuse("remove-brick", &["--replica=2", &bricks[1]], "differ in /")?;
        // The outvoted brick must not hide a later difference between the two that stay.
        run_in(&pool.path(0, 1), "AT=400000 rot a")?;
        pool.must_refuse("remove-brick", &["--replica=2", &bricks[0]], "differ in /a (data at 262144)")?;
        run_in(&pool.path(0, 1), "seq 100000 > a")?;
        pool.volume("remove-brick", &["--replica=2", &bricks[0]])?.ok()?;

        pool.volume("stop", &[])?.ok()?;
        run_in(&pool.path(0, 1), "rot a")?;
        pool.must_refuse("remove-brick", &["--replica=1", &bricks[2]], "differ in /a")?;
        pool.volume("start", &[])?.ok()?;
        heal_from(&pool, 2)?;
        pool.volume("stop", &[])?.ok()?;
        pool.volume("remove-brick", &["--replica=1", &bricks[2]])?.ok()?;
        pool.volume("start", &[])?.ok()?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_repair_neither_outnumbers_nor_overwrites_the_last_good_copy() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 3, 1, 3)?;
        let good = fill(&pool, "for f in a b c; do seq 99 > $f; done")?;
        run_in(&pool.path(0, 0), "lose a; lose b")?;
        run_in(&pool.path(0, 1), "rot a; lose b")?;
        let left = pool.volume("heal", &["full"])?;
        ensure!(left.code == Some(1) && !pool.path(0, 0).join("a").exists(), "{left:?}");
        heal_from(&pool, 2)?;
        contents(&pool)?.must_equal(&good)?;
        pool.check_bricks(3)?;
        (0..2).try_for_each(|member| run_in(&pool.path(0, member), "rot b"))?;
        let left = pool.volume("heal", &["full", "--from", &pool.bricks(0)[2]])?;
        ensure!(left.code == Some(1) && left.stdout.contains("a majority disagrees"), "{left:?}");
        run_in(&pool.path(0, 2), "seq 99 | cmp - b")
    });
}

/// Overwrites the first pages of a file and extends it, without a pause, until told to stop. Returns what it must hold.
fn write_until(file: &File, stop: &AtomicBool) -> anyhow::Result<Vec<u8>> {
    let mut expected = vec![0; 1 << 20];
    for round in (0usize..).take_while(|round| *round == 0 || !stop.load(Ordering::Relaxed)) {
        let (page, at) = ([round as u8; 4096], round * 7 % 251 * 4096);
        file.write_all_at(&page, at as u64)?;
        file.write_all_at(&page[..10], expected.len() as u64)?;
        expected[at..at + page.len()].copy_from_slice(&page);
        expected.extend(&page[..10]);
    }
    file.sync_all()?;
    Ok(expected)
}

#[test]
fn a_file_that_is_written_without_a_pause_moves_while_a_node_is_killed() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 3)?;
        let mount = pool.mount_with("m", &[])?;
        let (path, stop) = (mount.path().join("busy"), AtomicBool::new(false));
        let file = File::create(&path).at(&path)?;
        pool.add_set()?;
        let expected = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_until(&file, &stop));
            let moved = (|| {
                pool.remove(0, "start")?;
                pool.wait_until("files may move", |status| status["layout_change"].is_null())?;
                pool.nodes.kill(2)?;
                pool.nodes.start(2)?;
                pool.wait_for_end("completed")
            })();
            stop.store(true, Ordering::Relaxed);
            moved.and(writer.join().ok().context("the writer panicked")?)
        })?;
        drop(file);
        pool.wait_healthy()?;
        pool.commit(0)?;
        ensure!(fs::read(pool.path(1, 0).join("busy"))? == expected, "the file has lost writes");
        ensure!((1..=3).all(|node| !pool.nodes.log(node).contains("replicas differ")), "a false alarm");
        mount.unmount()
    });
}

#[test]
fn a_silent_brick_is_left_out_only_by_the_command_that_gives_it_up() {
    case(MOUNT, |case| {
        let (pool, good) = small_volume(case, 3, 2)?;
        let (silent, new) = (1 - primary(&pool, 0)?, brick_on(3, &pool.path(0, 2)));
        pool.volume("stop", &[])?.ok()?;
        fs::rename(pool.path(0, silent), pool.path(0, silent).with_extension("away"))?;
        pool.must_refuse("add-brick", &["--replica=3", &new, "--force"], "does not answer")?;
        pool.volume("remove-brick", &["--replica=1", &pool.bricks(0)[silent]])?.ok()?;
        pool.volume("start", &[])?.ok()?;
        contents(&pool)?.must_equal(&good)
    });
}

#[test]
fn a_removal_is_not_committed_while_no_brick_of_the_set_answers() {
    case(MOUNT, |case| {
        let (mut pool, _) = small_volume(case, 3, 2)?;
        pool.add_set()?;
        pool.remove(0, "start")?;
        pool.wait_for_end("completed")?;
        pool.volume("stop", &[])?.ok()?;
        (0..2).try_for_each(|member| {
            fs::rename(pool.path(0, member), pool.path(0, member).with_extension(format!("away{member}")))
        })?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(0), &["commit"]), "does not answer")
    });
}
