//! Copies the data of one file: verifies the plain parts against the brick's checksums, and decodes the coded rows.

use crate::bricks::Brick;
use crate::object::Object;
use crate::report::Report;
use anyhow::ensure;
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::Assembly;
use brickfs_coding::map::{self, Segment};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_store::checksums::offline::Expected;
use brickfs_store::checksums::{PIECE_BYTES, Verdict};
use brickfs_store::fragments;
use brickfs_store::posix::bare;
use rustix::fs::{Mode, OFlags, SeekFrom};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const PIECE: usize = PIECE_BYTES as usize;
/// The plain data in one read.
const CHUNK_BYTES: u64 = 1 << 20;
/// The rows that are decoded together, which have at most 16 MiB.
const BATCH_ROWS: u16 = 16;

/// What a copy has found. The amounts are in bytes.
#[derive(Default)]
pub struct Copied {
    pub size: u64,
    /// The plain data that is damaged or unreadable.
    pub damaged: u64,
    /// The coded data that has too few good fragments.
    pub undecodable: u64,
    /// So many more bricks would be needed for the segment of which the given ones have the fewest fragments.
    pub lacking_bricks: usize,
    /// The offset of the first byte of either kind.
    pub first_loss: Option<u64>,
    /// The data that a crash has left without a matching checksum.
    pub unconfirmed: u64,
    /// Some data has no checksum.
    pub is_unverified: bool,
    /// The data that came from another replica.
    pub borrowed: u64,
}

struct Copier<'a> {
    object: &'a Object<'a>,
    bricks: &'a [Brick],
    source: File,
    target: &'a File,
    expected: Option<Expected<'a>>,
    copied: Copied,
}

fn open(path: &Path) -> rustix::io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).map(File::from)
}

/// Fills the empty file `target`. What is lost becomes a hole, and is counted in the result.
pub fn copy<'a>(
    object: &'a Object<'a>,
    expected: Option<Expected<'a>>,
    bricks: &'a [Brick],
    target: &'a File,
    report: &Report<'_>,
) -> anyhow::Result<Copied> {
    let size = expected.as_ref().map_or(object.stat.len(), Expected::size);
    let copied = Copied { size, ..Copied::default() };
    let mut copier = Copier { object, bricks, source: open(&object.path)?, target, expected, copied };
    let mut at = 0;
    target.set_len(size)?;
    if let Some(map) = object.row_map()? {
        for coded in map.ranges(0..size) {
            copier.copy_plain(at..coded.start)?;
            at = coded.end;
        }
        for (number, segment) in map.within(0..size) {
            for brick in copier.decode(map.geometry(), number, segment)? {
                report.note(format_args!("{} has a damaged fragment of {}", brick.display(), object.path.display()));
            }
        }
    }
    copier.copy_plain(at..size)?;
    // A running server could have coded some rows after the map was read.
    let (before, now) = (&object.stat, copier.source.metadata()?);
    let is_unchanged = (before.ctime(), before.ctime_nsec()) == (now.ctime(), now.ctime_nsec());
    ensure!(is_unchanged, "it changed while it was being read: stop brickd, and try again");
    Ok(copier.copied)
}

impl<'a> Copier<'a> {
    /// The start of the next piece that has data, or that should have some.
    fn next_data(&mut self, from: u64) -> anyhow::Result<u64> {
        let found = match rustix::fs::seek(&self.source, SeekFrom::Data(from)) {
            Err(rustix::io::Errno::NXIO) => u64::MAX,
            // After another error, the read decides.
            found => found.unwrap_or(from),
        };
        let expected = self.expected.as_mut().map(|it| it.next_data(from / PIECE_BYTES)).transpose()?.flatten();
        Ok((expected.unwrap_or(u64::MAX).min(found / PIECE_BYTES) * PIECE_BYTES).max(from))
    }

    fn copy_plain(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        let mut at = range.start;
        while let start = self.next_data(at)?
            && start < range.end
        {
            at = range.end.min(start + CHUNK_BYTES);
            let mut data = vec![0; (at - start) as usize];
            let is_read = self.source.read_exact_at(&mut data, start).is_ok();
            for (piece, offset) in data.chunks_mut(PIECE).zip((start..).step_by(PIECE)) {
                let is_read = is_read || self.source.read_exact_at(piece, offset).is_ok();
                self.verify(offset, piece, is_read)?;
            }
            self.write(start, &data)?;
        }
        Ok(())
    }

