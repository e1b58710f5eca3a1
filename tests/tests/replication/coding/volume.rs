//! A volume that can be erasure-coded, and what its bricks show of the coding.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::Case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::pattern::repeated;
use rand::Rng as _;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const MIB: usize = 1 << 20;
pub const CELL: usize = 64 << 10;
/// 2+1 with the smallest segments that are coded, which have 1 MiB.
pub const SMALL_SEGMENTS: &str = "2+1/65536/8";
/// The file data in one of its rows.
pub const ROW: usize = 2 * CELL;
pub const WITHIN: Duration = Duration::from_secs(90);
const REPLICAS: usize = 3;

/// One group of replica 3 sets, with one brick on each node.
pub struct Coded {
    pub copies: Copies,
    /// The file system of each node's brick. There are none if the bricks are on tmpfs.
    pub disks: Vec<LoopFs>,
}

impl Coded {
    /// Three nodes for 2+1, or six for 4+2. Nothing is coded until `code` is called.
    pub fn start(case: &Case, count: usize, disk: Option<(Kind, u64)>) -> anyhow::Result<Coded> {
        let dir = case.in_memory()?;
        let make = |(kind, mib), node| LoopFs::make(&dir, &format!("disk-{node}"), kind, mib);
        let disks = (1..=count).filter_map(|node| Some(make(disk?, node))).collect::<anyhow::Result<_>>()?;
        let path = |node| dir.join(if disk.is_some() { format!("disk-{node}/brick") } else { format!("brick-{node}") });
        let members = Vec::from_iter((1..=count).map(|node| (node, path(node))));
        let sets = members.chunks(REPLICAS).map(<[_]>::to_vec).collect();
        let volume = Coded { copies: Copies::start_placed(Nodes::cluster(&dir, count)?, dir, sets, &[])?, disks };
        volume.copies.wait_whole(1)?;
        Ok(volume)
    }

    pub fn set(&self, key: &str, value: &str) -> anyhow::Result<()> {
        self.copies.nodes.brickctl(1, &["volume", "set", VOLUME, key, value])?.ok().map(drop)
    }

    /// Turns coding on, with the shortest idle time.
    pub fn code(&self, geometry: &str) -> anyhow::Result<()> {
        self.set("coding", geometry)?;
        self.set("coding-idle", "1s")
    }

    /// Runs `work` on a new mount, whose caches are empty.
    pub fn on_new_mount<T>(&self, work: impl FnOnce(&Path) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let node = *self.copies.nodes.running().first().context("no node runs")?;
        let mount = self.mount(node, "new")?;
        let result = work(mount.path())?;
        mount.unmount().map(|()| result)
    }

    /// Mounts the volume with the default caching.
    pub fn mount(&self, node: usize, name: &str) -> anyhow::Result<Mount> {
        self.copies.mount_with(node, name, &["-o", "timeout=90"])
    }

    pub fn bricks(&self) -> Vec<&Path> {
        let sets = 0..self.copies.nodes.count() / REPLICAS;
        sets.flat_map(|set| self.copies.members(set)).map(|(_, brick)| brick.as_path()).collect()
    }

    /// The paths of a file on the three bricks that have it.
    pub fn replicas(&self, name: &str) -> anyhow::Result<Vec<PathBuf>> {
        let paths = Vec::from_iter(self.bricks().iter().map(|brick| brick.join(name)).filter(|path| path.exists()));
        ensure!(paths.len() == REPLICAS, "{name} is at {paths:?}");
        Ok(paths)
    }

    /// The set that has a file.
    pub fn set_of(&self, name: &str) -> anyhow::Result<usize> {
        let position = self.bricks().iter().position(|brick| brick.join(name).exists());
        Ok(position.with_context(|| format!("no brick has {name}"))? / REPLICAS)
    }

    /// The epoch of the first set, which changes if a brick leaves it.
    pub fn epoch(&self) -> anyhow::Result<u64> {
        let status: Value = self.copies.status(1)?;
        status["sets"][0]["epoch"].as_u64().with_context(|| format!("no epoch: {status:#}"))
    }

