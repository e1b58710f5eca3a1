//! Checks that a write is still in its file before its retry is answered from the stored result.
//!
//! A write that a crash has left unanswered may be on one replica alone. If its piece is damaged there while it is in doubt,
//! the repair takes another replica's older copy. That is right only as long as nobody has been told of the write.

use super::backlog::store_found;
use super::ledger::{Ledger, hash_piece};
use super::pieces::{PIECE_BYTES, UNKNOWN, only, pieces_of};
use super::{Checksums, Inspected};
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;

/// What has become of the bytes of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// No repair has taken them back, and none will.
    Kept,
    /// A repair has yet to decide.
    AwaitsRepair,
    /// A repair has replaced their piece, and they are not in it.
    Undone,
}

impl Checksums {
    /// Judges a write of `data` at an offset. This reads only pieces that are or were in doubt, and confirms the intact ones.
    pub fn fate_of_write(&self, gfid: &Gfid, offset: u64, data: &[u8]) -> Result<Fate, Errno> {
        let Some(file) = self.open(gfid)? else { return Ok(Fate::Kept) };
        let Some(size) = self.run(|ledger| ledger.size_for_reader(gfid, &file))?.flatten() else {
            return Ok(Fate::Kept);
        };
        let range = offset..size.min(offset + data.len() as u64).max(offset);
        for piece in pieces_of(&range) {
            let start = piece * PIECE_BYTES;
            let is_disputed = self.with(|ledger| ledger.disputed.count(gfid, only(piece)) > 0) == Some(true);
            if !is_disputed && !self.is_in_doubt(gfid, start) {
                continue;
            }
            let (from, to) = (start.max(range.start), range.end.min(start + PIECE_BYTES));
            let written = Some(&data[(from - offset) as usize..(to - offset) as usize]);
            let Inspected { data: content, verdict, is_in_doubt, .. } = self.inspect(gfid, start)?;
            if !verdict.is_served() {
                // A patch gives its bytes to whichever copy the repair takes.
                let patch = self.patch(gfid, start, &content);
                if patch.as_ref().and_then(|patch| patch.written(start, range.clone(), &content)) != written {
                    // The repair needs a mark.
                    return self.verify(gfid, from..to).map(|_| Fate::AwaitsRepair);
                }
            } else if is_disputed && content.get((from - start) as usize..(to - start) as usize) != written {
                return Ok(Fate::Undone);
            } else if is_in_doubt {
                self.run(|ledger| confirm(ledger, gfid, &file, piece))?;
            }
        }
        Ok(Fate::Kept)
    }
}

/// Gives an intact piece its checksum now, so that later damage cannot make an older copy pass.
fn confirm(ledger: &mut Ledger, gfid: &Gfid, file: &File, piece: u64) -> Result<(), Errno> {
    let Some(size) = ledger.size_for_reader(gfid, file)?.filter(|size| *size > piece * PIECE_BYTES) else {
        return Ok(());
    };
    let found = hash_piece(file, piece, size);
    if found == UNKNOWN || ledger.candidates_of(gfid, piece)?.is_empty() {
        return Ok(());
    }
    ledger.sums.make_room()?;
    store_found(ledger, (gfid, size), only(piece), vec![found])
}
