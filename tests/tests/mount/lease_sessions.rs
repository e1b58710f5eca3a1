//! Cache leases across the life of a session: with enciphered gfids, through a restart, and at an unmount.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::site::{Site, VOLUME};
use std::fs::{self, File, FileTimes};
use std::io::read_to_string;
use std::time::{Duration, UNIX_EPOCH};

const WITHIN: Duration = Duration::from_secs(60);

/// The number of leases that `volume clients` shows for a process.
fn held_by(site: &Site, pid: u32) -> anyhow::Result<u64> {
    let report = site.nodes.json(1, &["volume", "clients", VOLUME])?;
    let mount = report["mounts"].as_array().into_iter().flatten().find(|mount| mount["pid"] == pid);
    Ok(mount.context("the mount is not listed")?["leases"]["held"].as_u64().unwrap_or(0))
}

fn names_in(mount: &Mount) -> anyhow::Result<usize> {
    Ok(fs::read_dir(mount.path())?.count())
}

#[test]
fn a_confined_client_gets_recalls_and_keeps_unlinked_files_through_a_restart() {
    case(MOUNT, |case| {
        let mut site = Site::start(case, 1, 1)?;
        let writer = site.mount(&site.add(1, "free", &[])?, None, "free")?;
        // Too large to be cached whole, so reading it needs the file on the brick.
        let (dir, text) = (writer.path().join("inside"), "x".repeat(300_000));
        fs::create_dir(&dir)?;
        ["first", "second", "changed"].iter().try_for_each(|name| fs::write(dir.join(name), &text))?;
        let machine = site.add(1, "confined", &["--volume", VOLUME, "--subdir", "/inside"])?;
        let mount = site.mount(&machine, None, "confined")?;
        let size = || fs::metadata(mount.path().join("changed")).map(|metadata| metadata.len());
        ensure!(names_in(&mount)? == 3 && size()? == 300_000);
        let (first, second) = (File::open(mount.path().join("first"))?, File::open(mount.path().join("second"))?);
        ensure!(held_by(&site, mount.process()?.pid())? >= 4);

        fs::write(dir.join("changed"), "new")?;
        fs::remove_file(dir.join("first"))?;
        ensure!(names_in(&mount)? == 2 && size()? == 3, "the strict mount is stale");
        ensure!(read_to_string(first)? == text);

        site.nodes.kill(1)?;
        site.nodes.start(1)?;
        // Once both mounts have reconnected, no grace period protects the file.
        rustix::fs::statvfs(mount.path())?;
        fs::remove_file(dir.join("second"))?;
        ensure!(names_in(&mount)? == 1 && read_to_string(second)? == text);
        Ok(())
    });
}

#[test]
fn a_squashed_client_gets_no_leases_and_an_unmount_returns_all() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let squashed = site.mount(&site.add(1, "squashed", &["--squash-root"])?, None, "squashed")?;
        ensure!(names_in(&squashed)? == 0 && held_by(&site, squashed.process()?.pid())? == 0);
        let mount = site.mount(&site.add(1, "free", &[])?, None, "free")?;
        let pid = mount.process()?.pid();
        ensure!(names_in(&mount)? == 0 && held_by(&site, pid)? > 0);
        mount.unmount()?;
        // The mount stays listed until its client lease ends.
        eventually_ok("the leases are returned", WITHIN, || {
            ensure!(held_by(&site, pid)? == 0);
            Ok(())
        })
    });
}

#[test]
fn a_read_and_a_listing_move_the_access_time_in_the_caches_of_all_mounts() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let machine = site.add(1, "free", &[])?;
        let mounts = [site.mount(&machine, None, "writer")?, site.mount(&machine, None, "reader")?];
        let paths = mounts.each_ref().map(|mount| ["dir", "file"].map(|name| mount.path().join(name)));
        fs::create_dir(&paths[0][0])?;
        fs::write(&paths[0][1], "text")?;
        paths[0].iter().try_for_each(|path| File::open(path)?.set_times(FileTimes::new().set_accessed(UNIX_EPOCH)))?;
        let all_are_old = |is_old| {
            for path in paths.as_flattened() {
                ensure!((fs::metadata(path)?.accessed()? == UNIX_EPOCH) == is_old, "{path:?}");
            }
            Ok(())
        };
        all_are_old(true)?;
        ensure!(fs::read_dir(&paths[1][0])?.count() == 0 && fs::read(&paths[1][1])? == b"text");
        eventually_ok("both mounts show the accesses", WITHIN, || all_are_old(false))
    });
}
