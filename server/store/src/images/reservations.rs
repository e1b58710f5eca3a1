//! The ranges that fallocate(2) had reserved in an image's files. An image only lists them, because allocating them for
//! every snapshot would take the programs' space. A restore reserves them again.

use crate::fs;
use crate::unreadable::is_damage;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::{Key, KeySet};
use std::io;
use std::ops::Range;
use std::path::Path;

/// The list, below the image's directory: a CRC-32C, and then the ranges as postcard. It is absent if there are none.
pub const FILE: &str = ".brickfs/reserved";
const RANGES_MAX: usize = 1 << 20;

type Stored = Vec<([u8; 16], Range<u64>)>;

/// Ranges without holes that include all reserved space. They may include data, which reserving does not affect.
#[derive(Default)]
pub struct Reservations {
    ranges: KeySet,
    has_overflowed: bool,
}

impl Reservations {
    /// Adds a reserved range.
    pub fn add(&mut self, gfid: Gfid, range: Range<u64>) {
        match self.ranges.len() < RANGES_MAX || self.adjoins(gfid, &range) {
            true => self.ranges.insert(&Key::Data { gfid, start: range.start, end: range.end }),
            false => self.has_overflowed = true,
        }
    }

    /// Adds a range of data if it continues a listed one. A preallocated disk image then takes a single entry.
    pub fn bridge(&mut self, gfid: Gfid, range: Range<u64>) {
        if self.adjoins(gfid, &range) {
            self.add(gfid, range);
        }
    }

    fn adjoins(&self, gfid: Gfid, range: &Range<u64>) -> bool {
        self.ranges.overlaps(&Key::Data {
            gfid,
            start: range.start.saturating_sub(1),
            end: range.end.saturating_add(1),
        })
    }

    /// Forgets a range that has changed.
    pub fn remove(&mut self, gfid: Gfid, Range { start, end }: Range<u64>) {
        self.ranges.remove(&Key::Data { gfid, start, end });
    }

    /// All ranges.
    pub fn iter(&self) -> impl Iterator<Item = (Gfid, Range<u64>)> {
        self.ranges.data().filter_map(|key| match key {
            Key::Data { gfid, start, end } => Some((gfid, start..end)),
            _ => None,
        })
    }

    /// Stores the list in an image.
    pub fn save(&self, image: &Path) -> io::Result<()> {
        if self.has_overflowed {
            tracing::warn!(image = %image.display(), "a restore will reserve only {RANGES_MAX} of the preallocated ranges");
        }
        if self.ranges.is_empty() {
            return Ok(());
        }
        let stored: Stored = self.iter().map(|(gfid, range)| (gfid.0, range)).collect();
        let bytes = postcard::to_vec(&stored).map_err(io::Error::other)?;
        fs::replace(&image.join(FILE), [&crc32c::crc32c(&bytes).to_le_bytes()[..], &bytes[..]].concat())
    }

    /// Reads an image's list. A damaged one counts as empty, so that the data can still be restored.
    pub fn load(image: &Path) -> Result<Reservations, Errno> {
        let decode = |bytes: Vec<u8>| -> Option<Stored> {
            let (sum, rest) = bytes.split_first_chunk::<4>()?;
            (*sum == crc32c::crc32c(rest).to_le_bytes()).then(|| postcard::from_bytes(rest).ok())?
        };
        let mut all = Reservations::default();
        match fs::read(image.join(FILE)).map(decode).map_err(Errno::from) {
            Ok(Some(stored)) => stored.into_iter().for_each(|(gfid, range)| all.add(Gfid(gfid), range)),
            Err(Errno::ENOENT) => {}
            Err(error) if !is_damage(error) => return Err(error),
            _ => tracing::warn!(image = %image.display(), "{FILE} is damaged, so files lose their preallocated space"),
        }
        Ok(all)
    }
}
