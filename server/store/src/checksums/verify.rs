//! Compares file data with its checksums.
//!
//! Data is read and hashed without the ledger's lock, so a concurrent write can make it differ. Whatever differs is read
//! again under the lock, which excludes writes, and only that second reading marks a piece.

use super::bad_blocks::note_unreadable;
use super::ledger::{Ledger, Verdict};
use super::marks::Marks;
use super::objects::{self, Read};
use super::patches;
use super::pieces::{ALL, PIECE_BYTES, Ranges, Sum, UNKNOWN, ZEROS, bytes_of, length_in, only, pieces_of, sums_of};
use super::{Checksums, DAMAGED, Slot, sums};
use crate::files::DataFile as _;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use rustix::fs::OFlags;
use std::ops::Range;
use xxhash_rust::xxh3::Xxh3;

/// The pieces in one read of a scrub: 4 MiB.
const STEP_PIECES: u64 = 1024;
/// No file reaches this offset, and rounding a read beyond it could overflow.
const OFFSET_MAX: u64 = 1 << 62;

/// How far a call of `scrub` got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// The bytes that it read.
    pub bytes: u64,
    /// The offset at which to continue, unless the file is finished.
    pub next: Option<u64>,
}

/// Data for the repair of another replica.
#[derive(Clone, Debug)]
pub struct Source {
    /// It is short at the end of the file.
    pub data: Bytes,
    /// All of it has checksums.
    pub is_covered: bool,
}

/// Checksums, and the pieces that they belong to.
type StoredSums = (Vec<Sum>, Range<u64>);

/// A file that is being verified.
#[derive(Clone, Copy)]
struct Subject<'a> {
    gfid: &'a Gfid,
    file: &'a File,
    read: Read,
}

impl Checksums {
    /// Reads and verifies. `read` gets an offset and a length, and may decline.
    pub(crate) fn read(
        &self,
        (gfid, file): (&Gfid, &File),
        (offset, size): (u64, usize),
        read: impl FnOnce(u64, usize) -> Result<Option<Bytes>, Errno>,
    ) -> Result<Option<Bytes>, Errno> {
        let has_kept_marks = || !self.kept_marks(gfid, &(offset..offset.saturating_add(size as u64))).is_empty();
        if has_kept_marks() {
            return Err(DAMAGED);
        }
        if size == 0 || offset >= OFFSET_MAX || !self.is_on() {
            return read(offset, size);
        }
        let pieces = pieces_of(&(offset..offset + size as u64));
        let bytes = bytes_of(&pieces);
        let Some(data) = read(bytes.start, (bytes.end - bytes.start) as usize)? else { return Ok(None) };
        let (data, damaged) = self.check(Subject { gfid, file, read: objects::read }, &pieces, data)?;
        let start = ((offset - bytes.start) as usize).min(data.len());
        // The ledger may have failed during the check.
        if !damaged.is_empty() || has_kept_marks() {
            return Err(DAMAGED);
        }
        Ok(Some(data.slice(start..data.len().min(start + size))))
    }

