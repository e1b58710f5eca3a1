//! Gives a clone of a brick the checksums of its source. No data is read, so shared blocks stay cheap, and damage that the
//! source has not found yet does not get a valid checksum.
//! Only pieces that are in doubt are read, to compare them with their candidates.
//!
//! An unfinished clone is thrown away after a crash, so these changes need no intents.

use super::ledger::{Ledger, hash_piece};
use super::pieces::{PIECE_BYTES, POISON, Sum, UNKNOWN, bytes_of, pieces_of};
use super::{Checksums, Slot, objects, sums};
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::ops::Range;

/// The most checksums that are copied under one lock.
const STEP_PIECES: u64 = 1024;
/// The most pieces in doubt that are read under one lock.
const DOUBTED_PIECES: u64 = 64;

/// The checksums of consecutive pieces.
enum Run {
    Zeros,
    Unknown,
    Sums(Vec<Sum>),
}

impl Checksums {
    /// Creates the ledger of a brick that has no files yet.
    pub(crate) fn begin_clone(&self) -> Result<(), Errno> {
        self.turn_on()?;
        self.with(|ledger| ledger.walk_from(None)).ok_or(Errno::EIO)
    }

    /// Takes over the checksums of a range that has just been copied from the file `from` of `source` to the file `to`.
    pub(crate) fn clone_range(
        &self,
        source: &Checksums,
        gfid: &Gfid,
        (from, to): (&File, &File),
        range: Range<u64>,
    ) -> Result<(), Errno> {
        if !self.is_on() {
            return Ok(());
        }
        if source.with(|ledger| ledger.header.state.is_extended) == Some(true) {
            self.allow_extended_forms();
        }
        let size = fs::fstat(to).map_err(errno)?.st_size as u64;
        let Range { start: mut at, end } = pieces_of(&(range.start..range.end.min(size)));
        while at < end {
            source.prefetch(gfid, &(at..end.min(at + STEP_PIECES)))?;
            if source.run(|ledger| ledger.next_doubted(gfid, at..at + 1))? == Some(Some(at)) {
                // The disk is waited for without the lock.
                objects::read(from, &(at..end.min(at + DOUBTED_PIECES))).ok();
            }
            let (run, run_end) = next_run(&mut source.lock(), (gfid, from), at..end, size)?;
            self.run(|ledger| store_run(ledger, (gfid, to), at..run_end, run))?;
            let marked = source.with(|ledger| ledger.header.state.marks.within(gfid, at..run_end));
            for pieces in marked.into_iter().flatten() {
                match source.covers(gfid, bytes_of(&pieces)) {
                    true => self.with(|ledger| ledger.mark(gfid, pieces)),
                    // A piece in doubt is refused too, but it does not count as found damage.
                    false => self.with(|ledger| _ = ledger.header.state.marks.insert(gfid, pieces)),
                };
            }
            at = run_end;
        }
        Ok(())
    }
}

/// The first run of some pieces, and its end. `size` is that of the clone's file.
fn next_run(
    slot: &mut Slot,
    (gfid, file): (&Gfid, &File),
    Range { start, end }: Range<u64>,
    size: u64,
) -> Result<(Run, u64), Errno> {
    let stored = slot.run(|ledger| stored_run(ledger, (gfid, file), start..end, size))?;
    let (run, end) = stored.flatten().unwrap_or((Run::Unknown, end));
    if !matches!(run, Run::Unknown) {
        return Ok((run, end));
    }
    // Without a checksum, only the mark says that a piece is damaged.
    let marked = slot.run(|ledger| Ok(ledger.header.state.marks.within(gfid, start..end)))?;
    Ok(match marked.unwrap_or_else(|| slot.kept.within(gfid, start..end)).first() {
        Some(marked) if marked.start == start => (Run::Sums(vec![POISON]), start + 1),
        marked => (run, marked.map_or(end, |marked| marked.start)),
    })
}

/// The same by the file's row alone. `None` if that says nothing about these pieces.
fn stored_run(
    ledger: &mut Ledger,
    (gfid, file): (&Gfid, &File),
    Range { start, end }: Range<u64>,
    size: u64,
) -> Result<Option<(Run, u64)>, Errno> {
    if ledger.has_lost_row(gfid)? {
        let end = end.min(start + STEP_PIECES);
        return Ok(Some((Run::Sums(ledger.expected(gfid, &(start..end))?), end)));
    }
    // If the file has been resized since the clone got its size, the two do not have the same last piece.
    let end = match ledger.size_for_reader(gfid, file)? {
        Some(own) if own == size => end,
        own => end.min(own.unwrap_or(0).min(size) / PIECE_BYTES),
    };
    let Some(row) = ledger.rows.get(gfid)?.filter(|_| start < end) else { return Ok(None) };
    let unknown = row.unknown.within(start..end).next();
    let end = match unknown {
        Some(unknown) if unknown.start == start => return unknown_run(ledger, (gfid, file), unknown, size).map(Some),
        unknown => unknown.map_or(end, |unknown| unknown.start),
    };
    let data = sums::next_data(row, start).unwrap_or(end).min(end);
    if start < data {
        return Ok(Some((Run::Zeros, data)));
    }
    // A page can turn out to be lost.
    let mut sums = ledger.expected(gfid, &(start..end.min(start + STEP_PIECES)))?;
    sums.truncate(sums.iter().take_while(|sum| **sum != UNKNOWN).count());
    let end = start + sums.len() as u64;
    Ok(Some(if sums.is_empty() { (Run::Unknown, start + 1) } else { (Run::Sums(sums), end) }))
}

/// The first run of some pieces that have no checksums.
fn unknown_run(
    ledger: &mut Ledger,
    (gfid, file): (&Gfid, &File),
    Range { start, end }: Range<u64>,
    size: u64,
) -> Result<(Run, u64), Errno> {
    let doubted = ledger.next_doubted(gfid, start..end)?.unwrap_or(end);
    let mut sums = Vec::new();
    for piece in (start..end.min(start + DOUBTED_PIECES)).take_while(|_| doubted == start) {
        match ledger.sum_for_image(gfid, piece, hash_piece(file, piece, size))? {
            UNKNOWN => break,
            sum => sums.push(sum),
        }
    }
    let end = start + sums.len() as u64;
    Ok(if sums.is_empty() { (Run::Unknown, doubted.max(start + 1)) } else { (Run::Sums(sums), end) })
}

fn store_run(ledger: &mut Ledger, (gfid, file): (&Gfid, &File), pieces: Range<u64>, run: Run) -> Result<(), Errno> {
    ledger.size_for_reader(gfid, file)?;
    ledger.sums.make_room()?;
    ledger.prepare_sums(gfid, &pieces)?;
    // A write to the source between the copy of the data and that of its checksums may have led to a mark.
    ledger.header.state.marks.remove(gfid, pieces.clone());
    ledger.header.state.patches.remove_all(gfid, &pieces);
    ledger.rows.update(gfid, |row| match run {
        Run::Zeros => ledger.sums.clear(gfid, row, pieces),
        Run::Unknown => row.forget(pieces),
        Run::Sums(sums) => ledger.sums.set(gfid, row, pieces.start, &sums),
    })
}
