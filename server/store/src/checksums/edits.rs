//! Keeps the checksums up to date while files change.
//!
//! Whole pieces are hashed from the writer's buffer. A piece that keeps some of its old bytes is verified before the change,
//! so a small write never gives rotten bytes a valid checksum.

use super::bad_blocks::BadBlock;
use super::doubts::{CHANGED, provisional};
use super::exchange::is_intact_copy;
use super::ledger::{Ledger, Verdict, hash_piece, read_piece};
use super::pieces::{ALL, PIECE, PIECE_BYTES, POISON, Sum, UNKNOWN, length_in, only, pieces_of, sum_of};
use super::received::written_sums;
use super::recent::{Item, Record};
use super::{Checksums, Mode, Slot, lock, patches, verify};
use crate::feed::Edit;
use crate::files::DataFile as _;
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::ops::Range;

/// An edit that the ledger has been prepared for.
struct Prepared {
    pieces: Range<u64>,
    /// The first and the last of them, if they keep old bytes.
    edges: Vec<Edge>,
    /// The new checksums of the pieces that a write touches.
    written: Vec<Sum>,
    new_size: u64,
}

/// What an edit makes of a piece that keeps old bytes.
struct Edge {
    piece: u64,
    sum: Sum,
    is_served: bool,
    is_in_doubt: bool,
}

impl Prepared {
    /// The pieces that keep no old bytes.
    fn replaced(&self) -> Range<u64> {
        let is_edge = |piece| u64::from(self.edges.iter().any(|edge| edge.piece == piece));
        self.pieces.start + is_edge(self.pieces.start)..self.pieces.end - is_edge(self.pieces.end - 1)
    }

    fn record(&self, gfid: &Gfid, edit: Edit<'_>) -> Record<'_> {
        let (replaced, mut items) = (self.replaced(), vec![Item::Size(self.new_size)]);
        let first_written = if let Edit::Write(offset, _) = edit { offset / PIECE_BYTES } else { ALL.end };
        items
            .extend(Some(replaced.start..replaced.end.min(first_written)).filter(|it| !it.is_empty()).map(Item::Zeros));
        items.extend(self.edges.iter().filter(|it| it.piece < first_written).map(|it| Item::single(it.piece, it.sum)));
        items.extend((!self.written.is_empty()).then(|| Item::Sums(first_written, self.written[..].into())));
        (gfid.0, items)
    }
}

/// The result of `prepare`.
enum Readiness {
    Ready(Prepared),
    ChangesNothing,
    Blocked(BadBlock),
}

impl Checksums {
    /// Whether a range of a file can be changed without a sync. If not, the change syncs an intent itself, unless
    /// the caller lets `store_intents` do that first on another thread.
    pub fn ask_to_change(&self, gfid: &Gfid, range: Range<u64>) -> bool {
        let is_ready = self.run(|ledger| {
            let is_new = ledger.rows.get(gfid)?.is_none_or(|row| range.start >= row.stored_size);
            Ok(is_new || ledger.intend(gfid, pieces_of(&range))?)
        });
        is_ready != Ok(Some(false))
    }

    /// Syncs the intents that `ask_to_change` has added. The ledger stays usable meanwhile.
    pub fn store_intents(&self) {
        let _turn = lock(&self.0.intents);
        let copy =
            self.run(|Ledger { header, .. }| header.has_pending_intents().then(|| header.begin_save()).transpose());
        if let Ok(Some(Some(copy))) = copy {
            let synced = copy.file.sync_data().map_err(Errno::from);
            self.run(|ledger| synced.and_then(|()| ledger.header.end_save(copy))).ok();
        }
    }

