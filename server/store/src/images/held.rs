//! Estimates the space that a brick's images and previous contents hold.
//!
//! A file has the same gfid in all of these trees. An extent counts unless the live brick or a neighbouring tree has the same
//! blocks at the same offset, so a block that many images share counts once. Gfids are random, so a walk that runs out
//! of time has seen a fair sample, and its result is scaled up.

use super::{btrfs, path_of, swap};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::extents::{EXTENTS_MAX, Extent, FIEMAP_EXTENT_SHARED, extents};
use crate::posix::handle_path;
use crate::posix::parts::part_path;
use crate::walker::{Area, Found, Walker};
use brickfs_common::errno::Errno;
use brickfs_common::snapshot::space::Estimate;
use rustix::fs::{FileType, Mode, OFlags};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The working time for all trees of a brick together.
const TIME_MAX: Duration = Duration::from_secs(20);
const FILES_PER_STEP: usize = 32;
/// A fragmented file is sampled at this many places.
const SAMPLES_PER_FILE: u64 = 16;
/// What an inode and its names take, unless a subvolume shares them.
const INODE_BYTES: u64 = 600;
/// What a file system needs to create the last files of a restore.
const WORKING_BYTES: u64 = 512 << 10;

/// Measures a brick with the images of these ascending numbers. `pace` gets the time of each step, and may rest.
pub fn estimate(brick: &Path, numbers: &[u64], pace: impl Fn(Duration)) -> Result<Estimate, Errno> {
    let mut previous = super::numbered(brick.join(swap::PREVIOUS_DIR))?;
    previous.sort_unstable();
    let time = TIME_MAX / (1 + numbers.len() + previous.len()) as u32;
    let mut survey = Survey { time, pace: &pace, is_sampled: false };
    let image = |at: Option<usize>| Some(path_of(brick, *numbers.get(at?)?));
    let (live, mut estimate) = (Some(brick.to_owned()), Estimate::default());
    for (at, number) in numbers.iter().enumerate() {
        estimate.snapshot_bytes += survey.beyond(&path_of(brick, *number), &[image(Some(at + 1)), live.clone()])?;
    }
    for (at, (number, tree)) in previous.iter().enumerate() {
        let (newer, next) = (numbers.partition_point(|it| it < number), previous.get(at + 1).map(|it| it.1.clone()));
        let others = [live.clone(), image(newer.checked_sub(1)), image(Some(newer)), next];
        estimate.previous_bytes += survey.beyond(tree, &others)?;
    }
    let shared = |extent: &Extent| if is_shared(extent) { extent.length } else { 0 };
    estimate.shared_bytes = survey.sum(brick, |found| sum_extents(&open(brick, found)?, shared))?;
    Ok(Estimate { sampled: survey.is_sampled, ..estimate })
}

/// What deleting a brick's newest image would free. `older` is the image before it.
pub fn by_newest(brick: &Path, number: u64, older: Option<u64>) -> Result<u64, Errno> {
    let others = [Some(brick.to_owned()), older.map(|older| path_of(brick, older))];
    Survey { time: TIME_MAX, pace: &std::thread::sleep, is_sampled: false }.beyond(&path_of(brick, number), &others)
}

/// The bytes that the restore of an image would lack after `swap::discard_contents`. The new log takes the old one's space.
/// This examines all files, because the result is a small difference of large sums.
pub fn lacking_after_discard(brick: &Path, number: u64) -> anyhow::Result<u64> {
    let mut survey = Survey { time: Duration::MAX, pace: &drop::<Duration>, is_sampled: false };
    let (image, copies_data) = (path_of(brick, number), super::lacks_reflinks(brick));
    let needed = survey.sum(&image, |found| {
        Some(INODE_BYTES + open(&image, found).filter(|_| copies_data).map_or(0, |it| it.allocated))
    })?;
    let inode_bytes = if btrfs::is_subvolume(brick) { 0 } else { INODE_BYTES };
    let own = |extent: &Extent| if is_shared(extent) { 0 } else { extent.length };
    let data = |file: Opened| if copies_data { file.allocated } else { sum_extents(&file, own).unwrap_or(0) };
    let freed = survey.sum(brick, |found| Some(inode_bytes + open(brick, found).map_or(0, data)))?;
    let ballast = fs::lstat(brick.join(DOT_DIR).join("ballast")).map_or(0, |it| it.st_blocks as u64 * 512);
    let root = File::open(brick)?;
    fs::flush_file_system(&root)?;
    let disk = fs::fstatvfs(&root)?;
    Ok((needed + WORKING_BYTES).saturating_sub(disk.f_bavail * disk.f_frsize + freed + ballast))
}

struct Survey<'a> {
    /// For each tree.
    time: Duration,
    pace: &'a dyn Fn(Duration),
    is_sampled: bool,
}

