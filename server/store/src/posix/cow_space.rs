//! The free space and the ballast of a brick on a copy-on-write file system: btrfs or ZFS.
//!
//! These copy every block that is overwritten, so a full one also refuses writes to the log and to the small records.
//! The ballast is therefore larger than elsewhere. Half of it is released when the disk is full. The rest is released
//! piece by piece when a write has failed, because the program that has filled the disk may take whatever is free.
//!
//! Releasing needs no sync: btrfs commits its transaction, and so frees the blocks, before it refuses a write.
//!
//! ZFS differs in three ways. It reserves nothing for fallocate(2), so the ballast consists of random bytes. It frees blocks
//! only at its next commit. And it lets a writer overshoot its limit, so one piece may not be enough.

use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::images::btrfs::uuid_of;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_host::zfs::Dataset;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Each piece is allocated separately, because btrfs frees only whole extents.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_MIN: u64 = 4;
/// Enough to write both segments of the log anew several times.
const PIECES_MAX: u64 = 32;
/// A refill leaves this much free.
const REFILL_MARGIN_BYTES: u64 = 8 << 20;

/// The space of one brick or image.
pub(super) struct CowSpace {
    /// The brick's `.brickfs`. Images use the ballast of their brick.
    dot_dir: File,
    /// The kernel's counters of data that awaits its blocks, and of data that is being written. Empty without `/sys`.
    counters: Vec<File>,
    pieces: u64,
    is_image: bool,
}

impl CowSpace {
    /// `None` on other file systems. If the disk is full, this makes room for opening the brick or image at `path`.
    pub(super) fn open(path: &Path, root: &File) -> io::Result<Option<Arc<CowSpace>>> {
        let counters = match uuid_of(root)? {
            Some(uuid) => btrfs_counters(uuid),
            None if root.is_on_zfs() => Vec::new(),
            None => return Ok(None),
        };
        let above_images = path.ancestors().find(|dir| dir.ends_with(IMAGES_DIR)).and_then(Path::parent);
        let stat = fs::fstatvfs(root)?;
        let space = CowSpace {
            dot_dir: File::open(above_images.unwrap_or(&path.join(DOT_DIR)))?,
            is_image: above_images.is_some(),
            counters,
            pieces: (stat.f_blocks.saturating_mul(stat.f_frsize) / 64 / PIECE_BYTES).clamp(PIECES_MIN, PIECES_MAX),
        };
        if space.available_bytes()? < PIECE_BYTES {
            space.release_piece();
        }
        Ok(Some(Arc::new(space)))
    }

    /// Written data that statvfs(3) still counts as free. Read it first, or data that is stored meanwhile is missed.
    pub(super) fn delayed_bytes(&self) -> u64 {
        let read = |counter: &File| {
            let mut text = [0; 24];
            let length = fs::pread(counter, &mut text, 0).ok()?;
            std::str::from_utf8(&text[..length]).ok()?.trim().parse::<u64>().ok()
        };
        self.counters.iter().filter_map(read).fold(0, u64::saturating_add)
    }

    fn available_bytes(&self) -> io::Result<u64> {
        let (delayed, stat) = (self.delayed_bytes(), fs::fstatvfs(&self.dot_dir)?);
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize).saturating_sub(delayed))
    }

    /// Returns whether a piece of the ballast was freed. An image leaves the last quarter to its brick.
    pub(super) fn release_piece(&self) -> bool {
        release_above(&self.dot_dir, if self.is_image { self.pieces / 4 } else { 0 })
    }

    /// Releases half of the ballast if the disk is full, and allocates all of it if there is room.
    pub(super) fn adjust_ballast(&self) -> io::Result<()> {
        let (held, available) = (held_pieces(&self.dot_dir), self.available_bytes()?);
        if available < PIECE_BYTES && held > self.pieces / 2 {
            shrink_to(&self.dot_dir, self.pieces / 2)?;
        } else if held < self.pieces && available >= (self.pieces - held) * PIECE_BYTES + REFILL_MARGIN_BYTES {
            let file = ballast(&self.dot_dir, OFlags::WRONLY | OFlags::CREATE)?;
            (held..self.pieces).try_for_each(|piece| allocate(&file, piece * PIECE_BYTES))?;
        }
        Ok(())
    }
}

