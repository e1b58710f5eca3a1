//! An open ledger: its parts, the recovery after a crash, and the life of a file's row.
//!
//! An error of a method here is an error of the ledger, never of a user's file.

use super::backlog::Backlog;
use super::directory::{Directory, LEDGER, names};
use super::header::Header;
use super::journal::Journal;
use super::objects;
use super::pieces::{
    ALL, PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, bytes_of, length_in, only, pieces_of, sum_of,
};
use super::rows::{Rows, parse_table_name, table_name};
use super::sums::Sums;
use crate::brick::store::files::DataFile as _;
use crate::brick::store::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::ops::Range;

/// The suffix of a table that a checkpoint has not yet put in place.
pub const UNFINISHED: &str = ".new";

/// What a piece's checksum says of its content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Good,
    Damaged,
    Unknown,
}

/// The checksums of one brick.
pub struct Ledger {
    pub dir: Directory,
    pub header: Header,
    pub rows: Rows,
    pub sums: Sums,
    pub backlog: Backlog,
    pub found_pieces: u64,
    pub repaired_pieces: u64,
    journal: Journal,
    /// The deleted files whose rows may still be on the disk, each with the period of the deletion.
    deleted: BTreeMap<Gfid, u64>,
    period: u64,
    /// The header on the disk says that the brick is in use.
    is_active: bool,
}

impl Ledger {
    fn new(header: Header) -> Result<Ledger, Errno> {
        let dir = header.dir().clone();
        Ok(Ledger {
            header,
            rows: Rows::new(dir.clone()),
            sums: Sums::new(dir.clone()),
            backlog: Backlog::walk(),
            found_pieces: 0,
            repaired_pieces: 0,
            journal: Journal::new(dir.clone())?,
            deleted: BTreeMap::new(),
            period: 0,
            is_active: false,
            dir,
        })
    }

    /// A new ledger in an empty directory.
    pub fn create(dir: Directory) -> Result<Ledger, Errno> {
        let mut ledger = Ledger::new(Header::new(dir))?;
        ledger.journal.trim()?;
        ledger.activate()?;
        Ok(ledger)
    }

    /// Opens a ledger, and drops the checksums that the last process may have outdated.
    pub fn open(header: Header, lost_power: bool) -> Result<Ledger, Errno> {
        let mut ledger = Ledger::new(header)?;
        let names = names(&ledger.dir.dot, LEDGER)?;
        names.iter().filter(|name| name.ends_with(UNFINISHED)).try_for_each(|name| ledger.dir.remove(name))?;
        let tables: Vec<u16> = names.iter().filter_map(|name| parse_table_name(name)).collect();
        if ledger.header.state.closed_with == Some(tables.len()) {
            ledger.backlog = Backlog::count(&tables);
        }
        let intents = &ledger.header.state.intents;
        let outdated = match if lost_power { None } else { ledger.journal.resume() } {
            Some(exact) => exact,
            None => {
                ledger.journal.discard()?;
                intents.tables.keys().try_for_each(|table| ledger.dir.remove(&table_name(*table)))?;
                intents.files.keys().map(|gfid| (*gfid, ALL)).collect()
            }
        };
        for (gfid, pieces) in outdated {
            if ledger.rows.get(&Gfid(gfid))?.is_some() {
                ledger.rows.update(&Gfid(gfid), |row| row.forget(pieces))?;
            }
        }
        // No request waits for this yet. If the disk refuses it, the first change tries again.
        ledger.activate().ok();
        Ok(ledger)
    }

    /// Precedes the first change. What the last process left in the page cache becomes durable.
    pub fn activate(&mut self) -> Result<(), Errno> {
        if !self.is_active {
            self.header.state.closed_with = None;
            self.dir.sync()?;
            self.header.save()?;
            self.is_active = true;
        }
        Ok(())
    }

    /// Follows the last checkpoint, and spares the next process the walk.
    pub fn deactivate(&mut self) -> Result<(), Errno> {
        if self.backlog.is_complete() && !self.rows.take_loss() {
            self.is_active = false;
            self.header.state.closed_with = Some(self.rows.tables(|totals| totals.files > 0).len());
        }
        self.header.save()
    }

