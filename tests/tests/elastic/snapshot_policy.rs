//! Snapshots over time: removed sets, the schedule on a full disk, the space that they hold, and their commands.

use crate::pool::{PATIENCE, Pool, make_files, with};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use serde_json::{Value, json};
use std::fs;

fn wait_for_list(pool: &Pool, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    eventually_ok(what, PATIENCE, || {
        let list = pool.nodes.json(1, &["snapshot", "list", VOLUME])?;
        ensure!(holds(&list), "{list:#}");
        Ok(list)
    })
}

fn column(list: &Value, field: &str) -> Value {
    list["snapshots"].as_array().into_iter().flatten().map(|row| row[field].clone()).collect()
}

fn wait_for_problem(pool: &Pool, cause: &str) -> anyhow::Result<()> {
    eventually_ok(cause, PATIENCE, || {
        let status = pool.json("status", &[])?;
        ensure!(status["problems"].as_array().into_iter().flatten().any(|it| it["cause"] == cause), "{status:#}");
        Ok(())
    })
}

fn must_say(text: String, words: &str) -> anyhow::Result<()> {
    ensure!(text.contains(words), "{words:?} is not in {text:?}");
    Ok(())
}

/// Returns what the command has printed.
fn restore(pool: &Pool, name: &str) -> anyhow::Result<String> {
    pool.volume("stop", &[])?.ok()?;
    let said = pool.snapshot("restore", &[name])?.ok()?;
    pool.volume("start", &[])?.ok()?;
    pool.wait_for_end("completed").map(|_| said)
}

/// Adds files, and takes a snapshot of the same name. Returns the volume's tree once no removal is running, because link
/// counts vary while directories move.
fn take(pool: &Pool, name: &str) -> anyhow::Result<Tree> {
    let mount = pool.mount("mount")?;
    make_files(mount.path(), name, 20, 1_000).and(mount.unmount())?;
    pool.snapshot("create", &[name, "--copy"])?.ok()?;
    pool.wait_until("nothing moves", |status| status["state"] != "running")?;
    pool.tree()
}

#[test]
fn snapshots_from_before_during_and_after_a_removal_are_mounted_and_restored() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 2, 1)?;
        let (before, bricks) = (take(&pool, "before")?, pool.bricks(0));
        must_say(pool.volume("remove-brick", &with(&bricks, &["start"]))?.ok()?, "keep serving")?;
        let during = take(&pool, "during")?;
        pool.wait_for_end("completed")?;
        must_say(pool.volume("remove-brick", &with(&bricks, &["commit"]))?.ok()?, "still serves 2 snapshots")?;
        pool.must_refuse("add-brick", &with(&bricks, &["--force"]), "still serves snapshots")?;
        let after = take(&pool, "after")?;
        pool.nodes.kill(1).and_then(|()| pool.nodes.start(1))?;
        pool.wait_healthy()?;

        let all = [("after", &after), ("during", &during), ("before", &before)];
        for (name, tree) in all.into_iter().cycle().take(4) {
            ensure!(restore(&pool, name)?.contains("part of the volume again") == (name == "during"));
            tree.must_equal(&pool.tree()?)?;
            if name == "after" {
                all.iter().try_for_each(|(name, tree)| tree.must_equal(&pool.tree_of_snapshot(name)?))?;
            }
        }
        take(&pool, "last")?;
        ensure!(!pool.files_on(0)?.is_empty(), "the set that has returned gets no files");
        pool.wait_healthy()
    });
}

#[test]
fn a_drained_set_survives_a_dead_node_and_is_released_with_its_last_snapshot() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 2, 2)?;
        take(&pool, "s")?;
        let frozen = pool.mount_snapshot("s")?;
        let expected = Tree::of(frozen.path(), Detail::Contents)?;
        pool.drain_and_commit(1)?;
        expected.must_equal(&Tree::of(frozen.path(), Detail::Contents)?).and(frozen.unmount())?;
        wait_for_list(&pool, "both images count", |list| column(list, "copies") == json!([2]))?;

        pool.nodes.kill(3)?;
        wait_for_problem(&pool, "drained-brick-down")?;
        let frozen = pool.mount_snapshot("s")?;
        expected.must_equal(&Tree::of(frozen.path(), Detail::Contents)?).and(frozen.unmount())?;
        must_say(pool.snapshot("drop-brick", &[&pool.bricks(0)[0]])?.refused(1)?, "not a removed brick")?;
        pool.snapshot("drop-brick", &[&pool.bricks(1)[1]])?.ok()?;
        pool.wait_healthy()?;

        pool.snapshot("delete", &["s"])?.ok()?;
        wait_for_list(&pool, "the set is released", |list| list["drained"] == json!([]))?;
        ensure!(fs::read_dir(pool.path(1, 0).join(".brickfs/snapshots"))?.count() == 0);
        Ok(())
    });
}

fn restart_later_and_full(pool: &mut Pool) -> anyhow::Result<()> {
    pool.nodes.stop(1)?;
    pool.fill_disk(0, 4 << 10)?;

    let library = shell("faketime -m -f +0 printenv LD_PRELOAD", &[])?.ok()?;
    let words = [
        "env",
        &format!("LD_PRELOAD={}", library.trim()),
        "FAKETIME=+2h",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "NO_FAKE_STAT=1",
    ];
    pool.nodes.place_mut(1).words_before = words.map(str::to_owned).to_vec();
    pool.nodes.start(1)
}

