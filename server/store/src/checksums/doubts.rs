//! Judges the pieces that are *in doubt*, because a crash may have changed them without their stored checksums. The stored
//! checksum and the logged ones are then the *candidates* of such a piece.
//!
//! ```text
//! in doubt ─┬─ matches a candidate ─────────────────────────────────────────▶ verified
//!           └─ matches none: unconfirmed ─┬─ the replicas settle it ────────▶ verified
//!                                         └─ there is nobody else to ask ───▶ accepted, and listed as unverified
//! ```
//!
//! An unconfirmed piece has either rotted, or got an unsynced write whose record is lost. It is not served.

use super::Checksums;
use super::ledger::{Ledger, Verdict, hash_piece};
use super::marks::Marks;
use super::pieces::{ALL, PIECE_BYTES, POISON, Sum, UNKNOWN, ZEROS, only, pieces_of};
use super::recent::{Item, Record};
use super::{Mode, sums};
use crate::fs::File;
use crate::tail::Tail;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The candidate of a piece that was changed while it was unconfirmed. Like `POISON`, it cancels the earlier ones.
pub const CHANGED: Sum = [3, 0, 0, 0];
/// The same for a damaged piece on a replica that has no room for its mark.
pub const UNMARKED: Sum = [4, 0, 0, 0];

/// Further copies of unconfirmed pieces count as damaged.
const COPIES_MAX: usize = 512;

/// The candidate that makes data with this checksum `Verdict::Provisional`.
pub fn provisional(sum: Sum) -> Sum {
    sum.map(|byte| !byte)
}

/// What the header stores from cluster version 9 on.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Doubts {
    /// Changes are logged, and a crash leaves checksums as candidates instead of dropping them.
    pub is_on: bool,
    pub has_replicas: bool,
    /// The first segment of the log that counts.
    pub first_segment: u64,
    /// See `Recent::has_gap`.
    pub has_gap: bool,
    /// A crash has met such a gap, so the newest candidate of a piece may be older than synced data.
    pub has_stale_candidates: bool,
    /// The unconfirmed pieces that were accepted.
    pub unverified: Marks,
    /// The marked pieces that a heal has copied from unconfirmed ones, with the checksums of what it copied.
    pub copies: BTreeMap<([u8; 16], u64), Sum>,
}

/// What a replica knows of the membership of its set.
#[derive(Clone, Copy, Default)]
pub struct Epochs {
    /// The last epoch in which it was in sync.
    pub in_sync: Option<u64>,
    /// A replica that was in sync in this epoch or later has all synced changes of the pieces that are in doubt here.
    pub doubts: Option<u64>,
    /// It has every effect up to this position.
    pub complete_to: Position,
}

pub fn cancels_earlier(sum: &Sum) -> bool {
    [UNKNOWN, POISON, CHANGED, UNMARKED].contains(sum)
}

impl Ledger {
    /// Logs a change that is about to be made.
    pub fn log(&mut self, record: &Record<'_>) -> Result<(), Errno> {
        if self.header.state.doubts.is_on {
            self.candidates.take_size(&Gfid(record.0));
            self.recent.append(record);
        }
        self.store_gap()
    }

    /// Ensures that a log with a gap does not pass as complete after a crash.
    pub fn store_gap(&mut self) -> Result<(), Errno> {
        if !self.recent.has_gap() || std::mem::replace(&mut self.header.state.doubts.has_gap, true) {
            return Ok(());
        }
        self.header.save().inspect_err(|_| self.header.state.doubts.has_gap = false)
    }

    /// The candidates of a piece, the oldest first. It has none unless it is in doubt.
    pub fn candidates_of(&mut self, gfid: &Gfid, piece: u64) -> Result<Vec<Sum>, Errno> {
        let Some(row) = self.rows.get(gfid)?.filter(|row| row.unknown.contains(piece)) else { return Ok(Vec::new()) };
        let mut all = match row.doubted.contains(piece) {
            true => self.sums.stored(gfid, row, &only(piece))?,
            // The file has grown since the checkpoint, perhaps without its data.
            false if self.candidates.first_written(gfid, only(piece)).is_some() => vec![ZEROS],
            false => return Ok(Vec::new()),
        };
        all.extend(self.candidates.of(gfid, piece));
        Ok(all.split_off(all.iter().rposition(cancels_earlier).unwrap_or(0)))
    }