    /// A checkpoint begins.
    pub fn begin_period(&mut self) {
        self.period += 1;
        self.journal.begin_period();
    }

    /// The checkpoint is durable. Intents stay if they were used in the last `idle_periods` before it.
    pub fn note_checkpoint(&mut self, idle_periods: u64) -> Result<(), Errno> {
        self.rows.note_stored();
        self.deleted.retain(|_, period| *period == self.period);
        self.header.state.intents.retire_before(self.period.saturating_sub(idle_periods));
        self.journal.trim()
    }

    /// See `Header::intend`.
    pub fn intend(&mut self, gfid: &Gfid) -> bool {
        self.header.intend(gfid, self.period)
    }

    /// Ensures that the stored checksums of these pieces are not believed after a crash.
    pub fn announce(&mut self, gfid: &Gfid, pieces: Range<u64>) -> Result<(), Errno> {
        self.activate()?;
        if !self.intend(gfid) {
            self.header.save()?;
        }
        self.journal.note(gfid, pieces)
    }

    /// Ensures that a crash does not attach the row of a deleted file to a new one with the same gfid.
    pub fn announce_new(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        if self.deleted.contains_key(gfid) { self.announce(gfid, ALL) } else { Ok(()) }
    }

    /// Forgets a file.
    pub fn remove(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.activate()?;
        if let Some(row) = self.rows.remove(gfid)? {
            if row.stored_size > 0 {
                self.deleted.insert(*gfid, self.period);
            }
            if !row.pages.is_empty() {
                self.sums.remove(gfid);
            }
        }
        self.header.clear_wrong_size(gfid)?;
        if self.header.state.marks.remove(gfid, ALL) | self.header.state.unreadable.remove(gfid, ALL) {
            self.header.save()
        } else {
            Ok(())
        }
    }

    /// The size that a file should have, unless the ledger has to take the `actual` one.
    pub fn known_size(&mut self, gfid: &Gfid, actual: impl FnOnce() -> u64) -> Result<Option<u64>, Errno> {
        let size = self.rows.get(gfid)?.filter(|row| row.knows_size()).map(|row| row.size);
        // Growth needs no intent, so after a crash any file may be longer than its row.
        Ok(size.filter(|size| !self.backlog.is_walking() || self.header.corrected_size(gfid, actual()) <= *size))
    }

    /// Gives a file a row if it lacks one, and returns the size that it should have. `None` if it cannot be verified.
    pub fn size_for_reader(&mut self, gfid: &Gfid, file: &File) -> Result<Option<u64>, Errno> {
        if let Some(size) = self.known_size(gfid, || file.size().unwrap_or(u64::MAX))? {
            return Ok(Some(size));
        }
        match file.size() {
            Ok(0) if self.rows.get(gfid)?.is_none() && self.marked(gfid, ALL).is_empty() => Ok(None),
            Ok(size) if objects::is_current(&self.dir.dot, gfid, file) == Some(true) => {
                self.adopt_size(gfid, file, size).map(|()| Some(self.header.corrected_size(gfid, size)))
            }
            _ => Ok(None),
        }
    }

    /// Takes a file's actual size as right, unless it is known to be wrong. The affected pieces lose their checksums.
    pub fn adopt_size(&mut self, gfid: &Gfid, file: &File, actual: u64) -> Result<(), Errno> {
        let size = self.header.corrected_size(gfid, actual);
        let old = self.rows.get(gfid)?.map(|row| row.size);
        let (first, end) = (old.unwrap_or(0).min(size) / PIECE_BYTES, size.div_ceil(PIECE_BYTES));
        match old {
            None => self.announce_new(gfid)?,
            Some(old) if old <= size && !old.is_multiple_of(PIECE_BYTES) => {
                _ = self.check_piece(gfid, first, hash_piece(file, first, old))?
            }
            Some(_) => {}
        }
        self.header.state.marks.remove(gfid, size.max(actual).div_ceil(PIECE_BYTES)..ALL.end);
        self.rows.update(gfid, |row| {
            row.size = size;
            row.unknown.remove(end..ALL.end);
            row.forget(first..end);
        })
    }

