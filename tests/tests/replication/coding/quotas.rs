//! Coded rows count for a quota exactly as plain data does.

use super::volume::{Coded, MIB, ROW, SMALL_SEGMENTS, contents, is_errno, must_hold, open_to_write, write_synced};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::quota::must_report;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs;
use std::os::unix::fs::FileExt as _;

/// The data of each of the two files. Together they fill the quota.
const SIZE: usize = 3 * MIB;
/// The sparse file begins with a hole of this size.
const HOLE: usize = 4 * MIB;

#[test]
fn a_full_quota_counts_coded_rows_allows_their_overwrite_and_gets_their_space_back() {
    case(LOOP_MOUNT, |case| {
        let mut volume = Coded::start(case, 3, Some((Kind::Xfs, 320)))?;
        let mount = volume.mount(1, "m")?;
        let (dir, mut data) = (mount.path().join("dir"), contents(case, 0, SIZE));
        let must_use = |volume: &Coded, bytes: usize, inodes| {
            must_report(&volume.copies.nodes, VOLUME, "/dir", (bytes as u64, inodes))
        };
        volume.code(SMALL_SEGMENTS)?;
        fs::create_dir(&dir)?;
        // One file is coded before it gets the quota, and the other one afterwards.
        write_synced(&dir.join("dense"), &data)?;
        volume.wait_coded("dir/dense", 0..SIZE)?;
        volume.copies.nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/dir", "--bytes", "6MiB"])?.ok()?;
        must_use(&volume, SIZE, 2)?;
        write_synced(&dir.join("sparse"), &[])?;
        let (dense, sparse) = (open_to_write(&dir.join("dense"))?, open_to_write(&dir.join("sparse"))?);
        let write = |file: &fs::File, data: &[u8], offset: usize| {
            file.write_all_at(data, offset as u64).and_then(|()| file.sync_all())
        };
        write(&sparse, &data, HOLE)?;
        volume.wait_coded("dir/sparse", HOLE..HOLE + SIZE)?;
        must_use(&volume, 2 * SIZE, 3)?;
        ensure!(is_errno(&write(&sparse, b"x", 0), Errno::DQUOT) && is_errno(&write(&dense, b"x", SIZE), Errno::DQUOT));

        data[ROW - 5..3 * ROW].fill(7);
        write(&dense, &data[ROW - 5..3 * ROW], ROW - 5)?;
        write(&sparse, &data[ROW - 5..3 * ROW], HOLE + ROW - 5)?;
        must_use(&volume, 2 * SIZE, 3)?;

        // The primary recounts after a crash. The backups do so too, and one of them may take over.
        for node in 1..=3 {
            volume.copies.nodes.kill(node)?;
        }
        (1..=3).try_for_each(|node| volume.copies.nodes.launch(node))?;
        (1..=3).try_for_each(|node| volume.copies.nodes.wait_ready(node))?;
        volume.copies.wait_whole(1)?;
        must_use(&volume, 2 * SIZE, 3)?;
        must_hold(&dir.join("dense"), &data)?;

        // The punch and the truncation each cut a row.
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&sparse, flags, (HOLE + MIB + ROW / 2) as u64, MIB as u64)?;
        must_use(&volume, 2 * SIZE - MIB, 3)?;
        [MIB + ROW / 2, SIZE].iter().try_for_each(|size| dense.set_len(*size as u64))?;
        must_use(&volume, SIZE + ROW / 2, 3)?;
        drop(dense);
        fs::remove_file(dir.join("dense"))?;
        must_use(&volume, SIZE - MIB, 2)?;
        write(&sparse, &vec![1; HOLE], 0)?;
        must_use(&volume, 2 * SIZE, 2)?;
        drop(sparse);
        mount.unmount()
    });
}
