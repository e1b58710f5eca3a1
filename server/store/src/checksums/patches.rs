//! The partial changes of damaged pieces. Such a change leaves a piece without a checksum, so a heal could not recognise the
//! good copy of a returning replica, and would overwrite it. The brick therefore keeps the last checksum, which bytes have
//! changed since, and what they were.
//!
//! A copy is intact if it matches that checksum, either as it is or with the changes undone. With the changed bytes it is
//! then the right content. Before cluster version 9 a power loss drops checksums, so every damaged piece starts with an
//! empty patch.

use super::Checksums;
use super::ledger::{Ledger, read_piece};
use super::pieces::{PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, ZEROS, bytes_of, only, pieces_of, sum_of};
use crate::feed::Edit;
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Each takes up to 8 KiB of the header. Further pieces are repaired only from replicas that are in sync.
pub const PATCHES_MAX: usize = 32;

/// What is needed to undo the changes of one piece.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Undo {
    /// The checksum that the piece had before them, which may have matched no data already.
    base: Sum,
    /// Its damaged content at that time.
    original: Vec<u8>,
    /// The changed bytes, counted from the start of the piece.
    changed: Ranges,
    #[serde(skip)]
    details: Details,
    #[serde(skip)]
    accuracy: Accuracy,
}

/// Whether `Details::written` has exactly what the changes of a piece have written.
#[derive(Clone, Copy, Default, PartialEq)]
enum Accuracy {
    /// A change has failed, or another process has made the patch. It may have been rebuilt from damaged data.
    #[default]
    Uncertain,
    /// It becomes exact if the running change succeeds.
    Pending,
    Exact,
}

/// What release 0.5.0 adds to a stored patch.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Details {
    /// The epoch of the first change.
    since: Option<u64>,
    /// The changed bytes before the last change, which a crash may have prevented.
    changed_before: Option<Ranges>,
    /// A piece with the right values of the changed bytes, which outlast further damage.
    written: Vec<u8>,
    /// The last of the changes that was resent after a failover.
    resent: Option<ResentWrite>,
    /// See `Patch::follows`.
    follows: Option<Position>,
}

/// A write into a damaged piece that this brick has applied in a later epoch than its primary did. That primary may have
/// the only intact copy, although it was never in sync in the epoch of the patch.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ResentWrite {
    epoch: u64,
    /// The start and the end of the written bytes, counted from the start of the piece.
    bounds: [u64; 2],
    /// The checksum of those bytes.
    sum: Sum,
}

impl ResentWrite {
    /// The epoch in which the primary has applied it.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether a copy of the piece has the written bytes. An outdated copy can have them by chance.
    pub fn is_in(&self, copy: &[u8]) -> bool {
        let [start, end] = self.bounds;
        copy.get(start as usize..end as usize).is_some_and(|bytes| sum_of(bytes) == self.sum)
    }
}

impl Undo {
    fn new(base: Sum, original: Vec<u8>, since: Option<u64>) -> Undo {
        let details = Details { since, ..Details::default() };
        Undo { base, original, changed: Ranges::default(), details, accuracy: Accuracy::Exact }
    }

    /// Leaves out the changes that a crash has undone. `current` is empty if the piece is unreadable.
    fn fit_to(mut self, [before, after]: [Sum; 2], current: &[u8]) -> Option<Undo> {
        let found = if current.is_empty() { UNKNOWN } else { sum_of(current) };
        if self.details.written.is_empty() {
            // It has no changes, or release 0.4.0 has stored it.
            self.details.written = [current, &[0; PIECE][current.len()..]].concat();
            return (found == after || self.changed.is_empty()).then_some(self);
        }
        if found != after
            && found == before
            && let Some(changed) = self.details.changed_before.clone()
        {
            self.changed = changed;
        } else if found != after && found == sum_of(&self.original) && found != ZEROS {
            self.changed = Ranges::default();
        }
        Some(self)
    }
}

/// A brick's changed damaged pieces. Each has the checksums of its damaged content before and after the last change, which
/// show whether that change has reached the disk.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Patches(BTreeMap<([u8; 16], u64), (Undo, [Sum; 2])>);

