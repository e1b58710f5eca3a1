//! What heals and repairs need in order to exchange pieces that are damaged or in doubt.

use super::bad_blocks::note_unreadable;
use super::doubts::{CHANGED, UNMARKED, cancels_earlier, provisional};
use super::ledger::{Ledger, Verdict, hash_piece};
use super::pieces::{ALL, PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, bytes_of, only, pieces_of, sum_of};
use super::{Checksums, DamagedPiece, Patch, objects};
use crate::files::DataFile as _;
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use bytes::Bytes;
use rustix::fs::OFlags;
use std::ops::Range;

/// A piece, and what its brick knows of it.
pub struct Inspected {
    /// Empty if the disk cannot read it.
    pub data: Bytes,
    /// What the checksums say of it.
    pub verdict: Verdict,
    /// It has candidates instead of a checksum.
    pub is_in_doubt: bool,
    /// It is marked only because it is a copy of another replica's unconfirmed piece.
    pub is_copy: bool,
    /// The checksum of a good copy, if that is known.
    pub sum: Option<Sum>,
    /// A replica that was in sync in this epoch or later has missed no synced change of it.
    pub unchanged_since: Option<u64>,
}

/// What a heal makes of a piece that its source cannot serve.
#[allow(clippy::large_enum_variant, reason = "each one comes with a 4 KiB piece")]
pub enum Received {
    /// The piece stays unconfirmed with a vote of its own, or stays a copy of such a piece.
    Unchanged,
    /// See `Verdict::Provisional`.
    Provisional(Vec<u8>),
    /// The piece is marked. Without `data`, it keeps its bytes. `copy_of` is the checksum of an unconfirmed source.
    Damaged { data: Option<Vec<u8>>, sum: Option<Sum>, patch: Option<Patch>, is_in_doubt: bool, copy_of: Option<Sum> },
}

impl Checksums {
    /// Whether the piece at an offset is in doubt.
    pub fn is_in_doubt(&self, gfid: &Gfid, offset: u64) -> bool {
        self.run(|ledger| Ok(ledger.candidates_of(gfid, offset / PIECE_BYTES)?.is_empty())) == Ok(Some(false))
    }

    /// Reads and judges the piece at an offset. A known bad sector is skipped, because it can take seconds to fail.
    pub fn inspect(&self, gfid: &Gfid, offset: u64) -> Result<Inspected, Errno> {
        let file = objects::open(&self.0.dot, gfid, OFlags::empty())?.ok_or(Errno::ESTALE)?;
        let inspected = self.run(|ledger| inspect(ledger, gfid, &file, offset / PIECE_BYTES))?;
        Ok(inspected.unwrap_or_else(|| {
            let data = file.read(offset, PIECE);
            let is_damaged = data.is_err() || !self.kept_marks(gfid, &(offset..offset + 1)).is_empty();
            Inspected {
                data: data.unwrap_or_default(),
                verdict: if is_damaged { Verdict::Damaged } else { Verdict::Unknown },
                is_in_doubt: false,
                is_copy: false,
                sum: None,
                unchanged_since: None,
            }
        }))
    }

    /// Whether this replica was in sync in an epoch or later.
    pub(crate) fn was_in_sync(&self, epoch: u64) -> bool {
        self.lock().epochs.is_some_and(|epochs| epochs.in_sync >= Some(epoch))
    }

    /// Whether this replica has every effect up to a position.
    pub(crate) fn has_effects_to(&self, position: Position) -> bool {
        self.lock().epochs.is_some_and(|epochs| epochs.complete_to >= position)
    }