    /// Replaces a bad piece by another replica's, or else by zeros. The checksum makes even a stale replica a safe source.
    fn verify(&mut self, offset: u64, piece: &mut [u8], is_read: bool) -> anyhow::Result<()> {
        let (number, length) = (offset / PIECE_BYTES, piece.len() as u64);
        let verdict = match &mut self.expected {
            _ if !is_read => Verdict::Damaged,
            Some(expected) => expected.judge(number, piece)?,
            None => Verdict::Unknown,
        };
        match verdict {
            Verdict::Good => {}
            Verdict::Unknown => self.copied.is_unverified = true,
            Verdict::Unconfirmed | Verdict::Provisional => self.copied.unconfirmed += length,
            Verdict::Damaged if self.borrow(offset, piece)? => self.copied.borrowed += length,
            Verdict::Damaged => {
                piece.fill(0);
                self.copied.damaged += length;
                self.note_loss(offset);
            }
        }
        Ok(())
    }

    fn borrow(&mut self, offset: u64, piece: &mut [u8]) -> anyhow::Result<bool> {
        let Some(expected) = &mut self.expected else { return Ok(false) };
        let Object { brick: own, meta, .. } = self.object;
        for brick in self.bricks.iter().filter(|brick| brick.set == own.set && brick.path != own.path) {
            let file = open(&bare::file_path(&brick.path, &meta.gfid));
            let is_read = file.is_ok_and(|file| file.read_exact_at(piece, offset).is_ok());
            if is_read && expected.proves(offset / PIECE_BYTES, piece)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn note_loss(&mut self, offset: u64) {
        self.copied.first_loss = Some(offset.min(self.copied.first_loss.unwrap_or(u64::MAX)));
    }

    /// Leaves pieces of zeros as holes.
    fn write(&self, mut offset: u64, data: &[u8]) -> anyhow::Result<()> {
        let is_hole = Vec::from_iter(data.chunks(PIECE).map(|piece| *piece == [0; PIECE][..piece.len()]));
        let mut rest = data;
        for run in is_hole.chunk_by(|one, other| one == other) {
            let (bytes, later) = rest.split_at(rest.len().min(run.len() * PIECE));
            if !run[0] {
                self.target.write_all_at(bytes, offset)?;
            }
            (offset, rest) = (offset + bytes.len() as u64, later);
        }
        Ok(())
    }

    /// Restores the coded rows of one segment, and returns the bricks whose fragments were found damaged.
    fn decode(&mut self, geometry: Geometry, number: u32, segment: Segment) -> anyhow::Result<BTreeSet<&'a Path>> {
        let key =
            FragmentKey { set: self.object.brick.set, gfid: self.object.meta.gfid, segment: number, id: segment.id };
        let mut holders = Vec::from_iter(self.bricks.iter().map(Brick::fragment_holder));
        let (mut damaged, mut indexes) = (BTreeSet::new(), BTreeMap::new());
        let mut batches = Vec::from_iter(segment.rows.runs(BATCH_ROWS).into_iter().rev());
        while let Some(rows) = batches.pop() {
            let bytes = map::bytes_of(geometry, number, rows.clone());
            let length = bytes.end.min(self.copied.size) - bytes.start;
            let mut assembly = Assembly::new(geometry, rows.len(), 0..length as usize);
            // Data cells need no decoding, so their bricks come first once they are known.
            holders.sort_by_key(|holder| indexes.get(holder).copied());
            for holder in holders.iter().copied() {
                let is_good = match fragments::read(holder, &key, rows.clone()) {
                    Ok(cells) => {
                        indexes.insert(holder, cells.index);
                        assembly.add(cells.index, cells)
                    }
                    Err(error) => {
                        indexes.insert(holder, u8::MAX);
                        error == Errno::ENOENT
                    }
                };
                damaged.extend((!is_good).then_some(holder));
                if assembly.is_complete() {
                    break;
                }
            }
            match assembly.finish() {
                Ok(data) => self.write(bytes.start, &data)?,
                // One lost row must not cost its neighbours.
                Err(_) if rows.len() > 1 => batches.extend(rows.map(|row| row..row + 1)),
                Err(_) => {
                    let given = BTreeSet::from_iter(indexes.values().filter(|index| **index != u8::MAX)).len();
                    let group = |set: SetId| set.0 / geometry.sets_per_group();
                    let of_group = self.bricks.iter().filter(|brick| group(brick.set) == group(key.set)).count();
                    let not_given = usize::from(geometry.width()).saturating_sub(of_group);
                    let lacking = usize::from(geometry.data()).saturating_sub(given);
                    let lacking = if lacking <= not_given { lacking } else { 0 };
                    self.copied.lacking_bricks = self.copied.lacking_bricks.max(lacking);
                    self.copied.undecodable += length;
                    self.note_loss(bytes.start);
                }
            }
        }
        Ok(damaged)
    }
}
