//! add-brick, rebalance and remove-brick as an operator uses them: their effect on the bricks, their text and their JSON.

use crate::pool::{PATIENCE, Pool, make_files, moved, with};
use anyhow::{Context as _, ensure};
use brickfs_tests::admin::Said;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::{program, run};
use brickfs_tests::tree::{Detail, Tree};
use serde_json::json;
use std::fs;
use std::process::Command;

#[test]
fn add_brick_leaves_old_files_in_place_and_rebalance_moves_what_plan_says() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 2, 2)?;
        let mount = pool.mount_with("m", &[])?;
        make_files(mount.path(), "old", 300, 5000)?;
        let (tree, placed) = (pool.tree()?, (pool.files_on(0)?, pool.files_on(1)?));
        ensure!(pool.json("rebalance", &["status"])?["operation"].is_null());

        let added = pool.json("add-brick", &with(&pool.bricks(2), &["--force", "--replica", "2"]))?;
        pool.note_added();
        ensure!(added["state"] == "completed" && added["operation"] == "add-brick", "{added:#}");
        ensure!(pool.volume("info", &[])?.ok()?.contains("3 x 2 = 6"));
        ensure!((pool.files_on(0)?, pool.files_on(1)?) == placed && pool.files_on(2)?.is_empty());
        tree.must_equal(&pool.tree()?)?;
        make_files(mount.path(), "new", 300, 10)?;
        let fresh = pool.files_on(2)?.len();
        ensure!((55..=145).contains(&fresh), "{fresh} of 300 new files are on the new set");

        let (info, plan) = (pool.json("info", &[])?, pool.json("rebalance", &["plan"])?);
        let to_move = plan["to_move"]["files"].as_u64().context("no count")?;
        ensure!(plan["state"] == "planned" && plan["fits"] == true && (55..=145).contains(&to_move), "{plan:#}");
        ensure!(plan["to_move"]["bytes"].as_u64() >= Some(to_move * 5000), "{plan:#}");
        let text = pool.volume("rebalance", &["plan"])?.ok()?;
        ensure!(text.contains(&format!("{to_move} files")) && text.contains("DATA AFTER"), "{text}");
        ensure!(pool.json("info", &[])? == info && pool.files_on(2)?.len() == fresh, "plan has changed something");

        let tree = pool.tree()?;
        ensure!(pool.json("rebalance", &["start"])?["operation"] == "rebalance");
        let watched = pool.volume("rebalance", &["status", "--watch"])?.ok()?;
        ensure!(
            watched.contains("[####################] 100%") && watched.contains("rebalance completed"),
            "{watched}"
        );
        let status = pool.json("rebalance", &["status"])?;
        ensure!(status["state"] == "completed" && moved(&status) == to_move, "{status:#}");
        ensure!(status["skipped_count"] == 0 && status["left"]["files"] == 0, "{status:#}");
        ensure!(pool.files_on(2)?.len() == fresh + usize::try_from(to_move)?);
        let again = pool.json("rebalance", &["plan"])?;
        ensure!(again["to_move"]["files"] == 0, "{again:#}");
        (0..3).try_for_each(|set| {
            ensure!(again["sets"][set]["stored"] == plan["sets"][set]["stored_after"], "{plan:#}\n{again:#}");
            Ok(())
        })?;
        tree.must_equal(&pool.tree()?)?;
        pool.check_bricks(600)
    });
}

#[test]
fn a_new_brick_gets_files_in_proportion_to_its_capacity() {
    case(MOUNT, |case| {
        let mut pool = Pool::on_small_disks(case, 1, &[64, 192])?;
        let mount = pool.mount_with("m", &[])?;
        make_files(mount.path(), "old", 600, 10)?;
        pool.volume("add-brick", &with(&pool.bricks(1), &[]))?.ok()?;
        pool.note_added();
        pool.rebalance()?;
        let share = pool.files_on(1)?.len();
        ensure!((390..=510).contains(&share), "three quarters of the capacity hold {share} of 600 files");
        pool.check_bricks(600)
    });
}

