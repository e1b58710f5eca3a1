//! An open keeps the cached pages of an unchanged file, and never those of a changed one.

use crate::pool::Pool;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::memory::bytes_refaulted;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::site::Machine;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

const BLOCK: usize = 64 << 10;
const LARGE: usize = 128 * BLOCK;

fn remote_mount(pool: &Pool, name: &str, options: &str) -> anyhow::Result<Mount> {
    let (home, point) = (pool.dir.join(format!("{name}-etc")), pool.dir.join(name));
    let (machine, bundle) = (Machine { config: home.join("client.toml") }, home.with_extension("bundle"));
    pool.nodes.brickctl(1, &["client", "add", name, "--out", &bundle.to_string_lossy()])?.ok()?;
    machine.install(&bundle)?.ok()?;
    Mount::of_client(&machine.config, Some(&format!("{}:/{VOLUME}", pool.nodes.address(1))), &point, &["-o", options])
}

fn bytes_served(pool: &Pool) -> anyhow::Result<u64> {
    let profile = pool.json("profile", &[])?;
    let bricks = profile["bricks"].as_array().context("no bricks")?;
    let operations = bricks.iter().filter_map(|brick| brick["operations"].as_array()).flatten();
    Ok(operations.filter(|it| it["operation"] == "read").filter_map(|it| it["bytes"].as_u64()).sum())
}

/// A file and what it must contain.
struct Sample {
    name: String,
    content: Vec<u8>,
}

impl Sample {
    fn create(mount: &Mount, size: usize) -> anyhow::Result<Sample> {
        let sample = Sample { name: format!("file-{size}"), content: vec![1; size] };
        fs::write(mount.path().join(&sample.name), &sample.content)?;
        Ok(sample)
    }

    /// Changes one byte, but neither the size nor the modification time.
    fn rewrite(&mut self, mount: &Mount, at: usize, flags: i32) -> anyhow::Result<()> {
        let file = File::options().write(true).custom_flags(flags).open(mount.path().join(&self.name))?;
        let mtime = file.metadata()?.modified()?;
        self.content[at] += 1;
        file.write_all_at(&self.content[at..=at], at as u64)?;
        Ok(file.set_modified(mtime)?)
    }

    fn check(&self, mount: &Mount) -> anyhow::Result<()> {
        ensure!(fs::read(mount.path().join(&self.name))? == self.content, "{} is stale", self.name);
        Ok(())
    }
}

fn second_reads_fetch_nothing(case: &Case, shape: (usize, usize)) -> anyhow::Result<()> {
    let pool = Pool::start_striped(case, 2, 1, shape)?;
    let mounts = [
        remote_mount(&pool, "writer", "rw")?,
        remote_mount(&pool, "reader", "rw")?,
        remote_mount(&pool, "strict", "strict")?,
    ];
    let mut sample = Sample::create(&mounts[0], LARGE)?;
    for mount in mounts.iter().rev() {
        // Other tests evict unused inodes. This descriptor prevents that without opening the file on the mount.
        let _inode = File::options().read(true).custom_flags(libc::O_PATH).open(mount.path().join(&sample.name))?;
        let (before, refaulted) = (bytes_served(&pool)?, bytes_refaulted()?);
        sample.check(mount)?;
        let first = bytes_served(&pool)?;
        ensure!(first - before >= LARGE as u64, "the first read has fetched only {} bytes", first - before);
        sample.check(mount)?;
        File::open(mount.path().join(&sample.name))?.lock_shared()?;
        sample.check(mount)?;
        let again = bytes_served(&pool)? - first;
        // The counter includes other programs, so it excuses far less than an invalidation would cost.
        let reclaimed = (bytes_refaulted()? - refaulted).min(LARGE as u64 / 16);
        ensure!(again <= reclaimed, "{} has fetched {again} bytes again", mount.path().display());
    }
    // In each piece of a striped file, through the writer's page cache and past it.
    for (block, flags) in [(0, 0), (1, libc::O_DIRECT), (2, 0)] {
        sample.rewrite(&mounts[0], block * BLOCK, flags)?;
        mounts.iter().try_for_each(|mount| sample.check(mount))?;
    }
    let mut small = Sample::create(&mounts[0], 100)?;
    (0..50).try_for_each(|at| {
        small.rewrite(&mounts[at % 2], at, 0)?;
        mounts.iter().chain(&mounts).try_for_each(|mount| small.check(mount))
    })
}

#[test]
fn a_second_read_of_an_unchanged_file_fetches_no_data() {
    case(MOUNT, |case| second_reads_fetch_nothing(case, (1, 2)));
}

#[test]
fn a_second_read_of_an_unchanged_striped_file_fetches_no_data() {
    case(MOUNT, |case| second_reads_fetch_nothing(case, (2, 1)));
}

#[test]
fn a_rewrite_is_seen_after_a_move_a_restart_and_a_failover() {
    type Event = fn(&mut Pool) -> anyhow::Result<()>;
    let events: [(&str, Event); 3] = [
        ("a move", |pool| pool.add_set().and_then(|_| pool.drain_and_commit(0)).map(drop)),
        ("a restart", |pool| {
            (1..=3).try_for_each(|node| pool.nodes.kill(node))?;
            (1..=3).try_for_each(|node| pool.nodes.launch(node))?;
            pool.wait_healthy()
        }),
        ("a failover", |pool| pool.nodes.kill(pool.node_of(1, 0))),
    ];
    case(MOUNT, |case| {
        let mut pool = Pool::start_striped(case, 3, 1, (2, 2))?;
        let (writer, reader) = (pool.mount("writer")?, remote_mount(&pool, "reader", "timeout=120")?);
        let mut samples = [Sample::create(&writer, BLOCK)?, Sample::create(&writer, 4 * BLOCK)?];
        for (name, event) in events {
            for sample in &mut samples {
                sample.check(&reader)?;
                sample.rewrite(&writer, sample.content.len() - 1, 0)?;
            }
            event(&mut pool)?;
            samples.iter().try_for_each(|sample| sample.check(&reader)).context(name)?;
        }
        Ok(())
    });
}
