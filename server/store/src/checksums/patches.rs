//! The partial changes of damaged pieces. Such a change leaves a piece without a checksum, so a heal could not recognise the
//! good copy of a returning replica, and would overwrite it. The brick therefore keeps the last checksum, which bytes have
//! changed since, and what they were.
//!
//! A copy is intact if it matches that checksum, either as it is or with the changes undone. With the changed bytes it is
//! then the right content. A power loss can drop a checksum too, so every damaged piece starts with an empty patch.

use super::Checksums;
use super::ledger::Ledger;
use super::pieces::{PIECE, PIECE_BYTES, POISON, Ranges, Sum, UNKNOWN, only, sum_of};
use crate::feed::Edit;
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Each takes 4 KiB of the header. Further pieces are repaired only from replicas that are in sync.
const PATCHES_MAX: usize = 32;

/// What is needed to undo the changes of one piece.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Undo {
    /// The checksum that the piece had before them, which may have matched no data already.
    base: Sum,
    /// Its damaged content at that time.
    original: Vec<u8>,
    /// The changed bytes, counted from the start of the piece.
    changed: Ranges,
}

/// A brick's changed damaged pieces. Each has the checksums of its damaged content before and after the last change, which
/// expose further damage.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Patches(BTreeMap<([u8; 16], u64), (Undo, [Sum; 2])>);

impl Patches {
    /// Forgets the changes of a piece, because the changed bytes were damaged themselves.
    pub fn remove(&mut self, gfid: &Gfid, piece: u64) {
        self.0.remove(&(gfid.0, piece));
    }

    /// Forgets the pieces that have new content.
    pub fn remove_all(&mut self, gfid: &Gfid, pieces: &Range<u64>) {
        self.0.retain(|(of, piece), _| *of != gfid.0 || !pieces.contains(piece));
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
        let with_bytes_of = |source: &[u8]| {
            let mut piece = copy.to_vec();
            piece.resize(PIECE, 0);
            for range in self.undo.changed.all().iter().map(|range| range.start as usize..range.end as usize) {
                piece.get_mut(range.clone())?.copy_from_slice(source.get(range)?);
            }
            Some(piece)
        };
        let is_intact = [sum_of(copy), sum_of(&with_bytes_of(&self.undo.original)?)].contains(&self.undo.base);
        let mut right = with_bytes_of(&self.current).filter(|_| is_intact)?;
        right.truncate(copy.len());
        Some(right)
    }

    /// Whether the bytes of a range of the file that lie in this piece were all written after its damage.
    pub fn covers(&self, piece_offset: u64, bytes: Range<u64>) -> bool {
        self.undo.changed.covers(within(piece_offset, bytes))
    }
}

/// The part of a range that lies in the piece at an offset, counted from there.
fn within(piece_offset: u64, range: Range<u64>) -> Range<u64> {
    let [start, end] = [range.start, range.end].map(|offset| offset.saturating_sub(piece_offset).min(PIECE_BYTES));
    start..end
}

fn read_piece(file: &File, piece: u64) -> Option<Vec<u8>> {
    let mut data = vec![0; PIECE];
    file.read_up_to(&mut data, piece * PIECE_BYTES).ok().map(|_| data)
}

fn drop_unmarked(ledger: &mut Ledger) {
    let state = &mut ledger.header.state;
    let marks = [&state.marks, &state.unreadable];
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
        let content = file.and_then(|file| read_piece(file, piece));
        let sum = content.as_deref().map_or(UNKNOWN, sum_of);
        let undo = Undo { base, original: content.unwrap_or_default(), changed: Ranges::default() };
        patches.extend((sum != base).then_some(((gfid.0, piece), (undo, [sum; 2]))));
    }
    Ok(())
}

/// Records an edit of a file of `size` that is about to change a part of a damaged piece.
pub fn note(
    ledger: &mut Ledger,
    (gfid, file): (&Gfid, &File),
    piece: u64,
    edit: Edit<'_>,
    size: u64,
) -> Result<(), Errno> {
    let base = ledger.expected(gfid, &only(piece))?[0];
    drop_unmarked(ledger);
    let state = &mut ledger.header.state;
    let Some(before) = read_piece(file, piece) else {
        return state.patches.0.remove(&(gfid.0, piece)).map_or(Ok(()), |_| ledger.header.save());
    };
    let (start, mut after) = (piece * PIECE_BYTES, before.clone());
    let changed = within(start, edit.changed(size));
    after[changed.start as usize..changed.end as usize].fill(0);
    if let Edit::Write(offset, data) = edit {
        let written = within(start, offset..offset + data.len() as u64);
        let target = &mut after[written.start as usize..written.end as usize];
        target.copy_from_slice(&data[start.saturating_sub(offset) as usize..][..target.len()]);
    }
    let sums = [sum_of(&before), sum_of(&after)];
    let mut undo = match state.patches.0.remove(&(gfid.0, piece)) {
        Some((undo, earlier)) if [UNKNOWN, POISON].contains(&base) && earlier.contains(&sums[0]) => undo,
        _ => Undo { base, original: before, changed: Ranges::default() },
    };
    undo.changed.insert(changed);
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
    /// The changes of the damaged piece at an offset, if they are known and it has not been damaged again.
    pub fn patch(&self, gfid: &Gfid, offset: u64) -> Option<Patch> {
        let piece = offset / PIECE_BYTES;
        let (undo, sums) = self.with(|ledger| ledger.header.state.patches.0.get(&(gfid.0, piece)).cloned())??;
        let current = read_piece(&self.open(gfid).ok()??, piece);
        let is_same = sums.contains(&current.as_deref().map_or(UNKNOWN, sum_of));
        is_same.then(|| Patch { undo, current: current.unwrap_or_default() })
    }
}
