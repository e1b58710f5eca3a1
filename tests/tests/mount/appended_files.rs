//! A reader that opens a file beside an appender bypasses the page cache. It must still behave like any other reader.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::MOUNT;
use std::fs::File;
use std::io::{Read as _, Write as _};

/// tail(1) reports a truncation, and prints the whole file again, if the size is less than what it has read.
#[test]
fn a_follower_never_reads_past_the_size_that_it_sees_next() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let (path, other) = (cluster.mount().join("log"), cluster.second_mount("other", &[])?);
        let here = File::options().append(true).create(true).open(&path).at(&path)?;
        let there = File::options().append(true).open(other.path().join("log"))?;
        let (mut follower, mut read) = (File::open(&path)?, 0);
        for mut appender in [&here, &there].into_iter().cycle().take(200) {
            appender.write_all(b"record\n")?;
            let mut buffer = [0; 4096];
            let count = follower.read(&mut buffer)?;
            read += count as u64;
            let size = follower.metadata()?.len();
            ensure!(size >= read && !buffer[..count].contains(&0), "{read} bytes were read of a file of {size}");
        }
        ensure!(read > 0, "nothing was read");
        Ok(())
    });
}
