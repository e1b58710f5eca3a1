//! Durability without fsync: `volume sync`, and the periodic flush of bricks without replicas.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// Less than the 30 s after which Linux writes dirty pages by itself.
const FLUSHED_WITHIN: Duration = Duration::from_secs(25);

pub fn start(case: &Case, sets: usize, replica: usize) -> anyhow::Result<(Copies, Vec<LoopFs>)> {
    let dir = case.in_memory()?;
    let disks = (1..=3).map(|node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Ext4, 64));
    let disks = disks.collect::<anyhow::Result<_>>()?;
    Ok((Copies::start_in(dir, sets, replica)?, disks))
}

fn synced_files_survive_a_power_loss(case: &Case, replica: usize) -> anyhow::Result<()> {
    let (mut safe, disks) = start(case, 3, replica)?;
    let mount = safe.mount(1, "before")?;
    let names: Vec<String> = (0..30).map(|n| format!("dir-{n}/file")).collect();
    for name in &names {
        let path = mount.path().join(name);
        fs::create_dir(path.with_file_name("")).and_then(|()| fs::write(&path, name)).at(&path)?;
    }
    mount.unmount()?;
    safe.nodes.brickctl(2, &["volume", "sync", VOLUME])?.ok()?;
    (1..=3).try_for_each(|node| safe.nodes.kill(node))?;
    disks.iter().try_for_each(|disk| disk.lose_power().and_then(|()| disk.mount_again()))?;
    for name in &names {
        let bricks = (0..3).flat_map(|set| safe.members(set));
        let count =
            bricks.filter(|(_, brick)| fs::read(brick.join(name)).is_ok_and(|text| text == name.as_bytes())).count();
        ensure!(count == replica, "{name} is on {count} bricks");
    }
    Ok(())
}

#[test]
fn volume_sync_makes_closed_files_durable() {
    case(LOOP_MOUNT, |case| synced_files_survive_a_power_loss(case, 1));
}

#[test]
fn volume_sync_makes_closed_files_durable_on_all_replicas() {
    case(LOOP_MOUNT, |case| synced_files_survive_a_power_loss(case, 2));
}

#[test]
fn volume_sync_fails_if_it_cannot_flush() {
    case(LOOP_MOUNT, |case| {
        let (safe, disks) = start(case, 3, 1)?;
        let sync = |volume| safe.nodes.brickctl(1, &["volume", "sync", volume])?.refused(1);
        disks[1].lose_power()?;
        // The kernel reports a write-back error only once.
        for _ in 0..2 {
            let line = sync(VOLUME)?;
            ensure!(line.contains("is not synced: set 1"), "{line}");
        }
        Ok(())
    });
}

#[test]
fn volume_sync_fails_if_it_cannot_store_the_checksums() {
    case(LOOP_MOUNT, |case| {
        let (safe, _disks) = start(case, 1, 1)?;
        let (mount, sync) = (safe.mount(1, "m")?, || safe.nodes.brickctl(1, &["volume", "sync", VOLUME]));
        sync()?.ok()?;
        let ledger = File::open(safe.members(0)[0].1.join(".brickfs/ledger"))?;
        let flags = rustix::fs::ioctl_getflags(&ledger)?;
        rustix::fs::ioctl_setflags(&ledger, flags | rustix::fs::IFlags::IMMUTABLE)?;
        fs::write(mount.path().join("file"), "text")?;
        let line = sync()?.refused(1)?;
        ensure!(line.contains("checksums are not: set 0: the checksum ledger cannot be saved"), "{line}");
        rustix::fs::ioctl_setflags(&ledger, flags)?;
        sync()?.ok().map(drop)
    });
}

#[test]
fn volume_sync_refuses_a_stopped_or_unknown_volume() {
    case(MOUNT, |case| {
        let safe = Copies::start(case, 1, 1)?;
        safe.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        for (volume, reason) in [(VOLUME, "is not started"), ("other", "'other'")] {
            let line = safe.nodes.brickctl(3, &["volume", "sync", volume])?.refused(1)?;
            ensure!(line.contains(reason), "{line}");
        }
        Ok(())
    });
}

#[test]
fn a_brick_without_replicas_flushes_its_writes_by_itself() {
    case(LOOP_MOUNT, |case| {
        let (safe, _disks) = start(case, 1, 1)?;
        let mount = safe.mount(1, "m")?;
        let (path, image) = (mount.path().join("file"), safe.dir.join("disk-1.img"));
        // The second round only overwrites data.
        for text in ["the first text", "the later text"] {
            let file = File::options().write(true).create(true).truncate(false).open(&path);
            file.and_then(|file| file.write_all_at(text.as_bytes(), 0)).at(&path)?;
            let is_on_disk = |bytes: Vec<u8>| bytes.chunks(1024).any(|block| block.starts_with(text.as_bytes()));
            eventually(text, FLUSHED_WITHIN, || fs::read(&image).is_ok_and(is_on_disk))?;
        }
        Ok(())
    });
}
