//! A file that stays open for reading shows the changes of other mounts. `tests/kernel/open_readers.sh` checks the same on
//! an old kernel.

use crate::restarts::restart;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually;
use brickfs_tests::mapping::Mapping;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::shell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The manual promises 1 s. A busy test machine gets more.
const SOON: Duration = Duration::from_secs(10);
const SIZE: usize = 100_000;

/// Rewrites a file in place, and restores its modification time.
fn overwrite(path: &Path, byte: u8) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let modified = file.metadata()?.modified()?;
    file.write_all(&[byte; SIZE]).and_then(|()| file.set_modified(modified))
}

/// Reads without reaching the end of the file, so the kernel does not ask for the attributes.
fn shows(file: &File, byte: u8) -> bool {
    let mut bytes = [0; SIZE - 1];
    file.read_exact_at(&mut bytes, 0).is_ok() && bytes == [byte; SIZE - 1]
}

/// Opens a file that has the byte 1, once for reads and once for a mapping.
fn open_both(dir: &Path) -> anyhow::Result<(File, Mapping)> {
    let (file, mapped) = (File::open(dir.join("read"))?, File::open(dir.join("mapped"))?);
    let mapping = Mapping::of(&mapped, SIZE, false)?;
    ensure!(shows(&file, 1) && (0..SIZE).all(|at| mapping.get(at) == 1));
    Ok((file, mapping))
}

fn create_both(dir: &Path) -> io::Result<()> {
    ["read", "mapped"].into_iter().try_for_each(|name| fs::write(dir.join(name), [1; SIZE]))
}

fn change_both(dir: &Path, (file, mapping): &(File, Mapping), byte: u8) -> anyhow::Result<()> {
    ["read", "mapped"].into_iter().try_for_each(|name| overwrite(&dir.join(name), byte))?;
    eventually(&format!("the descriptor shows {byte}"), SOON, || shows(file, byte))?;
    eventually(&format!("the mapping shows {byte}"), SOON, || (0..SIZE).all(|at| mapping.get(at) == byte))
}

fn two_mounts(case: &Case) -> anyhow::Result<(Cluster, Mount)> {
    let cluster = Cluster::in_memory(case)?;
    let reader = cluster.second_mount("reader", &[])?;
    Ok((cluster, reader))
}

#[test]
fn a_descriptor_and_a_mapping_show_each_rewrite_also_after_a_failover_and_a_restart() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 1, 3)?;
        let primary = copies.primary(0, 1)?.0;
        let other = primary % 3 + 1;
        let (writer, reader) = (copies.mount_with(other, "writer", &[])?, copies.mount_with(other, "reader", &[])?);
        create_both(writer.path())?;
        let open = open_both(reader.path())?;
        // The first change recalls a lease. The second comes while the file gets none.
        (2..=3).try_for_each(|byte| change_both(writer.path(), &open, byte))?;
        for name in ["read", "mapped"] {
            fs::remove_file(writer.path().join(name))?;
        }
        create_both(writer.path())?;
        let open = open_both(reader.path())?;
        copies.nodes.kill(primary)?;
        change_both(writer.path(), &open, 4)?;
        restart(&reader)?;
        change_both(writer.path(), &open, 5)
    });
}

#[test]
fn a_program_that_sees_the_new_attributes_reads_the_new_bytes() {
    case(MOUNT, |case| {
        let (cluster, reader) = two_mounts(case)?;
        let (written, path) = (cluster.mount().join("page"), reader.path().join("page"));
        fs::write(&written, [1; SIZE])?;
        let file = File::open(&path)?;
        for (round, byte) in (2..40).enumerate() {
            let size = SIZE + [0, 0, 5_000, 5_000, 7][round % 5];
            fs::write(&written, vec![byte; size])?;
            let seen = if round % 2 == 0 { file.metadata()? } else { fs::metadata(&path)? };
            // Unlike a read, a mapping does not make the kernel ask for the size again.
            let mapping = Mapping::of(&file, size, false)?;
            ensure!(seen.len() == size as u64 && shows(&file, byte), "round {round}");
            ensure!((0..size).all(|at| mapping.get(at) == byte), "round {round}");
        }
        Ok(())
    });
}

