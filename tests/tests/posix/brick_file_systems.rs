//! The file system under a brick: which ones are refused, the size of an object's metadata, and fsync without a journal.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::run::shell;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

/// Mounts a new ext4 of 48 MiB on `dir/disk`. Its image is `dir/disk.img`.
fn ext4(dir: &Path, options: &str) -> anyhow::Result<PathBuf> {
    let disk = dir.join("disk");
    let make = r#"PATH="$PATH:/usr/sbin:/sbin"; mkdir "$1" && truncate -s 48M "$1.img" &&
        mkfs.ext4 -q -F $2 "$1.img" && mount -o loop "$1.img" "$1""#;
    shell(make, &[&disk, &options])?.ok()?;
    Ok(disk)
}

#[test]
fn a_file_system_without_a_needed_feature_is_refused_and_the_feature_is_named() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let (ramfs, old_ext4) = (dir.join("ramfs"), ext4(&dir, "-I 128")?);
        shell(r#"mkdir "$1" && mount -t ramfs none "$1""#, &[&ramfs])?.ok()?;
        let cluster = Cluster::empty(&dir)?;
        let lacks: [(&Path, &[&str]); 2] =
            [(&ramfs, &["trusted.* extended attributes", "POSIX ACLs"]), (&old_ext4, &["timestamps in nanoseconds"])];
        for (disk, features) in lacks {
            let bricks = [dir.join("good"), disk.join("b")];
            let error = cluster.make_volume("v", &bricks)?.refused(1)?;
            ensure!(features.iter().all(|feature| error.contains(feature)) && !error.contains("hard links"), "{error}");
            ensure!(!bricks.iter().any(|brick| brick.exists()), "the refused command left a brick behind");
        }
        Ok(())
    });
}

#[test]
fn metadata_takes_no_block_on_a_new_brick_and_an_old_brick_keeps_its_format() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let bricks = [ext4(&dir, "-I 256")?.join("b")];
        let mut cluster = Cluster::over(&dir, &bricks)?;
        let mount = cluster.second_mount("m", &[])?;
        let path = |name: &str| mount.path().join(name);
        File::create(path("new")).and_then(|_| symlink("new", path("link"))).at(mount.path())?;
        fs::rename(path("new"), path("renamed")).at(mount.path())?;
        for name in ["renamed", "link"] {
            ensure!(fs::symlink_metadata(bricks[0].join(name)).at(name)?.blocks() == 0, "{name} takes a block");
        }
        // A release that cannot read the compact form refuses every feature that it does not know.
        cluster.stop_brickd()?;
        let format_path = bricks[0].join(".brickfs/format");
        let mut format: Value = serde_json::from_slice(&fs::read(&format_path).at(&format_path)?)?;
        ensure!(
            std::mem::replace(&mut format["features"], json!([]))
                == json!(["compact-meta", "cluster-7", "cluster-8", "cluster-9"])
        );
        fs::write(&format_path, format.to_string()).at(&format_path)?;
        cluster.start_brickd()?;
        fs::write(path("old"), "data").and_then(|()| fs::rename(path("old"), path("older"))).at(mount.path())?;
        let mut record = [0; 100];
        let length = rustix::fs::getxattr(bricks[0].join("older"), "trusted.brickfs.meta", &mut record[..])?;
        ensure!((record[0], length) == (1, 64) && fs::read(path("older"))? == b"data", "{:?}", &record[..length]);
        mount.unmount()
    });
}

/// An ext4 without a journal stands in for btrfs: on both, an fsync writes one file and no names of other bricks.
#[test] // PROTOCOL 35
fn fsync_flushes_the_other_bricks_on_a_file_system_without_a_journal() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = ext4(&dir, "-I 256 -O ^has_journal")?;
        let bricks = [disk.join("b1"), disk.join("b2")];
        let cluster = Cluster::over(&dir, &bricks)?;
        let mount = cluster.second_mount("m", &[])?;
        let file = File::create(mount.path().join("file")).at(mount.path())?;
        let other = bricks.iter().find(|brick| !brick.join("file").exists());
        let mut names = (0..200).map(|number| format!("on-the-other-brick-{number}-"));
        let is_on_other = |name: &String| {
            File::create(mount.path().join(name)).is_ok() && other.is_some_and(|brick| brick.join(name).exists())
        };
        let name = names.find(is_on_other).unwrap_or_default();
        ensure!(!name.is_empty(), "no name belongs to the other brick");
        file.sync_all().at(mount.path())?;
        shell(r#"grep -qaF "$2" "$1.img""#, &[&disk, &name])?.ok()?;
        let doctor = cluster.brickctl(&["doctor"])?.stdout;
        ensure!(doctor.contains("has no journal"), "{doctor}");
        drop(file);
        mount.unmount()
    });
}
