//! An open ledger: its parts, the recovery after a crash, and the life of a file's row.
//!
//! An error of a method here is an error of the ledger, never of a user's file.

use super::backlog::{self, Backlog};
use super::candidates::Candidates;
use super::directory::{Directory, LEDGER, UNFINISHED, names};
use super::doubts::Epochs;
use super::header::{Header, Progress};
use super::intents::Target;
use super::journal::Journal;
use super::marks::Marks;
use super::objects;
use super::pieces::{
    ALL, PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, bytes_of, length_in, only, pieces_of, sum_of,
};
use super::recent::{Item, Recent};
use super::rows::{Encoded, Rows};
use super::sums::Sums;
use super::table::{PARTS_DIR, Row, TableId};
use super::walk::Position;
use crate::files::DataFile as _;
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// What a piece's checksum says of its content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// It matches its checksum, or a candidate.
    Good,
    /// It is known to be wrong.
    Damaged,
    /// There is nothing to compare it with.
    Unknown,
    /// It is in doubt, and matches no candidate.
    Unconfirmed,
    /// It is a valid version of a piece that is in doubt on another replica. A third one may have another valid version.
    Provisional,
}

impl Verdict {
    /// Whether programs may read the piece.
    pub fn is_served(self) -> bool {
        matches!(self, Verdict::Good | Verdict::Unknown)
    }
}

/// The checksums of one brick.
pub struct Ledger {
    pub dir: Directory,
    pub header: Header,
    pub rows: Rows,
    pub sums: Sums,
    pub backlog: Backlog,
    pub found_pieces: u64,
    /// See `Checksums::take_found`.
    pub found: Marks,
    pub repaired_pieces: u64,
    /// The unconfirmed pieces that a repair has found right.
    pub confirmed_pieces: u64,
    pub recent: Recent,
    pub candidates: Candidates,
    pub epochs: Epochs,
    /// The pieces that were found unconfirmed or provisional. After a restart, the background work finds them again.
    pub unconfirmed: Marks,
    /// The pieces that were in doubt and not served at any time since the start. A repair may have undone writes to them.
    pub disputed: Marks,
    /// See `Checksums::waive_absent`.
    pub waived: BTreeSet<Gfid>,
    journal: Journal,
    /// The deleted files whose rows may still be on the disk, each with the period of the deletion.
    deleted: BTreeMap<Gfid, u64>,
    period: u64,
    /// The position of the walk that the running checkpoint covers.
    covered_walk: Option<Position>,
    /// It covers all that the last crash has outdated.
    covers_crash: bool,
    /// It leaves no piece in doubt.
    ends_doubts: bool,
    /// The header on the disk says that the brick is in use.
    is_active: bool,
}

impl Ledger {
    fn new(header: Header, tables: BTreeSet<TableId>) -> Result<Ledger, Errno> {
        let dir = header.dir().clone();
        Ok(Ledger {
            header,
            rows: Rows::new(dir.clone(), tables),
            sums: Sums::new(dir.clone()),
            backlog: Backlog::default(),
            found_pieces: 0,
            found: Marks::default(),
            repaired_pieces: 0,
            confirmed_pieces: 0,
            recent: Recent::new(dir.clone(), &[], 0),
            candidates: Candidates::default(),
            epochs: Epochs::default(),
            unconfirmed: Marks::default(),
            disputed: Marks::default(),
            waived: BTreeSet::new(),
            journal: Journal::new(dir.clone())?,
            deleted: BTreeMap::new(),
            period: 0,
            covered_walk: None,
            covers_crash: false,
            ends_doubts: false,
            is_active: false,
            dir,
        })
    }

    /// A new ledger in an empty directory. With `may_doubt` its first header says that changes are logged. Otherwise a crash
    /// would make it look like that of an older release, whose log has a gap.
    pub fn create(dir: Directory, may_doubt: bool) -> Result<Ledger, Errno> {
        let mut ledger = Ledger::new(Header::new(dir), BTreeSet::new())?;
        (ledger.header.state.doubts.is_on, ledger.header.state.is_extended) = (may_doubt, may_doubt);
        ledger.walk_from(Some(Position::START));
        ledger.journal.trim()?;
        ledger.activate()?;
        Ok(ledger)
    }