    /// The checksums of some pieces. Those of a lost page are queued for hashing.
    pub fn expected(&mut self, gfid: &Gfid, pieces: &Range<u64>) -> Result<Vec<Sum>, Errno> {
        let Some(row) = self.rows.get(gfid)? else { return Ok(pieces.clone().map(|_| UNKNOWN).collect()) };
        let (sums, mut lost) = (self.sums.get(gfid, row, pieces), Ranges::default());
        for (piece, sum) in (pieces.start..pieces_of(&(0..row.size)).end).zip(&sums) {
            if *sum == UNKNOWN && !row.unknown.contains(piece) {
                lost.insert(only(piece));
            }
        }
        lost.all().iter().try_for_each(|pieces| self.rows.update(gfid, |row| row.forget(pieces.clone())))?;
        Ok(sums)
    }

    /// Compares a piece's checksums. Where the ledger has none, its mark decides.
    pub fn judge(&self, gfid: &Gfid, piece: u64, expected: Sum, found: Sum) -> Verdict {
        match expected == UNKNOWN || found == UNKNOWN {
            true if self.header.state.marks.count(gfid, only(piece)) == 0 => Verdict::Unknown,
            false if expected == found => Verdict::Good,
            _ => Verdict::Damaged,
        }
    }

    /// Verifies one piece whose checksum is about to be dropped. Damage is marked durably.
    pub fn check_piece(&mut self, gfid: &Gfid, piece: u64, found: Sum) -> Result<Verdict, Errno> {
        let expected = self.expected(gfid, &only(piece))?[0];
        let verdict = self.judge(gfid, piece, expected, found);
        if verdict == Verdict::Damaged && expected != POISON {
            self.mark(gfid, only(piece));
            self.header.save()?;
        }
        Ok(verdict)
    }

    pub fn mark(&mut self, gfid: &Gfid, pieces: Range<u64>) {
        let is_first = self.header.state.marks.count(gfid, ALL) == 0;
        let count = self.header.state.marks.insert(gfid, pieces.clone());
        self.found_pieces += count;
        #[cfg(test)]
        crate::brick::sim::disk::note_mark(&self.dir.dot, *gfid, bytes_of(&pieces));
        if is_first && count > 0 {
            tracing::warn!(%gfid, bytes = ?bytes_of(&pieces), "a file does not match its checksums");
        }
    }

    /// The damaged and the unreadable among some pieces.
    pub fn marked(&self, gfid: &Gfid, pieces: Range<u64>) -> Ranges {
        let mut all = Ranges::default();
        for marks in [&self.header.state.marks, &self.header.state.unreadable] {
            marks.within(gfid, pieces.clone()).into_iter().for_each(|marked| all.insert(marked));
        }
        all
    }

    /// Clears the marks of pieces that have new content. After a crash, a stale mark would make that content unreadable,
    /// and a missing one could let the old content pass. So both are synced, the content first.
    pub fn unmark_rewritten(&mut self, gfid: &Gfid, rewritten: &Ranges) -> Result<(), Errno> {
        let mut was_marked = false;
        for pieces in rewritten.all() {
            self.header.state.patches.remove_all(gfid, pieces);
            was_marked |= self.header.state.unreadable.remove(gfid, pieces.clone());
            was_marked |= self.header.state.marks.remove(gfid, pieces.clone());
        }
        if !was_marked {
            return Ok(());
        }
        // The store's own descriptor still gets a write-back error, and reports it at the next sync.
        if let Ok(Some(file)) = objects::open(&self.dir.dot, gfid, OFlags::empty()) {
            file.sync_data().ok();
        }
        self.header.save()
    }
}

/// The checksum of the part of a piece that lies below `size`; `UNKNOWN` if it cannot be read.
pub fn hash_piece(file: &File, piece: u64, size: u64) -> Sum {
    let mut data = [0; PIECE];
    let read = file.read_up_to(&mut data[..length_in(&only(piece), size) as usize], piece * PIECE_BYTES);
    read.map_or(UNKNOWN, |_| sum_of(&data))
}