impl Patches {
    /// See `Checksums::patch`.
    pub fn get(&self, gfid: &Gfid, piece: u64, current: &[u8]) -> Option<Patch> {
        let (undo, sums) = self.0.get(&(gfid.0, piece)).cloned()?;
        let undo = undo.fit_to(sums, current)?;
        Some(Patch { current: undo.details.written.clone(), undo })
    }

    /// Forgets the changes of a piece, or takes those that come with another replica's bytes.
    pub fn replace(&mut self, gfid: &Gfid, piece: u64, patch: Option<&Patch>) {
        self.0.remove(&(gfid.0, piece));
        if let Some(Patch { undo, current }) = patch
            .filter(|it| self.0.len() < PATCHES_MAX && it.current.len() <= PIECE && it.undo.original.len() <= PIECE)
        {
            let details = Details { written: current.clone(), changed_before: None, ..undo.details };
            self.0.insert((gfid.0, piece), (Undo { details, ..undo.clone() }, [sum_of(&undo.original); 2]));
        }
    }

    /// Records that the change of a piece which `note` has announced is made.
    pub fn confirm(&mut self, gfid: &Gfid, piece: u64) {
        if let Some((undo, _)) = self.0.get_mut(&(gfid.0, piece)).filter(|(it, _)| it.accuracy == Accuracy::Pending) {
            undo.accuracy = Accuracy::Exact;
        }
    }

    /// Whether the pending change and the earlier ones replace all `length` bytes of the piece, and `content` still has them.
    pub fn is_fully_rewritten(&self, gfid: &Gfid, piece: u64, length: u64, content: &[u8]) -> bool {
        self.0.get(&(gfid.0, piece)).is_some_and(|(Undo { changed, details, accuracy, .. }, _)| {
            *accuracy == Accuracy::Pending && changed.covers(0..length) && details.written == content
        })
    }

    /// The pieces with changes. They are still damaged or unconfirmed, unless release 0.4.0 has stored the patch.
    pub fn changed_pieces(&self) -> impl Iterator<Item = (Gfid, u64)> {
        let changed = self.0.iter().filter(|(_, (undo, _))| undo.details.changed_before.is_some());
        changed.map(|((gfid, piece), _)| (Gfid(*gfid), *piece))
    }

    pub fn details(&self) -> Vec<&Details> {
        self.0.values().map(|(undo, _)| &undo.details).collect()
    }

    pub fn set_details(&mut self, all: Vec<Details>) {
        self.0.values_mut().zip(all).for_each(|((undo, _), details)| undo.details = details);
    }

    /// Forgets the pieces that have new content, and returns whether there were any.
    pub fn remove_all(&mut self, gfid: &Gfid, pieces: &Range<u64>) -> bool {
        let count = self.0.len();
        self.0.retain(|(of, piece), _| *of != gfid.0 || !pieces.contains(piece));
        self.0.len() < count
    }
}

/// The changes of a damaged piece, for another replica.
#[derive(Serialize, Deserialize)]
pub struct Patch {
    undo: Undo,
    current: Vec<u8>,
}

impl Patch {
    /// The right content of the piece, if `copy` is intact.
    pub fn apply(&self, copy: &[u8]) -> Option<Vec<u8>> {
        let undone = self.with_bytes_of(copy, &self.undo.original)?;
        self.apply_unchecked(copy).filter(|_| [sum_of(copy), sum_of(&undone)].contains(&self.undo.base))
    }

    /// The same for a copy whose unchanged bytes are known to be right.
    pub fn apply_unchecked(&self, copy: &[u8]) -> Option<Vec<u8>> {
        self.with_bytes_of(copy, &self.current)
    }

    fn with_bytes_of(&self, copy: &[u8], source: &[u8]) -> Option<Vec<u8>> {
        let mut piece = copy.to_vec();
        piece.resize(PIECE, 0);
        for range in self.undo.changed.all().iter().map(|range| range.start as usize..range.end as usize) {
            piece.get_mut(range.clone())?.copy_from_slice(source.get(range)?);
        }
        Some(piece)
    }

    /// Whether these changes, and nothing else, have turned a piece with the checksum `from` into one with `to`.
    pub(super) fn leads(&self, from: Sum, to: Sum) -> bool {
        let original = &self.undo.original;
        sum_of(original) == from && self.apply_unchecked(original).is_some_and(|changed| sum_of(&changed) == to)
    }