    /// Opens a ledger, and puts in doubt what the last process may have changed.
    pub fn open(header: Header, lost_power: bool) -> Result<Ledger, Errno> {
        let names = names(&header.dir().dot, LEDGER)?;
        let mut ledger = Ledger::new(header, names.iter().filter_map(|name| TableId::parse_top(name)).collect())?;
        names.iter().filter(|name| name.ends_with(UNFINISHED)).try_for_each(|name| ledger.dir.remove(name))?;
        ledger.read_log(&names);
        ledger.list_patched();
        let journaled = if lost_power { None } else { ledger.journal.resume() };
        let (state, tables) = (&ledger.header.state, ledger.rows.stored_count());
        let is_closed = state.closed_with.is_some() || state.progress.is_closed;
        let knows_changes = state.is_extended && (is_closed || journaled.is_some());
        ledger.walk_from(match state.closed_with {
            Some(count) if count == tables => None,
            None if knows_changes && tables >= state.progress.least_tables => state.progress.walk,
            _ => Some(Position::START),
        });
        ledger.header.state.progress.least_tables = tables;
        let intents = &ledger.header.state.intents;
        let outdated = match journaled {
            Some(exact) => exact,
            None if is_closed && intents.is_empty() => ledger.journal.trim().map(|()| Vec::new())?,
            None => {
                ledger.journal.discard()?;
                intents.tables().for_each(|table| ledger.rows.discard_later(table));
                intents.ranges().collect()
            }
        };
        for (gfid, pieces) in outdated {
            ledger.backlog.queue_visit(Gfid(gfid));
            ledger.rows.forget_later(Gfid(gfid), pieces);
        }
        // No request waits for this yet. If the disk refuses it, the first change tries again.
        ledger.activate().ok();
        Ok(ledger)
    }

    fn read_log(&mut self, names: &[String]) {
        let doubts = &mut self.header.state.doubts;
        self.recent = Recent::new(self.dir.clone(), names, doubts.first_segment);
        if doubts.is_on {
            self.rows.keep_candidates();
            doubts.has_stale_candidates |= !self.recent.read_into(doubts.first_segment, &mut self.candidates);
            doubts.has_stale_candidates |= doubts.has_gap;
        }
    }

    /// The ledger of a sealed image. It neither writes nor hashes, so it can be open several times. Checksums that are lost
    /// count as `POISON`, because computing them again would make damaged data valid.
    pub fn frozen(header: Header) -> Result<Ledger, Errno> {
        let mut ledger = Ledger::new(header, BTreeSet::new())?;
        ledger.rows.freeze();
        let segment = [super::recent::name_of(ledger.header.state.doubts.first_segment)];
        ledger.read_log(&segment);
        ledger.backlog.walk_from(ledger.header.state.progress.walk);
        ledger.is_active = true;
        Ok(ledger)
    }

    pub fn is_frozen(&self) -> bool {
        self.header.is_frozen
    }

    /// Whether an image lacks a row that it would have for a file with data.
    pub fn has_lost_row(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        Ok(self.is_frozen() && self.rows.get(gfid)?.is_none() && (!self.backlog.doubts(gfid) || self.rows.has_loss()))
    }

    /// Precedes the first change. What the last process left in the page cache becomes durable.
    pub fn activate(&mut self) -> Result<(), Errno> {
        if !self.is_active {
            self.header.state.closed_with = None;
            self.header.state.progress.is_closed = false;
            match self.dir.sync(PARTS_DIR) {
                Ok(()) | Err(Errno::ENOENT) => self.dir.sync(".")?,
                Err(error) => return Err(error),
            }
            self.header.save()?;
            self.is_active = true;
        }
        Ok(())
    }

    /// Follows the last checkpoint, and spares the next process the walk.
    pub fn deactivate(&mut self) -> Result<(), Errno> {
        self.note_losses();
        if self.backlog.unsettled().next().is_none() {
            let state = &mut self.header.state;
            (self.is_active, state.progress.is_closed) = (false, true);
            state.closed_with = state.progress.walk.is_none().then(|| self.rows.stored_count());
        }
        self.header.save()
    }