    /// Runs `perform`, which makes this edit, or any part of it if it fails.
    pub(crate) fn edit<E: From<Errno>>(
        &self,
        gfid: &Gfid,
        file: &File,
        edit: Edit<'_>,
        perform: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut slot = self.lock();
        let prepared = self.make_ready(&mut slot, gfid, file, edit)?;
        let old_size = (slot.kept.count(gfid, ALL) > 0).then(|| file.size()).transpose()?;
        let result = perform();
        if let (Some(size), Ok(())) = (old_size, &result) {
            // The marks between a wrong size and the right one stay, unless their pieces are overwritten.
            let right = slot.kept_sizes.correct(gfid, size);
            let Range { start, end } = edit.changed(size.max(right));
            let end = if end < size.max(right) { end / PIECE_BYTES } else { end.div_ceil(PIECE_BYTES) };
            slot.kept.remove(gfid, start.div_ceil(PIECE_BYTES)..end);
            if slot.kept_sizes.remove(gfid) && edit.size_after(size) != edit.size_after(right) {
                slot.kept_sizes.insert(gfid, edit.size_after(size), edit.size_after(right));
            }
        }
        if let Some(prepared) = prepared {
            // The row is loaded, so a transient error can only delay the saving of marks.
            let finished = slot.run(|ledger| match result {
                Ok(()) => finish(ledger, gfid, file, edit, &prepared),
                Err(_) => give_up(ledger, gfid, file, edit, &prepared),
            });
            finished.ok();
        }
        result
    }

    /// Prepares an edit, and frees the bad blocks at its two ends. `None` if the ledger has nothing to record.
    fn make_ready(&self, slot: &mut Slot, gfid: &Gfid, file: &File, edit: Edit<'_>) -> Result<Option<Prepared>, Errno> {
        let mut freed = Vec::new();
        loop {
            match slot.before_change(|ledger| prepare(ledger, gfid, file, edit))? {
                None | Some(Readiness::ChangesNothing) => return Ok(None),
                Some(Readiness::Ready(prepared)) => return Ok(Some(prepared)),
                // A disk that cannot read a hole has failed.
                Some(Readiness::Blocked(bad)) if freed.contains(&bad.piece) => return Err(Errno::EIO),
                Some(Readiness::Blocked(bad)) => {
                    freed.push(bad.piece);
                    self.free_bad_block(slot, gfid, file, bad)?;
                }
            }
        }
    }

    /// Runs a change that is costly to describe, unless there is a ledger that needs the description.
    pub(crate) fn if_off<T>(&self, change: impl FnOnce() -> T) -> Option<T> {
        let slot = self.lock();
        let has_marks = slot.kept.files().next().is_some();
        (matches!(slot.mode, Mode::Off) && !has_marks).then(change)
    }

    /// Runs `create`, which makes a new file with this gfid.
    pub(crate) fn create<T>(&self, gfid: &Gfid, create: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
        let mut slot = self.lock();
        slot.before_change(|ledger| ledger.remove(gfid).and_then(|()| ledger.announce_new(gfid)))?;
        slot.kept.remove(gfid, ALL);
        slot.kept_sizes.remove(gfid);
        create().inspect_err(|_| _ = slot.run(|ledger| ledger.revisit(gfid)))
    }

    /// Runs `delete`, which removes the handle of a file for good.
    pub(crate) fn delete<E>(&self, gfid: &Gfid, delete: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        if self.is_frozen() {
            // An image keeps its files without names, so a row without a file means that the file is lost.
            return Ok(());
        }
        let mut slot = self.lock();
        // No failure of the ledger prevents a deletion.
        slot.run(|ledger| ledger.touch(gfid)).ok();
        let deleted = delete();
        if deleted.is_err() || slot.run(|ledger| ledger.remove(gfid)).is_err() {
            slot.run(|ledger| ledger.revisit(gfid)).ok();
        }
        deleted
    }

    /// Forgets a deleted file that this brick had lost before. Its row would otherwise be reported as a loss.
    pub(crate) fn forget_lost(&self, gfid: &Gfid) -> Result<(), Errno> {
        let has_row = self.run(|ledger| Ok(ledger.rows.get(gfid)?.is_some())) == Ok(Some(true));
        if has_row { self.delete(gfid, || Ok(())) } else { Ok(()) }
    }

    /// Runs `link`, which gives an existing file its handle back.
    pub(crate) fn relink<T>(&self, gfid: &Gfid, link: impl FnOnce() -> T) -> T {
        let mut slot = self.lock();
        slot.run(|ledger| ledger.revisit(gfid)).ok();
        link()
    }

