//! What add-brick, rebalance and remove-brick refuse: each with one line, and without changing anything.

use crate::pool::{PATIENCE, Pool, make_files, with};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::lease;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::{VOLUME, brick_on};
use brickfs_tests::wire::{Session, block_on, hello};
use std::fs;

#[test]
fn wrong_bricks_and_words_are_refused() {
    case(&[Need::Root], |case| {
        let pool = Pool::start(case, 3, 2, 2)?;
        let (first, second, new) = (pool.bricks(0), pool.bricks(1), pool.bricks(2));
        let used = pool.dir.join("used");
        fs::create_dir_all(used.join("data")).at(&used)?;
        let additions = [
            (vec![new[0].clone()], "a multiple of 2"),
            (vec![new[0].clone(), new[0].clone()], "given twice"),
            (vec![new[0].clone(), format!("{}-b", new[0])], "node"),
            (vec![new[0].clone(), "node-9:/b".to_owned()], "no node 'node-9'"),
            (vec![new[0].clone(), "nonsense".to_owned()], "is not a brick"),
            (vec![new[0].clone(), brick_on(1, &used)], "is not empty"),
            (vec![new[0].clone(), brick_on(1, &used.join("no/b"))], "does not exist"),
            (vec![new[0].clone(), first[0].clone()], VOLUME),
        ];
        for (bricks, words) in &additions {
            pool.must_refuse("add-brick", &with(bricks, &["--force"]), words)?;
        }
        let on_root = [new[0].clone(), "node-1:/brickfs-test-refused".to_owned()];
        pool.must_refuse("add-brick", &with(&on_root, &[]), "root file system")?;
        ensure!(!pool.path(2, 0).exists() && !pool.path(2, 1).exists(), "a refused add-brick has left a directory");

        let removals = [
            (vec![first[0].clone()], "whole replica sets"),
            (vec![first[0].clone(), second[1].clone()], "whole replica sets"),
            (vec![first[0].clone(), first[0].clone()], "given twice"),
            (new.clone(), "is not a brick of volume"),
            ([first.clone(), second].concat(), "at least one replica set"),
        ];
        for (bricks, words) in &removals {
            for action in ["plan", "start", "commit", "force"] {
                pool.must_refuse("remove-brick", &with(bricks, &[action]), words)?;
            }
        }
        pool.must_refuse("remove-brick", &with(&first, &["commit"]), "have not been drained")?;
        pool.must_refuse("remove-brick", &with(&first, &["status"]), "are not being removed")?;
        pool.must_refuse("remove-brick", &with(&first, &["stop"]), "are not being removed")?;
        for action in ["pause", "resume", "stop"] {
            pool.must_refuse("rebalance", &[action], "has no rebalance")?;
        }
        ensure!(pool.volume("remove-brick", &with(&first, &[]))?.refused(2)?.contains("followed by one of"));
        ensure!(pool.volume("remove-brick", &["start"])?.refused(2)?.contains("needs the bricks"));
        ensure!(pool.volume("rebalance", &["start", "--watch"])?.refused(2)?.contains("only to 'status'"));
        for args in
            [&["rebalance", "nope", "status"][..], &["rebalance", "nope", "plan"], &["add-brick", "nope", &new[0]]]
        {
            ensure!(pool.nodes.brickctl(1, &[&["volume"], args].concat())?.refused(1)?.contains("no volume 'nope'"));
        }
        Ok(())
    });
}

#[test]
fn a_dead_set_or_a_dead_new_node_is_refused() {
    case(&[Need::Root], |case| {
        // Node 3 has no brick yet.
        let mut pool = Pool::start(case, 3, 2, 1)?;
        let new = pool.bricks(2);
        pool.nodes.kill(3)?;
        pool.nodes.leader()?;
        pool.must_refuse("add-brick", &with(&new, &["--force"]), "node 'node-3'")?;
        pool.nodes.start(3)?;
        pool.nodes.wait_healthy()?;

        pool.nodes.kill(2)?;
        pool.nodes.leader()?;
        let down = "set 1 of volume 'vol'";
        pool.must_refuse("add-brick", &with(&new, &["--force"]), down)?;
        for action in ["plan", "start"] {
            pool.must_refuse("rebalance", &[action], down)?;
            pool.must_refuse("remove-brick", &with(&pool.bricks(0), &[action]), down)?;
            pool.must_refuse("remove-brick", &with(&pool.bricks(1), &[action]), down)?;
        }
        ensure!(!pool.path(2, 0).exists());
        pool.nodes.start(2)?;
        pool.nodes.wait_healthy()?;
        pool.add_set().map(drop)
    });
}