impl Survey<'_> {
    /// The bytes that a tree does not share with these others.
    fn beyond(&mut self, tree: &Path, others: &[Option<PathBuf>]) -> Result<u64, Errno> {
        let inode_bytes = if btrfs::is_subvolume(tree) { 0 } else { INODE_BYTES };
        let files = self.sum(tree, |found| {
            let file = open(tree, found)?;
            let others: Vec<Opened> = others.iter().flatten().filter_map(|other| open(other, found)).collect();
            let own = |extent: &Extent| {
                let common = others.iter().filter(|_| is_shared(extent)).map(|it| bytes_in_common(extent, &it.file));
                extent.length.saturating_sub(common.max().unwrap_or(0))
            };
            Some(inode_bytes + sum_extents(&file, own).unwrap_or(file.allocated))
        })?;
        let log = fs::read_dir(tree.join(DOT_DIR).join("log")).into_iter().flatten().flatten();
        Ok(files + log.filter_map(|(path, _)| fs::lstat(path).ok()).map(|it| it.st_blocks as u64 * 512).sum::<u64>())
    }

    fn sum(&mut self, tree: &Path, bytes_of: impl Fn(&Found) -> Option<u64>) -> Result<u64, Errno> {
        let mut walker = Walker::new(tree, &[Area::Files, Area::Orphans], Walker::START);
        let (mut bytes, mut files, mut worked) = (0, 0, Duration::ZERO);
        while walker.position().is_some() && (worked < self.time || files < FILES_PER_STEP) {
            let begun = Instant::now();
            let found = match walker.step(FILES_PER_STEP) {
                // The tree is being deleted.
                Err(Errno::ENOENT) => return Ok(0),
                found => found?,
            };
            bytes += found.iter().filter_map(&bytes_of).sum::<u64>();
            files += found.len();
            worked += begun.elapsed();
            (self.pace)(begun.elapsed());
        }
        self.is_sampled |= walker.position().is_some();
        Ok((bytes as f64 / walker.progress()) as u64)
    }
}

struct Opened {
    file: File,
    size: u64,
    allocated: u64,
}

/// `None` unless the tree has the object as a regular file.
fn open(tree: &Path, Found { gfid, .. }: &Found) -> Option<Opened> {
    let places = [("handles", handle_path(gfid)), ("handles", part_path(gfid)), ("orphans", gfid.hex().to_string())];
    places.into_iter().find_map(|(dir, name)| {
        let path = tree.join(DOT_DIR).join(dir).join(name);
        let stat = fs::lstat(&path).ok().filter(|it| FileType::from_raw_mode(it.st_mode) == FileType::RegularFile)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = fs::open(&path, flags, Mode::empty()).ok()?;
        Some(Opened { file, size: stat.st_size as u64, allocated: stat.st_blocks as u64 * 512 })
    })
}

fn is_shared(extent: &Extent) -> bool {
    extent.flags & FIEMAP_EXTENT_SHARED != 0
}

/// The first extents in a range, cut to it, and the factor that scales them up to the whole range.
fn map_range(file: &File, range: Range<u64>) -> Option<(Vec<Extent>, f64)> {
    let mut found = extents(file, range.clone()).ok()??;
    for extent in &mut found {
        let (start, end) = (extent.offset.max(range.start), (extent.offset + extent.length).min(range.end));
        extent.physical += start - extent.offset;
        (extent.offset, extent.length) = (start, end.saturating_sub(start));
    }
    let end = found.get(EXTENTS_MAX - 1).map_or(range.end, |last| last.offset + last.length);
    Some((found, (range.end - range.start) as f64 / (end - range.start) as f64))
}

/// `None` if the file system cannot list extents.
fn sum_extents(Opened { file, size, allocated }: &Opened, bytes_of: impl Fn(&Extent) -> u64) -> Option<u64> {
    let size = (*size).max(1).next_multiple_of(4096);
    let (mut found, scale) = map_range(file, 0..size)?;
    if scale <= 1.0 {
        return Some(found.iter().map(bytes_of).sum());
    }
    let step = size / SAMPLES_PER_FILE;
    found.retain(|extent| extent.offset < step);
    for nth in 1..SAMPLES_PER_FILE {
        found.extend(map_range(file, nth * step..(nth + 1) * step)?.0);
    }
    let seen: u64 = found.iter().map(|extent| extent.length).sum();
    Some((found.iter().map(bytes_of).sum::<u64>() as f64 / seen.max(1) as f64 * *allocated as f64) as u64)
}

/// How much of an extent another file has at the same offset.
fn bytes_in_common(extent: &Extent, other: &File) -> u64 {
    let shift = |it: &Extent| it.physical.wrapping_sub(it.offset);
    let (found, scale) = map_range(other, extent.offset..extent.offset + extent.length).unwrap_or_default();
    (found.iter().filter(|it| shift(it) == shift(extent)).map(|it| it.length).sum::<u64>() as f64 * scale) as u64
}
