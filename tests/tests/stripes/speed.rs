//! One sequential stream on four throttled disks, against the same on one.

use crate::striped::{Striped, pattern};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

const BLKIO: &str = "/sys/fs/cgroup/blkio";
const DISK_BYTES_PER_S: u64 = 10 << 20;
const FILE_MIB: usize = 200;

/// Limits one loop device, for this process's control group and for the kernel's writeback, until it is dropped.
struct Throttle {
    device: String,
    files: Vec<PathBuf>,
}

impl Throttle {
    fn new(disk: &Path) -> anyhow::Result<Throttle> {
        let device = fs::metadata(disk).at(disk)?.dev();
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.split_once(":blkio:")).map_or("", |(_, group)| group);
        let file = |group: &str, way: &str| format!("{BLKIO}{group}/blkio.throttle.{way}_bps_device").into();
        let files = vec![file("", "read"), file("", "write"), file(own, "read"), file(own, "write")];
        let throttle = Throttle { device: format!("{}:{}", libc::major(device), libc::minor(device)), files };
        throttle.set(DISK_BYTES_PER_S).map(|()| throttle)
    }

    fn set(&self, bytes_per_s: u64) -> anyhow::Result<()> {
        self.files.iter().try_for_each(|file| fs::write(file, format!("{} {bytes_per_s}", self.device)).at(file))
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _ = self.set(0); // nothing more can be done about it
    }
}

/// The rates of writing with an fsync, and of reading from cold caches, in MiB/s.
fn rates(case: &Case, stripe: usize) -> anyhow::Result<[f64; 2]> {
    let dir = case.in_memory()?.join(format!("stripe-{stripe}"));
    fs::create_dir(&dir)?;
    let disks: anyhow::Result<Vec<LoopFs>> =
        (1..=stripe).map(|node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Xfs, 512)).collect();
    let disks = disks?;
    let volume = Striped::start_on(Nodes::cluster(&dir, 4)?, dir, (stripe, 1), &[])?;
    let _throttles = disks.iter().map(|disk| Throttle::new(disk.path())).collect::<anyhow::Result<Vec<_>>>()?;
    let (mount, mut chunk) = (volume.mount_as("m", &[], "rw")?, pattern(1, 1 << 20));
    let path = mount.path().join("stream");
    let (mut file, began) = (File::create(&path)?, Instant::now());
    (0..FILE_MIB).try_for_each(|_| file.write_all(&chunk)).and_then(|()| file.sync_all())?;
    let writing = began.elapsed();
    drop(file);
    fs::write("/proc/sys/vm/drop_caches", "1")?;
    let (mut file, began) = (File::open(&path)?, Instant::now());
    (0..FILE_MIB).try_for_each(|_| file.read_exact(&mut chunk))?;
    let reading = began.elapsed();
    drop(file);
    mount.unmount()?;
    Ok([writing, reading].map(|time| FILE_MIB as f64 / time.as_secs_f64()))
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_one_stream_on_four_throttled_disks_is_at_least_twice_that_on_one() {
    case(&[LOOP_MOUNT, &[Need::Path(BLKIO)]].concat(), |case| {
        let (one, four) = (rates(case, 1)?, rates(case, 4)?);
        say(&format!("MiB/s writing and reading: one brick {one:.1?}, stripe 4 {four:.1?}"));
        ensure!(one.iter().zip(four).all(|(one, four)| four >= 2.0 * one), "{one:?} against {four:?}");
        Ok(())
    });
}