fn btrfs_counters(uuid: u128) -> Vec<File> {
    let hex = format!("{uuid:032x}");
    let uuid = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
    let counter = |name: &str| File::open(format!("/sys/fs/btrfs/{uuid}/allocation/data/{name}")).ok();
    ["bytes_may_use", "bytes_reserved"].into_iter().filter_map(counter).collect()
}

fn allocate(ballast: &File, offset: u64) -> io::Result<()> {
    if !ballast.is_on_zfs() {
        return Ok(fs::fallocate(ballast, FallocateFlags::empty(), offset, PIECE_BYTES)?);
    }
    let mut noise = vec![0u8; PIECE_BYTES as usize];
    rand::fill(&mut noise[..]);
    ballast.write_all_at(&noise, offset)
}

/// Frees a piece of the ballast in a `.brickfs` after a write has failed with ENOSPC. False if there is none, and on file
/// systems that overwrite in place.
pub fn make_room(dot_dir: &File) -> bool {
    (matches!(uuid_of(dot_dir), Ok(Some(_))) || dot_dir.is_on_zfs()) && release_above(dot_dir, 0)
}

fn release_above(dot_dir: &File, kept: u64) -> bool {
    let is_still_full = || dot_dir.is_on_zfs() && fs::fstatvfs(dot_dir).is_ok_and(|stat| stat.f_bavail == 0);
    let (before, mut step) = (held_pieces(dot_dir), 1);
    let mut held = before;
    while held > kept && (held == before || is_still_full()) {
        let target = held.saturating_sub(step).max(kept);
        if shrink_to(dot_dir, target).is_err() {
            break;
        }
        (held, step) = (target, step * 2);
    }
    held < before
}

fn ballast(dot_dir: &File, flags: OFlags) -> rustix::io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    fs::openat(dot_dir, c"ballast", flags, Mode::RUSR | Mode::WUSR)
}

fn held_pieces(dot_dir: &File) -> u64 {
    let stat = ballast(dot_dir, OFlags::PATH).and_then(|file| fs::fstat(&file));
    // ZFS counts the blocks of a file only at its next commit.
    let bytes =
        |stat: fs::Stat| if dot_dir.is_on_zfs() { stat.st_size } else { (stat.st_blocks * 512).min(stat.st_size) };
    stat.map_or(0, |stat| bytes(stat) as u64 / PIECE_BYTES)
}

/// Empties the copy of the ballast that the snapshot of a subvolume begins with. Until then, releasing frees nothing.
pub fn unshare_ballast(image: &File) {
    let copy = super::open_dir(image, DOT_DIR.as_bytes()).ok().and_then(|dot| ballast(&dot, OFlags::WRONLY).ok());
    if let Some(Err(error)) = copy.map(|copy| fs::ftruncate(&copy, 0)) {
        tracing::debug!("an image keeps its copy of the ballast: {error}");
    }
}

fn shrink_to(dot_dir: &File, pieces: u64) -> io::Result<()> {
    // A snapshot may have been made a moment ago, or just before a crash.
    if let Ok(images) = super::open_dir(dot_dir, b"snapshots") {
        let names = super::own_names(&images).unwrap_or_default();
        names.iter().filter_map(|name| super::open_dir(&images, name).ok()).for_each(|image| unshare_ballast(&image));
    }
    let truncated = fs::ftruncate(&ballast(dot_dir, OFlags::WRONLY)?, pieces * PIECE_BYTES);
    match dot_dir.as_linux().ok().and_then(Dataset::of) {
        // A full ZFS truncates the file, and then fails to change its times.
        Some(dataset) if held_pieces(dot_dir) <= pieces => dataset.commit_pool(),
        Some(_) | None => Ok(truncated?),
    }
}