    /// The fragments on all bricks, including unfinished ones.
    pub fn fragments(&self) -> anyhow::Result<BTreeSet<PathBuf>> {
        let mut waiting = Vec::from_iter(self.bricks().iter().map(|brick| brick.join(".brickfs/fragments")));
        let mut found = BTreeSet::new();
        while let Some(directory) = waiting.pop() {
            let entries = match fs::read_dir(&directory) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.at(&directory)?,
            };
            for entry in entries {
                let entry = entry.at(&directory)?;
                if entry.file_type()?.is_dir() { waiting.push(entry.path()) } else { _ = found.insert(entry.path()) }
            }
        }
        Ok(found)
    }

    /// Checks that no replica has data in a range that was written. Only fragments can have it then.
    pub fn check_coded(&self, name: &str, range: Range<usize>) -> anyhow::Result<()> {
        for path in self.replicas(name)? {
            let (size, plain) = (fs::metadata(&path).at(&path)?.len(), data_ranges(&path)?);
            ensure!(size >= range.end as u64, "{} has only {size} bytes", path.display());
            let is_hole = plain.iter().all(|it| it.end <= range.start || range.end <= it.start);
            ensure!(is_hole, "{} has the plain data {plain:?} in {range:?}", path.display());
        }
        Ok(())
    }

    pub fn wait_coded(&self, name: &str, range: Range<usize>) -> anyhow::Result<()> {
        eventually_ok(&format!("{name} is coded"), WITHIN, || self.check_coded(name, range.clone()))
    }

    /// Waits until exactly these fragments are left.
    pub fn wait_fragments(&self, wanted: &BTreeSet<PathBuf>) -> anyhow::Result<()> {
        eventually_ok("the unneeded fragments are deleted", WITHIN, || {
            let fragments = self.fragments()?;
            let differing = Vec::from_iter(fragments.symmetric_difference(wanted));
            ensure!(differing.is_empty(), "these are left or missing: {differing:#?}");
            Ok(())
        })
    }

    /// Waits until each replica has all the contents of a file.
    pub fn wait_plain(&self, name: &str, data: &[u8]) -> anyhow::Result<()> {
        eventually_ok(&format!("{name} is plain"), WITHIN, || {
            self.replicas(name)?.iter().try_for_each(|path| must_hold(path, data))
        })
    }
}

/// Random bytes without a zero. Their period is a prime, so no two cells are equal.
pub fn contents(case: &Case, stream: u64, length: usize) -> Vec<u8> {
    let mut period = vec![0; 100_003];
    case.rng(stream).fill_bytes(&mut period);
    period.iter_mut().for_each(|byte| *byte = (*byte).max(1));
    repeated(&period, 0, length)
}

pub fn write_synced(path: &Path, data: &[u8]) -> anyhow::Result<()> {
    let mut file = File::create(path).at(path)?;
    file.write_all(data).and_then(|()| file.sync_all()).at(path)
}

pub fn open_to_write(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).open(path).at(path)
}

/// Compares data, and names the first difference.
pub fn must_equal(found: &[u8], wanted: &[u8]) -> anyhow::Result<()> {
    let first = || found.iter().zip(wanted).position(|(found, wanted)| found != wanted);
    ensure!(found == wanted, "{} bytes for {}, with the first difference at {:?}", found.len(), wanted.len(), first());
    Ok(())
}

#[track_caller]
pub fn must_hold(path: &Path, wanted: &[u8]) -> anyhow::Result<()> {
    must_equal(&fs::read(path).at(path)?, wanted).at(path)
}

/// What `SEEK_DATA` and `SEEK_HOLE` report as data.
pub fn data_ranges(path: &Path) -> anyhow::Result<Vec<Range<usize>>> {
    let (file, mut ranges, mut at) = (File::open(path).at(path)?, Vec::new(), 0);
    loop {
        let start = match seek(&file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => return Ok(ranges),
            start => start.at(path)?,
        };
        at = seek(&file, SeekFrom::Hole(start)).at(path)?;
        ranges.push(start as usize..at as usize);
    }
}

pub fn is_errno<T>(result: &std::io::Result<T>, errno: Errno) -> bool {
    result.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(errno))
}
