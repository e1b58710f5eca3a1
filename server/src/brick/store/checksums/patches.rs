//! The partial changes of damaged pieces. Such a change leaves a piece without a checksum, so a heal could not recognise the
//! good copy of a returning replica, and would overwrite it. The brick therefore keeps the bytes that the changes replaced.
//!
//! ```text
//! the other replica's piece + the replaced bytes    matches the last checksum? Then the rest of that piece is right.
//! the other replica's piece + the changed bytes     the right content, whichever of the changes that replica has missed
//! ```

use super::Checksums;
use super::ledger::Ledger;
use super::pieces::{PIECE, PIECE_BYTES, POISON, Sum, UNKNOWN, only, sum_of};
use crate::brick::store::feed::Edit;
use crate::brick::store::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Each can take 4 KiB of the header. Further pieces are repaired only from replicas that are in sync.
const PATCHES_MAX: usize = 32;

/// What is needed to undo the changes of one piece.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Undo {
    /// The last checksum that the piece had.
    base: Sum,
    /// The bytes from the first changed one to the last, within the piece.
    range: Range<usize>,
    replaced: Vec<u8>,
}

/// A brick's changed damaged pieces. Each has the checksums of its damaged content before and after the last change, which
/// expose further damage.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Patches(BTreeMap<([u8; 16], u64), (Undo, [Sum; 2])>);

/// The changes of a damaged piece, for another replica.
#[derive(Serialize, Deserialize)]
pub struct Patch {
    undo: Undo,
    changed: Vec<u8>,
}

impl Patch {
    /// The right content of the piece, if `copy` is intact.
    pub fn apply(&self, copy: &[u8]) -> Option<Vec<u8>> {
        let with = |bytes: &[u8]| {
            let mut piece = copy.to_vec();
            piece.resize(PIECE, 0);
            piece.get_mut(self.undo.range.clone()).filter(|part| part.len() == bytes.len())?.copy_from_slice(bytes);
            Some(piece)
        };
        let mut right = with(&self.changed)
            .filter(|_| with(&self.undo.replaced).is_some_and(|original| sum_of(&original) == self.undo.base))?;
        right.truncate(copy.len());
        Some(right)
    }
}

fn read_piece(file: &File, piece: u64) -> Option<Vec<u8>> {
    let mut data = vec![0; PIECE];
    file.read_up_to(&mut data, piece * PIECE_BYTES).ok().map(|_| data)
}

/// Records an edit of a file of `size` that is about to change a part of a damaged piece.
pub fn note(
    ledger: &mut Ledger,
    (gfid, file): (&Gfid, &File),
    piece: u64,
    edit: Edit<'_>,
    size: u64,
) -> Result<(), Errno> {
    let expected = ledger.expected(gfid, &only(piece))?[0];
    let state = &mut ledger.header.state;
    let Some(before) = read_piece(file, piece) else { return Ok(()) };
    let start = piece * PIECE_BYTES;
    let within = |range: Range<u64>| {
        let [from, to] = [range.start, range.end].map(|offset| offset.saturating_sub(start).min(PIECE_BYTES) as usize);
        from..to
    };
    let (mut range, mut original, mut after) = (within(edit.changed(size)), before.clone(), before.clone());
    after[range.clone()].fill(0);
    if let Edit::Write(offset, data) = edit {
        let (written, skipped) = (within(offset..offset + data.len() as u64), start.saturating_sub(offset) as usize);
        after[written.clone()].copy_from_slice(&data[skipped..skipped + written.len()]);
    }
    let base = match (expected, state.patches.0.remove(&(gfid.0, piece))) {
        (UNKNOWN | POISON, Some((undo, sums))) if sums.contains(&sum_of(&before)) => {
            original[undo.range.clone()].copy_from_slice(&undo.replaced);
            range = range.start.min(undo.range.start)..range.end.max(undo.range.end);
            undo.base
        }
        (UNKNOWN | POISON, _) => return Ok(()),
        _ => expected,
    };
    state.patches.0.retain(|(gfid, piece), _| state.marks.count(&Gfid(*gfid), only(*piece)) > 0);
    if state.patches.0.len() >= PATCHES_MAX {
        return Ok(());
    }
    let undo = Undo { base, replaced: original[range.clone()].to_vec(), range };
    state.patches.0.insert((gfid.0, piece), (undo, [sum_of(&before), sum_of(&after)]));
    ledger.header.save()
}

impl Checksums {
    /// The changes of the damaged piece at an offset, if they are known and it has not been damaged again.
    pub(in crate::brick::store) fn patch(&self, gfid: &Gfid, offset: u64) -> Option<Patch> {
        let piece = offset / PIECE_BYTES;
        let (undo, sums) = self.with(|ledger| ledger.header.state.patches.0.get(&(gfid.0, piece)).cloned())??;
        let data = read_piece(&self.open(gfid).ok()??, piece).filter(|data| sums.contains(&sum_of(data)))?;
        Some(Patch { changed: data[undo.range.clone()].to_vec(), undo })
    }
}