#[test]
fn fstat_returns_on_a_descriptor_whose_inode_a_restart_has_retired() {
    case(MOUNT, |case| {
        let (cluster, reader) = two_mounts(case)?;
        let (written, path) = (cluster.mount().join("log"), reader.path().join("log"));
        fs::write(&written, [1; SIZE])?;
        let (old, _broken) = (File::open(&path)?, File::options().write(true).open(&path)?);
        restart(&reader)?;
        let new = File::open(&path)?;
        for byte in 2..5 {
            fs::write(&written, vec![byte; SIZE * usize::from(byte)])?;
            eventually("the new descriptor shows the change", SOON, || shows(&new, byte))?;
            ensure!(old.metadata()?.len() == fs::metadata(&written)?.len());
        }
        Ok(())
    });
}

fn cached_bytes(path: &Path) -> anyhow::Result<usize> {
    Ok(shell("fincore --bytes --noheadings --output RES $1", &[&path])?.ok()?.trim().parse()?)
}

#[test]
fn unchanged_files_stay_cached_with_and_without_leases() {
    case(&[MOUNT, &[Need::Program("fincore")]].concat(), |case| {
        let (cluster, reader) = two_mounts(case)?;
        create_both(cluster.mount())?;
        let open = open_both(reader.path())?;
        for (leases, byte) in [("on", 2), ("off", 4)] {
            cluster.brickctl(&["volume", "set", VOLUME, "cache-leases", leases])?.ok()?;
            let path = reader.path().join(leases);
            fs::write(cluster.mount().join(leases), [1; SIZE])?;
            let unchanged = File::open(&path)?;
            ensure!(shows(&unchanged, 1));
            // Each of these takes a round of checks.
            (byte..byte + 2).try_for_each(|byte| change_both(cluster.mount(), &open, byte))?;
            ensure!(unchanged.metadata()?.size() == SIZE as u64);
            ensure!(cached_bytes(&path)? >= SIZE, "with cache-leases {leases}");
        }
        Ok(())
    });
}

/// Reads a file again and again until `is_done`, and fails if it has a zero.
fn read_until(file: &File, asks_for_size: bool, is_done: &AtomicBool, last: &AtomicUsize) -> anyhow::Result<()> {
    let mut bytes = vec![0; 1 << 20];
    while !is_done.load(Ordering::Relaxed) {
        let size = if asks_for_size { file.metadata()?.len() as usize } else { 1 << 20 };
        let count = match file.read_at(&mut bytes[..size], 0) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            count => count?,
        };
        let zero = bytes[..count].iter().position(|byte| *byte == 0);
        ensure!(zero.is_none(), "a read of {count} bytes has a zero at {zero:?}");
        last.store(bytes[..count].last().copied().unwrap_or_default().into(), Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn a_reader_beside_a_continuous_writer_sees_only_written_bytes_and_then_the_last_version() {
    const LAST: u8 = 255;
    case(MOUNT, |case| {
        let (cluster, reader) = two_mounts(case)?;
        let (written, path) = (cluster.mount().join("file"), reader.path().join("file"));
        for asks_for_size in [false, true] {
            fs::write(&written, [1; SIZE])?;
            let (file, is_done, last) = (File::open(&path)?, AtomicBool::new(false), AtomicUsize::new(0));
            let write = || {
                let began = Instant::now();
                for round in (0..).take_while(|_| began.elapsed() < Duration::from_secs(3)) {
                    let size = [3_000, 700_000, 700_000, 100, 150_000, 20_000, 20_000][round % 7];
                    fs::write(&written, vec![1 + (round % 200) as u8; size])?;
                }
                fs::write(&written, [LAST; SIZE])?;
                eventually("the reader sees the last version", SOON, || {
                    last.load(Ordering::Relaxed) == usize::from(LAST)
                })
            };
            std::thread::scope(|scope| {
                let reading = scope.spawn(|| read_until(&file, asks_for_size, &is_done, &last));
                let wrote = write();
                is_done.store(true, Ordering::Relaxed);
                reading.join().ok().context("the reader has panicked")?.and(wrote)
            })?;
        }
        Ok(())
    });
}