    /// Stores pieces by their offsets. The marks are durable before any checksum or damaged byte is written.
    pub(crate) fn receive(&self, gfid: &Gfid, file: &File, pieces: &[(u64, Received)]) -> Result<(), Errno> {
        // A heal can reach a new brick before its first upkeep.
        self.turn_on()?;
        let mut slot = self.lock();
        let announce = |ledger: &mut Ledger| {
            let size = ledger.size_for_reader(gfid, file)?.unwrap_or(0);
            let inside = pieces.iter().filter(|(offset, _)| *offset < size).map(|(at, it)| (at / PIECE_BYTES, it));
            let new_sums = Vec::from_iter(inside.map(|(piece, it)| (piece, announce(ledger, gfid, piece, it))));
            // The marks come first. After a crash, a piece with its source's checksum and no mark would pass as an
            // unconfirmed copy of that version, and a repair could accept it although it has missed synced writes.
            ledger.header.save()?;
            for (piece, new) in new_sums {
                new.map_or(Ok(()), |(sums, is_in_doubt)| ledger.replace_sum(gfid, piece, &sums, is_in_doubt))?;
            }
            Ok(size)
        };
        let (size, mut rewritten) = (slot.before_change(announce)?.ok_or(Errno::EIO)?, Ranges::default());
        let mut overwritten = Vec::new();
        for (offset, received) in pieces.iter().filter(|(offset, _)| *offset < size) {
            let (Received::Provisional(data) | Received::Damaged { data: Some(data), .. }) = received else { continue };
            let (piece, mut data) = (offset / PIECE_BYTES, data.clone());
            data.resize((size - offset).min(PIECE_BYTES) as usize, 0);
            let own = hash_piece(file, piece, size);
            // A part of a bad sector cannot be written. The repair replaces it.
            if own != sum_of(&data) && (own != UNKNOWN || data.len() == PIECE) {
                file.write_all_at(&data, *offset)?;
                overwritten.push(piece);
            }
            if matches!(received, Received::Provisional(_)) {
                rewritten.insert(only(piece));
            }
        }
        let finish = |ledger: &mut Ledger| {
            // A write replaces a bad sector. `inspect` would go on skipping it, and miss a copy that a repair needs.
            let state = &mut ledger.header.state;
            for piece in overwritten.iter().filter(|piece| state.marks.count(gfid, only(**piece)) > 0) {
                state.unreadable.remove(gfid, only(*piece));
            }
            ledger.unmark_rewritten(gfid, &rewritten)?;
            rewritten.within(ALL).for_each(|pieces| _ = ledger.unconfirmed.insert(gfid, pieces));
            Ok(())
        };
        slot.run(finish).map(drop)
    }

    /// Declares pieces damaged although they match their checksums, because they were copied from damaged data.
    pub fn mark_damaged(&self, gfid: &Gfid, damaged: &[DamagedPiece]) -> Result<(), Errno> {
        if damaged.is_empty() {
            return Ok(());
        }
        let Some(file) = objects::open(&self.0.dot, gfid, OFlags::empty())? else { return Ok(()) };
        // Without a checksum, the source may be only unconfirmed.
        let may_doubt = self
            .with(|Ledger { header, .. }| header.state.doubts.is_on && header.state.doubts.has_replicas)
            == Some(true);
        let received = |sum: Option<Sum>| Received::Damaged {
            data: None,
            sum,
            patch: None,
            is_in_doubt: may_doubt && sum.is_none(),
            copy_of: None,
        };
        self.receive(gfid, &file, &Vec::from_iter(damaged.iter().map(|(offset, sum)| (*offset, received(*sum)))))
    }

    /// Whether any piece waits to be settled with the other replicas.
    pub fn has_unconfirmed(&self) -> bool {
        self.with(|ledger| ledger.unconfirmed.files().next().is_some()) == Some(true)
    }

