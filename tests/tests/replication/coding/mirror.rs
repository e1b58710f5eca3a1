//! The mirror between two erasure-coded volumes.

use super::volume::{Coded, MIB, ROW, SMALL_SEGMENTS, contents, data_ranges, must_hold, open_to_write, write_synced};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::LOOP_MOUNT;
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt as _;

const SIZE: usize = 2 * MIB;

/// Runs a cycle, and checks how much it sends and what the target's new snapshot has.
fn must_send(near: &Coded, far: &Coded, bytes: usize, files: [(&str, &[u8]); 2]) -> anyhow::Result<Mount> {
    let (dir, target) = (near.copies.dir.display(), format!("{}:/{VOLUME}", far.copies.nodes.address(1)));
    let (bundle, state) = (format!("{dir}/far.bundle"), format!("{dir}/mirror"));
    let run = ["mirror", "run", VOLUME, &target, "--target-bundle", &bundle, "--state-dir", &state];
    let summary: Value = near.copies.nodes.json(1, &run)?;
    ensure!(summary["sent_bytes"] == bytes, "{bytes} bytes have changed: {summary:#}");
    let snapshot = summary["snapshot"].as_str().context("no snapshot")?;
    let (source, point) = (format!("localhost:/{VOLUME}@{snapshot}"), far.copies.dir.join(snapshot));
    let copy = Mount::start(&far.copies.nodes.socket(1), &source, &point, &["-o", "timeout=90"])?;
    files.iter().try_for_each(|(name, data)| must_hold(&copy.path().join(name), data))?;
    Ok(copy)
}

#[test]
fn coded_files_are_mirrored_and_only_their_changed_blocks_travel_again() {
    case(LOOP_MOUNT, |case| {
        let start = || Coded::start(case, 3, Some((Kind::Xfs, 320)));
        let (near, far) = (start()?, start()?);
        let bundle = format!("{}/far.bundle", near.copies.dir.display());
        far.copies
            .nodes
            .brickctl(1, &["client", "add", "near", "--volume", VOLUME, "--manage", "--out", &bundle])?
            .ok()?;
        near.code(SMALL_SEGMENTS)?;
        far.code(SMALL_SEGMENTS)?;
        let mount = near.mount(1, "m")?;
        let (mut early, late) = (contents(case, 0, SIZE), contents(case, 1, SIZE));
        write_synced(&mount.path().join("early"), &early)?;
        near.wait_coded("early", 0..SIZE)?;

        // One file is coded in the first snapshot, and the other one only in the second.
        near.set("coding-idle", "1h")?;
        write_synced(&mount.path().join("late"), &late)?;
        must_send(&near, &far, 2 * SIZE, [("early", &early), ("late", &late)])?.unmount()?;
        ensure!(near.check_coded("late", 0..SIZE).is_err(), "the file was coded too early");
        near.set("coding-idle", "1s")?;
        near.wait_coded("late", 0..SIZE)?;
        ["early", "late"].iter().try_for_each(|name| far.wait_coded(name, 0..SIZE))?;

        // The overwritten segment is coded again and keeps its time, so both snapshots have the same hole and the same
        // checksums on their bricks. The punched rows look the same there too.
        let file = open_to_write(&mount.path().join("early"))?;
        let mtime = file.metadata()?.modified()?;
        early[MIB..].reverse();
        file.write_all_at(&early[MIB..], MIB as u64)?;
        file.sync_all()?;
        early[ROW..3 * ROW].fill(0);
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, ROW as u64, 2 * ROW as u64)?;
        file.set_modified(mtime)?;
        drop(file);
        near.wait_coded("early", 0..SIZE)?;
        // A new time makes the mirror compare the other file, in which it must find no difference.
        fs::File::open(mount.path().join("late"))?.set_modified(mtime)?;
        let copy = must_send(&near, &far, MIB, [("early", &early), ("late", &late)])?;
        let ranges = data_ranges(&copy.path().join("early"))?;
        ensure!(ranges == [0..ROW, 3 * ROW..SIZE], "the copy has data in {ranges:?}");
        copy.unmount()?;
        far.check_coded("late", 0..SIZE)?;
        mount.unmount()
    });
}