    /// Returns the data that was judged, which may be newer than the given, and its damaged pieces.
    fn check(&self, subject: Subject<'_>, pieces: &Range<u64>, data: Bytes) -> Result<(Bytes, Ranges), Errno> {
        let (Subject { gfid, file, read }, found) = (subject, sums_of(&data));
        self.prefetch(gfid, pieces)?;
        let mut slot = self.lock();
        let is_suspect = slot.run(|ledger| {
            let Some(differing) = compare(ledger, subject, pieces, data.len(), &found)? else { return Ok(None) };
            let is_suspect = !differing.is_empty() || !ledger.marked(gfid, pieces.clone()).is_empty();
            Ok(Some(is_suspect && objects::is_current(&ledger.dir.dot, gfid, file) != Some(false)))
        })?;
        match is_suspect.flatten() {
            Some(true) => {}
            Some(false) => return Ok((data, Ranges::default())),
            None => return check_reachable(&mut slot, subject).map(|()| (data, Ranges::default())),
        }
        let data = read(file, pieces)?;
        let mut damaged = Ranges::default();
        slot.run(|ledger| {
            let (found, mut wrong) = (sums_of(&data), Ranges::default());
            damaged = compare(ledger, subject, pieces, data.len(), &found)?.unwrap_or_default();
            ledger.make_room_for_unconfirmed(gfid, damaged.all().len());
            let misfit = misfit(pieces, data.len(), ledger.size_for_reader(gfid, file)?.unwrap_or(0));
            for piece in damaged.clone().within(ALL).flatten() {
                let found = found.get((piece - pieces.start) as usize).filter(|_| !misfit.contains(&piece));
                match found.map_or(Ok(Verdict::Damaged), |found| ledger.assess(gfid, piece, *found))? {
                    Verdict::Damaged => wrong.insert(only(piece)),
                    Verdict::Good | Verdict::Unknown => damaged.remove(only(piece)),
                    Verdict::Unconfirmed | Verdict::Provisional => {}
                }
            }
            let mut recovered = ledger.marked(gfid, pieces.clone());
            damaged.within(ALL).for_each(|pieces| recovered.remove(pieces));
            for pieces in wrong.all() {
                ledger.mark(gfid, pieces.clone());
                patches::begin(ledger, gfid, Some(file), pieces.clone())?;
            }
            check_size(ledger, gfid, file)?;
            ledger.unmark_rewritten(gfid, &recovered)
        })?;
        Ok((data, damaged))
    }

    /// Brings checksum pages into the page cache, so that no writer waits while a reader waits for the disk.
    pub(super) fn prefetch(&self, gfid: &Gfid, pieces: &Range<u64>) -> Result<(), Errno> {
        if pieces.end <= sums::HEAD_PIECES {
            return Ok(());
        }
        let uncached = self.run(|ledger| {
            Ok(ledger.rows.get(gfid)?.map(|row| (ledger.dir.clone(), ledger.sums.uncached(gfid, row, pieces))))
        })?;
        if let Some((dir, pages)) = uncached.flatten() {
            pages.into_iter().for_each(|page| drop(sums::read_page(&dir, page)));
        }
        Ok(())
    }

    /// Adds the damaged and the unreadable among some pieces to `bad`.
    fn examine(&self, subject: Subject<'_>, pieces: &Range<u64>, bad: &mut Ranges) -> Result<(), Errno> {
        match (subject.read)(subject.file, pieces).and_then(|data| self.check(subject, pieces, data)) {
            Ok((_, damaged)) => damaged.within(ALL).for_each(|pieces| bad.insert(pieces)),
            Err(error) if !error.is_of_disk() => return Err(error),
            Err(_) if pieces.end - pieces.start > 1 => {
                pieces.clone().try_for_each(|piece| self.examine(subject, &only(piece), bad))?;
            }
            Err(_) => {
                bad.insert(pieces.clone());
                self.run(|ledger| note_unreadable(ledger, subject.gfid, pieces.start))?;
            }
        }
        Ok(())
    }

    /// Examines a file's size and some of its pieces. Skips the holes that should be holes.
    fn scan(
        &self,
        subject: Subject<'_>,
        is_direct: bool,
        pieces: Range<u64>,
        max_bytes: u64,
    ) -> Result<(Scrubbed, Ranges), Errno> {
        let (Subject { gfid, file, .. }, mut done, mut bad) = (subject, Scrubbed::default(), Ranges::default());
        let Some((size, actual)) = self.run(|ledger| check_size(ledger, gfid, file))?.flatten() else {
            return check_reachable(&mut self.lock(), subject).map(|()| (done, bad));
        };
        let misfit = pieces_of(&(size.min(actual)..size.max(actual)));
        bad.insert(misfit.start.max(pieces.start)..misfit.end.min(pieces.end));
        let (mut at, end) = (pieces.start, pieces.end.min(size.min(actual).div_ceil(PIECE_BYTES)));
        while at < end {
            if done.bytes >= max_bytes {
                done.next = Some(at * PIECE_BYTES);
                break;
            }
            let data = objects::next_data(file, at).unwrap_or(end).min(end);
            if at < data {
                let marked = self.with(|ledger| ledger.marked(gfid, at..data).all().first().map(|it| it.start));
                let marked = marked.flatten().unwrap_or(data);
                at = self.first_expected_data(gfid, at..marked)?.unwrap_or(marked);
            }
            // Reserved space looks like data once it is in the page cache, and moves and heals would then send it.
            let limit = match at < data {
                true => data,
                false if is_direct || at + 1 >= end => end,
                false => objects::data_end(file, at..end.min(at + STEP_PIECES)),
            };
            let step = at..limit.min(at + STEP_PIECES.min((max_bytes - done.bytes).div_ceil(PIECE_BYTES)));
            if !step.is_empty() {
                self.examine(subject, &step, &mut bad)?;
            }
            (at, done.bytes) = (step.end, done.bytes + length_in(&step, actual));
        }
        Ok((done, bad))
    }