    /// See `WritableStore::repair_data`.
    pub(crate) fn repair(&self, gfid: &Gfid, file: &File, range: Range<u64>, data: &[u8]) -> Result<u64, Errno> {
        if !range.start.is_multiple_of(PIECE_BYTES) {
            return Err(Errno::EINVAL);
        }
        if !self.kept_marks(gfid, &range).is_empty() {
            self.turn_on()?;
        }
        let (mut slot, pieces) = (self.lock(), pieces_of(&range));
        let Some((size, actual)) = slot.run(|ledger| verify::check_size(ledger, gfid, file))?.flatten() else {
            return Ok(0);
        };
        let end = size.div_ceil(PIECE_BYTES);
        let marked = |ledger: &mut Ledger| {
            Ok([pieces.start..pieces.end.min(end), end..ALL.end].map(|it| ledger.marked(gfid, it)))
        };
        let [marked, mut repaired] = slot.run(marked)?.unwrap_or_default();
        if size != actual {
            fs::ftruncate(file, size).map_err(errno)?;
        }
        let mut confirmed = 0;
        for piece in marked.within(ALL).flatten() {
            let (start, length) = ((piece - pieces.start) as usize * PIECE, length_in(&only(piece), size) as usize);
            let Some(good) = data.get(start..start + length) else { break };
            let is_unconfirmed = slot.run(|ledger| Ok(ledger.unconfirmed.count(gfid, only(piece)) > 0))? == Some(true);
            slot.before_change(|ledger| expect(ledger, gfid, piece, sum_of(good)))?;
            if is_unconfirmed && hash_piece(file, piece, size) == sum_of(good) {
                confirmed += 1;
            } else if length < PIECE && hash_piece(file, piece, size) == UNKNOWN {
                // Only a write of the whole block replaces a bad sector. A crash must not leave the padding in the file.
                slot.before_change(|ledger| {
                    ledger.header.note_wrong_size(gfid, (piece + 1) * PIECE_BYTES, size);
                    ledger.header.save()
                })?;
                file.write_all_at(&[good, &[0; PIECE][length..]].concat(), piece * PIECE_BYTES)?;
                fs::ftruncate(file, size).map_err(errno)?;
            } else if good.iter().any(|byte| *byte != 0) || hash_piece(file, piece, size) != sum_of(good) {
                // Otherwise it may be a hole, which stays one.
                file.write_all_at(good, piece * PIECE_BYTES)?;
            }
            repaired.insert(only(piece));
        }
        let count = repaired.all().iter().map(|pieces| pieces.end - pieces.start).sum::<u64>() - confirmed;
        slot.run(|ledger| {
            ledger.repaired_pieces += count;
            ledger.confirmed_pieces += confirmed;
            ledger.unmark_rewritten(gfid, &repaired)?;
            ledger.header.clear_wrong_size(gfid)
        })?;
        Ok(count)
    }

