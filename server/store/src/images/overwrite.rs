//! Replaces damaged blocks of a file in a sealed image. A write changes the file's times and drops its capabilities, so
//! `.brickfs/repairing` records them first, and they are put back even after a crash.

use crate::Space;
use crate::checksums::{PIECE_BYTES, objects};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use rustix::fs::{OFlags, Timespec, Timestamps};
use serde::{Deserialize, Serialize};
use std::path::Path;

const RECORD: &str = ".brickfs/repairing";
const CAPABILITY: &str = "security.capability";

#[derive(Serialize, Deserialize)]
struct Attributes {
    gfid: Gfid,
    size_max: u64,
    /// Of the last access and the last modification.
    times: [(i64, u64); 2],
    capability: Option<Vec<u8>>,
}

fn open(image: &Path, gfid: &Gfid) -> Result<Option<File>, Errno> {
    objects::open(&File::open(image.join(DOT_DIR))?, gfid, OFlags::RDWR)
}

/// Durably writes pieces at their offsets, and drops what lies beyond `size_max`. It leaves the brick's reserve alone.
pub fn run(image: &Path, gfid: Gfid, pieces: &[(u64, Bytes)], size_max: u64, reserve_percent: u8) -> Result<(), Errno> {
    let (file, mut buffer) = (open(image, &gfid)?.ok_or(Errno::ESTALE)?, [0; 64]);
    let (disk, stat) = (fs::fstatvfs(&file).map_err(errno)?, fs::fstat(&file).map_err(errno)?);
    let [total_bytes, available_bytes] = [disk.f_blocks, disk.f_bavail].map(|it| it.saturating_mul(disk.f_frsize));
    if super::is_short(Space { total_bytes, available_bytes, ..Space::default() }, reserve_percent) {
        return Err(Errno::ENOSPC);
    }
    let capability = match fs::fgetxattr(&file, CAPABILITY, &mut buffer).map_err(errno) {
        Err(Errno::ENODATA | Errno::EOPNOTSUPP) => None,
        length => Some(buffer[..length?].to_vec()),
    };
    let times = [(stat.st_atime, stat.st_atime_nsec), (stat.st_mtime, stat.st_mtime_nsec)];
    let record = postcard::to_vec(&Attributes { gfid, size_max, times, capability }).map_err(|_| Errno::EINVAL)?;
    fs::replace(&image.join(RECORD), record)?;
    let written = pieces.iter().try_for_each(|(offset, data)| {
        // Only a write of the whole block replaces one that cannot be read.
        let mut block = data.to_vec();
        block.resize(PIECE_BYTES as usize, 0);
        file.write_all_at(&block, *offset)
    });
    finish(image)?;
    Ok(written.and_then(|()| file.sync_data())?)
}

/// Puts back the attributes that a repair has changed, if any. Call it before examining a file for `run`.
pub fn finish(image: &Path) -> Result<(), Errno> {
    let record = match fs::read(image.join(RECORD)).map_err(Errno::from) {
        Err(Errno::ENOENT) => return Ok(()),
        record => record?,
    };
    let attributes = postcard::from_bytes(&record).inspect_err(|error| {
        tracing::warn!(image = %image.display(), "{RECORD} is damaged, so a repaired file keeps its new times: {error}");
    });
    if let Ok(Attributes { gfid, size_max, times, capability }) = attributes
        && let Some(file) = open(image, &gfid)?
    {
        if fs::fstat(&file).map_err(errno)?.st_size as u64 > size_max {
            fs::ftruncate(&file, size_max).map_err(errno)?;
        }
        capability.map_or(Ok(()), |value| fs::fsetxattr(&file, CAPABILITY, &value)).map_err(errno)?;
        let [last_access, last_modification] = times.map(|(tv_sec, nsec)| Timespec { tv_sec, tv_nsec: nsec as _ });
        fs::futimens(&file, &Timestamps { last_access, last_modification }).map_err(errno)?;
        file.sync_all()?;
    }
    Ok(fs::remove_file(image.join(RECORD))?)
}
