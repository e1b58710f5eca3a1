//! Fragments that are zeroed or missing. Reads return the right bytes or an error.

use super::volume::{
    CELL, Coded, MIB, ROW, SMALL_SEGMENTS, contents, is_errno, must_equal, must_hold, open_to_write, write_synced,
};
use anyhow::{bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::needs::MOUNT;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Three segments.
const SIZE: usize = 3 * MIB;

/// Writes a file, and returns its contents once it is coded.
fn add_coded(case: &Case, volume: &Coded, name: &str, stream: u64) -> anyhow::Result<Vec<u8>> {
    let data = contents(case, stream, SIZE);
    volume.on_new_mount(|root| write_synced(&root.join(name), &data))?;
    volume.wait_coded(name, 0..SIZE).map(|()| data)
}

/// The fragment with the first or the second data cell of a segment's rows. A read would not notice bad parity.
fn data_fragment(volume: &Coded, data: &[u8], segment: usize, cell: usize) -> anyhow::Result<PathBuf> {
    let last_cell = &data[(segment + 1) * MIB - ROW + cell * CELL..][..CELL];
    for path in volume.fragments()? {
        if fs::read(&path).at(&path)?.ends_with(last_cell) {
            return Ok(path);
        }
    }
    bail!("no fragment has cell {cell} of segment {segment}")
}

fn zero(fragment: &Path) -> anyhow::Result<()> {
    zero_end(fragment, fs::metadata(fragment).at(fragment)?.len())
}

/// Leaves the header intact.
fn zero_cells(fragment: &Path) -> anyhow::Result<()> {
    zero_end(fragment, MIB as u64 / 2)
}

fn zero_end(fragment: &Path, length: u64) -> anyhow::Result<()> {
    let file = open_to_write(fragment)?;
    file.write_all_at(&vec![0; length as usize], file.metadata()?.len() - length).at(fragment)
}

/// seaweedfs/seaweedfs 7832
#[test]
fn one_bad_fragment_in_each_segment_harms_neither_reads_nor_coding_off() {
    case(MOUNT, |case| {
        let volume = Coded::start(case, 3, None)?;
        volume.code(SMALL_SEGMENTS)?;
        let (data, epoch) = (add_coded(case, &volume, "file", 0)?, volume.epoch()?);
        zero(&data_fragment(&volume, &data, 0, 0)?)?;
        fs::remove_file(data_fragment(&volume, &data, 1, 1)?)?;
        zero_cells(&data_fragment(&volume, &data, 2, 0)?)?;
        volume.on_new_mount(|root| must_hold(&root.join("file"), &data))?;
        volume.check_coded("file", 0..SIZE)?;

        volume.set("coding", "off")?;
        volume.wait_fragments(&BTreeSet::new())?;
        volume.wait_plain("file", &data)?;
        volume.on_new_mount(|root| must_hold(&root.join("file"), &data))?;
        ensure!(volume.epoch()? == epoch, "a brick has left the set");
        Ok(())
    });
}

/// The first two segments can be neither read nor written, and the third is intact.
fn check_lost_segments(path: &Path, data: &[u8]) -> anyhow::Result<()> {
    let (file, mut cell) = (File::open(path).at(path)?, vec![0; CELL]);
    for offset in (0..SIZE).step_by(CELL) {
        let read = file.read_at(&mut cell, offset as u64);
        if offset < 2 * MIB {
            ensure!(is_errno(&read, Errno::IO), "a read of the lost cell at {offset} gives {read:?}");
        } else {
            must_equal(&cell[..read.at(path)?], &data[offset..][..CELL])?;
        }
    }
    let writer = open_to_write(path)?;
    let written = writer.write_all_at(b"x", 5).and_then(|()| writer.sync_data());
    ensure!(is_errno(&written, Errno::IO), "a write to a lost row gives {written:?}");
    Ok(())
}

#[test]
fn too_many_bad_fragments_give_eio_for_their_segment_and_harm_nothing_else() {
    case(MOUNT, |case| {
        let volume = Coded::start(case, 3, None)?;
        volume.code(SMALL_SEGMENTS)?;
        let (lost, other) = (add_coded(case, &volume, "lost", 0)?, add_coded(case, &volume, "other", 1)?);
        let epoch = volume.epoch()?;
        zero(&data_fragment(&volume, &lost, 0, 0)?)?;
        fs::remove_file(data_fragment(&volume, &lost, 0, 1)?)?;
        (0..2).try_for_each(|cell| zero_cells(&data_fragment(&volume, &lost, 1, cell)?))?;
        let check = |root: &Path| {
            check_lost_segments(&root.join("lost"), &lost)?;
            must_hold(&root.join("other"), &other)?;
            write_synced(&root.join("new"), b"new")
        };
        volume.on_new_mount(check)?;

        // Thawing must not turn the lost rows into holes.
        volume.set("coding", "off")?;
        volume.wait_plain("other", &other)?;
        volume.on_new_mount(check)?;

        volume.on_new_mount(|root| fs::remove_file(root.join("lost")).at(root))?;
        volume.wait_fragments(&BTreeSet::new())?;
        volume.copies.wait_whole(1)?;
        ensure!(volume.epoch()? == epoch, "a brick has left the set");
        Ok(())
    });
}