#[test]
fn a_removed_set_leaves_a_healthy_volume_and_its_node_can_leave_the_cluster() {
    case(MOUNT, |case| {
        // Set 0 holds the root directory, and node 1 has no other brick.
        let mut pool = Pool::start(case, 4, 3, 2)?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 60, 100)?;
        let (tree, drained) = (Tree::of(mount.path(), Detail::Everything)?, pool.files_on(0)?.len() as u64);
        pool.volume("set", &["min-in-sync", "1"])?.ok()?;

        let plan = pool.remove(0, "plan")?;
        ensure!(plan["state"] == "planned" && plan["to_move"]["files"].as_u64() >= Some(drained), "{plan:#}");
        ensure!(plan["sets"][0]["leaving"] == true && plan["sets"][0]["stored_after"]["files"] == 0, "{plan:#}");
        ensure!(pool.remove(0, "start")?["state"] == "running");
        let watched = pool.volume("remove-brick", &with(&pool.bricks(0), &["status", "--watch"]))?.ok()?;
        ensure!(watched.contains("remove-brick completed") && watched.contains("'commit'"), "{watched}");
        let status = pool.remove(0, "status")?;
        ensure!(status["state"] == "completed" && moved(&status) >= drained, "{status:#}");
        let text = pool.volume("remove-brick", &with(&pool.bricks(0), &["--replica", "2", "commit"]))?.ok()?;
        pool.sets.remove(0);
        ensure!(text.contains("stay on disk") && pool.path(0, 0).is_dir(), "{text}");
        ensure!(pool.volume("info", &[])?.ok()?.contains("2 x 2 = 4"));
        tree.must_equal(&Tree::of(mount.path(), Detail::Everything)?)?;
        mount.unmount()?;
        pool.check_bricks(60)?;
        ensure!(pool.json("heal", &["info"])?["healthy"] == true);
        pool.must_refuse("reset-set", &["0", "--from", &pool.bricks(0)[0], "--accept-loss"], "has been removed")?;
        pool.must_refuse("add-brick", &with(&pool.bricks(0), &["--force"]), "that was removed")?;

        pool.volume("stop", &[])?.ok()?;
        pool.volume("set", &["lease", "3000"])?.ok()?;
        pool.volume("reset", &["min-in-sync"])?.ok()?;
        pool.volume("start", &[])?.ok()?;
        tree.must_equal(&Tree::of(pool.mount_with("again", &[])?.path(), Detail::Everything)?)?;
        pool.nodes.brickctl(2, &["peer", "remove", "node-1"])?.ok()?;
        pool.nodes.kill(1)?;
        pool.nodes.wait_healthy()?;
        pool.wait_healthy()
    });
}

#[test]
fn a_rebalance_pauses_resumes_and_stops() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 1, 1)?;
        let mount = pool.mount_with("m", &[])?;
        // Half of them move, in batches of 128. The run has to outlast both the pause and the stop.
        let count = if is_soak() { 6000 } else { 3000 };
        make_files(mount.path(), "files", count, 4000)?;
        let tree = Tree::of(mount.path(), Detail::Times)?;
        pool.throttle("lazy")?;
        pool.add_set()?;
        pool.volume("rebalance", &["start"])?.ok()?;
        pool.wait_for_first_moves()?;
        let text = pool.volume("rebalance", &["status"])?.ok()?;
        ensure!(["running", "Moved: ", "Rate: ", "Time left: "].iter().all(|part| text.contains(part)), "{text}");

        ensure!(pool.json("rebalance", &["pause"])?["state"] == "paused");
        pool.must_refuse("rebalance", &["start"], "is being rebalanced")?;
        pool.must_refuse("rebalance", &["pause"], "that is running")?;
        pool.must_refuse("add-brick", &with(&pool.bricks(2), &["--force"]), "is being rebalanced")?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(1), &["start"]), "is being rebalanced")?;
        // A restart ends the moves that were under way, and the run must stay paused across it.
        pool.nodes.kill(1)?;
        pool.nodes.start(1)?;
        pool.check_bricks(count)?;
        let at_pause = pool.files_on(1)?.len();
        tree.must_equal(&Tree::of(pool.mount_with("paused", &[])?.path(), Detail::Times)?)?;
        ensure!(pool.status()?["state"] == "paused" && pool.files_on(1)?.len() == at_pause, "files moved in a pause");

        ensure!(pool.json("rebalance", &["resume"])?["state"] == "running");
        eventually_ok("files move again", PATIENCE, || {
            ensure!(pool.files_on(1)?.len() > at_pause);
            Ok(())
        })?;
        ensure!(pool.json("rebalance", &["stop"])?["state"] == "stopped");
        let at_stop = pool.files_on(1)?.len() as u64;
        let rest = pool.json("rebalance", &["plan"])?["to_move"]["files"].as_u64().context("no count")?;
        ensure!(rest > 0, "the rebalance had ended before it was stopped");

        pool.throttle("aggressive")?;
        ensure!(moved(&pool.rebalance()?) == rest && pool.files_on(1)?.len() as u64 == at_stop + rest);
        tree.must_equal(&Tree::of(mount.path(), Detail::Times)?)?;
        pool.check_bricks(count)
    });
}

