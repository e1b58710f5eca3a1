//! Disks fail, return and are replaced while every `brickd` keeps running.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::workers::{Workers, all_is_there};
use std::fs;
use std::path::Path;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(60);

fn disk(dir: &Path, name: &str) -> anyhow::Result<LoopFs> {
    LoopFs::make(dir, name, Kind::Xfs, 300)
}

#[test] // R8
fn an_idle_set_releases_all_its_dead_disks_and_serves_once_they_are_mounted_again() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disks = [disk(&dir, "disk-1")?, disk(&dir, "disk-2")?, disk(&dir, "disk-3")?];
        let volume = Copies::start_in(dir, 1, 3)?;
        let mount = volume.mount(3, "m")?;
        fs::write(mount.path().join("file"), "kept")?;
        volume.nodes.brickctl(3, &["volume", "sync", VOLUME])?.ok()?;
        disks.iter().try_for_each(LoopFs::lose_power)?;
        for disk in &disks {
            eventually_ok("brickd has released the disk", WITHIN, || disk.mount_again())?;
        }
        volume.wait_whole(3)?;
        ensure!(fs::read(mount.path().join("file"))? == b"kept");
        fs::write(mount.path().join("later"), "new")?;
        mount.unmount()?;
        volume.wait_whole(3)?;
        volume.members_are_equal()
    });
}

/// The other replica is away, so the old brick is the only source of the files and of the snapshot.
#[test]
fn a_working_brick_fills_its_replacement_on_the_same_node() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let [old_disk, _other, new_disk] = [disk(&dir, "disk-1")?, disk(&dir, "disk-2")?, disk(&dir, "new")?];
        let mut volume = Copies::start_in(dir, 1, 2)?;
        let (mount, path) = (volume.mount(3, "m")?, new_disk.path().join("brick"));
        let (old, new) = (brick_on(1, &volume.members(0)[0].1), brick_on(1, &path));
        let workers = Workers::start(mount.path(), 2);
        let run = workers.go_on(5).and_then(|()| {
            volume.wait_whole(3)?;
            volume.nodes.brickctl(3, &["snapshot", "create", VOLUME, "before"])?.ok()?;
            volume.wait_whole(3)?;
            volume.nodes.stop(2)?;
            workers.go_on(5)?;
            volume.nodes.brickctl(3, &["volume", "replace-brick", VOLUME, &old, &new, "--force"])?.ok()?;
            eventually_ok("brickd has released the old disk", WITHIN, || old_disk.remove())?;
            workers.go_on(5)
        });
        all_is_there(mount.path(), &workers.end(run)?)?;
        let images = fs::read_dir(path.join(".brickfs/snapshots"))?.flatten();
        ensure!(
            images.filter(|it| it.path().join(".brickfs").exists()).count() == 1,
            "the new brick lacks the snapshot"
        );
        mount.unmount()?;
        volume.nodes.start(2)?;
        volume.wait_whole(3)?;
        volume.heal(3, "check", 0).map(drop)
    });
}

#[test]
fn a_replica_that_a_new_disk_hides_leaves_its_set_and_is_reset_there() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        fs::create_dir(dir.join("disk-1"))?;
        let volume = Copies::start_in(dir.clone(), 1, 2)?;
        let (mount, brick) = (volume.mount(3, "m")?, brick_on(1, &volume.members(0)[0].1));
        fs::write(mount.path().join("file"), "kept")?;
        mount.unmount()?;
        let _new = disk(&dir, "disk-1")?;
        volume.nodes.brickctl(3, &["volume", "reset-brick", VOLUME, &brick, "--force"])?.ok()?;
        volume.wait_whole(3)?;
        volume.members_are_equal()
    });
}
