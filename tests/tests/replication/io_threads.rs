//! Large transfers run on the I/O threads, and their data and checksums arrive intact on all replicas.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

const FILE_BYTES: usize = 16 << 20;

/// The bytes that each I/O thread of a process has sent.
fn sent_by_io_threads(pid: u32) -> anyhow::Result<Vec<usize>> {
    let mut sent = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = entry?.path();
        if fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("io-")) {
            let counters = fs::read_to_string(thread.join("io")).at(&thread)?;
            sent.push(counters.lines().find_map(|line| line.strip_prefix("wchar: ")).context("no wchar")?.parse()?);
        }
    }
    Ok(sent)
}

/// Writer 0 writes whole pieces. The others are not aligned, and writer 3 appends.
fn write_file(dir: &Path, writer: usize, data: &[u8]) -> anyhow::Result<()> {
    let path = dir.join(writer.to_string());
    let mut file = File::options().create_new(true).write(true).append(writer == 3).open(&path).at(&path)?;
    data.chunks((1 << 20) - 1001 * writer).try_for_each(|chunk| file.write_all(chunk)).at(&path)?;
    file.sync_all().at(&path)
}

#[test]
fn the_data_of_four_mounts_is_sent_by_several_threads() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        for count in ["4", "1", "0"] {
            nodes.add(&["--io-threads", count])?;
        }
        nodes.join_all()?;
        let mut safe = Copies::start_on(nodes, dir, 1, 3)?;
        safe.nodes.brickctl(1, &["volume", "set", VOLUME, "replica-reads", "off"])?.ok()?;
        safe.wait_whole(1)?;
        ensure!(safe.primary(0, 1)?.0 == 1, "another node is the primary");
        let mounts = (0..4).map(|nth| safe.mount(2, &format!("m{nth}"))).collect::<anyhow::Result<Vec<_>>>()?;
        let pid = safe.nodes.process(1)?.pid();
        ensure!(sent_by_io_threads(pid)? == [0; 4], "small requests have left the event loop");

        let pattern = Vec::from_iter(0..251_u8).repeat(FILE_BYTES / 250);
        let content = |writer: usize| &pattern[writer..][..FILE_BYTES];
        std::thread::scope(|scope| {
            let writers = [0, 1, 2, 3].map(|writer: usize| {
                let (dir, data) = (mounts[writer].path(), content(writer));
                scope.spawn(move || write_file(dir, writer, data))
            });
            writers.into_iter().try_for_each(|writer| writer.join().unwrap())
        })?;
        let sent = sent_by_io_threads(pid)?;
        let replicated: usize = sent.iter().sum();
        // The primary sends each byte once, because one backup passes it on to the other.
        ensure!(replicated > 2 * FILE_BYTES, "less than half of the replicated data: {sent:?}");
        ensure!(sent.iter().filter(|bytes| **bytes > 1 << 18).count() > 1, "{sent:?}");
        safe.members_are_equal()?;

        for writer in 0..4 {
            let path = mounts[(writer + 1) % 4].path().join(writer.to_string());
            ensure!(fs::read(&path).at(&path)? == content(writer), "{} differs", path.display());
        }
        let read = sent_by_io_threads(pid)?.iter().sum::<usize>() - replicated;
        ensure!(read > 2 * FILE_BYTES, "the I/O threads sent only {read} bytes to the readers");

        safe.nodes.stop(1)?;
        let log = safe.nodes.log(1);
        ensure!(!log.contains("panicked") && !log.contains("does not match its checksums"), "{log}");
        mounts.into_iter().try_for_each(|mount| mount.unmount())
    });
}
