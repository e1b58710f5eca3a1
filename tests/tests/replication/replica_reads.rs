//! Which replicas serve reads, by the bytes that `volume profile` counts for each brick.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, name_of};
use brickfs_tests::scrub::flip;
use rand::Rng as _;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::time::Duration;

/// Too large for tree read-ahead.
const SIZE: usize = 260 << 10;

/// Files on one set. Node 1 has the primary, and nodes 2 and 3 the backups.
struct Stored {
    copies: Copies,
    files: Vec<Vec<u8>>,
}

impl Stored {
    fn start(case: &Case, nodes: usize, sizes: &[usize]) -> anyhow::Result<Stored> {
        let (dir, mut rng) = (case.in_memory()?, case.rng(0));
        let copies = Copies::start_on(Nodes::cluster(&dir, nodes)?, dir, 1, 3)?;
        let mount = copies.mount(1, "writer")?;
        let mut files: Vec<Vec<u8>> = sizes.iter().map(|size| vec![0; *size]).collect();
        for (number, data) in files.iter_mut().enumerate() {
            rng.fill_bytes(data);
            fs::write(mount.path().join(number.to_string()), data)?;
        }
        mount.unmount()?;
        copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        Ok(Stored { copies, files })
    }

    fn bytes_read(&self) -> anyhow::Result<[u64; 3]> {
        let profile = self.copies.nodes.json(1, &["volume", "profile", VOLUME])?;
        let bricks = profile["bricks"].as_array().context("no bricks")?;
        Ok([1, 2, 3].map(|node| {
            let own = bricks.iter().filter(|brick| brick["node"] == name_of(node));
            let rows = own.filter_map(|brick| brick["operations"].as_array()).flatten();
            rows.filter(|row| row["operation"] == "read").filter_map(|row| row["bytes"].as_u64()).sum()
        }))
    }

    fn read_all(&self, mount: &Mount) -> anyhow::Result<()> {
        for (number, data) in self.files.iter().enumerate() {
            ensure!(fs::read(mount.path().join(number.to_string()))? == *data, "file {number} has wrong bytes");
        }
        Ok(())
    }

    /// Reads all files through a new mount on a node. Returns the percentage that each replica has served.
    fn shares(&self, node: usize) -> anyhow::Result<[u64; 3]> {
        let (mount, before) = (self.copies.mount(node, "reader")?, self.bytes_read()?);
        // A new mount connects to the backups in the background. It logs each session but its first.
        let is_connected = || mount.log().matches("connected again").count() >= if node > 3 { 3 } else { 2 };
        eventually("the mount has a session with each replica", Duration::from_secs(30), is_connected)?;
        self.read_all(&mount)?;
        mount.unmount()?;
        let after = self.bytes_read()?;
        let bytes = [0, 1, 2].map(|index| after[index] - before[index]);
        say(&format!("a mount on node {node} has read {bytes:?} bytes from the replicas"));
        Ok(bytes.map(|part| 100 * part / bytes.iter().sum::<u64>()))
    }
}

#[test]
fn reads_of_many_files_spread_over_three_replicas_and_prefer_the_own_host() {
    case(MOUNT, |case| {
        let stored = Stored::start(case, 4, &[64 << 10, 64 << 10, SIZE].repeat(50))?;
        ensure!(stored.shares(4)?.iter().all(|share| *share >= 10), "the reads are not spread");
        for number in 0..stored.files.len() {
            let stat = stored.copies.members(0)[0].1.join(number.to_string()).metadata()?;
            let is_prefetched = stat.len() < SIZE as u64;
            ensure!(is_prefetched || stat.accessed()? > stat.modified()?, "file {number} has its old access time");
        }
        ensure!(stored.shares(3)?[2] >= 90, "the backup on the mount's host is not preferred");
        ensure!(stored.shares(1)? == [100, 0, 0]);
        Ok(())
    });
}

#[test]
fn damaged_files_and_some_options_send_reads_to_the_primary() {
    case(MOUNT, |case| {
        let stored = Stored::start(case, 3, &[SIZE; 4])?;
        let volume =
            |args: &[&str]| stored.copies.nodes.brickctl(3, &[&["volume", args[0], VOLUME], &args[1..]].concat())?.ok();
        for (key, value) in [("replica-reads", "off"), ("read-check", "full")] {
            volume(&["set", key, value])?;
            ensure!(stored.shares(3)? == [100, 0, 0], "{key} {value}");
            volume(&["reset", key])?;
        }
        let [rotten, edited, truncated] = ["0", "1", "2"].map(|name| stored.copies.members(0)[2].1.join(name));
        let mtime = rotten.metadata()?.modified()?;
        flip(&rotten, 5_000)?;
        File::open(&rotten)?.set_modified(mtime)?;
        fs::write(edited, vec![1; SIZE])?;
        fs::write(truncated, b"")?;
        ensure!(stored.shares(3)?[2] > 0, "the backup does not serve its intact file");
        let is_repaired = || fs::read(&rotten).is_ok_and(|data| data == stored.files[0]);
        eventually("the damage that the read has found is repaired", Duration::from_secs(60), is_repaired)?;
        volume(&["set", "checksums", "off"])?;
        ensure!(stored.shares(3)? == [100, 0, 0], "a backup serves data without checksums");
        Ok(())
    });
}

#[test]
fn an_open_file_shows_every_write_and_outlasts_a_hung_backup() {
    case(MOUNT, |case| {
        let mut stored = Stored::start(case, 3, &[SIZE; 3])?;
        let (reader, other) = (stored.copies.mount(3, "reader")?, stored.copies.mount(2, "other")?);
        let open = |name: &str| File::options().read(true).custom_flags(libc::O_DIRECT).open(reader.path().join(name));
        let first_page = |file: &File| {
            let mut page = vec![0; 4096];
            file.read_exact_at(&mut page, 0).map(|()| page)
        };
        for (number, writer) in [&reader, &other].into_iter().enumerate() {
            let (file, before) = (open(&number.to_string())?, stored.bytes_read()?[2]);
            ensure!(stored.files[number].starts_with(&first_page(&file)?));
            ensure!(stored.bytes_read()?[2] == before, "a small read that moves the access time took two requests");
            ensure!(stored.files[number].starts_with(&first_page(&file)?));
            ensure!(stored.bytes_read()?[2] > before, "the backup has not served the read");
            for version in 0..10 {
                let page = &mut stored.files[number][..4096];
                page.fill(version);
                File::options().write(true).open(writer.path().join(number.to_string()))?.write_all_at(page, 0)?;
                ensure!(file.metadata()?.len() == SIZE as u64 && first_page(&file)? == page, "a read is stale");
            }
        }
        let file = open("2")?;
        first_page(&file)?;
        stored.copies.nodes.pause(3)?;
        let page = first_page(&file);
        stored.copies.nodes.kill(3)?;
        ensure!(stored.files[2].starts_with(&page?));
        stored.read_all(&reader)?;
        ensure!(!reader.log().contains("operations failed"), "{}", reader.log());
        Ok(())
    });
}
