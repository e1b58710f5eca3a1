//! Verifies and repairs the files of a sealed image, which may be mounted meanwhile. Only one thread may repair an image.
//!
//! Data is read past the page cache, where a good copy would hide the damage on the disk.

use super::directory::{LEDGER, UNFINISHED, names};
use super::ledger::Ledger;
use super::pieces::{PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, bytes_of, length_in, only, sum_of};
use super::samples::{Merged, Sample};
use super::sums::{self, HEAD_PIECES};
use super::table::{PARTS_DIR, TableId};
use super::{Checksums, objects};
use crate::files::DataFile as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::images::overwrite;
use crate::posix::extents::{EXTENTS_MAX, FIEMAP_EXTENT_SHARED, FIEMAP_EXTENT_UNWRITTEN, extents};
use crate::posix::has_damaged_meta;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// The pieces that one check covers: 4 MiB.
const WINDOW_PIECES: u64 = 1024;
/// The flags of an extent whose address identifies its content: last, encoded, unwritten and shared.
const PLAIN_EXTENT: u32 = 0x1 | 0x8 | FIEMAP_EXTENT_UNWRITTEN | FIEMAP_EXTENT_SHARED;
const HOLE: u64 = u64::MAX;

/// A file's row without its checksums, from which a lost row is rebuilt. It travels as postcard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outline {
    size: u64,
    pages: Ranges,
}

/// The result of `FrozenFile::check`.
#[derive(Default)]
pub struct Checked {
    /// The bytes that it has read.
    pub bytes: u64,
    /// Ranges that include all damage that it has found.
    pub damaged: Vec<Range<u64>>,
    /// The offset at which to continue, unless the file is finished.
    pub next: Option<u64>,
}

/// Lists the files that have rows in an image's ledger.
pub struct RowListing {
    tops: BTreeSet<Gfid>,
}

impl RowListing {
    /// Reads the ledger's directory.
    pub fn new(checksums: &Checksums) -> Result<RowListing, Errno> {
        let names = names(&checksums.0.dot, LEDGER)?;
        Ok(RowListing { tops: names.iter().filter_map(|name| TableId::parse_top(name)).map(TableId::first).collect() })
    }

    /// The files from one gfid up to another. It stops early once it has `max`.
    pub fn between(
        &self,
        checksums: &Checksums,
        from: Gfid,
        end: Option<Gfid>,
        max: usize,
    ) -> Result<Vec<Gfid>, Errno> {
        let (mut files, mut next, is_within) = (Vec::new(), Some(from), |it: &Gfid| end.is_none_or(|end| *it < end));
        while let Some(at) = next.filter(|at| is_within(at) && files.len() < max) {
            let (listed, later) =
                checksums.run(|ledger| ledger.rows.list(&at, max, |it| it.bytes > 0))?.unwrap_or_default();
            files.extend(listed.into_iter().filter(is_within));
            next = later.into_iter().chain(self.tops.range(at..).copied().find(|top| *top > at)).min();
        }
        Ok(files)
    }
}

/// Whether an image must have a file. Only a ledger that was closed completely has no rows of deleted files.
pub fn expects_file(checksums: &Checksums, gfid: &Gfid) -> Result<bool, Errno> {
    let expects =
        checksums.run(|ledger| Ok(ledger.header.state.closed_with.is_some() && ledger.rows.get(gfid)?.is_some()))?;
    Ok(expects == Some(true))
}

/// A file or stripe part in a sealed image.
pub struct FrozenFile {
    checksums: Checksums,
    gfid: Gfid,
    file: File,
}

impl FrozenFile {
    /// `checksums` come from `Checksums::of_image`. `None` if the image has no such file.
    pub fn open(checksums: &Checksums, gfid: Gfid) -> Result<Option<FrozenFile>, Errno> {
        let file = objects::open(&checksums.0.dot, &gfid, OFlags::empty())?;
        Ok(file.map(|file| FrozenFile { checksums: checksums.clone(), gfid, file }))
    }

    /// Whether damaged metadata keeps programs from its data. An empty file may be what is left of an interrupted creation.
    pub fn is_unreachable(&self) -> Result<bool, Errno> {
        Ok(has_damaged_meta(&self.file)? && self.file.size()? > 0)
    }

    /// The actual size, and the expected one if the ledger has it.
    fn sizes(&self) -> Result<(u64, Option<u64>), Errno> {
        let actual = self.file.size()?;
        Ok((actual, self.checksums.run(|ledger| ledger.known_size(&self.gfid, || actual))?.flatten()))
    }

    fn sums(&self, pieces: &Range<u64>) -> Result<Vec<Sum>, Errno> {
        let mut sums = vec![UNKNOWN; (pieces.end - pieces.start) as usize];
        self.checksums.run(|ledger| {
            if ledger.size_for_reader(&self.gfid, &self.file)?.is_some() {
                sums = ledger.expected(&self.gfid, pieces)?;
            }
            for piece in ledger.header.state.marks.within(&self.gfid, pieces.clone()).into_iter().flatten() {
                let sum = &mut sums[(piece - pieces.start) as usize];
                *sum = if *sum == UNKNOWN { POISON } else { *sum };
            }
            Ok(())
        })?;
        Ok(sums)
    }