    /// Sets the position of the walk; `None` if the ledger needs none.
    pub fn walk_from(&mut self, position: Option<Position>) {
        self.backlog.walk_from(position);
        (self.header.state.progress.walk, self.covered_walk) = (position, position);
        self.save_before_next_change();
    }

    /// Makes the next change or checkpoint save the header first.
    pub fn save_before_next_change(&mut self) {
        self.is_active = false;
    }

    /// Starts a walk if a table has been lost.
    pub fn note_losses(&mut self) {
        if self.rows.take_loss() {
            tracing::warn!("a part of a checksum ledger is missing or damaged, and is being rebuilt");
            self.walk_from(Some(Position::START));
        }
    }

    /// Begins a checkpoint, and returns the tables that it has to store.
    pub fn begin_checkpoint(&mut self) -> Result<Vec<Encoded>, Errno> {
        self.note_losses();
        self.activate()?;
        self.period += 1;
        self.journal.begin_period(self.backlog.unsettled());
        self.covered_walk = self.backlog.position();
        self.covers_crash = self.rows.outdated().is_none();
        self.ends_doubts = backlog::knows_all_doubts(self) && self.rows.totals().unknown_bytes == 0;
        if self.ends_doubts {
            self.candidates.retain(|_| false);
        }
        self.recent.begin_checkpoint(&self.candidates);
        self.store_gap()?;
        let tables = self.rows.snapshot(self.header.state.is_extended)?;
        if self.header.state.progress.least_tables > self.rows.stored_count() {
            self.header.state.progress.least_tables = self.rows.stored_count();
            // Without this, a kill during the checkpoint only causes a needless walk.
            self.header.write_changes().ok();
        }
        Ok(tables)
    }

    /// The checkpoint is durable. Intents stay if they were used in the last `idle_periods` before it.
    pub fn end_checkpoint(&mut self, tables: &[Encoded], idle_periods: u64) -> Result<(), Errno> {
        self.note_losses();
        self.rows.note_stored(tables);
        self.deleted.retain(|_, period| *period == self.period);
        let state = &mut self.header.state;
        state.progress = Progress { walk: self.covered_walk, least_tables: self.rows.stored_count(), is_closed: false };
        state.doubts.first_segment = self.recent.end_checkpoint();
        state.doubts.has_gap = self.recent.has_gap();
        state.doubts.has_stale_candidates &= !self.ends_doubts;
        if !self.covers_crash {
            // The next process has to start from the same intents.
            return Ok(());
        }
        state.intents.retire_before(self.period.saturating_sub(idle_periods));
        self.journal.trim()
    }

    /// See `Header::intend`.
    pub fn intend(&mut self, gfid: &Gfid, pieces: Range<u64>) -> Result<bool, Errno> {
        let (id, table) = self.rows.table_of(gfid)?;
        let has_regions = self.header.state.is_extended && table.rows().get(&gfid.0).is_some_and(Row::is_large);
        let (pieces, is_table_costly) = (if has_regions { pieces } else { ALL }, table.totals().large_files > 0);
        let is_top_costly = self.rows.top_totals(gfid).large_files > 0;
        Ok(self.header.intend(Target { gfid: *gfid, pieces, table: id, is_table_costly, is_top_costly }, self.period))
    }

    /// Ensures that a file is compared with its row after a kill.
    pub fn touch(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.activate()?;
        self.journal.touch(gfid)
    }

    /// Has the background work compare a file with its row.
    pub fn revisit(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        match self.backlog.has_room() {
            true => self.backlog.queue_visit(*gfid),
            false if self.backlog.doubts(gfid) => {}
            false => self.walk_from(Some(Position::START)),
        }
        self.touch(gfid)
    }

    /// Ensures that the stored checksums of these pieces are not believed after a crash.
    pub fn announce(&mut self, gfid: &Gfid, pieces: Range<u64>) -> Result<(), Errno> {
        self.activate()?;
        if !self.intend(gfid, pieces.clone())? {
            self.header.save()?;
        }
        self.journal.note(gfid, pieces)
    }

    /// Ensures that a crash does not attach the row of a deleted file to a new one with the same gfid.
    pub fn announce_new(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        if !self.deleted.contains_key(gfid) {
            return Ok(());
        }
        self.announce(gfid, ALL)?;
        self.log(&(gfid.0, vec![Item::Unknown(ALL)]))
    }

