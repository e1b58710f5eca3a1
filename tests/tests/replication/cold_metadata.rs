//! Work that has to read metadata from a disk does not delay the requests that the same disk's bricks can answer from memory.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::loop_fs::{Kind, LoopFs, write_back_pages};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use serde_json::json;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(20);
/// The second node has the disk. It is the backup of the first set, and the primary of the second.
const AS_BACKUP: usize = 0;
const AS_PRIMARY: usize = 1;

/// Runs `work` on a file of one set while the disk hangs, and requests for a cached file meanwhile.
fn cached_requests_overtake(set: usize, work: fn(PathBuf) -> std::io::Result<()>) {
    case(&[LOOP_MOUNT, &[Need::Kernel(Feature::CachedLookups)]].concat(), |case| {
        let dir = case.in_memory()?;
        let below = LoopFs::make(&dir, "below", Kind::Xfs, 800)?;
        // From this size on, a block of ext4 fills a page.
        let disk = below.make_on_it(&dir, "disk-2", Kind::Ext4, 512)?;
        let volume = Copies::start_in(dir, 2, 2)?;
        let command = |args: &[&str]| volume.nodes.brickctl(1, args)?.ok();
        // Without leases, every `stat` reaches the server.
        command(&["volume", "set", VOLUME, "cache-leases", "off"])?;
        // The replicas differ so much in size that a set could count as nearly full.
        command(&["volume", "set", VOLUME, "min-free-disk", "0%"])?;
        let mount = volume.mount(3, "first")?;
        // Long names fill several blocks.
        let cold = Vec::from_iter((0..400).map(|number| format!("cold/{number:0200}")));
        let cached = Vec::from_iter((0..40).map(|number| format!("cached-{number}")));
        fs::create_dir(mount.path().join("cold"))?;
        cold.iter().chain(&cached).try_for_each(|name| fs::write(mount.path().join(name), "data"))?;
        mount.unmount()?;
        let on = |set: usize, names: &[String]| {
            let name = names.iter().find(|name| volume.members(set)[0].1.join(name).exists());
            name.cloned().context("a set has no file")
        };
        let (cached, cold) = (on(AS_PRIMARY, &cached)?, on(set, &cold[200..])?);
        command(&["volume", "sync", VOLUME])?;
        let mount = volume.mount(3, "second")?;
        let (cached, cold) = (File::open(mount.path().join(cached))?, mount.path().join(cold));
        eventually_ok("no job reads the disk", PATIENCE, || {
            let report = volume.nodes.json(1, &["volume", "jobs", VOLUME])?;
            ensure!(report["jobs"] == json!([]) && report["unknown"] == json!([]), "{report:#}");
            Ok(())
        })?;
        ensure!([volume.primary(AS_BACKUP, 1)?.0, volume.primary(AS_PRIMARY, 1)?.0] == [1, 2]);
        let (_, brick) = volume.members(set).iter().find(|(node, _)| *node == 2).context("node 2 has no brick")?;
        disk.evict_directory(&brick.join("cold"))?;
        fs::metadata(mount.path().join("cold"))?;
        cached.metadata()?;

        // A loop device serves requests in order, so reads wait behind a write that cannot finish.
        let obstacle = disk.path().join("obstacle");
        fs::write(&obstacle, "old")?;
        disk.sync()?;
        let frozen = below.freeze()?;
        let write = thread::spawn(move || {
            File::options().write(true).open(&obstacle)?.write_all(b"new")?;
            write_back_pages(&obstacle)
        });
        eventually("the disk hangs", PATIENCE, || disk.in_flight().is_ok_and(|(_, writes)| writes > 0))?;
        let work = thread::spawn(move || work(cold));
        eventually("the work reads the disk", PATIENCE, || disk.in_flight().is_ok_and(|(reads, _)| reads > 0))?;
        let others = thread::spawn(move || (0..10).try_for_each(|_| cached.metadata().map(drop)));
        eventually("the cached requests are answered", PATIENCE, || others.is_finished())?;
        ensure!(!work.is_finished(), "the work has not waited for the disk, or a failover has ended the wait");
        drop(frozen);
        write.join().expect("no panic")?;
        others.join().expect("no panic")?;
        work.join().expect("no panic")?;
        ensure!(volume.primary(AS_PRIMARY, 1)?.0 == 2, "another node has answered the cached requests");
        mount.unmount()
    });
}

#[test]
fn cached_requests_are_served_while_a_lookup_waits_for_the_disk() {
    cached_requests_overtake(AS_PRIMARY, |file| fs::metadata(file).map(drop));
}

#[test]
fn cached_requests_are_served_while_a_listing_waits_for_the_disk() {
    cached_requests_overtake(AS_PRIMARY, |file| fs::read_dir(file.with_file_name(""))?.try_for_each(|it| it.map(drop)));
}

#[test]
fn cached_requests_are_served_while_a_backup_waits_for_the_disk() {
    cached_requests_overtake(AS_BACKUP, fs::remove_file);
}