    /// Whether any byte has changed since the damage.
    pub fn has_changes(&self) -> bool {
        !self.undo.changed.is_empty()
    }

    /// A replica that was in sync in this epoch or later, and has all effects up to `follows`, has the unchanged bytes.
    pub fn since(&self) -> Option<u64> {
        self.undo.details.since
    }

    /// The same holds for a replica that was in sync in the epoch of this write, and has it.
    pub fn resent(&self) -> Option<ResentWrite> {
        self.undo.details.resent
    }

    /// All changes of the piece that the patch lacks are at or below this position. `None` if that is not known.
    pub fn follows(&self) -> Option<Position> {
        self.undo.details.follows
    }

    /// Sets `since`, `resent` and `follows`, which travel apart from the patch.
    pub fn with_details(mut self, since: Option<u64>, resent: Option<ResentWrite>, follows: Option<Position>) -> Patch {
        self.undo.details = Details { since, resent, follows, ..self.undo.details };
        self
    }

    /// The right bytes of the part of a file's range that lies in this piece, if all of them were written after its damage.
    /// An uncertain patch has to agree with the piece's `content`.
    pub fn written(&self, piece_offset: u64, bytes: Range<u64>, content: &[u8]) -> Option<&[u8]> {
        let is_intact = !content.is_empty() && self.apply_unchecked(content).is_some_and(|it| it.starts_with(content));
        let (part, is_right) = (within(piece_offset, bytes), is_intact || self.undo.accuracy == Accuracy::Exact);
        self.current.get(part.start as usize..part.end as usize).filter(|_| is_right && self.undo.changed.covers(part))
    }
}

/// The part of a range that lies in the piece at an offset, counted from there.
fn within(piece_offset: u64, range: Range<u64>) -> Range<u64> {
    let [start, end] = [range.start, range.end].map(|offset| offset.saturating_sub(piece_offset).min(PIECE_BYTES));
    start..end
}

fn drop_unmarked(ledger: &mut Ledger) {
    let state = &mut ledger.header.state;
    let marks = [&state.marks, &state.unreadable, &ledger.unconfirmed];
    state.patches.0.retain(|(gfid, piece), _| marks.iter().any(|it| it.count(&Gfid(*gfid), only(*piece)) > 0));
}

/// Keeps the checksums of pieces that have just been marked. `file` is `None` if they are unreadable.
pub fn begin(ledger: &mut Ledger, gfid: &Gfid, file: Option<&File>, pieces: Range<u64>) -> Result<(), Errno> {
    drop_unmarked(ledger);
    for piece in pieces.take(PATCHES_MAX) {
        let (base, patches) = (ledger.expected(gfid, &only(piece))?[0], &mut ledger.header.state.patches.0);
        if patches.len() >= PATCHES_MAX || patches.contains_key(&(gfid.0, piece)) || [UNKNOWN, POISON].contains(&base) {
            continue;
        }
        let content = file.and_then(|file| read_piece(file, piece, u64::MAX));
        let sum = content.as_deref().map_or(UNKNOWN, sum_of);
        let undo = Undo::new(base, content.unwrap_or_default(), ledger.epochs.in_sync);
        patches.extend((sum != base).then_some(((gfid.0, piece), (undo, [sum; 2]))));
    }
    Ok(())
}

/// What an edit of a file of `size` makes of a whole piece.
pub fn edited(piece: u64, before: &[u8], edit: Edit<'_>, size: u64) -> Vec<u8> {
    let (start, mut after) = (piece * PIECE_BYTES, before.to_vec());
    let changed = within(start, edit.changed(size));
    after[changed.start as usize..changed.end as usize].fill(0);
    if let Edit::Write(offset, data) = edit {
        let written = within(start, offset..offset + data.len() as u64);
        let target = &mut after[written.start as usize..written.end as usize];
        target.copy_from_slice(&data[start.saturating_sub(offset) as usize..][..target.len()]);
    }
    after
}

