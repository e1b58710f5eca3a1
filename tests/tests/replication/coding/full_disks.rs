//! A coded volume whose disks fill up.

use super::volume::{
    Coded, MIB, ROW, SMALL_SEGMENTS, WITHIN, contents, is_errno, must_equal, must_hold, open_to_write, write_synced,
};
use anyhow::{bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::LOOP_MOUNT;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The free space of each disk. An XFS cannot be made that small.
const ROOM: usize = 40 * MIB;
/// The size of each coded file, which takes half as much on each disk.
const SIZE: usize = 12 * MIB;
const NAMES: [&str; 2] = ["truncated", "deleted"];

fn available(path: &Path) -> anyhow::Result<usize> {
    statvfs(path).map(|stat| (stat.f_bavail * stat.f_frsize) as usize).at(path)
}

/// Continues a file with `data` until the volume is full, and returns how much of it is synced.
fn fill(file: &File, data: &[u8], mut synced: usize) -> anyhow::Result<usize> {
    for piece in data[synced..].chunks(ROW / 2) {
        let written = file.write_all_at(piece, synced as u64).and_then(|()| file.sync_data());
        if is_errno(&written, Errno::NOSPC) {
            return Ok(synced);
        }
        synced += written.map(|()| piece.len())?;
    }
    bail!("{synced} bytes have not filled the volume")
}

fn wait_available(root: &Path, bytes: usize) -> anyhow::Result<()> {
    eventually_ok("df shows the freed space", WITHIN, || {
        let found = available(root)?;
        ensure!(found >= bytes, "{found} bytes are available, and not {bytes}");
        Ok(())
    })
}

/// gluster/glusterfs 2021
#[test]
fn a_full_volume_stays_readable_and_truncation_and_deletion_free_space() {
    case(LOOP_MOUNT, |case| {
        let volume = Coded::start(case, 3, Some((Kind::Xfs, 320)))?;
        for disk in &volume.disks {
            let length = available(disk.path())? - ROOM;
            fallocate(File::create(disk.path().join("ballast"))?, FallocateFlags::empty(), 0, length as u64)?;
        }
        volume.code(SMALL_SEGMENTS)?;
        let (mount, epoch) = (volume.mount(1, "m")?, volume.epoch()?);
        let (root, data, filling) = (mount.path(), contents(case, 0, SIZE), contents(case, 1, 3 * ROOM));
        for name in NAMES {
            write_synced(&root.join(name), &data)?;
            volume.wait_coded(name, 0..SIZE)?;
        }

        // The coder works on the filler too and may free some space, so each step fills the volume again.
        let filler = File::create(root.join("filler")).at(root)?;
        let synced = fill(&filler, &filling, 0)?;
        let check_filler = |root: &Path, synced: usize| {
            let found = fs::read(root.join("filler")).at(root)?;
            must_equal(&found, &filling[..found.len().max(synced)])
        };
        volume.on_new_mount(|root| {
            NAMES.iter().try_for_each(|name| must_hold(&root.join(name), &data))?;
            check_filler(root, synced)
        })?;

        // The row that is cut has to become plain first, which takes space.
        let (synced, kept) = (fill(&filler, &filling, synced)?, MIB + 1000);
        open_to_write(&root.join("truncated"))?.set_len(kept as u64).at(root)?;
        wait_available(root, SIZE / 4)?;
        let synced = fill(&filler, &filling, synced)?;
        fs::remove_file(root.join("deleted")).at(root)?;
        wait_available(root, SIZE / 4)?;
        volume.on_new_mount(|root| {
            must_hold(&root.join("truncated"), &data[..kept])?;
            check_filler(root, synced)
        })?;

        drop(filler);
        ["filler", "truncated"].iter().try_for_each(|name| fs::remove_file(root.join(name)).at(name))?;
        volume.wait_fragments(&BTreeSet::new())?;
        wait_available(root, 2 * SIZE)?;
        write_synced(&root.join("new"), &data)?;
        volume.wait_coded("new", 0..SIZE)?;
        ensure!(volume.epoch()? == epoch, "a brick has left the set");
        mount.unmount()
    });
}
