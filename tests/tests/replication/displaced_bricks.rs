//! The path of an open brick is covered by another mount, or its disk is unmounted.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(15);
const ASKED: usize = 3;

/// Mounts a new file system at `disk-1`, and at `kept-1`, from where it can be mounted again.
fn first_disk(dir: &Path) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (disk, kept) = (dir.join("disk-1"), dir.join("kept-1"));
    let script =
        r#"mkdir "$1" "$2" && mount -t tmpfs disk "$2" && mount --make-private "$2" && mount --bind "$2" "$1""#;
    shell(script, &[&disk, &kept])?.ok()?;
    Ok((disk, kept))
}

/// Makes a directory that looks like an empty brick of another volume.
fn other_brick(volume: &Copies, path: &Path) -> anyhow::Result<()> {
    let made = path.with_extension("made");
    volume.nodes.create(ASKED, "other", &[brick_on(1, &made)])?.ok()?;
    Ok(fs::rename(made, path)?)
}

fn wait_reported(volume: &Copies) -> anyhow::Result<()> {
    eventually_ok("the status names the cause", WITHIN, || {
        let status = volume.status(ASKED)?;
        let problems = status["problems"].as_array().context("no problems")?;
        let names_it =
            |it: &serde_json::Value| it["cause"] == "not-served" && it.to_string().contains("no longer leads");
        ensure!(status["healthy"] == false && problems.iter().any(names_it), "{status:#}");
        Ok(())
    })
}

#[test] // R7
fn a_primary_that_is_covered_or_unmounted_hands_over_and_returns() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let (disk, kept) = first_disk(&dir)?;
        let (volume, cover) = (Copies::start_in(dir.clone(), 1, 2)?, dir.join("cover"));
        let (mount, brick) = (volume.mount(ASKED, "m")?, &volume.members(0)[0].1);
        fs::create_dir(&cover)?;
        other_brick(&volume, &cover.join(brick.file_name().context("no name")?))?;
        volume.wait_whole(ASKED)?;
        ensure!(volume.primary(0, ASKED)?.0 == 1);
        let untouched = Tree::of(&cover, Detail::Everything)?;
        let covering = (r#"mount --bind "$3" "$1""#, r#"umount "$1""#);
        let unmounting = (r#"umount -l "$1""#, r#"mount --bind "$2" "$1""#);
        for (number, (mistake, remedy)) in [covering, unmounting].into_iter().enumerate() {
            shell(mistake, &[&disk, &kept, &cover])?.ok()?;
            wait_reported(&volume)?;
            eventually_ok("the other replica leads", WITHIN, || {
                ensure!(volume.primary(0, ASKED)?.0 == 2);
                Ok(())
            })?;
            fs::write(mount.path().join(format!("file-{number}")), "written meanwhile")?;
            shell(remedy, &[&disk, &kept])?.ok()?;
            volume.wait_whole(ASKED)?;
        }
        untouched.must_equal(&Tree::of(&cover, Detail::Everything)?)?;
        mount.unmount()?;
        volume.members_are_equal()
    });
}

#[test] // R7
fn the_last_replica_serves_snapshots_and_heals_from_below_a_cover() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let (disk, _) = first_disk(&dir)?;
        let (mut volume, cover) = (Copies::start_in(dir.clone(), 1, 2)?, disk.join("cover"));
        let (mount, brick) = (volume.mount(ASKED, "m")?, volume.members(0)[0].1.clone());
        other_brick(&volume, &cover)?;
        volume.wait_whole(ASKED)?;
        volume.nodes.stop(2)?;
        fs::write(mount.path().join("before"), "kept")?;
        let untouched = Tree::of(&cover, Detail::Everything)?;
        shell(r#"mount --bind "$1" "$2""#, &[&cover, &brick])?.ok()?;
        wait_reported(&volume)?;
        fs::write(mount.path().join("after"), "kept")?;
        volume.nodes.brickctl(ASKED, &["snapshot", "create", VOLUME, "covered", "--copy"])?.ok()?;
        volume.nodes.start(2)?;
        eventually_ok("the healed replica has taken over", WITHIN, || {
            ensure!(volume.primary(0, ASKED)?.0 == 2);
            Ok(())
        })?;
        ensure!(fs::read(mount.path().join("before"))? == b"kept" && fs::read(mount.path().join("after"))? == b"kept");
        eventually_ok("nothing keeps the cover busy", WITHIN, || shell(r#"umount "$1""#, &[&brick])?.ok())?;
        volume.wait_whole(ASKED)?;
        let images = fs::read_dir(brick.join(".brickfs/snapshots"))?.flatten().map(|it| it.path());
        ensure!(images.filter(|it| it.join("before").exists() && it.join("after").exists()).count() == 1);
        untouched.must_equal(&Tree::of(&cover, Detail::Everything)?)?;
        mount.unmount()?;
        volume.members_are_equal()
    });
}