    /// The checksum that identifies a good copy of a piece. An older candidate could be that of an outdated copy.
    pub fn right_sum(&mut self, gfid: &Gfid, piece: u64) -> Result<Option<Sum>, Errno> {
        Ok(match self.expected(gfid, &only(piece))?[0] {
            UNKNOWN if self.header.state.doubts.has_stale_candidates => None,
            UNKNOWN => self.candidates_of(gfid, piece)?.pop().filter(|sum| !cancels_earlier(sum)),
            sum => (sum != POISON).then_some(sum),
        })
    }

    /// Compares a piece's checksums. `found` is `UNKNOWN` if it cannot be read.
    pub fn judge(&mut self, gfid: &Gfid, piece: u64, expected: Sum, found: Sum) -> Result<Verdict, Errno> {
        if expected != UNKNOWN && found != UNKNOWN {
            return Ok(if expected == found { Verdict::Good } else { Verdict::Damaged });
        }
        let candidates = if found == UNKNOWN { Vec::new() } else { self.candidates_of(gfid, piece)? };
        if self.header.state.marks.count(gfid, only(piece)) > 0 {
            let is_right = !candidates.is_empty() && self.right_sum(gfid, piece)? == Some(found);
            return Ok(if is_right { Verdict::Good } else { Verdict::Damaged });
        }
        Ok(match candidates.first() {
            _ if candidates.contains(&found) => Verdict::Good,
            _ if candidates.contains(&provisional(found)) => Verdict::Provisional,
            #[cfg(any(test, feature = "simulated"))]
            _ if crate::sim::mistakes::Mistake::TrustsDataAfterCrash.is_planted() => Verdict::Unknown,
            None | Some(&UNKNOWN) => Verdict::Unknown,
            _ if candidates == [UNMARKED] => Verdict::Damaged,
            Some(_) => Verdict::Unconfirmed,
        })
    }

    /// Judges a piece that was read under the lock. One that other replicas have to settle is listed, or accepted if there
    /// are none.
    pub fn assess(&mut self, gfid: &Gfid, piece: u64, found: Sum) -> Result<Verdict, Errno> {
        let expected = self.expected(gfid, &only(piece))?[0];
        let verdict = self.judge(gfid, piece, expected, found)?;
        match verdict {
            Verdict::Good | Verdict::Damaged | Verdict::Unknown => {}
            _ if self.header.state.doubts.has_replicas => _ = self.unconfirmed.insert(gfid, only(piece)),
            Verdict::Provisional => return Ok(Verdict::Good),
            Verdict::Unconfirmed => {
                self.note_unverified(gfid, only(piece));
                return Ok(Verdict::Unknown);
            }
        }
        Ok(verdict)
    }

    pub fn note_unverified(&mut self, gfid: &Gfid, pieces: Range<u64>) {
        let unverified = &mut self.header.state.doubts.unverified;
        if unverified.count(gfid, ALL) == 0 && !self.header.is_frozen {
            tracing::warn!(%gfid, "data that differs from its checksums after a crash is accepted unverified");
        }
        unverified.insert_or_widen(gfid, pieces);
    }

    /// Records whether a marked piece is a copy of an unconfirmed one, which may be replaced or damaged before the repair.
    pub fn note_copy(&mut self, gfid: &Gfid, piece: u64, copy_of: Option<Sum>) {
        self.drop_unmarked_copies();
        let (copies, key) = (&mut self.header.state.doubts.copies, (gfid.0, piece));
        copies.remove(&key);
        copies.extend(copy_of.filter(|_| copies.len() < COPIES_MAX).map(|sum| (key, sum)));
    }

