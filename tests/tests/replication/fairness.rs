//! A busy disk delays only the requests that need it, and slows its writers instead of falling behind.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::loop_fs::{Kind, LoopFs, write_back_pages};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use serde_json::json;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

const BLKIO: &str = "/sys/fs/cgroup/blkio";
const MIB: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(20);

/// A control group that limits the writes of one process on one disk, until it is dropped.
struct Throttle {
    group: PathBuf,
    limit: PathBuf,
    device: String,
    pid: u32,
}

impl Throttle {
    fn new(pid: u32, disk: &LoopFs, bytes_per_s: u64) -> anyhow::Result<Throttle> {
        let (group, device) = (Path::new(BLKIO).join(format!("brickfs-test-{pid}")), fs::metadata(disk.path())?.dev());
        fs::create_dir(&group).at(&group)?;
        let limit = group.join("blkio.throttle.write_bps_device");
        let throttle =
            Throttle { group, limit, device: format!("{}:{}", libc::major(device), libc::minor(device)), pid };
        fs::write(&throttle.limit, format!("{} {bytes_per_s}", throttle.device)).at(&throttle.limit)?;
        fs::write(throttle.group.join("cgroup.procs"), pid.to_string())?;
        Ok(throttle)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        fs::write(&self.limit, format!("{} 0", self.device)).ok();
        fs::write(Path::new(BLKIO).join("cgroup.procs"), self.pid.to_string()).ok();
        fs::remove_dir(&self.group).ok();
    }
}

fn with_throttles(body: impl FnOnce(&Case) -> anyhow::Result<()>) {
    case(&[LOOP_MOUNT, &[Need::Path(BLKIO)]].concat(), body);
}

/// Copies a file to two replicas, of which the one on this node has a slow disk.
fn copy_to_slow_disk(case: &Case, node: usize) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, &format!("disk-{node}"), Kind::Xfs, 512)?;
    let volume = Copies::start_in(dir, 1, 2)?;
    let mount = volume.mount_with(3, "m", &[])?;
    let mut file = File::create(mount.path().join("large"))?;
    ensure!(volume.primary(0, 3)?.0 == 1);
    let _throttle = Throttle::new(volume.nodes.process(node)?.pid(), &disk, 6 * MIB)?;
    let (stored, before, chunk) =
        (volume.members(0)[node - 1].1.join("large"), disk.written_bytes()?, vec![7; 1 << 20]);
    // Until a brick has measured its disk, it aims at a backlog of 16 MiB. The mount's window comes on top of that.
    for _ in 0..80 {
        file.write_all(&chunk)?;
        let dirty = fs::metadata(&stored).at(&stored)?.len().saturating_sub(disk.written_bytes()? - before);
        ensure!(dirty <= 44 * MIB, "the disk is {} MiB behind", dirty / MIB);
    }
    file.sync_all()?;
    drop(file);
    let status = volume.status(3)?;
    ensure!(status["healthy"] == true, "{status:#}");
    mount.unmount()?;
    volume.members_are_equal()
}

#[test] // PROTOCOL 38
fn a_saturated_backup_slows_the_writer_and_stays_in_sync() {
    with_throttles(|case| copy_to_slow_disk(case, 2));
}

#[test] // PROTOCOL 38
fn a_saturated_primary_slows_the_writer_and_stays_in_sync() {
    with_throttles(|case| copy_to_slow_disk(case, 1));
}

#[test]
fn cached_requests_are_served_while_a_lookup_waits_for_the_disk() {
    case(&[LOOP_MOUNT, &[Need::Kernel(Feature::CachedLookups)]].concat(), |case| {
        let dir = case.in_memory()?;
        let below = LoopFs::make(&dir, "below", Kind::Xfs, 512)?;
        let disk = below.make_on_it(&dir, "disk-1", Kind::Xfs, 320)?;
        let volume = Copies::start_in(dir, 1, 1)?;
        let command = |args: &[&str]| volume.nodes.brickctl(1, args)?.ok();
        // Without leases, every `stat` reaches the server.
        command(&["volume", "set", VOLUME, "cache-leases", "off"])?;
        let mount = volume.mount(3, "first")?;
        fs::write(mount.path().join("cached"), "data")?;
        fs::create_dir(mount.path().join("cold"))?;
        // The check of names after a remount reads every inode, and XFS reads a directory's first block when it is opened.
        // Long names fill further blocks, which only a lookup reads.
        let cold = |number: u32| format!("cold/{number:0200}");
        (0..150).try_for_each(|number| fs::write(mount.path().join(cold(number)), "data"))?;
        mount.unmount()?;
        command(&["volume", "sync", VOLUME])?;
        command(&["volume", "stop", VOLUME])?;
        eventually_ok("the brick is closed", PATIENCE, || disk.mount_again())?;
        command(&["volume", "start", VOLUME])?;
        let mount = volume.mount(3, "second")?;
        let (cached, cold) = (mount.path().join("cached"), mount.path().join(cold(80)));
        fs::metadata(&cached)?;
        eventually_ok("no job reads the disk", PATIENCE, || {
            let report = volume.nodes.json(1, &["volume", "jobs", VOLUME])?;
            ensure!(report["jobs"] == json!([]) && report["unknown"] == json!([]), "{report:#}");
            Ok(())
        })?;
        fs::metadata(mount.path().join("cold"))?;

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
        let lookup = thread::spawn(move || fs::metadata(cold));
        eventually("the lookup reads the disk", PATIENCE, || disk.in_flight().is_ok_and(|(reads, _)| reads > 0))?;
        let others = thread::spawn(move || (0..10).try_for_each(|_| fs::metadata(&cached).map(drop)));
        eventually("the cached requests are answered", PATIENCE, || others.is_finished())?;
        ensure!(!lookup.is_finished(), "the lookup has not waited for the disk");
        drop(frozen);
        write.join().expect("no panic")?;
        others.join().expect("no panic")?;
        ensure!(lookup.join().expect("no panic")?.len() == 4);
        mount.unmount()
    });
}
