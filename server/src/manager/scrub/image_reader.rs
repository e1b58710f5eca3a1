//! Verifies the files of one image, a batch at a time. Blocks that it shares with the image before are not read again.

use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::scrub::Cursor;
use brickfs_set::scrub::{Batch, is_transient};
use brickfs_store::checksums::Checksums;
use brickfs_store::checksums::frozen::{Checked, FrozenFile, RowListing, expects_file};
use brickfs_store::walker::{Area, Walker};
use brickfs_volume::images::ImageAt;
use brickfs_volume::images::damage::KnownDamage;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const BATCH_TIME: Duration = Duration::from_millis(100);
const LISTED_AT_ONCE: usize = 256;
/// With so many rows for one listing, more files are missing than the list of damage can hold.
const ROWS_AT_ONCE: usize = 8_192;

/// Reads one image from a cursor to its end.
pub struct ImageReader {
    image: ImageAt,
    cursor: Cursor,
    walker: Walker,
    rows: Option<RowListing>,
    listed: BTreeSet<Gfid>,
}

impl ImageReader {
    /// This does not use the disk.
    pub fn new(image: ImageAt, cursor: Cursor) -> ImageReader {
        let walker = Walker::new(&image.path(), &[Area::Files, Area::Orphans], cursor.gfid);
        ImageReader { image, cursor, walker, rows: None, listed: BTreeSet::new() }
    }

    /// Whether its next batch begins at this place.
    pub fn is_at(&self, number: u64, cursor: Cursor) -> bool {
        (self.image.number, self.cursor) == (number, cursor)
    }

    /// The share of the image that is done.
    pub fn progress(&self) -> f64 {
        u128::from_be_bytes(self.cursor.gfid.0) as f64 / u128::MAX as f64
    }

    /// Verifies the next batch, which ends at the first damage. `verified` is an image that this pass has finished.
    pub fn step(&mut self, verified: Option<&ImageAt>, damage: &KnownDamage) -> Result<Batch, Errno> {
        if self.rows.is_none() {
            damage.note_stubs(&self.image.member, self.image.number)?;
        }
        // Repairs change the ledgers, so those are not kept from batch to batch.
        let (image, own) = (self.image.clone(), Checksums::of_image(&self.image.path())?);
        let other = verified.and_then(|it| Checksums::of_image(&it.path()).ok());
        let known = damage.of(image.member.brick).into_iter();
        let damaged: BTreeSet<Gfid> =
            known.filter(|it| Some(it.number) == verified.map(|it| it.number)).map(|it| it.mark.gfid).collect();
        let (mut batch, begun) = (Batch::default(), Instant::now());
        while let Some(gfid) = self.listed.first().copied().or(self.walker.position()) {
            self.cursor = Cursor { gfid, offset: if gfid == self.cursor.gfid { self.cursor.offset } else { 0 } };
            if batch.found_damage || begun.elapsed() >= BATCH_TIME {
                return Ok(Batch { next: Some(self.cursor), ..batch });
            } else if self.listed.is_empty() {
                self.list(&own)?;
                continue;
            }
            // The pass has not read the other image's deleted files.
            let was_verified = !damaged.contains(&gfid) && verified.is_some_and(|it| !it.has_deleted(gfid));
            let checked = match check(&own, other.as_ref().filter(|_| was_verified), self.cursor) {
                Ok(checked) => checked,
                Err(error) if is_transient(error) => return Err(error),
                Err(error) => {
                    batch.error.get_or_insert_with(|| format!("cannot verify <gfid:{gfid}>: {error}"));
                    Checked::default()
                }
            };
            (batch.bytes, batch.found_damage) = (batch.bytes + checked.bytes, !checked.damaged.is_empty());
            if !checked.damaged.into_iter().all(|range| damage.note(&image.member, image.number, gfid, range)) {
                batch.error.get_or_insert_with(|| "it has more damage than can be listed".to_owned());
            }
            match checked.next {
                Some(offset) => self.cursor.offset = offset,
                None => batch.files += u64::from(self.listed.pop_first().is_some()),
            }
        }
        Ok(batch)
    }

    /// Lists the next files that the image has, or should have.
    fn list(&mut self, own: &Checksums) -> Result<(), Errno> {
        let (rows, found) =
            (self.rows.take().map_or_else(|| RowListing::new(own), Ok)?, self.walker.step(LISTED_AT_ONCE)?);
        self.listed.extend(rows.between(own, self.cursor.gfid, self.walker.position(), ROWS_AT_ONCE)?);
        self.rows = Some(rows);
        for found in found {
            // No program can reach the other files without a name.
            match found.area == Area::Files || self.image.volume.map.is_part(found.gfid) {
                true => self.listed.insert(found.gfid),
                false => self.listed.remove(&found.gfid),
            };
        }
        Ok(())
    }
}

fn check(own: &Checksums, verified: Option<&Checksums>, Cursor { gfid, offset }: Cursor) -> Result<Checked, Errno> {
    let Some(file) = FrozenFile::open(own, gfid)? else {
        return Ok(Checked {
            damaged: Vec::from_iter(expects_file(own, &gfid)?.then_some(0..1)),
            ..Checked::default()
        });
    };
    if offset == 0 && file.is_unreachable()? {
        return Ok(Checked { damaged: Vec::from_iter(Some(0..1)), ..Checked::default() });
    }
    file.check(offset, verified.and_then(|it| FrozenFile::open(it, gfid).ok()?).as_ref())
}