    /// Whether any marked piece is in doubt, as after a heal from an unconfirmed one. It need not be damaged.
    pub fn has_marks_in_doubt(&self) -> bool {
        let search = |Ledger { header, rows, .. }: &mut Ledger| {
            for gfid in header.state.marks.files() {
                let Some(row) = rows.get(&gfid)? else { continue };
                if header.state.marks.within(&gfid, ALL).into_iter().any(|it| row.doubted.within(it).next().is_some()) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        self.run(search) == Ok(Some(true))
    }

    /// Whether a file has a piece that is marked although it is right, which the next repair will find.
    pub fn has_provisional(&self, gfid: &Gfid) -> bool {
        let listed = self.with(|ledger| ledger.unconfirmed.within(gfid, ALL)).unwrap_or_default();
        let mut pieces = listed.into_iter().flatten().flat_map(|piece| self.inspect(gfid, piece * PIECE_BYTES));
        pieces.any(|piece| piece.verdict == Verdict::Provisional)
    }

    /// Lets the unconfirmed pieces of a file be settled without the absent replicas. False if it has none, or is damaged too.
    pub fn waive_absent(&self, gfid: &Gfid) -> bool {
        let waive = |Ledger { waived, unconfirmed, header, .. }: &mut Ledger| {
            let damaged = header.state.marks.count(gfid, ALL) + header.state.unreadable.count(gfid, ALL);
            waived.extend((damaged == 0).then_some(*gfid));
            waived.retain(|file| unconfirmed.count(file, ALL) > 0);
            waived.contains(gfid)
        };
        self.with(waive) == Some(true)
    }

    /// Whether `waive_absent` applies to a file.
    pub fn is_waived(&self, gfid: &Gfid) -> bool {
        self.with(|ledger| ledger.waived.contains(gfid)) == Some(true)
    }

    /// Records that the pieces at these offsets are about to be accepted although no replica has confirmed them.
    pub fn note_unverified(&self, gfid: &Gfid, offsets: &[u64]) -> Result<(), Errno> {
        let note = |ledger: &mut Ledger| {
            offsets.iter().for_each(|offset| ledger.note_unverified(gfid, only(offset / PIECE_BYTES)));
            if offsets.is_empty() { Ok(()) } else { ledger.header.save() }
        };
        self.run(note).map(drop)
    }

    /// The ranges that were accepted in that way and have not been overwritten since, in ascending order.
    pub fn unverified(&self) -> Vec<(Gfid, Range<u64>)> {
        let all = self.with(|ledger| ledger.header.state.doubts.unverified.clone()).unwrap_or_default();
        let ranges = |gfid: Gfid| all.within(&gfid, ALL).into_iter().map(move |pieces| (gfid, bytes_of(&pieces)));
        all.files().flat_map(ranges).collect()
    }

    /// Takes a file off that list, and returns whether it was on it.
    pub fn clear_unverified(&self, gfid: &Gfid) -> bool {
        self.with(|ledger| ledger.header.state.doubts.unverified.remove(gfid, ALL)) == Some(true)
    }

    /// Makes room in the list of unconfirmed pieces for those of a range that is about to be settled.
    pub fn make_room_to_settle(&self, gfid: &Gfid, range: Range<u64>) {
        self.with(|ledger| ledger.make_room_for_unconfirmed(gfid, pieces_of(&range).count() / 2));
    }
}

fn inspect(ledger: &mut Ledger, gfid: &Gfid, file: &File, piece: u64) -> Result<Inspected, Errno> {
    let size = ledger.size_for_reader(gfid, file)?.unwrap_or(0);
    let length = size.saturating_sub(piece * PIECE_BYTES).min(PIECE_BYTES) as usize;
    let may_read = ledger.header.state.unreadable.count(gfid, only(piece)) == 0;
    let data = may_read.then(|| file.read(piece * PIECE_BYTES, length).ok()).flatten();
    let verdict = match &data {
        _ if length == 0 => Verdict::Unknown,
        Some(data) => ledger.assess(gfid, piece, sum_of(data))?,
        None => note_unreadable(ledger, gfid, piece).map(|()| Verdict::Damaged)?,
    };
    let (data, newest) = (data.unwrap_or_default(), ledger.candidates_of(gfid, piece)?.pop());
    if newest.is_some() && !verdict.is_served() {
        ledger.disputed.insert_or_widen(gfid, only(piece));
    }
    let is_unchanged = verdict != Verdict::Provisional && newest.is_some_and(|it| !cancels_earlier(&it));
    Ok(Inspected {
        sum: if verdict == Verdict::Provisional { Some(sum_of(&data)) } else { ledger.right_sum(gfid, piece)? },
        unchanged_since: ledger.epochs.doubts.filter(|_| is_unchanged),
        is_in_doubt: newest.is_some(),
        is_copy: verdict == Verdict::Damaged && is_intact_copy(ledger, gfid, piece, &data),
        verdict,
        data,
    })
}

/// Whether a marked piece with this content is a copy of an unconfirmed one, and differs from that only by later changes.
pub(super) fn is_intact_copy(ledger: &Ledger, gfid: &Gfid, piece: u64, content: &[u8]) -> bool {
    let state = &ledger.header.state;
    let Some(&copied) = state.doubts.copies.get(&(gfid.0, piece)).filter(|_| !content.is_empty()) else { return false };
    let found = sum_of(content);
    found == copied || state.patches.get(gfid, piece, content).is_some_and(|patch| patch.leads(copied, found))
}

/// Notes a received piece in the header. Returns its new checksums and whether it is in doubt, unless it is unchanged.
fn announce(ledger: &mut Ledger, gfid: &Gfid, piece: u64, received: &Received) -> Option<([Sum; 2], bool)> {
    let (sums, is_in_doubt) = match received {
        Received::Unchanged => return None,
        Received::Provisional(data) => ([CHANGED, provisional(sum_of(data))], true),
        Received::Damaged { sum, patch, is_in_doubt, copy_of, .. } => {
            match is_in_doubt {
                // It does not count as found damage, because it may still be confirmed.
                true => _ = ledger.header.state.marks.insert(gfid, only(piece)),
                false => ledger.mark(gfid, only(piece)),
            }
            ledger.unconfirmed.remove(gfid, only(piece));
            ledger.note_copy(gfid, piece, *copy_of);
            ledger.header.state.patches.replace(gfid, piece, patch.as_ref());
            // Without a mark, the copy would confirm its own source after a crash. The background work returns to a piece
            // in doubt, and marks it once there is room.
            match ledger.header.state.marks.count(gfid, only(piece)) == 0 && ledger.header.state.doubts.is_on {
                true => ([UNMARKED; 2], true),
                false => ([POISON, sum.unwrap_or(POISON)], *is_in_doubt),
            }
        }
    };
    ledger.epochs.doubts.take_if(|_| is_in_doubt);
    Some((sums, is_in_doubt))
}
