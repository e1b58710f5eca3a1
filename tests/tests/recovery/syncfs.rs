//! syncfs(2) on a mount. The tests mount as `fuseblk`, which receives it on kernels without `FUSE_HAS_SYNCFS` too.

use crate::volume_sync::start;
use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::loop_fs::LoopFs;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::run::shell;
use rustix::fs::syncfs;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;

fn needs() -> Vec<Need> {
    [LOOP_MOUNT, &[Need::Kernel(Feature::FuseblkSyncfs)]].concat()
}

/// The mount and its root directory.
fn mount_as_fuseblk(volume: &Copies) -> anyhow::Result<(Mount, File)> {
    let attach = r#"truncate -s 1M "$1" && PATH="$PATH:/usr/sbin:/sbin" losetup --find --show "$1""#;
    let device = shell(attach, &[&volume.dir.join("unused.img")])?.ok()?;
    // xfs_io calls statfs on every mount whose source exists, which would wait while the servers are down.
    let alias = volume.dir.join("device");
    std::os::unix::fs::symlink(device.trim(), &alias)?;
    let (variable, source) = (format!("BRICKFS_TEST_FUSEBLK={}", alias.display()), format!("localhost:/{VOLUME}"));
    let mount = Mount::start_with_env(&variable, &volume.nodes.socket(1), &source, &volume.dir.join("m"))?;
    fs::remove_file(alias)?;
    let root = File::open(mount.path())?;
    Ok((mount, root))
}

fn cut_power(volume: &mut Copies, disks: &[LoopFs]) -> anyhow::Result<()> {
    (1..=3).try_for_each(|node| volume.nodes.kill(node))?;
    disks.iter().try_for_each(LoopFs::lose_power)?;
    disks.iter().try_for_each(LoopFs::mount_again)
}

fn open_files_survive_a_power_loss(case: &Case, replica: usize) -> anyhow::Result<()> {
    let (mut volume, disks) = start(case, 3, replica)?;
    let (mount, root) = mount_as_fuseblk(&volume)?;
    let create = |number: u8| File::create(mount.path().join(number.to_string()));
    let mut files = (0..30).map(create).collect::<Result<Vec<_>, _>>()?;
    files.iter_mut().try_for_each(|file| file.write_all(b"synced"))?;
    syncfs(&root)?;
    drop(files);
    cut_power(&mut volume, &disks)?;
    let paths = (0..3)
        .flat_map(|set| volume.members(set))
        .flat_map(|(_, brick)| (0..30).map(move |number| brick.join(format!("{number}"))));
    let count = paths.filter(|path| fs::read(path).is_ok_and(|text| text == b"synced")).count();
    ensure!(count == 30 * replica, "{count} replicas have survived");
    // With nothing to flush it needs no server.
    Ok(syncfs(&root)?)
}

#[test]
fn syncfs_makes_buffered_writes_durable() {
    case(&needs(), |case| open_files_survive_a_power_loss(case, 1));
}

#[test]
fn syncfs_makes_buffered_writes_durable_on_all_replicas() {
    case(&needs(), |case| open_files_survive_a_power_loss(case, 2));
}

#[test]
fn syncfs_reports_a_failed_write_a_power_loss_and_a_failed_disk() {
    case(&needs(), |case| {
        let (mut volume, disks) = start(case, 1, 1)?;
        let (mount, root) = mount_as_fuseblk(&volume)?;
        let (path, twice) = (mount.path().join("file"), || [syncfs(&root), syncfs(&root)]);
        // The mount buffers this write, and the server refuses its offset.
        File::create(&path)?.write_all_at(b"x", 1 << 50)?;
        fs::remove_file(&path)?;
        ensure!(twice() == [Err(Errno::FBIG), Ok(())]);

        root.set_modified(std::time::UNIX_EPOCH)?;
        cut_power(&mut volume, &disks)?;
        (1..=3).try_for_each(|node| volume.nodes.launch(node))?;
        ensure!(twice() == [Err(Errno::IO), Ok(())]);

        root.set_modified(std::time::UNIX_EPOCH)?;
        disks[0].lose_power()?;
        ensure!(twice().iter().all(Result::is_err), "a failed disk counts as flushed");
        Ok(())
    });
}
