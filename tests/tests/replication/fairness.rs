//! A busy disk delays only the requests that need it, and slows its writers instead of falling behind.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const BLKIO: &str = "/sys/fs/cgroup/blkio";
const MIB: u64 = 1 << 20;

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
