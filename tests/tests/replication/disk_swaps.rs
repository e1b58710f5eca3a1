//! Disks fail, return and are replaced while every `brickd` keeps running.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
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