#[test]
fn after_a_stopped_removal_the_set_takes_files_again_and_a_rebalance_refills_it() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 2, 1)?;
        let mount = pool.mount_with("m", &[])?;
        // The tolerance is six standard deviations of a set's share.
        let (count, tolerance) = if is_soak() { (4000, 200) } else { (2000, 145) };
        make_files(mount.path(), "files", count, 4000)?;
        let before = pool.files_on(0)?.len();
        pool.throttle("lazy")?;
        pool.remove(0, "start")?;
        pool.wait_for_first_moves()?;
        pool.volume("rebalance", &["pause"])?.ok()?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(0), &["commit"]), "have not been drained")?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(1), &["stop"]), "give those bricks")?;
        pool.must_refuse("rebalance", &["stop"], "are being removed")?;
        pool.must_refuse("rebalance", &["start"], "are being removed")?;
        let stopped = pool.remove(0, "stop")?;
        ensure!(stopped["state"] == "stopped" && stopped["layout_change"].is_null(), "{stopped:#}");
        ensure!(pool.remove(0, "status")?["state"] == "stopped");
        pool.must_refuse("remove-brick", &with(&pool.bricks(0), &["commit"]), "have not been drained")?;

        let left = pool.files_on(0)?.len();
        ensure!(0 < left && left < before, "{left} of {before} files are left");
        make_files(mount.path(), "more", 200, 10)?;
        ensure!(pool.files_on(0)?.len() >= left + 60, "the set takes no new files");
        let tree = Tree::of(mount.path(), Detail::Times)?;
        pool.throttle("aggressive")?;
        pool.rebalance()?;
        let (share, total) = (pool.files_on(0)?.len(), count + 200);
        ensure!(share.abs_diff(total / 2) <= tolerance, "the set holds {share} of {total} files");
        tree.must_equal(&Tree::of(pool.mount_with("again", &[])?.path(), Detail::Times)?)?;
        pool.check_bricks(total)
    });
}

#[test]
fn bricks_added_to_a_stopped_volume_are_used_once_it_starts() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 1, 1)?;
        make_files(pool.mount("m")?.path(), "old", 50, 10)?;
        pool.volume("stop", &[])?.ok()?;
        let text = pool.volume("add-brick", &with(&pool.bricks(1), &["--force"]))?.ok()?;
        pool.note_added();
        ensure!(text.contains("do not use the new space yet") && text.contains("volume start"), "{text}");
        let status = pool.json("rebalance", &["status"])?;
        ensure!(status["state"] == "running", "{status:#}");
        ensure!(status["layout_change"] == json!({"phase": "preparing", "waits_for": [0, 1]}), "{status:#}");
        ensure!(pool.volume("rebalance", &["status"])?.ok()?.contains("waiting for set 1"));
        pool.must_refuse("add-brick", &with(&pool.bricks(2), &["--force"]), "is still changing")?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(0), &["start"]), "is still changing")?;
        pool.must_refuse("rebalance", &["start"], "is stopped")?;
        ensure!(!pool.path(2, 0).exists());

        pool.volume("start", &[])?.ok()?;
        ensure!(moved(&pool.rebalance()?) > 0);
        pool.check_bricks(50)
    });
}

