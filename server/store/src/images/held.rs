//! Estimates the space that a brick's images and previous contents hold.
//!
//! A file has the same gfid in all of these trees. An extent counts unless the live brick or a neighbouring tree has the same
//! blocks at the same offset, so a block that many images share counts once. Gfids are random, so a walk that runs out
//! of time has seen a fair sample, and its result is scaled up. Fragments count in the same way, by their IDs.

use super::{btrfs, path_of, swap};
use crate::format::{DOT_DIR, Features};
use crate::fs::{self, File};
use crate::posix::extents::{EXTENTS_MAX, Extent, FIEMAP_EXTENT_SHARED, extents};
use crate::posix::parts::part_path;
use crate::posix::{errno, handle_path};
use crate::references::map_in;
use crate::unreadable::is_damage;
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
    let shared_bytes = |file: Opened| Ok(sum_extents(&file, |it| Ok(shared(it)))?.unwrap_or(0));
    estimate.shared_bytes = unless_deleted(survey.sum(brick, |found| open(brick, found)?.map_or(Ok(0), shared_bytes)))?;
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
        Ok(INODE_BYTES + open(&image, found)?.filter(|_| copies_data).map_or(0, |it| it.allocated))
    })?;
    let inode_bytes = if btrfs::is_subvolume(brick) { 0 } else { INODE_BYTES };
    let own = |extent: &Extent| Ok(if is_shared(extent) { 0 } else { extent.length });
    let data = |file: Opened| -> Result<u64, Errno> {
        Ok(if copies_data { file.allocated } else { sum_extents(&file, own)?.unwrap_or(0) })
    };
    let freed = unless_deleted(survey.sum(brick, |found| Ok(inode_bytes + open(brick, found)?.map_or(Ok(0), data)?)))?;
    let ballast = unless_deleted(allocated_at(&brick.join(DOT_DIR).join("ballast")))?;
    if survey.is_sampled {
        tracing::warn!(brick = %brick.display(), "the space that a restore needs was estimated without damaged files");
    }
    let root = File::open(brick)?;
    fs::flush_file_system(&root)?;
    let disk = fs::fstatvfs(&root)?;
    Ok((needed + WORKING_BYTES).saturating_sub(disk.f_bavail * disk.f_frsize + freed + ballast))
}

/// Something that has been deleted takes no space.
fn unless_deleted(bytes: Result<u64, Errno>) -> Result<u64, Errno> {
    if bytes == Err(Errno::ENOENT) { Ok(0) } else { bytes }
}

fn allocated_at(path: &Path) -> Result<u64, Errno> {
    Ok(fs::lstat(path).map_err(errno)?.st_blocks as u64 * 512)
}

fn log_bytes(tree: &Path) -> Result<u64, Errno> {
    fs::read_dir(tree.join(DOT_DIR).join("log"))?.map(|entry| unless_deleted(allocated_at(&entry?.0))).sum()
}

struct Survey<'a> {
    /// For each tree.
    time: Duration,
    pace: &'a dyn Fn(Duration),
    /// Files were left out, for lack of time or because they are damaged.
    is_sampled: bool,
}

impl Survey<'_> {
    /// The bytes that a tree does not share with these others.
    fn beyond(&mut self, tree: &Path, others: &[Option<PathBuf>]) -> Result<u64, Errno> {
        let inode_bytes = if btrfs::is_subvolume(tree) { 0 } else { INODE_BYTES };
        // Without its format file, the rest of a tree can still be measured.
        let is_coded = Features::read(tree).is_ok_and(|features| features.has_fragments);
        let files = self.sum(tree, |found| {
            let Some(file) = open(tree, found)? else { return Ok(0) };
            let fragments = if is_coded { fragments_beyond(tree, others, found)? } else { 0 };
            let others = others.iter().flatten().filter_map(|other| open(other, found).transpose());
            let others = others.collect::<Result<Vec<Opened>, Errno>>()?;
            let own = |extent: &Extent| {
                let mut common =
                    others.iter().filter(|_| is_shared(extent)).map(|it| bytes_in_common(extent, &it.file));
                let most = common.try_fold(0, |most: u64, bytes| bytes.map(|bytes| most.max(bytes)))?;
                Ok(extent.length.saturating_sub(most))
            };
            Ok(inode_bytes + fragments + sum_extents(&file, own)?.unwrap_or(file.allocated))
        });
        Ok(unless_deleted(files)? + self.unless_damaged(unless_deleted(log_bytes(tree)))?)
    }

    /// One damaged inode must not prevent every estimate, so it only makes this one inexact.
    fn unless_damaged(&mut self, bytes: Result<u64, Errno>) -> Result<u64, Errno> {
        let is_damaged = bytes.is_err_and(is_damage);
        self.is_sampled |= is_damaged;
        if is_damaged { Ok(0) } else { bytes }
    }

    fn sum(&mut self, tree: &Path, bytes_of: impl Fn(&Found) -> Result<u64, Errno>) -> Result<u64, Errno> {
        let mut walker = Walker::new(tree, &[Area::Files, Area::Orphans], Walker::START);
        let (mut bytes, mut files, mut worked) = (0, 0, Duration::ZERO);
        while walker.position().is_some() && (worked < self.time || files < FILES_PER_STEP) {
            let begun = Instant::now();
            let found = walker.step(FILES_PER_STEP)?;
            for file in &found {
                bytes += self.unless_damaged(bytes_of(file))?;
            }
            files += found.len();
            worked += begun.elapsed();
            (self.pace)(begun.elapsed());
        }
        self.is_sampled |= walker.position().is_some();
        Ok((bytes as f64 / walker.progress()) as u64)
    }
}