#[test]
fn a_schedule_on_a_full_disk_is_unhealthy_until_its_expiry_has_made_room() {
    case(&[MOUNT, &[Need::Program("faketime")]].concat(), |case| {
        let mut pool = Pool::on_small_disks(case, 1, &[200])?;
        must_say(pool.snapshot("schedule", &["--hourly", "1"])?.refused(1)?, "add --copy")?;
        let mount = pool.mount("mount")?;
        fs::write(mount.path().join("dump"), vec![1; 30 << 20])?;
        pool.snapshot("schedule", &["--hourly", "1", "--copy"])?.ok()?;
        let first = wait_for_list(&pool, "a snapshot is taken", |list| column(list, "series") == json!(["hourly"]))?;
        fs::remove_file(mount.path().join("dump"))?;
        mount.unmount()?;
        restart_later_and_full(&mut pool)?;
        wait_for_problem(&pool, "schedule-failing")?;
        wait_for_list(&pool, "the snapshot expires", |list| column(list, "name") != column(&first, "name"))?;
        let is_new = |list: &Value| column(list, "series") == json!(["hourly"]);
        wait_for_list(&pool, "the schedule goes on", is_new)?;
        pool.wait_healthy()
    });
}

#[test]
fn the_newest_snapshot_stays_if_other_data_fills_the_disk() {
    case(&[MOUNT, &[Need::Program("faketime")]].concat(), |case| {
        let mut pool = Pool::on_small_disks(case, 1, &[200])?;
        pool.snapshot("schedule", &["--hourly", "1", "--copy"])?.ok()?;
        let first = wait_for_list(&pool, "a snapshot is taken", |list| column(list, "series") == json!(["hourly"]))?;
        restart_later_and_full(&mut pool)?;
        let failed = wait_for_list(&pool, "an attempt fails", |list| !list["failure"].is_null())?;
        let list = wait_for_list(&pool, "the next one ends", |list| list["failure"] != failed["failure"])?;
        ensure!(column(&list, "name") == column(&first, "name"), "{list:#}");
        Ok(())
    });
}

/// Each tree also has a log of 8 MiB, and inodes.
fn wait_for_held(pool: &Pool, field: &str, mib: u64, trees: u64) -> anyhow::Result<()> {
    eventually_ok(field, PATIENCE, || {
        let status = pool.json("status", &[])?;
        let found = status["held_space"][0]["estimate"][field].as_u64().unwrap_or(0) >> 20;
        ensure!((mib + 8 * trees..=mib + 9 * trees).contains(&found), "{status:#}");
        Ok(())
    })
}

#[test]
fn the_status_and_the_plan_say_how_much_snapshots_and_previous_contents_hold() {
    for (kind, mkfs) in [(Kind::Xfs, "mkfs.xfs"), (Kind::Btrfs, "mkfs.btrfs")] {
        case(&[MOUNT, &[Need::Loop, Need::Program(mkfs)]].concat(), |case| {
            let dir = case.in_memory()?;
            LoopFs::make(&dir, "disk-0", kind, 1_024)?;
            let mut pool = Pool::start_in(dir, 1, 1, (1, 1))?;
            let mount = pool.mount("mount")?;
            ["kept", "deleted"].iter().try_for_each(|name| make_files(mount.path(), name, 20, 1 << 20))?;
            ["a", "b"].iter().try_for_each(|name| pool.snapshot("create", &[name])?.ok().map(drop))?;
            fs::remove_dir_all(mount.path().join("deleted"))?;
            make_files(mount.path(), "new", 10, 1 << 20).and(mount.unmount())?;
            wait_for_held(&pool, "snapshot_bytes", 20, 2)?;
            restore(&pool, "a")?;
            wait_for_held(&pool, "previous_bytes", 10, 1)?;
            must_say(pool.volume("status", &[])?.ok()?, "drop-previous")?;

            pool.add_set()?;
            let plan = pool.json("rebalance", &["plan"])?;
            let [retained, moved] = [&plan["sets"][0]["retained_bytes"], &plan["to_move"]["bytes"]].map(Value::as_u64);
            ensure!(retained > moved.map(|bytes| bytes * 9 / 10), "{plan:#}");
            must_say(pool.volume("rebalance", &["plan"])?.ok()?, "Set 0 does not get about")
        });
    }
}

#[test]
fn snapshots_are_listed_scheduled_and_deleted_as_people_type_it() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 1, 1, 1)?;
        take(&pool, "v1.2")?.must_equal(&pool.tree_of_snapshot("v1.2")?)?;
        must_say(pool.snapshot("create", &[".."])?.refused(1)?, "not a snapshot name")?;
        pool.snapshot("create", &["all", "--copy"])?.ok()?;
        must_say(pool.snapshot("schedule", &["--weekly", "254", "--copy"])?.refused(1)?, "2 that do not expire")?;
        pool.snapshot("schedule", &["--weekly", "1", "--monthly", "1", "--copy"])?.ok()?;
        wait_for_list(&pool, "both are taken", |it| column(it, "series") == json!([null, null, "monthly", "weekly"]))?;
        ensure!(!pool.volume("info", &[])?.ok()?.contains("schedule-counts"));
        pool.snapshot("schedule", &["--weekly", "0", "--monthly", "0"])?.ok()?;

        must_say(pool.snapshot("delete", &["all", "typo"])?.refused(1)?, "no snapshot 'typo'")?;
        pool.snapshot("delete", &["all", "v1.2", "all"])?.ok()?;
        let all = pool.nodes.json(1, &["snapshot", "list"])?;
        ensure!(all[0]["volume"] == VOLUME && column(&all[0], "series") == json!(["monthly", "weekly"]), "{all:#}");
        pool.snapshot("delete", &["--all"])?.ok()?;
        must_say(pool.nodes.brickctl(1, &["snapshot", "list"])?.ok()?, "has no snapshots")
    });
}
