//! Reads and repairs damaged ranges of an image with the other images of its set. No image changes otherwise, so this needs
//! no order and no lock. A read does not wait for the repair, which a full disk may refuse.

use super::damage::Outcome;
use super::{Ask, ImageAt, Images, Reply};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::membership::replica_count::good_members;
use brickfs_common::volume_spec::reserve_percent;
use brickfs_set::Stop;
use brickfs_store::checksums::frozen::{FrozenFile, expects_file};
use brickfs_store::checksums::samples::{Merged, SAMPLE_PIECES, Sample};
use brickfs_store::checksums::{Checksums, DAMAGED, PIECE_BYTES, bytes_of, pieces_of};
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs::File;
use brickfs_store::images::overwrite;
use brickfs_store::unreadable::is_damage;
use brickfs_store::walker::{Names, find_dir};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::ops::Range;
use std::path::Path;

const NAMES_AT_ONCE: usize = 1_024;

/// The pieces of a range of bytes, in portions that fit into a sample.
fn portions(range: &Range<u64>) -> Vec<Range<u64>> {
    let Range { start, end } = pieces_of(range);
    (start..end).step_by(SAMPLE_PIECES as usize).map(|at| at..end.min(at + SAMPLE_PIECES)).collect()
}

async fn sample(images: &Images, image: ImageAt, gfid: Gfid, pieces: Range<u64>) -> Result<Sample, Stop> {
    let set = &image.volume.map.sets[usize::from(image.set.0)];
    // Such a brick either answers soon or leaves its set. No other is worth a retry.
    let is_expected = image.volume.started && good_members(set).any(|member| *member == image.member);
    match images.ask(&image, Ask::Sample(gfid, pieces)).await {
        Ok(Reply::Sample(sample)) => Ok(sample),
        Err(stop) if stop.is_retry() && is_expected => Err(stop),
        _ => Err(DAMAGED.into()),
    }
}

/// Completes an image's `own` sample from the others. Also returns the error for a read of what is still missing.
async fn gather(
    images: &Images,
    image: &ImageAt,
    gfid: Gfid,
    pieces: Range<u64>,
    own: Option<Sample>,
) -> (Merged, Stop) {
    let (mut samples, mut error, mut asked) = (Vec::from_iter(own), Stop::from(DAMAGED), FuturesUnordered::new());
    for other in image.others(image.set) {
        asked.push(sample(images, other, gfid, pieces.clone()));
    }
    loop {
        let merged = Merged::of(&samples, pieces.clone());
        let answer = if merged.missing().is_some() { asked.next().await } else { None };
        match answer {
            Some(Ok(sample)) => samples.push(sample),
            Some(Err(stop)) if stop.is_retry() => error = stop,
            Some(Err(_)) => {}
            None => return (merged, error),
        }
    }
}

/// Reads a range at which a read of this node's image has failed, and notes the damage.
pub async fn read(images: &Images, image: &ImageAt, gfid: Gfid, range: Range<u64>) -> Result<Bytes, Stop> {
    let mut data = Vec::new();
    for pieces in portions(&range) {
        let own = match images.ask(image, Ask::Sample(gfid, pieces.clone())).await {
            Ok(Reply::Sample(sample)) => Some(sample),
            Err(stop) if stop.is_retry() => return Err(stop),
            _ => None,
        };
        if let Some(damaged) = Merged::of(own.as_slice(), pieces.clone()).missing() {
            images.damage.note(&image.member, image.number, gfid, damaged);
        }
        let (merged, error) = gather(images, image, gfid, pieces, own).await;
        data.extend(merged.into_data().ok_or(error)?);
    }
    let skipped = data.len().min((range.start % PIECE_BYTES) as usize);
    data.truncate(skipped + (range.end - range.start) as usize);
    Ok(Bytes::from(data).slice(skipped..))
}

/// Whether an object of an image is a directory that opens, but cannot be listed to its end.
fn has_damaged_listing(image: &Path, gfid: Gfid) -> Result<bool, Errno> {
    let Some(dir) = find_dir(image, &File::open(image.join(DOT_DIR))?, &gfid) else { return Ok(false) };
    let mut names = Names::new(gfid, Some(dir.into()));
    loop {
        match names.step(NAMES_AT_ONCE) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(false),
            Err(error) => return if is_damage(error) { Ok(true) } else { Err(error) },
        }
    }
}

/// Verifies a range of this node's image, and repairs what it can. This waits for the disk.
pub async fn repair(images: &Images, image: &ImageAt, gfid: Gfid, range: Range<u64>) -> Result<Outcome, Errno> {
    overwrite::finish(&image.path())?;
    if has_damaged_listing(&image.path(), gfid)? {
        return Ok(Outcome::Missing);
    }
    let checksums = Checksums::of_image(&image.path())?;
    let Some(file) = FrozenFile::open(&checksums, gfid)? else {
        return Ok(if expects_file(&checksums, &gfid)? { Outcome::Missing } else { Outcome::Intact });
    };
    if file.is_unreachable()? {
        return Ok(Outcome::Missing);
    }
    for other in image.others(image.set) {
        if file.has_lost_row()?
            && let Ok(Reply::Outline(Some(outline))) = images.ask(&other, Ask::Outline(gfid)).await
        {
            file.restore_row(outline)?;
        }
    }
    let mut missing: Option<Range<u64>> = None;
    let mut outcome = Outcome::Intact;
    for pieces in portions(&range) {
        let own = file.sample(&pieces)?;
        let (merged, _) = gather(images, image, gfid, pieces.clone(), Some(own.clone())).await;
        if file.repair(&own, &merged, reserve_percent(&image.volume.map.options))? {
            let (brick, snapshot, bytes) = (&image.member.path, image.name(), bytes_of(&pieces));
            tracing::warn!(brick, snapshot, %gfid, ?bytes, "a damaged image was repaired");
            outcome = Outcome::Repaired;
        }
        if let Some(Range { start, end }) = merged.missing() {
            missing = Some(missing.map_or(start, |earlier| earlier.start)..end);
        }
    }
    match missing {
        Some(range) => Ok(Outcome::Unreadable(range)),
        None if file.has_lost_row()? => Err(Errno::EAGAIN),
        None => Ok(outcome),
    }
}
