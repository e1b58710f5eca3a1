//! A cluster begins anew from a backup that is older than what has become of a volume's copies: the newest copy goes on, and
//! nothing that was acknowledged is lost (R3, R4).

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const HEARD_WITHIN: Duration = Duration::from_secs(20);

fn back_up(safe: &Copies) -> anyhow::Result<PathBuf> {
    let file = safe.dir.join("backup");
    safe.nodes.brickctl(3, &["cluster", "backup", &file.display().to_string()])?.ok()?;
    Ok(file)
}

/// All nodes lose their state directories, and one of them begins the cluster anew. The others are not there yet.
fn restore(safe: &mut Copies, node: usize, backup: &Path) -> anyhow::Result<()> {
    for number in safe.nodes.numbers() {
        if safe.nodes.running().contains(&number) {
            safe.nodes.kill(number)?;
        }
        let state = safe.nodes.state_dir(number);
        fs::remove_dir_all(state).at(state)?;
    }
    safe.nodes.start(node)?;
    safe.nodes.brickctl(node, &["cluster", "restore", &backup.display().to_string()])?.ok()?;
    let status = safe.status(node)?;
    ensure!(status["sets"][0]["state"] == "waiting" && status["healthy"] == false, "{status:#}");
    Ok(())
}

#[test] // R3, R4
fn after_a_restore_the_copy_goes_on_that_was_in_sync_last() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        let mount = safe.mount(3, "m")?;
        make_tree(mount.path())?;
        let backup = back_up(&safe)?;
        // Who leads by the backup has nothing of what comes now.
        let older = safe.primary(0, 3)?.0;
        let newer = 3 - older;
        safe.nodes.kill(older)?;
        change_tree(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        mount.unmount()?;

        restore(&mut safe, older, &backup)?;
        safe.nodes.start(newer)?;
        safe.nodes.join(newer, older)?;
        safe.wait_whole(older)?;
        let mount = safe.mount(older, "again")?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        fs::write(mount.path().join("new"), "new").at(mount.path())?;
        mount.unmount()?;
        for (_, brick) in safe.members(0) {
            let read = fs::read_to_string(brick.join("new")).at(brick)?;
            ensure!(read == "new", "{}: {read:?}", brick.display());
        }
        safe.members_are_equal()?;
        let report = safe.heal(older, "check", 0)?;
        ensure!(report["equal"] == true, "{report:#}");
        Ok(())
    });
}

#[test] // PROTOCOL 23
fn a_copy_that_does_not_come_back_after_a_restore_is_given_up_by_an_operator() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        let mount = safe.mount(3, "m")?;
        make_tree(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        mount.unmount()?;
        let backup = back_up(&safe)?;
        restore(&mut safe, 1, &backup)?;
        let from = brick_on(1, &safe.members(0)[0].1);
        let reset = ["volume", "reset-set", VOLUME, "0", "--from", &from, "--accept-loss"];
        eventually_ok("its brick was heard", HEARD_WITHIN, || safe.nodes.brickctl(1, &reset)?.ok())?;
        let mount = safe.mount(1, "again")?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        mount.unmount()?;
        // It comes after all: it begins again empty, and is filled.
        safe.nodes.start(2)?;
        safe.nodes.join(2, 1)?;
        safe.wait_whole(1)?;
        safe.members_are_equal()
    });
}
