//! Verifies the data of a brick that no server has open, without writing to the brick.
//!
//! It does not recover the ledger after a crash. It treats all pieces as in doubt that a write intent covers, or that a file
//! has gained since its row was stored.

use super::candidates::Candidates;
use super::directory::{LEDGER, names};
use super::header::Header;
use super::ledger::{Ledger, Verdict};
use super::pieces::{ALL, PIECE_BYTES, Ranges, Sum, UNKNOWN, only, sum_of};
use super::recent::Recent;
use super::sums;
use crate::format::DOT_DIR;
use crate::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::path::Path;
use std::sync::Arc;

/// The ledger of one brick or snapshot image.
pub struct OfflineLedger(Ledger);

/// What the ledger expects of one file.
pub struct Expected<'a> {
    ledger: &'a mut Ledger,
    gfid: Gfid,
    size: u64,
    in_doubt: Ranges,
}

impl OfflineLedger {
    /// `None` if the brick has no valid ledger.
    pub fn open(brick: &Path) -> Result<Option<OfflineLedger>, Errno> {
        let dot = Arc::new(File::open(brick.join(DOT_DIR))?);
        let Some(mut header) = Header::read(&dot)? else { return Ok(None) };
        header.is_frozen = true;
        let first = header.state.doubts.first_segment;
        let log = Recent::new(header.dir().clone(), &names(&dot, LEDGER)?, first);
        let mut ledger = Ledger::frozen(header)?;
        ledger.candidates = Candidates::default();
        // An unreadable log only leaves more pieces unconfirmed.
        log.read_into(first, &mut ledger.candidates);
        Ok(Some(OfflineLedger(ledger)))
    }

    /// Looks up a file that has the size `actual` on the brick.
    pub fn file(&mut self, gfid: Gfid, actual: u64) -> Result<Expected<'_>, Errno> {
        let (ledger, mut in_doubt) = (&mut self.0, Ranges::default());
        let state = &ledger.header.state;
        state.intents.ranges().filter(|(file, _)| *file == gfid.0).for_each(|(_, pieces)| in_doubt.insert(pieces));
        if state.intents.tables().any(|table| table.gfids().contains(&gfid.0)) {
            in_doubt.insert(ALL);
        }
        let row = ledger.rows.get(&gfid)?;
        let (stored, actual) = (row.map_or(0, |row| row.size), ledger.header.corrected_size(&gfid, actual));
        // A truncation needs an intent for the end of the file, and growth needs none.
        let knows_size = row.is_some_and(|row| row.knows_size()) && !in_doubt.contains(ALL.end - 1);
        let size = if knows_size && (actual < stored || state.closed_with.is_some()) { stored } else { actual };
        if size != stored {
            in_doubt.insert(size.min(stored) / PIECE_BYTES..ALL.end);
        }
        Ok(Expected { ledger, gfid, size, in_doubt })
    }
}

impl Expected<'_> {
    /// The size that the file should have.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The first piece from this one on that should be something other than zeros.
    pub fn next_data(&mut self, piece: u64) -> Result<Option<u64>, Errno> {
        Ok(self.ledger.rows.get(&self.gfid)?.and_then(|row| sums::next_data(row, piece)))
    }

    fn stored(&mut self, piece: u64) -> Result<Sum, Errno> {
        match self.ledger.rows.get(&self.gfid)?.filter(|row| piece * PIECE_BYTES < row.size) {
            Some(row) => Ok(self.ledger.sums.get(&self.gfid, row, &only(piece))?[0]),
            None => Ok(UNKNOWN),
        }
    }

    /// Judges the brick's own copy of a piece.
    pub fn judge(&mut self, piece: u64, data: &[u8]) -> Result<Verdict, Errno> {
        let (stored, found) = (self.stored(piece)?, sum_of(data));
        let verdict = self.ledger.judge(&self.gfid, piece, stored, found)?;
        if verdict == Verdict::Good || !self.in_doubt.contains(piece) {
            return Ok(verdict);
        }
        let logged = Vec::from_iter(self.ledger.candidates.of(&self.gfid, piece));
        Ok(if self.ledger.header.state.marks.count(&self.gfid, only(piece)) > 0 {
            Verdict::Damaged
        } else if logged.contains(&found) {
            Verdict::Good
        } else if logged.is_empty() && stored == UNKNOWN {
            Verdict::Unknown
        } else {
            Verdict::Unconfirmed
        })
    }

    /// Whether another brick's copy is certainly what this brick should have. A candidate could match an outdated copy.
    pub fn proves(&mut self, piece: u64, data: &[u8]) -> Result<bool, Errno> {
        Ok(!self.in_doubt.contains(piece) && self.stored(piece)? == sum_of(data))
    }
}