    /// The bytes of each piece; none of an unreadable one.
    fn read(&self, pieces: &Range<u64>) -> Result<Vec<Bytes>, Errno> {
        let direct = objects::open(&self.checksums.0.dot, &self.gfid, OFlags::DIRECT);
        let data = match direct.and_then(|file| objects::read_direct(&file.ok_or(Errno::ESTALE)?, pieces)) {
            Err(Errno::EINVAL) => objects::read(&self.file, pieces),
            data => data,
        };
        let count = (pieces.end - pieces.start) as usize;
        match data {
            Ok(mut data) => Ok((0..count).map(|_| data.split_to(PIECE.min(data.len()))).collect()),
            Err(error) if !error.is_of_disk() => Err(error),
            Err(_) if count == 1 => Ok(vec![Bytes::new()]),
            Err(_) => Ok(pieces.clone().map(|piece| self.read(&only(piece))).collect::<Result<Vec<_>, _>>()?.concat()),
        }
    }

    /// Reads some pieces and their checksums.
    pub fn sample(&self, pieces: &Range<u64>) -> Result<Sample, Errno> {
        let (actual_size, expected_size) = self.sizes()?;
        let mut sampled: Vec<(Sum, Bytes)> = self.sums(pieces)?.into_iter().zip(self.read(pieces)?).collect();
        // The snapshot of a subvolume keeps the pieces that were in doubt.
        for (piece, (sum, data)) in pieces.clone().zip(&mut sampled).filter(|(_, (sum, _))| *sum == UNKNOWN) {
            let found = if data.is_empty() { UNKNOWN } else { sum_of(data) };
            *sum = self.checksums.run(|ledger| ledger.sum_for_image(&self.gfid, piece, found))?.unwrap_or(UNKNOWN);
        }
        Ok(Sample { actual_size, expected_size, pieces: sampled })
    }

    /// Verifies the next data from an offset on. It skips the blocks that are shared with `intact`, the same file in another
    /// image of the brick.
    pub fn check(&self, from: u64, intact: Option<&FrozenFile>) -> Result<Checked, Errno> {
        let ((actual, expected), from) = (self.sizes()?, from / PIECE_BYTES);
        let size = expected.unwrap_or(actual);
        let expected_data = self.checksums.run(|ledger| match ledger.has_lost_row(&self.gfid)? {
            true => Ok(Some(from)),
            false => Ok(ledger.rows.get(&self.gfid)?.and_then(|row| sums::next_data(row, from))),
        })?;
        let truncated = (actual < size).then_some(from.max(actual / PIECE_BYTES));
        let (end, data) = (size.div_ceil(PIECE_BYTES), objects::next_data(&self.file, from));
        let start = [data, expected_data.flatten(), truncated].into_iter().flatten().fold(end, u64::min);
        let (window, mut unverified) = (start..end.min(start + WINDOW_PIECES), Ranges::default());
        // The other image may be deleted at any time.
        let theirs = intact.filter(|_| actual == size).and_then(|it| it.blocks(&window).ok()).unwrap_or_default();
        let ours = if theirs.is_empty() { Vec::new() } else { self.blocks(&window)? };
        for (index, piece) in window.clone().enumerate() {
            if !ours.get(index).is_some_and(|block| block.is_some() && *block == theirs[index]) {
                unverified.insert(only(piece));
            }
        }
        let mut checked =
            Checked { next: (window.end < end).then_some(window.end * PIECE_BYTES), ..Checked::default() };
        for pieces in unverified.all() {
            checked.bytes += length_in(pieces, size);
            checked.damaged.extend(Merged::of(&[self.sample(pieces)?], pieces.clone()).missing());
        }
        checked.damaged.extend((actual > size && checked.next.is_none()).then_some(size..size + 1));
        Ok(checked)
    }

    /// The address on the disk and the checksum of each piece, where both mean something.
    fn blocks(&self, pieces: &Range<u64>) -> Result<Vec<Option<(u64, Sum)>>, Errno> {
        let (sums, Range { start: mut at, end }) = (self.sums(pieces)?, bytes_of(pieces));
        let mut addresses = vec![Some(HOLE); sums.len()];
        while at < end {
            let Some(found) = extents(&self.file, at..end)? else { return Ok(Vec::new()) };
            for extent in &found {
                let extent_end = extent.offset + extent.length;
                for piece in
                    pieces.start.max(extent.offset / PIECE_BYTES)..pieces.end.min(extent_end.div_ceil(PIECE_BYTES))
                {
                    let offset = piece * PIECE_BYTES;
                    let is_whole = extent.offset <= offset && offset + PIECE_BYTES <= extent_end;
                    addresses[(piece - pieces.start) as usize] = (is_whole && extent.flags & !PLAIN_EXTENT == 0)
                        .then(|| extent.physical + (offset - extent.offset));
                }
            }
            at = found.get(EXTENTS_MAX - 1).map_or(end, |last| (last.offset + last.length).max(at + 1));
        }
        let block = |(address, sum): (Option<u64>, Sum)| address.filter(|_| sum != POISON).map(|it| (it, sum));
        Ok(addresses.into_iter().zip(sums).map(block).collect())
    }

