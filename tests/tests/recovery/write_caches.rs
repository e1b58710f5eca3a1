//! Disks with a volatile write cache: flushes reach through it, and settings that prevent this are refused or reported.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME, brick_argument};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{BTRFS, LOOP_MOUNT};
use brickfs_tests::run::shell;
use brickfs_tests::scrub::wait_without_ledger;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn volume_sync_flushes_the_cache_when_the_journal_has_nothing_to_commit() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk", Kind::Xfs, 320)?;
        let brick = disk.path().join("brick");
        let cluster = Cluster::over(&dir, std::slice::from_ref(&brick))?;
        // A checkpoint of the checksums would flush the cache.
        cluster.brickctl(&["volume", "set", VOLUME, "checksums", "off"])?.ok()?;
        wait_without_ledger(&brick)?;
        let mount = cluster.second_mount("m", &[])?;
        for round in 0..10 {
            let path = mount.path().join("file");
            File::options().create(true).truncate(false).write(true).open(path)?.write_all_at(&[round; 4096], 0)?;
            // Another program's fsync commits the journal, with the times of that write.
            File::create(disk.path().join(round.to_string()))?.sync_all()?;
            let before = disk.flushes()?;
            cluster.brickctl(&["volume", "sync", VOLUME])?.ok()?;
            ensure!(disk.flushes()? > before, "sync {round} has left the data in the disk's cache");
        }
        mount.unmount()
    });
}

/// Mounts a new file system, and returns an empty directory on it. `mkfs` finds the image in `$image`.
fn directory_on(point: &Path, mkfs: &str, options: &str) -> anyhow::Result<PathBuf> {
    let script = format!(
        r#"PATH="$PATH:/usr/sbin:/sbin" image="$1.img"
        mkdir "$1" && truncate -s 320M $image && {mkfs} && mount -o loop,{options} $image "$1""#
    );
    shell(&script, &[&point])?.ok()?;
    fs::create_dir(point.join("brick"))?;
    Ok(point.join("brick"))
}

#[test]
fn a_brick_on_an_unsafe_file_system_needs_force_and_is_reported() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let dir = case.in_memory()?;
        let (cluster, mut bricks) = (Cluster::empty(&dir)?, Vec::new());
        for (mkfs, options, setting) in [
            ("mkfs.ext4 $image && tune2fs -o nobarrier $image", "rw", "nobarrier"),
            ("mkfs.btrfs $image", "nobarrier", "nobarrier"),
            ("mkfs.ext4 $image", "data=writeback", "data=writeback"),
            ("mkfs.xfs -m bigtime=0 $image", "rw", "bigtime"),
        ] {
            let brick = brick_argument(&directory_on(&dir.join(format!("disk-{}", bricks.len())), mkfs, options)?);
            let error = cluster.brickctl(&["volume", "create", "v", &brick])?.refused(1)?;
            ensure!(error.contains(setting) && error.contains("--force"), "{error}");
            let check = cluster.brickctl(&["volume", "adopt", "v", &brick, "--check"])?;
            ensure!(check.code == Some(3) && check.stdout.contains(setting), "{check:?}");
            bricks.push(brick);
        }
        let create = ["volume", "create", "v", "--force", "--start"].into_iter();
        cluster.brickctl(&Vec::from_iter(create.chain(bricks.iter().map(String::as_str))))?.ok()?;
        eventually_ok("the status names the bricks that can lose data", PATIENCE, || {
            let status = cluster.brickctl(&["volume", "status", "v", "-o", "json"])?.ok()?;
            ensure!(status.matches("unsafe-file-system").count() == 3, "{status}");
            Ok(())
        })?;
        let doctor = cluster.brickctl(&["doctor"])?.stdout;
        ensure!(doctor.contains("bigtime") && doctor.contains("data=writeback"), "{doctor}");
        Ok(())
    });
}
