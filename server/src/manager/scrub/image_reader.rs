//! Verifies the files of one image, a batch at a time. Blocks that it shares with the image before are not read again.

use crate::brick::images::ImageAt;
use crate::brick::images::damage::KnownDamage;
use crate::brick::set::scrub::{Batch, is_transient};
use crate::brick::store::checksums::Checksums;
use crate::brick::store::checksums::frozen::{Checked, FrozenFile};
use crate::brick::store::walker::{Area, Found, Walker};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::scrub::Cursor;
use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

const BATCH_TIME: Duration = Duration::from_millis(100);
const LISTED_AT_ONCE: usize = 256;

/// Reads one image from a cursor to its end.
pub struct ImageReader {
    image: ImageAt,
    cursor: Cursor,
    walker: Walker,
    listed: VecDeque<Found>,
}

impl ImageReader {
    /// This does not use the disk.
    pub fn new(image: ImageAt, cursor: Cursor) -> ImageReader {
        let walker = Walker::new(&image.path(), &[Area::Files, Area::Orphans], cursor.gfid);
        ImageReader { image, cursor, walker, listed: VecDeque::new() }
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
        // Repairs change the ledgers, so those are not kept from batch to batch.
        let (image, own) = (&self.image, Checksums::of_image(&self.image.path())?);
        let other = verified.and_then(|it| Checksums::of_image(&it.path()).ok());
        let known = damage.of(image.member.brick).into_iter();
        let damaged: BTreeSet<Gfid> =
            known.filter(|it| Some(it.number) == verified.map(|it| it.number)).map(|it| it.mark.gfid).collect();
        let (mut batch, begun) = (Batch::default(), Instant::now());
        while let Some(gfid) = self.listed.front().map(|found| found.gfid).or(self.walker.position()) {
            self.cursor = Cursor { gfid, offset: if gfid == self.cursor.gfid { self.cursor.offset } else { 0 } };
            if batch.found_damage || begun.elapsed() >= BATCH_TIME {
                return Ok(Batch { next: Some(self.cursor), ..batch });
            } else if self.listed.is_empty() {
                self.listed = self.walker.step(LISTED_AT_ONCE)?.into();
                // No program can reach the other files without a name.
                self.listed.retain(|found| found.area == Area::Files || image.volume.map.is_part(found.gfid));
                continue;
            }
            let checked = match check(&own, other.as_ref().filter(|_| !damaged.contains(&gfid)), self.cursor) {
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
                None => batch.files += u64::from(self.listed.pop_front().is_some()),
            }
        }
        Ok(batch)
    }
}

fn check(own: &Checksums, verified: Option<&Checksums>, Cursor { gfid, offset }: Cursor) -> Result<Checked, Errno> {
    let Some(file) = FrozenFile::open(own, gfid)? else { return Ok(Checked::default()) };
    file.check(offset, verified.and_then(|it| FrozenFile::open(it, gfid).ok()?).as_ref())
}