#[test]
fn a_read_only_set_with_a_working_replica_is_not_given_up() {
    case(MOUNT, |case| {
        // Set 1 is on nodes 2 and 3, and needs both for writes.
        let mut pool = Pool::start(case, 3, 2, 2)?;
        pool.volume("set", &["min-in-sync", "2"])?.ok()?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 40, 10)?;
        mount.unmount()?;
        let (tree, bricks) = (pool.tree()?, pool.bricks(1));
        pool.nodes.kill(3)?;
        eventually_ok("set 1 is read-only", PATIENCE, || {
            let set = pool.json("status", &[])?["sets"][1].clone();
            ensure!(set["held"][0]["brick"] == bricks[1] && set["primary"] == bricks[0], "{set:#}");
            Ok(())
        })?;

        pool.must_refuse("remove-brick", &with(&bricks, &["force"]), &format!("{} still has its files", bricks[0]))?;
        let refusal = pool.volume("remove-brick", &with(&bricks, &["start"]))?.refused(1)?;
        ensure!(refusal.contains("is read-only") && !refusal.contains("force"), "{refusal}");

        // The advice of both refusals saves the files.
        pool.volume("replace-brick", &[&bricks[1], &brick_on(1, &pool.dir.join("new")), "--force"])?.ok()?;
        pool.wait_healthy()?;
        pool.tree()?.must_equal(&tree)
    });
}

#[test]
fn a_volume_starts_on_a_node_that_has_just_restarted() {
    case(&[Need::Root], |case| {
        let mut pool = Pool::start(case, 3, 1, 3)?;
        for round in 0..3 {
            pool.volume("stop", &[])?.ok()?;
            pool.nodes.kill(2)?;
            eventually_ok("node-2 is missed", PATIENCE, || {
                ensure!(pool.nodes.status(1)?["healthy"] == false, "the cluster is healthy");
                Ok(())
            })?;
            pool.nodes.start(2)?;
            let started = pool.volume("start", &[])?;
            ensure!(started.code == Some(0) && !started.stderr.contains("be reached"), "round {round}: {started:?}");
        }
        Ok(())
    });
}

/// Nodes probe each other twice a second, so most rounds run before a periodic probe has seen the restarted node.
#[test]
fn a_node_that_has_just_restarted_is_not_refused() {
    case(&[Need::Root], |case| {
        let mut pool = Pool::start(case, 3, 1, 3)?;
        for round in 0..4 {
            pool.nodes.kill(2)?;
            eventually_ok("node-2 is missed and its sets have failed over", PATIENCE, || {
                ensure!(pool.nodes.status(1)?["healthy"] == false, "the cluster is healthy");
                pool.volume("rebalance", &["plan"])?.ok()
            })?;
            pool.nodes.start(2)?;
            pool.add_set().with_context(|| format!("round {round}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_connected_mount_without_feature_bits_is_refused() {
    lease::shorten();
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 2, 1)?;
        let mount = pool.mount("current")?;
        make_files(mount.path(), "files", 10, 10)?;
        let mut greeting = hello(VOLUME, [7; 16]);
        greeting.hello.iter_mut().for_each(|hello| hello.features = 0);
        let socket = pool.nodes.socket(2);
        block_on(async {
            let _old = Session::open(&socket, &greeting).await?;
            pool.must_refuse("add-brick", &with(&pool.bricks(2), &["--force"]), "too old")?;
            pool.must_refuse("rebalance", &["start"], "too old")?;
            pool.must_refuse("remove-brick", &with(&pool.bricks(1), &["start"]), "too old")
        })?;
        ensure!(!pool.path(2, 0).exists());
        eventually_ok("the old mount is gone", PATIENCE, || pool.volume("rebalance", &["plan"])?.ok())?;
        pool.add_set()?;
        ensure!(block_on(Session::open(&socket, &greeting)).is_err(), "an old mount was let into a grown volume");
        Ok(())
    });
}