    /// Forgets a file.
    pub fn remove(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.activate()?;
        if self.rows.get(gfid)?.is_some()
            && let Some(row) = self.rows.remove(gfid)?
        {
            self.journal.touch(gfid)?;
            if row.stored_size > 0 {
                self.deleted.insert(*gfid, self.period);
            }
            if !row.pages.is_empty() {
                self.sums.remove(gfid);
            }
        }
        self.candidates.forget(gfid, ALL);
        self.unconfirmed.remove(gfid, ALL);
        self.header.state.patches.remove_all(gfid, &ALL);
        self.header.state.doubts.unverified.remove(gfid, ALL);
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
        // Growth needs no intent, so after a crash a file may be longer than its row.
        Ok(size.filter(|size| !self.backlog.doubts(gfid) || self.header.corrected_size(gfid, actual()) <= *size))
    }

    /// Gives a file a row if it lacks one, and returns the size that it should have. `None` if it cannot be verified.
    pub fn size_for_reader(&mut self, gfid: &Gfid, file: &File) -> Result<Option<u64>, Errno> {
        if let Some(size) = self.known_size(gfid, || file.size().unwrap_or(u64::MAX))? {
            return Ok(Some(size));
        }
        if self.is_frozen() {
            return self.has_lost_row(gfid)?.then(|| file.size()).transpose();
        }
        match file.size() {
            Ok(0) if self.rows.get(gfid)?.is_none() && self.marked(gfid, ALL).is_empty() => Ok(None),
            Ok(size) if objects::is_current(&self.dir.dot, gfid, file) == Some(true) => {
                self.adopt_size(gfid, file, size).map(|()| Some(self.header.corrected_size(gfid, size)))
            }
            _ => Ok(None),
        }
    }

    /// Takes a file's actual size as right, unless it is known to be wrong. New pieces have no checksums.
    pub fn adopt_size(&mut self, gfid: &Gfid, file: &File, actual: u64) -> Result<(), Errno> {
        let size = self.header.corrected_size(gfid, actual);
        let old = self.rows.get(gfid)?.map(|row| row.size);
        let (kept, end) = (old.unwrap_or(0).min(size), size.div_ceil(PIECE_BYTES));
        let (last, doubts) = (kept / PIECE_BYTES, &self.header.state.doubts);
        let has_stale_candidates = doubts.has_stale_candidates;
        let keeps_last = doubts.is_on && !kept.is_multiple_of(PIECE_BYTES);
        // An error must come before the logged size is used up.
        self.prepare_sums(gfid, &only(last))?;
        let logged_size = self.candidates.take_size(gfid).filter(|_| !has_stale_candidates);
        if old.is_none() {
            self.announce_new(gfid)?;
        } else if old == Some(kept) && !kept.is_multiple_of(PIECE_BYTES) && self.candidates_of(gfid, last)?.is_empty() {
            self.check_piece(gfid, last, hash_piece(file, last, kept))?;
        }
        let has_sum = |row: &Row| keeps_last && (row.doubted.contains(last) || !row.unknown.contains(last));
        let row = self.rows.get(gfid)?.filter(|row| has_sum(row));
        let candidate = row.map(|row| self.sums.stored(gfid, row, &only(last))).transpose()?;
        self.header.state.marks.remove(gfid, size.max(actual).div_ceil(PIECE_BYTES)..ALL.end);
        self.note_unexplained_cut(gfid, size..old.unwrap_or(0))?;
        self.rows.update(gfid, |row| {
            row.size = size;
            row.trust(end..ALL.end);
            row.forget(last..end);
            if let Some(candidate) = candidate {
                self.sums.set(gfid, row, last, &candidate);
                row.doubt(only(last));
            }
        })?;
        let is_unlogged = self.candidates.first_written(gfid, last..end).is_none();
        match logged_size.or(is_unlogged.then_some(kept)) {
            Some(known) if known < size => self.forget_appended(gfid, file, known),
            _ => Ok(()),
        }
    }

