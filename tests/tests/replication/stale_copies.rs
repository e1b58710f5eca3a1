//! The path of a brick leads to an older copy of the brick, or cannot be read.

use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(15);
const ASKED: usize = 3;

/// Returns a volume, its only brick, and a copy of the brick that lacks the file `later`.
fn start(case: &Case) -> anyhow::Result<(Copies, PathBuf, PathBuf)> {
    let mut volume = Copies::start(case, 1, 1)?;
    let (brick, copy) = (volume.members(0)[0].1.clone(), volume.dir.join("copy"));
    volume.wait_whole(ASKED)?;
    volume.nodes.stop(1)?;
    shell(r#"cp -a "$1" "$2""#, &[&brick, &copy])?.ok()?;
    volume.nodes.start(1)?;
    volume.wait_whole(ASKED)?;
    let mount = volume.mount(ASKED, "m")?;
    fs::write(mount.path().join("later"), "kept")?;
    mount.unmount()?;
    Ok((volume, brick, copy))
}

fn wait_reported(volume: &Copies, words: &str) -> anyhow::Result<()> {
    eventually_ok("the status names the cause", WITHIN, || {
        let status = volume.status(ASKED)?;
        ensure!(status["healthy"] == false && status["problems"].to_string().contains(words), "{status:#}");
        Ok(())
    })
}

fn cover(brick: &Path, copy: &Path) -> anyhow::Result<()> {
    shell(r#"mount --bind "$1" "$2""#, &[&copy, &brick])?.ok()?;
    Ok(())
}

fn uncover(brick: &Path) -> anyhow::Result<()> {
    eventually_ok("nothing keeps the cover busy", WITHIN, || shell(r#"umount "$1""#, &[&brick])?.ok())?;
    Ok(())
}

#[test] // R7
fn a_snapshot_is_not_stored_on_a_copy_that_covers_the_brick() {
    case(MOUNT, |case| {
        let (volume, brick, copy) = start(case)?;
        let untouched = Tree::of(&copy, Detail::Everything)?;
        cover(&brick, &copy)?;
        wait_reported(&volume, "no longer leads")?;
        volume.nodes.brickctl(ASKED, &["snapshot", "create", VOLUME, "covered", "--copy"])?.ok()?;
        ensure!(!copy.join(".brickfs/snapshots").exists(), "the snapshot is on the copy");
        wait_reported(&volume, "no longer leads")?;
        uncover(&brick)?;
        volume.wait_whole(ASKED)?;
        let images = fs::read_dir(brick.join(".brickfs/snapshots"))?.flatten();
        ensure!(images.filter(|it| it.path().join("later").exists()).count() == 1);
        ensure!(!brick.join(".brickfs/displaced").exists());
        untouched.must_equal(&Tree::of(&copy, Detail::Everything)?)
    });
}

#[test] // R7
fn a_copy_that_has_displaced_the_brick_is_opened_only_on_request() {
    case(MOUNT, |case| {
        let (mut volume, brick, copy) = start(case)?;
        let records = volume.nodes.state_dir(1).join("bricks/displaced");
        volume.nodes.brickctl(ASKED, &["snapshot", "create", VOLUME, "newer", "--copy"])?.ok()?;
        for is_copy_wanted in [false, true] {
            cover(&brick, &copy)?;
            wait_reported(&volume, "no longer leads")?;
            volume.nodes.kill(1)?;
            volume.nodes.start(1)?;
            wait_reported(&volume, "a copy of the brick")?;
            volume.nodes.stop(1)?;
            match is_copy_wanted {
                true => fs::read_dir(&records)?.try_for_each(|record| fs::remove_file(record?.path()))?,
                false => uncover(&brick)?,
            }
            volume.nodes.start(1)?;
            volume.wait_whole(ASKED)?;
            ensure!(fs::read_dir(&records)?.count() == 0);
            let mount = volume.mount(ASKED, "m")?;
            ensure!(mount.path().join("later").try_exists()? != is_copy_wanted);
            mount.unmount()?;
            if !is_copy_wanted {
                ensure!(!volume.nodes.log(1).contains("has lost its image"));
                volume.nodes.brickctl(ASKED, &["snapshot", "delete", VOLUME, "newer"])?.ok()?;
            }
        }
        volume.nodes.stop(1)?;
        uncover(&brick)
    });
}

#[test] // R7
fn a_copy_that_has_displaced_a_replica_is_not_opened() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 1, 3)?;
        let (brick, copy) = (volume.members(0)[1].1.clone(), volume.dir.join("copy"));
        volume.wait_whole(ASKED)?;
        volume.nodes.stop(2)?;
        shell(r#"cp -a "$1" "$2""#, &[&brick, &copy])?.ok()?;
        volume.nodes.start(2)?;
        volume.wait_whole(ASKED)?;
        let untouched = Tree::of(&copy, Detail::Everything)?;
        cover(&brick, &copy)?;
        wait_reported(&volume, "a copy of the brick")?;
        uncover(&brick)?;
        volume.wait_whole(ASKED)?;
        untouched.must_equal(&Tree::of(&copy, Detail::Everything)?)
    });
}

#[test] // R7
fn a_snapshot_is_not_restored_on_a_copy_that_covers_the_brick() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 1, 1)?;
        let (brick, copy) = (volume.members(0)[0].1.clone(), volume.dir.join("copy"));
        volume.wait_whole(ASKED)?;
        volume.nodes.brickctl(ASKED, &["snapshot", "create", VOLUME, "old", "--copy"])?.ok()?;
        volume.nodes.stop(1)?;
        shell(r#"cp -a "$1" "$2""#, &[&brick, &copy])?.ok()?;
        volume.nodes.start(1)?;
        volume.wait_whole(ASKED)?;
        cover(&brick, &copy)?;
        wait_reported(&volume, "no longer leads")?;
        volume.nodes.brickctl(ASKED, &["volume", "stop", VOLUME])?.ok()?;
        let restore = volume.nodes.brickctl(ASKED, &["snapshot", "restore", VOLUME, "old"])?;
        ensure!(restore.code != Some(0) && restore.stderr.contains("may lead to a copy"), "{restore:?}");
        uncover(&brick)?;
        volume.nodes.brickctl(ASKED, &["volume", "start", VOLUME])?.ok()?;
        volume.wait_whole(ASKED)
    });
}

#[test]
fn a_brick_that_cannot_be_read_is_not_reported_as_a_failed_restore() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 1, 1)?;
        let brick = volume.members(0)[0].1.clone();
        volume.nodes.stop(1)?;
        fs::rename(&brick, volume.dir.join("moved"))?;
        // A link that leads to itself cannot be read, whoever runs the test.
        std::os::unix::fs::symlink(&brick, &brick)?;
        volume.nodes.start(1)?;
        wait_reported(&volume, "cannot read the directory")
    });
}