#[test]
fn a_command_whose_answer_was_lost_can_be_sent_again() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 1, 1)?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 100, 10)?;
        let tree = Tree::of(mount.path(), Detail::Everything)?;
        let add =
            json!({"volume_add_brick": {"name": VOLUME, "replica": null, "force": true, "bricks": pool.bricks(1)}});
        let rebalance = json!({"volume_rebalance": {"name": VOLUME, "action": "start"}});
        let remove = |action| json!({"volume_remove_brick": {"name": VOLUME, "replica": null, "bricks": pool.bricks(0), "action": action}});
        for (id, call) in (1..).zip([add, rebalance, remove("start"), remove("commit")]) {
            for node in [1, 1, 2] {
                let said = pool.nodes.admin(node)?.change([id; 16], &call, PATIENCE);
                ensure!(matches!(said, Said::Done(_)), "{call} on node {node}: {said:?}");
            }
            pool.wait_for_end("completed")?;
        }
        ensure!(pool.nodes.wait_equal()?["volumes"][VOLUME]["map"]["elastic"]["run"]["id"] == 2, "a run began twice");
        tree.must_equal(&Tree::of(mount.path(), Detail::Everything)?)?;
        pool.sets = vec![1];
        pool.check_bricks(100)
    });
}

#[test]
fn force_gives_up_a_dead_set_and_lists_the_names_that_are_known_to_be_lost() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 3, 1)?;
        let mount = pool.mount("m")?;
        for number in 0..120 {
            let path = mount.path().join(format!("file-{number}"));
            fs::write(&path, number.to_string()).at(&path)?;
            // A renamed file stays on its set, and the set that its new name hashes to records where it is.
            if number % 2 == 0 {
                fs::rename(&path, mount.path().join(format!("renamed-{number}"))).at(&path)?;
            }
        }
        make_files(mount.path(), "nested", 100, 10)?;
        let (lost, mut kept) = (pool.files_on(2)?, [pool.files_on(0)?, pool.files_on(1)?].concat());
        pool.must_refuse("remove-brick", &with(&pool.bricks(2), &["force"]), "use 'start'")?;
        pool.nodes.kill(3)?;
        pool.nodes.leader()?;

        let mut without_yes = Command::new(program("brickctl")?);
        without_yes.arg("--socket").arg(pool.nodes.socket(1)).args(["volume", "remove-brick", VOLUME]);
        let unconfirmed = run(without_yes.args(pool.bricks(2)).arg("force"))?;
        ensure!(unconfirmed.code == Some(2) && unconfirmed.stderr.contains("confirm with -y"), "{unconfirmed:?}");
        ensure!(
            unconfirmed.stdout.contains("renamed-") && unconfirmed.stdout.contains("incomplete"),
            "{unconfirmed:?}"
        );
        ensure!(pool.volume("info", &[])?.ok()?.contains("node-3:"), "an unconfirmed force has removed the set");

        let forced = pool.remove(2, "force")?;
        let listed = forced["lost"].as_array().context("no list")?.iter().filter_map(|entry| entry["path"].as_str());
        let listed: Vec<&str> =
            listed.map(|path| path.trim_start_matches('/')).filter(|it| it.starts_with("renamed-")).collect();
        ensure!(!listed.is_empty() && forced["lost_list_complete"] == false, "{forced:#}");
        ensure!(listed.iter().all(|path| lost.contains(&path.into())), "{listed:?} are not all among {lost:?}");
        pool.wait_until("the layout change has ended", |status| status["state"] != "running")?;

        // Files whose directory was on the lost set may have moved to lost+found. File names are unique.
        let tree = Tree::of(mount.path(), Detail::Contents)?;
        let mut found: Vec<_> =
            tree.0.iter().filter(|(_, line)| line.contains("bytes")).map(|(path, _)| path.clone()).collect();
        for paths in [&mut found, &mut kept] {
            paths.iter_mut().for_each(|path| *path = path.file_name().unwrap_or_default().into());
            paths.sort();
        }
        ensure!(found == kept, "{} files are left of {}: {found:?}", found.len(), kept.len());
        for name in listed {
            fs::File::create_new(mount.path().join(name)).at(name)?;
        }
        make_files(mount.path(), "after", 50, 10)?;
        pool.nodes.brickctl(1, &["peer", "remove", "node-3"])?.ok()?;
        pool.rebalance()?;
        pool.wait_healthy()
    });
}
