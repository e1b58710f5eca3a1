//! Files that are open, locked or already unlinked move too, and their users notice nothing.

use crate::pool::{PATIENCE, Pool};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::locks::{self, Lock, is_refused};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::polling;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const FILES: usize = 24;
const LOCKED: (i64, i64) = (0, 100);

fn open(root: &Path, number: usize) -> anyhow::Result<File> {
    let path = root.join(format!("file-{number}"));
    File::options().read(true).write(true).create(true).truncate(false).open(&path).at(&path)
}

/// Even files take a POSIX lock, odd ones a flock.
fn try_lock(file: &File, number: usize) -> std::io::Result<()> {
    match number % 2 {
        0 => locks::set(file, Lock::Exclusive, LOCKED),
        _ => Ok(flock(file, FlockOperation::NonBlockingLockExclusive)?),
    }
}

/// Writes through every descriptor, and checks from the second mount that the data is there and the lock is held.
fn use_all(files: &[File], second: &Path, text: &str) -> anyhow::Result<()> {
    for (number, file) in files.iter().enumerate() {
        let mut read = [0; 5];
        file.read_exact_at(&mut read, 0)?;
        ensure!(&read == b"first", "file {number} reads {read:?}");
        file.write_all_at(text.as_bytes(), 5)?;
        file.sync_all()?;
        let other = open(second, number)?;
        ensure!(other.metadata()?.ino() == file.metadata()?.ino(), "file {number} has two inode numbers");
        ensure!(std::io::read_to_string(&other)? == format!("first{text}"), "file {number} lacks a write");
        let tried = try_lock(&other, number);
        ensure!(is_refused(&tried), "the lock on file {number} no longer excludes another mount: {tried:?}");
    }
    Ok(())
}

fn open_files_move(case: &Case, nodes: usize, replica: usize) -> anyhow::Result<()> {
    let mut pool = Pool::start(case, nodes, 1, replica)?;
    pool.volume("set", &["lock-reclaim", "verified"])?.ok()?;
    let (first, second) = (pool.mount_with("first", &[])?, pool.mount("second")?);
    let mut files = Vec::new();
    for number in 0..=FILES {
        let file = open(first.path(), number)?;
        file.write_all_at(b"first", 0)?;
        try_lock(&file, number)?;
        files.push(file);
    }
    let unlinked = files.remove(FILES);
    fs::remove_file(first.path().join(format!("file-{FILES}"))).at(first.path())?;

    let added = pool.add_set()?;
    let status = pool.rebalance()?;
    ensure!(status["skipped_count"] == 0 && !pool.files_on(added)?.is_empty(), "{status:#}");
    use_all(&files, second.path(), " rebalanced")?;
    pool.drain_and_commit(0)?;
    use_all(&files, second.path(), " drained and removed")?;
    unlinked.write_all_at(b" and last", 5)?;
    ensure!(std::io::read_to_string(&unlinked)? == "first and last", "the unlinked file has lost data");

    drop(unlinked);
    for (number, file) in files.into_iter().enumerate() {
        drop(file);
        let other = open(second.path(), number)?;
        // The kernel releases a flock after close(2) has returned.
        eventually_ok("the lock is free", PATIENCE, || Ok(try_lock(&other, number)?))?;
    }
    pool.check_bricks(FILES)
}

#[test]
fn open_and_locked_files_move_on_a_distribute_volume() {
    case(MOUNT, |case| open_files_move(case, 2, 1));
}

#[test]
fn open_and_locked_files_move_on_a_replicated_volume() {
    polling::keep_default();
    case(MOUNT, |case| open_files_move(case, 3, 2));
}
