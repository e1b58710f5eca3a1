//! Large truncations and holes are split into several effects, so that none of them stalls the node.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::needs::MOUNT;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const MIB: u64 = 1 << 20;
/// Five pieces of data.
const DATA_BYTES: u64 = 160 * MIB;
/// A hole this large follows the data. It must not cost an effect for each piece.
const SIZE: u64 = 8 << 30;

/// The sequence number of the last effect on a brick's file. It starts 24 bytes before the end of the metadata.
fn last_effect(path: &Path) -> anyhow::Result<u64> {
    let mut record = [0; 64];
    let length = rustix::fs::getxattr(path, "trusted.brickfs.meta", &mut record[..]).at(path)?;
    Ok(u64::from_le_bytes(*record[length - 24..].first_chunk().context("the metadata is too short")?))
}

/// Runs `free` on a large file, which must leave `size` bytes, of which only the first four are data.
fn frees_in_steps(
    case: &Case,
    replica: usize,
    size: u64,
    free: impl Fn(&Path, &File) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let volume = Copies::start(case, 1, replica)?;
    let mount = volume.mount(3, "m")?;
    let path = mount.path().join("file");
    let file = File::create_new(&path).at(&path)?;
    // A block in every MiB makes the allocated range count as data.
    fallocate(&file, FallocateFlags::empty(), 0, DATA_BYTES).at(&path)?;
    (0..DATA_BYTES / MIB).try_for_each(|mib| file.write_all_at(b"kept", mib * MIB)).at(&path)?;
    file.set_len(SIZE).and_then(|()| file.sync_all()).at(&path)?;
    let on_brick = |member: usize| volume.members(0)[member].1.join("file");
    let before = last_effect(&on_brick(0))?;
    free(&path, &file).at(&path)?;
    let effects = last_effect(&on_brick(0))? - before;
    ensure!((3..20).contains(&effects), "{effects} effects");
    ensure!(file.metadata().at(&path)?.len() == size);
    for path in (0..replica).map(on_brick) {
        let meta = fs::metadata(&path).at(&path)?;
        ensure!(meta.len() == size && meta.blocks() * 512 <= 2 * MIB, "{meta:?}");
        let mut start = [0; 8];
        let count = File::open(&path).and_then(|file| file.read_at(&mut start, 0)).at(&path)?;
        ensure!(start[..count] == b"kept\0\0\0\0"[..size.min(8) as usize], "{start:?}");
    }
    drop(file);
    mount.unmount()
}

#[test]
fn a_large_truncate_reaches_all_replicas_in_steps() {
    case(MOUNT, |case| frees_in_steps(case, 2, 4, |_, file| file.set_len(4)));
}

#[test]
fn a_large_file_is_emptied_in_steps_when_it_is_opened_with_o_trunc() {
    case(MOUNT, |case| frees_in_steps(case, 1, 0, |path, _| File::create(path).map(drop)));
}

#[test]
fn a_large_hole_is_punched_in_steps() {
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    case(MOUNT, |case| frees_in_steps(case, 2, SIZE, |_, file| Ok(fallocate(file, punch, 4, SIZE - 4)?)));
}