/// Records that an edit of the bytes `changed` is about to give a damaged or unconfirmed piece the content `after`.
pub fn note(
    ledger: &mut Ledger,
    (gfid, piece): (&Gfid, u64),
    changed: Range<u64>,
    before: Vec<u8>,
    after: &[u8],
) -> Result<(), Errno> {
    let (base, is_in_doubt) = (ledger.right_sum(gfid, piece)?, !ledger.candidates_of(gfid, piece)?.is_empty());
    let since = ledger.epochs.doubts.filter(|_| is_in_doubt && base.is_some()).or(ledger.epochs.in_sync);
    drop_unmarked(ledger);
    let (state, sums) = (&mut ledger.header.state, [sum_of(&before), sum_of(after)]);
    let earlier = state.patches.0.remove(&(gfid.0, piece)).and_then(|(undo, known)| undo.fit_to(known, &before));
    let mut undo = match earlier.filter(|undo| is_in_doubt || base.is_none_or(|base| base == undo.base)) {
        Some(undo) if undo.changed.is_empty() => Undo { original: before, ..undo },
        Some(undo) => undo,
        None => Undo::new(base.unwrap_or(POISON), before, since),
    };
    undo.accuracy = if undo.accuracy == Accuracy::Exact { Accuracy::Pending } else { Accuracy::Uncertain };
    undo.details.changed_before = Some(undo.changed.clone());
    let Range { start, end } = within(piece * PIECE_BYTES, changed);
    undo.changed.insert(start..end);
    undo.details.written.resize(PIECE, 0);
    undo.details.written[start as usize..end as usize].copy_from_slice(&after[start as usize..end as usize]);
    if state.patches.0.len() >= PATCHES_MAX {
        // Unchanged pieces still have their checksums in the ledger.
        state.patches.0.retain(|_, (undo, _)| !undo.changed.is_empty());
    }
    if state.patches.0.len() >= PATCHES_MAX {
        return Ok(());
    }
    state.patches.0.insert((gfid.0, piece), (undo, sums));
    ledger.header.save()
}

impl Checksums {
    /// Sets `Patch::follows` in the patches that a change of a range has begun. `position_of` gets the bytes of a piece.
    ///
    /// `epoch` is the current one. It becomes `Patch::since` if the patch has none, because the brick has never been in sync
    /// or a heal has brought the patch without changes.
    pub fn date_patches(
        &self,
        gfid: &Gfid,
        range: Range<u64>,
        epoch: u64,
        position_of: impl Fn(Range<u64>) -> Position,
    ) -> Result<(), Errno> {
        let date = |Ledger { header, .. }: &mut Ledger| {
            let (pieces, mut is_changed) = (pieces_of(&range), false);
            let keys = (gfid.0, pieces.start)..(gfid.0, pieces.end);
            for ((_, piece), (undo, _)) in header.state.patches.0.range_mut(keys) {
                if undo.details.follows.is_none() && !undo.changed.is_empty() {
                    undo.details.follows = Some(position_of(bytes_of(&only(*piece))));
                    undo.details.since.get_or_insert(epoch);
                    is_changed = true;
                }
            }
            if is_changed { header.save() } else { Ok(()) }
        };
        self.run(date).map(drop)
    }

    /// Records the epoch of a write that another replica has sent, in the patches that have begun in a later one.
    pub fn note_received_write(&self, gfid: &Gfid, range: Range<u64>, epoch: u64) -> Result<(), Errno> {
        let note = |Ledger { header, .. }: &mut Ledger| {
            let (pieces, mut is_changed) = (pieces_of(&range), false);
            let keys = (gfid.0, pieces.start)..(gfid.0, pieces.end);
            for ((_, piece), (undo, _)) in header.state.patches.0.range_mut(keys) {
                let Range { start, end } = within(piece * PIECE_BYTES, range.clone());
                if undo.details.since > Some(epoch)
                    && undo.changed.covers(start..end)
                    && let Some(bytes) = undo.details.written.get(start as usize..end as usize)
                {
                    undo.details.resent = Some(ResentWrite { epoch, bounds: [start, end], sum: sum_of(bytes) });
                    is_changed = true;
                }
            }
            if is_changed { header.save() } else { Ok(()) }
        };
        if range.is_empty() { Ok(()) } else { self.run(note).map(drop) }
    }

    /// The changes of the damaged piece at an offset, if they are known.
    /// `current` is its content, which is empty if the disk cannot read it.
    pub fn patch(&self, gfid: &Gfid, offset: u64, current: &[u8]) -> Option<Patch> {
        self.with(|ledger| ledger.header.state.patches.get(gfid, offset / PIECE_BYTES, current))?
    }
}