    /// Takes the present size of a file and the content of its marked pieces as right. Fails if one is unreadable.
    pub fn accept(&self, gfid: &Gfid) -> Result<(), Errno> {
        let Some(file) = self.open(gfid)? else { return Ok(()) };
        for pieces in self.with(|ledger| ledger.header.state.unreadable.within(gfid, ALL)).unwrap_or_default() {
            pieces.into_iter().try_for_each(|piece| file.read(piece * PIECE_BYTES, PIECE).map(drop))?;
        }
        let accepted = self.run(|ledger| {
            let Some((size, actual)) = verify::check_size(ledger, gfid, &file)? else { return Ok(()) };
            let mut marked = ledger.marked(gfid, ALL);
            if size != actual {
                marked.insert(size.min(actual) / PIECE_BYTES..ALL.end);
            }
            for pieces in marked.all() {
                ledger.announce(gfid, pieces.clone())?;
                ledger.log(&(gfid.0, vec![Item::Unknown(pieces.clone())]))?;
                ledger.candidates.forget(gfid, pieces.clone());
                ledger.rows.update(gfid, |row| row.forget(pieces.clone()))?;
            }
            ledger.header.clear_wrong_size(gfid)?;
            ledger.unmark_rewritten(gfid, &marked)?;
            ledger.size_for_reader(gfid, &file).map(drop)
        });
        accepted.map(drop)
    }
}

/// Replaces a piece's checksum. A repair that restores the checksummed content needs no intent.
fn expect(ledger: &mut Ledger, gfid: &Gfid, piece: u64, sum: Sum) -> Result<(), Errno> {
    if ledger.expected(gfid, &only(piece))? == [sum] {
        return Ok(());
    }
    ledger.replace_sum(gfid, piece, &[sum], false)
}

/// The existing pieces of which an edit touches only a part, so that the file system reads them. Each comes with whether
/// some of its bytes stay.
fn partial_pieces(edit: Edit<'_>, size: u64) -> impl Iterator<Item = (u64, bool)> {
    let changed = edit.changed(size);
    let borders = match edit {
        Edit::Resize(_) => [changed.start, 0],
        _ if !changed.is_empty() => [changed.start, changed.end],
        // Before btrfs reserves space beyond the end of a file, it zeroes the rest of the last block.
        Edit::Allocate(_, offset, length) if offset.saturating_add(length) > size => [size, 0],
        Edit::Write(..) | Edit::Allocate(..) => [0, 0],
    };
    let [first, last] = borders.map(|border| {
        Some(border / PIECE_BYTES).filter(|piece| !border.is_multiple_of(PIECE_BYTES) && piece * PIECE_BYTES < size)
    });
    let last = last.filter(|_| last != first).map(|piece| (piece, changed.end < size));
    first.map(|piece| (piece, true)).into_iter().chain(last)
}

fn prepare(ledger: &mut Ledger, gfid: &Gfid, file: &File, edit: Edit<'_>) -> Result<Readiness, Errno> {
    ledger.activate()?;
    ledger.sums.make_room()?;
    if ledger.known_size(gfid, || file.size().unwrap_or(u64::MAX))?.is_none() {
        ledger.adopt_size(gfid, file, file.size()?)?;
    }
    let (size, stored_size) = ledger.rows.get(gfid)?.map_or((0, 0), |row| (row.size, row.stored_size));
    let mut found = Vec::new();
    for (piece, is_needed) in partial_pieces(edit, size) {
        match read_piece(file, piece, size) {
            None => return Ok(Readiness::Blocked(BadBlock { piece, is_needed })),
            Some(data) => found.extend(is_needed.then_some((piece, data))),
        }
    }
    let changed = edit.changed(size);
    if changed.is_empty() {
        return Ok(Readiness::ChangesNothing);
    }
    let (pieces, mut edges) = (pieces_of(&changed), Vec::new());
    ledger.prepare_sums(gfid, &pieces)?;
    let (first_written, mut written) = match edit {
        Edit::Write(offset, data) => (offset / PIECE_BYTES, written_sums(offset, data)),
        Edit::Allocate(..) | Edit::Resize(_) => (ALL.end, Vec::new()),
    };
    for (piece, before) in found {
        let edge = prepare_edge(ledger, (gfid, piece), before, edit, size)?;
        if let Some(sum) = piece.checked_sub(first_written).and_then(|index| written.get_mut(index as usize)) {
            *sum = edge.sum;
        }
        edges.push(edge);
    }
    if changed.start < stored_size {
        ledger.announce(gfid, pieces.clone())?;
    }
    ledger.touch(gfid)?;
    let prepared = Prepared { pieces, edges, written, new_size: edit.size_after(size) };
    ledger.log(&prepared.record(gfid, edit))?;
    Ok(Readiness::Ready(prepared))
}

fn prepare_edge(
    ledger: &mut Ledger,
    (gfid, piece): (&Gfid, u64),
    before: Vec<u8>,
    edit: Edit<'_>,
    size: u64,
) -> Result<Edge, Errno> {
    let edited = patches::edited(piece, &before, edit, size);
    let after = sum_of(&edited);
    let mut verdict = match ledger.check_piece(gfid, piece, sum_of(&before))? {
        // The edit may bring the content that is expected, as the last of several resent ones does.
        Verdict::Damaged | Verdict::Unconfirmed if ledger.right_sum(gfid, piece)? == Some(after) => Verdict::Good,
        verdict => verdict,
    };
    if matches!(verdict, Verdict::Damaged | Verdict::Unconfirmed) {
        let was_copy = verdict == Verdict::Damaged && is_intact_copy(ledger, gfid, piece, &before);
        patches::note(ledger, (gfid, piece), edit.changed(size), before, &edited)?;
        let length = length_in(&only(piece), edit.size_after(size));
        if ledger.header.state.patches.is_fully_rewritten(gfid, piece, length, &edited) {
            verdict = Verdict::Good;
        } else if was_copy && !is_intact_copy(ledger, gfid, piece, &edited) {
            // There may be no room for a patch, or the patch may begin before the copy was made.
            ledger.note_copy(gfid, piece, Some(after));
            ledger.header.save()?;
        }
    }
    let is_served = verdict.is_served();
    let is_in_doubt = !is_served && !ledger.candidates_of(gfid, piece)?.is_empty();
    let sum = match verdict {
        Verdict::Good => after,
        Verdict::Provisional => provisional(after),
        Verdict::Unconfirmed => CHANGED,
        Verdict::Damaged if is_in_doubt => ledger.candidate_if_marked(gfid, piece, POISON),
        Verdict::Damaged => POISON,
        Verdict::Unknown => UNKNOWN,
    };
    Ok(Edge { piece, sum, is_served, is_in_doubt })
}

fn finish(ledger: &mut Ledger, gfid: &Gfid, file: &File, edit: Edit<'_>, prepared: &Prepared) -> Result<(), Errno> {
    let Prepared { pieces, edges, written, new_size } = prepared;
    ledger.candidates.forget(gfid, pieces.clone());
    ledger.header.state.doubts.unverified.remove(gfid, prepared.replaced());
    edges.iter().for_each(|edge| ledger.header.state.patches.confirm(gfid, edge.piece));
    let (mut rewritten, sums) = (ledger.marked(gfid, pieces.clone()), &mut ledger.sums);
    ledger.rows.update(gfid, |row| {
        row.size = *new_size;
        match edit {
            Edit::Write(offset, _) => {
                sums.clear(gfid, row, pieces.start..offset / PIECE_BYTES);
                sums.set(gfid, row, offset / PIECE_BYTES, written);
            }
            Edit::Allocate(..) | Edit::Resize(_) => sums.clear(gfid, row, pieces.clone()),
        }
        for &Edge { piece, sum, is_served, is_in_doubt } in edges {
            match sum {
                UNKNOWN => row.unknown.insert(only(piece)),
                _ => sums.set(gfid, row, piece, &[sum]),
            }
            if is_in_doubt {
                row.doubt(only(piece));
            }
            if !is_served {
                rewritten.remove(only(piece));
            }
        }
        row.limit_unknown();
    })?;
    ledger.unmark_rewritten(gfid, &rewritten)?;
    let Some(known) = ledger.header.state.wrong_sizes.get(gfid) else { return Ok(()) };
    // An edit that does not reach the end of the file leaves its size wrong.
    match file.size().ok().filter(|actual| actual != new_size) {
        Some(actual) if (actual, *new_size) == known => Ok(()),
        Some(actual) => {
            ledger.header.note_wrong_size(gfid, actual, *new_size);
            ledger.header.save()
        }
        None => ledger.header.clear_wrong_size(gfid),
    }
}

/// After a failed edit, its pieces may have the old content, the new one or a mixture.
fn give_up(ledger: &mut Ledger, gfid: &Gfid, file: &File, edit: Edit<'_>, prepared: &Prepared) -> Result<(), Errno> {
    let keeps_candidates = ledger.header.state.doubts.is_on;
    if keeps_candidates {
        ledger.epochs.doubts = ledger.epochs.in_sync;
        ledger.candidates.add(&prepared.record(gfid, edit));
        ledger.candidates.take_size(gfid);
    }
    ledger.rows.update(gfid, |row| {
        let pieces = prepared.pieces.start..if prepared.new_size == row.size { prepared.pieces.end } else { ALL.end };
        if keeps_candidates { row.doubt(pieces) } else { row.forget(pieces) }
    })?;
    ledger.size_for_reader(gfid, file).map(drop)
}