    /// The checksums of some pieces. Those of a lost page are queued for hashing.
    pub fn expected(&mut self, gfid: &Gfid, pieces: &Range<u64>) -> Result<Vec<Sum>, Errno> {
        if self.has_lost_row(gfid)? {
            return Ok(pieces.clone().map(|_| POISON).collect());
        }
        let Some(row) = self.rows.get(gfid)? else { return Ok(pieces.clone().map(|_| UNKNOWN).collect()) };
        let (mut sums, mut lost) = (self.sums.get(gfid, row, pieces)?, Ranges::default());
        for (piece, sum) in (pieces.start..pieces_of(&(0..row.size)).end).zip(&sums) {
            if *sum == UNKNOWN && !row.unknown.contains(piece) {
                lost.insert(only(piece));
            }
        }
        if self.is_frozen() {
            lost.within(ALL).flatten().for_each(|piece| sums[(piece - pieces.start) as usize] = POISON);
            return Ok(sums);
        }
        lost.all().iter().try_for_each(|pieces| self.rows.update(gfid, |row| row.forget(pieces.clone())))?;
        Ok(sums)
    }

    /// See `Sums::prepare_change`.
    pub fn prepare_sums(&mut self, gfid: &Gfid, pieces: &Range<u64>) -> Result<(), Errno> {
        self.rows.get(gfid)?.map_or(Ok(()), |row| self.sums.prepare_change(gfid, row, pieces))
    }

    /// Verifies one piece whose checksum is about to be dropped. Damage is marked durably.
    pub fn check_piece(&mut self, gfid: &Gfid, piece: u64, found: Sum) -> Result<Verdict, Errno> {
        let expected = self.expected(gfid, &only(piece))?[0];
        let verdict = self.assess(gfid, piece, found)?;
        if verdict == Verdict::Damaged && expected != POISON {
            self.mark(gfid, only(piece));
            self.header.save()?;
        }
        Ok(verdict)
    }

    pub fn mark(&mut self, gfid: &Gfid, pieces: Range<u64>) {
        let is_first = self.header.state.marks.count(gfid, ALL) == 0;
        #[cfg(any(test, feature = "simulated"))]
        let new = {
            let mut new = Ranges::default();
            new.insert(pieces.clone());
            self.header.state.marks.within(gfid, pieces.clone()).into_iter().for_each(|old| new.remove(old));
            new
        };
        let count = self.header.state.marks.insert(gfid, pieces.clone());
        self.found_pieces += count;
        if count > 0 {
            self.found.insert(gfid, pieces.clone());
            #[cfg(any(test, feature = "simulated"))]
            new.within(ALL).for_each(|new| crate::sim::disk::note_mark(&self.dir.dot, *gfid, bytes_of(&new)));
        }
        if is_first && count > 0 {
            tracing::warn!(%gfid, bytes = ?bytes_of(&pieces), "a file does not match its checksums");
        }
    }

    /// The damaged, the unreadable and the unconfirmed among some pieces.
    pub fn marked(&self, gfid: &Gfid, pieces: Range<u64>) -> Ranges {
        let mut all = Ranges::default();
        for marks in [&self.header.state.marks, &self.header.state.unreadable, &self.unconfirmed] {
            marks.within(gfid, pieces.clone()).into_iter().for_each(|marked| all.insert(marked));
        }
        all
    }

    /// Clears the marks of pieces that have new content. After a crash, a stale mark would make that content unreadable,
    /// and a missing one could let the old content pass. So both are synced, the content first.
    pub fn unmark_rewritten(&mut self, gfid: &Gfid, rewritten: &Ranges) -> Result<(), Errno> {
        let mut was_marked = false;
        for pieces in rewritten.all() {
            was_marked |= self.header.state.patches.remove_all(gfid, pieces);
            self.unconfirmed.remove(gfid, pieces.clone());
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
    read_piece(file, piece, size).map_or(UNKNOWN, |data| sum_of(&data))
}

/// That part itself, padded with zeros.
pub fn read_piece(file: &File, piece: u64, size: u64) -> Option<Vec<u8>> {
    let mut data = vec![0; PIECE];
    file.read_up_to(&mut data[..length_in(&only(piece), size) as usize], piece * PIECE_BYTES).ok().map(|_| data)
}