    fn drop_unmarked_copies(&mut self) {
        let state = &mut self.header.state;
        state.doubts.copies.retain(|(gfid, piece), _| state.marks.count(&Gfid(*gfid), only(*piece)) > 0);
    }

    /// Lists the bytes that a file has lost in a crash without a logged truncation. Replicas compare their sizes instead.
    pub fn note_unexplained_cut(&mut self, gfid: &Gfid, lost: Range<u64>) -> Result<(), Errno> {
        if !lost.is_empty()
            && !self.header.state.doubts.has_replicas
            && self.candidates_of(gfid, ALL.end - 1)? == [ZEROS]
        {
            self.note_unverified(gfid, pieces_of(&lost));
        }
        Ok(())
    }

    /// Lists the unconfirmed pieces that have patches, because a patch lasts only as long as its piece is listed.
    pub fn list_patched(&mut self) {
        let patched = self.header.state.patches.changed_pieces().filter(|_| self.header.state.doubts.has_replicas);
        for (gfid, piece) in Vec::from_iter(patched) {
            if self.marked(&gfid, only(piece)).is_empty() {
                self.unconfirmed.insert(&gfid, only(piece));
            }
        }
    }

    /// Makes room for so many unconfirmed ranges of a file. The background work finds the dropped ones again.
    pub fn make_room_for_unconfirmed(&mut self, gfid: &Gfid, ranges: usize) {
        if ranges > 0 && !self.unconfirmed.has_room(gfid, ranges) {
            self.unconfirmed = Marks::default();
            self.list_patched();
            self.candidates.keep_for_next_pass();
        }
    }

    /// The checksum that a piece without a stored one has in an image, where no replica settles it.
    pub fn sum_for_image(&mut self, gfid: &Gfid, piece: u64, found: Sum) -> Result<Sum, Errno> {
        Ok(match self.assess(gfid, piece, found)? {
            Verdict::Good | Verdict::Provisional => found,
            Verdict::Unknown => UNKNOWN,
            Verdict::Damaged | Verdict::Unconfirmed => self.right_sum(gfid, piece)?.unwrap_or(POISON),
        })
    }

    /// What to store for a damaged piece in doubt. Only its mark, or else `UNMARKED`, tells it from an unconfirmed one.
    pub fn candidate_if_marked(&self, gfid: &Gfid, piece: u64, candidate: Sum) -> Sum {
        match self.header.state.marks.count(gfid, only(piece)) {
            0 => UNMARKED,
            _ if candidate == UNMARKED => POISON,
            _ => candidate,
        }
    }

    /// Stores a checksum, or the only candidate of a piece that stays in doubt.
    pub fn store_sum(&mut self, gfid: &Gfid, piece: u64, sum: Sum, is_in_doubt: bool) -> Result<(), Errno> {
        self.candidates.forget(gfid, only(piece));
        self.rows.update(gfid, |row| {
            self.sums.set(gfid, row, piece, &[sum]);
            if is_in_doubt {
                row.doubt(only(piece));
            }
        })
    }

    /// The same for a new checksum, which is the last of `sums`. After a crash they are all candidates.
    pub fn replace_sum(&mut self, gfid: &Gfid, piece: u64, sums: &[Sum], is_in_doubt: bool) -> Result<(), Errno> {
        self.announce(gfid, only(piece))?;
        self.sums.make_room()?;
        self.prepare_sums(gfid, &only(piece))?;
        self.log(&(gfid.0, sums.iter().map(|sum| Item::single(piece, *sum)).collect()))?;
        sums.last().map_or(Ok(()), |sum| self.store_sum(gfid, piece, *sum, is_in_doubt))
    }

    /// The first of some pieces that is in doubt, and may have other candidates than zeros.
    pub fn next_doubted(&mut self, gfid: &Gfid, pieces: Range<u64>) -> Result<Option<u64>, Errno> {
        let Some(row) = self.rows.get(gfid)? else { return Ok(None) };
        let with_data = |range: Range<u64>| sums::next_data(row, range.start).filter(|piece| *piece < range.end);
        let stored = row.doubted.within(pieces.clone()).find_map(with_data);
        let mut before = row.unknown.within(pieces.start..stored.unwrap_or(pieces.end));
        Ok(before.find_map(|range| self.candidates.first_written(gfid, range)).or(stored))
    }