    /// Verifies about `max_bytes` of a file from an offset on, as the disk has them, and stores its marks. Fails with
    /// EOVERFLOW if there is no room for them.
    pub fn scrub(&self, gfid: &Gfid, from: u64, max_bytes: u64) -> Result<Scrubbed, Errno> {
        let scrub = |flags: OFlags, read: Read| {
            let Some(file) = objects::open(&self.0.dot, gfid, flags)? else { return Ok(Scrubbed::default()) };
            let subject = Subject { gfid, file: &file, read };
            let (done, bad) =
                self.scan(subject, flags == OFlags::DIRECT, from / PIECE_BYTES..ALL.end, max_bytes.max(1))?;
            if !bad.is_empty() {
                // A good copy in the page cache would clear the mark, and leave the disk as it is.
                fs::drop_cache(&file).ok();
                self.run(|ledger| ledger.header.save())?;
                let has_no_room = |ledger: &mut Ledger| {
                    ledger.header.state.marks.is_full_for(gfid) || ledger.header.state.unreadable.is_full_for(gfid)
                };
                let is_marked = |ledger: &Ledger| bad.within(ALL).all(|it| ledger.marked(gfid, it.clone()).covers(it));
                if self.with(|ledger| has_no_room(ledger) && !is_marked(ledger)) == Some(true) {
                    return Err(Errno::EOVERFLOW);
                }
            }
            Ok(done)
        };
        match scrub(OFlags::DIRECT, objects::read_direct) {
            Err(Errno::EINVAL) => scrub(OFlags::empty(), objects::read),
            scrubbed => scrubbed,
        }
    }

    /// Verifies a range through the page cache and updates its marks. Returns the damaged and unreadable ranges.
    pub fn verify(&self, gfid: &Gfid, range: Range<u64>) -> Result<Vec<Range<u64>>, Errno> {
        Ok(self.verify_start(gfid, range, u64::MAX)?.0)
    }

