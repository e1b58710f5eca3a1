//! What the status, the commands and the log say about snapshots.

use crate::pool::{PATIENCE, Pool};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const META: &str = "trusted.brickfs.meta";

fn write_file(pool: &Pool) -> anyhow::Result<()> {
    let mount = pool.mount("mount")?;
    fs::write(mount.path().join("file"), "text")?;
    mount.unmount()
}

fn only_image(pool: &Pool, member: usize) -> anyhow::Result<PathBuf> {
    Ok(PathBuf::from(shell(r#"ls -d "$1"/.brickfs/snapshots/[0-9]*"#, &[&pool.path(0, member)])?.ok()?.trim()))
}

fn wait_for_missing_file(pool: &Pool, cause: &str) -> anyhow::Result<()> {
    eventually_ok("the status names the missing file", PATIENCE, || {
        let status = pool.volume("status", &["-o", "json"])?.stdout;
        let is_named = status.contains(cause) && status.contains("'s': /file: the file is missing");
        is_named.then_some(()).context(status)
    })
}

#[test]
fn an_image_with_a_stub_is_unhealthy_and_no_copy_after_a_restart() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 1, 1)?;
        write_file(&pool)?;
        pool.snapshot("create", &["sound", "--copy"])?.ok()?;
        pool.volume("stop", &[])?.ok()?;
        let (file, mut meta) = (pool.path(0, 0).join("file"), [0_u8; 4_096]);
        let length = rustix::fs::getxattr(&file, META, &mut meta[..])?;
        rustix::fs::removexattr(&file, META)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        let list: Value = serde_json::from_str(&pool.snapshot("list", &["-o", "json"])?.ok()?)?;
        ensure!(list["snapshots"][0]["copies"] == 1 && list["snapshots"][1]["copies"] == 0, "{list:#}");

        pool.nodes.kill(1)?;
        rustix::fs::setxattr(&file, META, &meta[..length], rustix::fs::XattrFlags::empty())?;
        pool.nodes.start(1)?;
        pool.volume("start", &[])?.ok()?;
        wait_for_missing_file(&pool, "corrupt-snapshot")?;
        pool.snapshot("delete", &["s"])?.ok()?;
        pool.wait_healthy()
    });
}

#[test]
fn an_image_that_is_healed_with_a_stub_is_unhealthy() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 2, 1, 2)?;
        write_file(&pool)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        rustix::fs::removexattr(only_image(&pool, 0)?.join("file"), META)?;
        fs::rename(only_image(&pool, 1)?, pool.dir.join("aside"))?;
        wait_for_missing_file(&pool, "corrupt-snapshot")
    });
}

#[test]
fn a_scrub_finds_damaged_metadata_in_an_image() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 2, 1, 2)?;
        write_file(&pool)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        // An intact image would replace the other.
        for member in 0..2 {
            rustix::fs::removexattr(only_image(&pool, member)?.join("file"), META)?;
        }
        Scrub::new(pool.nodes.socket(1), VOLUME).pass()?;
        wait_for_missing_file(&pool, "corrupt-image")
    });
}

#[test]
fn a_mounted_image_is_not_logged_as_full() {
    case(MOUNT, |case| {
        let pool = Pool::on_small_disks(case, 1, &[100])?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        let frozen = pool.mount_snapshot("s")?;
        pool.fill_disk(0, 0)?;
        let warnings = || pool.nodes.log(1).matches("the brick is full").count();
        eventually("the live brick is logged", PATIENCE, || warnings() > 0)?;
        // Nothing signals an absent warning, so this waits for two more looks at the disk.
        std::thread::sleep(Duration::from_millis(1_200));
        ensure!(warnings() == 1, "{}", pool.nodes.log(1));
        frozen.unmount()
    });
}

#[test]
fn drop_previous_says_when_there_is_nothing_to_delete() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 1, 1, 1)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        pool.volume("stop", &[])?.ok()?;
        pool.snapshot("restore", &["s"])?.ok()?;
        for expected in ["delete the previous contents", "nothing to delete"] {
            let said = pool.snapshot("drop-previous", &[])?.ok()?;
            ensure!(said.contains(expected), "{said}");
        }
        Ok(())
    });
}

#[test]
fn a_recently_mounted_snapshot_is_deleted_without_warnings() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 1, 1, 1)?;
        write_file(&pool)?;
        // Each round gives the deletion a chance to overtake the closing of the image.
        for _ in 0..5 {
            pool.snapshot("create", &["s", "--copy"])?.ok()?;
            pool.tree_of_snapshot("s")?;
            let (image, logged) = (only_image(&pool, 0)?, pool.nodes.log(1).len());
            pool.snapshot("delete", &["s"])?.ok()?;
            eventually("the image is deleted", PATIENCE, || !image.exists())?;
            let log = pool.nodes.log(1).split_off(logged);
            ensure!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
        }
        Ok(())
    });
}