    /// Whether the file needs `restore_row`.
    pub fn has_lost_row(&self) -> Result<bool, Errno> {
        Ok(self.file.size()? > 0 && self.checksums.run(|ledger| ledger.has_lost_row(&self.gfid))? == Some(true))
    }

    /// `None` if this image has lost the row too.
    pub fn outline(&self) -> Result<Option<Outline>, Errno> {
        let ((actual, expected), mut pages) = (self.sizes()?, Ranges::default());
        let size = expected.unwrap_or(actual);
        pages.insert(sums::pages_of(&(0..size.div_ceil(PIECE_BYTES))));
        self.checksums.run(|ledger| {
            // Only a complete row tells which pages stand for zeros.
            if let Some(row) = ledger.rows.get(&self.gfid)?.filter(|row| row.size == size && row.unknown.is_empty()) {
                pages.clone_from(&row.pages);
            }
            Ok(())
        })?;
        Ok((!self.has_lost_row()?).then_some(Outline { size, pages }))
    }

    /// Gives the file a row in which all checksums are lost, so that `repair` can fill them in.
    pub fn restore_row(&self, Outline { size, pages }: Outline) -> Result<(), Errno> {
        self.change_ledger(|ledger| {
            // Only the lost row knew which of the stored pages are stale.
            ledger.sums.remove(&self.gfid);
            let head = vec![POISON; size.div_ceil(PIECE_BYTES).min(HEAD_PIECES) as usize];
            ledger
                .rows
                .update(&self.gfid, |row| (row.size, row.head, row.tail, row.pages) = (size, head, POISON, pages))
        })
    }

    /// Stores the data and the checksums that the file's `own` sample lacks. Returns whether there were any.
    pub fn repair(&self, own: &Sample, merged: &Merged, reserve_percent: u8) -> Result<bool, Errno> {
        let (mut writes, mut lost_sums) = (Vec::new(), Vec::new());
        for ((piece, good), (sum, data)) in merged.pieces.iter().zip(&own.pieces) {
            let Some(good) = good else { continue };
            writes.extend((!data.starts_with(good)).then(|| (piece * PIECE_BYTES, good.clone())));
            lost_sums.extend((*sum == POISON && own.expected_size.is_some()).then(|| (*piece, sum_of(good))));
        }
        let changes_file = !writes.is_empty() || own.actual_size > merged.size;
        if changes_file {
            let image = self.checksums.lock().brick.clone();
            overwrite::run(&image, self.gfid, &writes, merged.size, reserve_percent)?;
        }
        if !lost_sums.is_empty() {
            self.change_ledger(|Ledger { rows, sums, .. }| {
                rows.update(&self.gfid, |row| {
                    lost_sums.iter().for_each(|(piece, sum)| sums.set(&self.gfid, row, *piece, &[*sum]));
                })
            })?;
        }
        self.unmark(merged)?;
        Ok(changes_file || !lost_sums.is_empty())
    }

    /// Drops the inherited marks of the pieces that are right now, which a restore would otherwise copy.
    fn unmark(&self, merged: &Merged) -> Result<(), Errno> {
        let saved = self.checksums.run(|Ledger { header, .. }| {
            let mut was_marked = false;
            for (piece, _) in merged.pieces.iter().filter(|(_, good)| good.is_some()) {
                was_marked |= header.state.marks.remove(&self.gfid, only(*piece));
                was_marked |= header.state.unreadable.remove(&self.gfid, only(*piece));
            }
            if was_marked { header.save_even_if_frozen() } else { Ok(()) }
        });
        saved.map(drop)
    }

    /// Makes a change and stores it. What a power loss takes of it counts as lost again.
    fn change_ledger(&self, change: impl FnOnce(&mut Ledger) -> Result<(), Errno>) -> Result<(), Errno> {
        let mut slot = self.checksums.lock();
        fs::create_dir_all(&slot.brick.join(DOT_DIR).join(LEDGER).join(PARTS_DIR))?;
        let stored = slot.run(|ledger| {
            change(ledger)?;
            ledger.sums.dirty_pages().into_iter().try_for_each(|page| ledger.sums.write_page(page))?;
            let (tables, next) = (ledger.rows.snapshot(true)?, format!("repaired{UNFINISHED}"));
            for (table, bytes) in tables.iter().rev().filter_map(|(table, bytes)| Some((table, bytes.as_ref()?))) {
                ledger.dir.remove(&next)?;
                ledger.dir.write(&next, 0, bytes)?.sync_data()?;
                ledger.dir.rename(&next, &table.name())?;
            }
            ledger.rows.note_stored(&tables);
            Ok(())
        });
        stored.map(drop)
    }
}