    /// The same, but it stops after reading `max_bytes`, and also returns how far it got.
    pub(crate) fn verify_start(
        &self,
        gfid: &Gfid,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<(Vec<Range<u64>>, u64), Errno> {
        let Some(file) = self.open(gfid)? else { return Ok((self.kept_marks(gfid, &range), range.end)) };
        let (done, mut bad) =
            self.scan(Subject { gfid, file: &file, read: objects::read }, false, pieces_of(&range), max_bytes)?;
        // The ledger may have failed during the scan.
        self.lock().kept.within(gfid, pieces_of(&range)).into_iter().for_each(|marked| bad.insert(marked));
        Ok((bad.all().iter().map(bytes_of).collect(), done.next.unwrap_or(range.end)))
    }

    /// Reads a range whether or not it is damaged.
    pub fn read_unverified(&self, gfid: &Gfid, offset: u64, size: usize) -> Result<Bytes, Errno> {
        objects::open(&self.0.dot, gfid, OFlags::empty())?.ok_or(Errno::ESTALE)?.read(offset, size)
    }

    /// A digest of a file's stored checksums, which is equal for equal contents. `None` if any are missing or marked.
    pub fn digest(&self, gfid: &Gfid) -> Option<u128> {
        self.digest_of_size(gfid, self.expected_size(gfid)?)
    }

    /// The same even if the file does not open. `None` also if it is larger than `max_bytes`, or its size is in doubt.
    pub(crate) fn digest_without_file(&self, gfid: &Gfid, max_bytes: u64) -> Option<u128> {
        let size =
            self.expected_size(gfid).or_else(|| self.run(|ledger| ledger.known_size(gfid, || u64::MAX)).ok()??);
        self.digest_of_size(gfid, size.filter(|size| *size <= max_bytes)?)
    }

    fn digest_of_size(&self, gfid: &Gfid, size: u64) -> Option<u128> {
        let mut digest = Xxh3::new();
        digest.update(&size.to_le_bytes());
        self.digest_sums(gfid, 0..size, digest).filter(|_| !self.is_damaged(gfid, 0..u64::MAX))
    }

    /// The same for a range. Zeros and holes add nothing to the digest.
    pub fn digest_of_range(&self, gfid: &Gfid, range: Range<u64>) -> Option<u128> {
        let end = range.end.min(self.expected_size(gfid)?).max(range.start);
        self.digest_sums(gfid, range.start..end, Xxh3::new()).filter(|_| !self.is_damaged(gfid, range))
    }

    fn digest_sums(&self, gfid: &Gfid, range: Range<u64>, mut digest: Xxh3) -> Option<u128> {
        let Range { start: mut at, end } = pieces_of(&range);
        while at < end {
            let (sums, step) = self.next_sums(gfid, at..end).ok()??;
            at = step.end;
            for (piece, sum) in step.zip(sums).filter(|(_, sum)| *sum != ZEROS) {
                digest.update(&piece.to_le_bytes());
                digest.update(&sum);
            }
        }
        self.covers(gfid, range).then(|| digest.digest128())
    }

    /// The first stored checksums in a range that may not be those of zeros, and their pieces.
    fn next_sums(&self, gfid: &Gfid, Range { start, end }: Range<u64>) -> Result<Option<StoredSums>, Errno> {
        self.prefetch(gfid, &(start..end.min(start + STEP_PIECES)))?;
        self.run(|ledger| {
            let start = ledger.rows.get(gfid)?.and_then(|row| sums::next_data(row, start)).unwrap_or(end).min(end);
            let step = start..end.min(start + STEP_PIECES);
            Ok((ledger.expected(gfid, &step)?, step))
        })
    }

    /// Marks the first piece in a hole that should have data. `size` is the file's expected size.
    pub(crate) fn check_hole(&self, gfid: &Gfid, hole: Range<u64>, size: u64) -> Result<(), Errno> {
        let end = if hole.end < size { hole.end / PIECE_BYTES } else { size.div_ceil(PIECE_BYTES) };
        if let Some(piece) = self.first_expected_data(gfid, hole.start.div_ceil(PIECE_BYTES)..end)? {
            self.verify(gfid, bytes_of(&only(piece)))?;
        }
        Ok(())
    }

    /// The first of some pieces that has a checksum other than that of zeros.
    fn first_expected_data(&self, gfid: &Gfid, Range { start: mut at, end }: Range<u64>) -> Result<Option<u64>, Errno> {
        let doubted = self.first_doubted_hole(gfid, at..end)?;
        let end = doubted.unwrap_or(end);
        while at < end
            && let Some((sums, step)) = self.next_sums(gfid, at..end)?
        {
            at = step.end;
            if let Some((piece, _)) = step.zip(sums).find(|(_, sum)| ![ZEROS, UNKNOWN].contains(sum)) {
                return Ok(Some(piece));
            }
        }
        Ok(doubted)
    }

    /// Whether the disk reads anything at all. Otherwise its errors say nothing about single blocks.
    pub fn is_disk_readable(&self) -> bool {
        let open = |flags| fs::open_beneath(&self.0.dot, "format", flags).map_err(crate::posix::errno);
        match open(OFlags::DIRECT).and_then(|file| objects::read_direct(&file, &only(0))) {
            Err(Errno::EINVAL) => open(OFlags::RDONLY).and_then(|file| objects::read(&file, &only(0))).is_ok(),
            read => read.is_ok(),
        }
    }

    /// The number of pieces that the disk fails to read.
    pub fn unreadable_pieces(&self) -> u64 {
        let count = |marks: &Marks| marks.files().map(|gfid| marks.count(&gfid, ALL)).sum::<u64>();
        self.with(|ledger| count(&ledger.header.state.unreadable)).unwrap_or(0)
    }

    /// Reads a range for a repair. Fails with `DAMAGED` if any of it is damaged.
    pub fn read_source(&self, gfid: &Gfid, range: Range<u64>) -> Result<Source, Errno> {
        let file = objects::open(&self.0.dot, gfid, OFlags::empty())?.ok_or(Errno::ESTALE)?;
        let length = range.end.min(self.size_of(gfid, file.size()?)).saturating_sub(range.start) as usize;
        let data = self.read((gfid, &file), (range.start, length), |at, size| file.read(at, size).map(Some))?;
        Ok(Source { data: data.unwrap_or_default(), is_covered: self.covers(gfid, range) })
    }
}

/// The pieces between the end of a read that gave `length` bytes, and the end that it should have in a file of `size`.
fn misfit(pieces: &Range<u64>, length: usize, size: u64) -> Range<u64> {
    let [end, due_end] = [length as u64, length_in(pieces, size)].map(|length| pieces.start * PIECE_BYTES + length);
    pieces_of(&(end.min(due_end)..end.max(due_end)))
}

/// The damaged and the unconfirmed among some pieces, of which a read gave `length` bytes with the checksums `found`.
/// `None` if the file cannot be verified.
fn compare(
    ledger: &mut Ledger,
    Subject { gfid, file, .. }: Subject<'_>,
    pieces: &Range<u64>,
    length: usize,
    found: &[Sum],
) -> Result<Option<Ranges>, Errno> {
    let mut damaged = Ranges::default();
    let Some(size) = ledger.size_for_reader(gfid, file)? else { return Ok(None) };
    damaged.insert(misfit(pieces, length, size));
    let expected =
        ledger.expected(gfid, &(pieces.start..pieces.start + length_in(pieces, size).div_ceil(PIECE_BYTES)))?;
    if expected != found {
        for (index, (piece, expected)) in pieces.clone().zip(expected).enumerate() {
            if !ledger.judge(gfid, piece, expected, found.get(index).copied().unwrap_or(ZEROS))?.is_served() {
                damaged.insert(only(piece));
            }
        }
    }
    Ok(Some(damaged))
}

/// Returns the error that has kept the ledger from verifying a file that it knows. The ledger's methods cannot, because
/// their errors count against the ledger.
fn check_reachable(slot: &mut Slot, Subject { gfid, file, .. }: Subject<'_>) -> Result<(), Errno> {
    let is_known = |ledger: &mut Ledger| Ok(ledger.rows.get(gfid)?.is_some() || !ledger.marked(gfid, ALL).is_empty());
    if slot.run(is_known)? == Some(true) {
        file.size()?;
        objects::stat(&slot.dot, gfid)?;
    }
    Ok(())
}

/// Returns a file's expected and actual sizes, and marks the pieces between them.
pub fn check_size(ledger: &mut Ledger, gfid: &Gfid, file: &File) -> Result<Option<(u64, u64)>, Errno> {
    let (Some(size), Ok(actual)) = (ledger.size_for_reader(gfid, file)?, file.size()) else { return Ok(None) };
    if size != actual && objects::is_current(&ledger.dir.dot, gfid, file) != Some(true) {
        return Ok(None);
    }
    ledger.mark(gfid, pieces_of(&(size.min(actual)..size.max(actual))));
    match size == actual {
        true => ledger.header.clear_wrong_size(gfid)?,
        false => ledger.header.note_wrong_size(gfid, actual, size),
    }
    let beyond = ledger.marked(gfid, size.max(actual).div_ceil(PIECE_BYTES)..ALL.end);
    ledger.unmark_rewritten(gfid, &beyond)?;
    Ok(Some((size, actual)))
}