/// The bytes of a file's fragments that these other trees do not need. A brick counts an equal share of those of its own set,
/// although some are on the other sets of its group.
fn fragments_beyond(tree: &Path, others: &[Option<PathBuf>], Found { gfid, .. }: &Found) -> Result<u64, Errno> {
    let Some(map) = map_in(tree, gfid)? else { return Ok(0) };
    let others = others.iter().flatten().filter_map(|other| map_in(other, gfid).transpose());
    let (others, geometry) = (others.collect::<Result<Vec<_>, Errno>>()?, map.geometry());
    let is_shared = |number, id| others.iter().any(|other| other.segment(number).is_some_and(|it| it.id == id));
    let own = map.within(0..u64::MAX).filter(|(number, segment)| !is_shared(*number, segment.id));
    let cells: usize = own.map(|(_, segment)| segment.rows.len()).sum();
    Ok((cells * geometry.cell_bytes() * usize::from(geometry.sets_per_group())) as u64)
}

struct Opened {
    file: File,
    size: u64,
    allocated: u64,
}

/// `None` unless the tree has the object as a regular file.
fn open(tree: &Path, Found { gfid, .. }: &Found) -> Result<Option<Opened>, Errno> {
    let places = [("handles", handle_path(gfid)), ("handles", part_path(gfid)), ("orphans", gfid.hex().to_string())];
    for (dir, name) in places {
        match open_regular(&tree.join(DOT_DIR).join(dir).join(name)) {
            Ok(None) | Err(Errno::ENOENT) => {}
            found => return found,
        }
    }
    Ok(None)
}

fn open_regular(path: &Path) -> Result<Option<Opened>, Errno> {
    let stat = fs::lstat(path).map_err(errno)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Ok(None);
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::open(path, flags, Mode::empty()).map_err(errno)?;
    Ok(Some(Opened { file, size: stat.st_size as u64, allocated: stat.st_blocks as u64 * 512 }))
}

fn is_shared(extent: &Extent) -> bool {
    extent.flags & FIEMAP_EXTENT_SHARED != 0
}

/// The first extents in a range, cut to it, and the factor that scales them up to the whole range.
fn map_range(file: &File, range: Range<u64>) -> Result<Option<(Vec<Extent>, f64)>, Errno> {
    let Some(mut found) = extents(file, range.clone())? else { return Ok(None) };
    for extent in &mut found {
        let (start, end) = (extent.offset.max(range.start), (extent.offset + extent.length).min(range.end));
        extent.physical += start - extent.offset;
        (extent.offset, extent.length) = (start, end.saturating_sub(start));
    }
    let end = found.get(EXTENTS_MAX - 1).map_or(range.end, |last| last.offset + last.length);
    Ok(Some((found, (range.end - range.start) as f64 / (end - range.start) as f64)))
}

/// `None` if the file system cannot list extents.
fn sum_extents(
    Opened { file, size, allocated }: &Opened,
    bytes_of: impl Fn(&Extent) -> Result<u64, Errno>,
) -> Result<Option<u64>, Errno> {
    let size = (*size).max(1).next_multiple_of(4096);
    let Some((mut found, scale)) = map_range(file, 0..size)? else { return Ok(None) };
    if scale <= 1.0 {
        return found.iter().map(bytes_of).sum::<Result<u64, Errno>>().map(Some);
    }
    let step = size / SAMPLES_PER_FILE;
    found.retain(|extent| extent.offset < step);
    for nth in 1..SAMPLES_PER_FILE {
        found.extend(map_range(file, nth * step..(nth + 1) * step)?.unwrap_or_default().0);
    }
    let seen: u64 = found.iter().map(|extent| extent.length).sum();
    let bytes = found.iter().map(bytes_of).sum::<Result<u64, Errno>>()?;
    Ok(Some((bytes as f64 / seen.max(1) as f64 * *allocated as f64) as u64))
}

/// How much of an extent another file has at the same offset.
fn bytes_in_common(extent: &Extent, other: &File) -> Result<u64, Errno> {
    let shift = |it: &Extent| it.physical.wrapping_sub(it.offset);
    let (found, scale) = map_range(other, extent.offset..extent.offset + extent.length)?.unwrap_or_default();
    Ok((found.iter().filter(|it| shift(it) == shift(extent)).map(|it| it.length).sum::<u64>() as f64 * scale) as u64)
}