    /// Drops the candidates beyond `old_size`, because an append without a record has replaced them. A partial piece there
    /// stays in doubt unless its old bytes are right.
    pub fn forget_appended(&mut self, gfid: &Gfid, file: &File, old_size: u64) -> Result<(), Errno> {
        let piece = old_size / PIECE_BYTES;
        let is_right = old_size.is_multiple_of(PIECE_BYTES)
            || self.judge(gfid, piece, UNKNOWN, hash_piece(file, piece, old_size))? == Verdict::Good;
        let first = piece + u64::from(!is_right);
        self.candidates.forget(gfid, first..ALL.end);
        self.rows.update(gfid, |row| row.doubted.remove(first..ALL.end))
    }

    /// Drops the candidates that a complete pass over the pieces in doubt has made unnecessary. It skips the marked ones.
    pub fn drop_checked_candidates(&mut self) {
        self.drop_unmarked_copies();
        let marks = [&self.header.state.marks, &self.header.state.unreadable, &self.unconfirmed];
        self.candidates.retain(|gfid| marks.iter().any(|marks| marks.count(gfid, ALL) > 0));
    }
}

impl Checksums {
    /// Lets crashes leave pieces in doubt, which nodes of release 0.4.0 could not settle.
    pub(crate) fn allow_doubts(&self) {
        let mut slot = self.lock();
        slot.may_doubt = true;
        if let Mode::On(ledger) = &mut slot.mode
            && !ledger.is_frozen()
            && !std::mem::replace(&mut ledger.header.state.doubts.is_on, true)
        {
            ledger.recent.note_gap();
            (ledger.header.state.doubts.has_gap, ledger.header.state.is_extended) = (true, true);
        }
    }

    /// Says whether the brick is a replica. Call it before the first read or change.
    pub fn set_epochs(&self, epochs: Option<Epochs>) {
        let mut slot = self.lock();
        slot.epochs = epochs;
        if let Mode::On(ledger) = &mut slot.mode
            && !ledger.is_frozen()
        {
            (ledger.epochs, ledger.header.state.doubts.has_replicas) = (epochs.unwrap_or_default(), epochs.is_some());
        }
    }

    /// Records that the replica is in sync in an epoch, before it acts in it.
    pub fn note_in_sync(&self, epoch: u64) {
        let raise = |epochs: &mut Epochs| epochs.in_sync = epochs.in_sync.max(Some(epoch));
        self.lock().epochs.iter_mut().for_each(raise);
        self.with(|ledger| raise(&mut ledger.epochs));
    }

    /// Records that the replica has every effect up to a position, before it is healed.
    pub fn note_complete_to(&self, position: Position) {
        self.lock().epochs.iter_mut().for_each(|epochs| epochs.complete_to = epochs.complete_to.max(position));
    }

    /// The files of the log that have to be durable with synced data. Only replicas rely on that.
    pub(crate) fn log_files(&self) -> Vec<(Arc<File>, Arc<Tail>)> {
        let files = self.with(|ledger| ledger.header.state.doubts.has_replicas.then(|| ledger.recent.files()));
        files.flatten().unwrap_or_default()
    }

    /// The first of some pieces that is in doubt and must not be a hole.
    pub(super) fn first_doubted_hole(
        &self,
        gfid: &Gfid,
        Range { start: mut at, end }: Range<u64>,
    ) -> Result<Option<u64>, Errno> {
        while let Some(piece) = self.run(|ledger| ledger.next_doubted(gfid, at..end))?.flatten() {
            if self.run(|ledger| ledger.judge(gfid, piece, UNKNOWN, ZEROS))?.is_some_and(|it| !it.is_served()) {
                return Ok(Some(piece));
            }
            at = piece + 1;
        }
        Ok(None)
    }
}
