//! Lets the file system's journal carry the newest bytes of an append-only log, so that a sync need not write the log's page.
//!
//! A sync commits the journal anyway. Writing the page too would cost a hard disk another seek. So a commit stores the bytes
//! that were appended since the last one as a *piece*, which is a new extended attribute. The pieces form the log's *tail*.
//!
//! ```text
//! on the disk:  │ log file, up to its last sync │ piece 0 │ piece 1 │
//!
//! commit ── the new bytes fit ──▶ add a piece ─▶ commit the journal
//!        └─ otherwise ──────────▶ write the log's pages ─▶ commit the journal ─▶ remove all pieces
//! ```
//!
//! The same bytes become durable at the same moment either way. A piece is never replaced, because that may not be atomic.
//! The effect log and the log of recent checksums each have a tail.

#[cfg(test)]
mod tests;

use crate::fs::{self, File};
use crate::limit::Limit;
use rustix::io::Errno;
use std::io::{Error, ErrorKind};
use std::sync::{Mutex, MutexGuard, PoisonError};

const VERSION: u8 = 1;
/// The room for all pieces. ext4 keeps a file's attributes in one block, and XFS writes a value of over 3 KiB synchronously.
const ROOM_BYTES: Limit<usize> = Limit { real: 2_900, small: 1_000 };
/// What a piece needs besides the log's bytes: its header, its name and the file system's entry.
const OVERHEAD_BYTES: usize = 48;

/// The tail of one log. Appends may run beside a commit, but commits must take turns.
#[derive(Default)]
pub(crate) struct Tail {
    /// Never held during a system call, so that an append does not wait for the disk.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The generation of the log file that was appended to last, and its end.
    end: (u64, u64),
    /// What was appended since the last commit began. `None` if the next commit has to write the log's pages.
    unsynced: Option<Vec<u8>>,
    /// The number of pieces that may exist.
    pieces: usize,
    used_bytes: usize,
    /// A commit has begun to write the log's pages. No piece is added until the old ones are removed.
    is_obsolete: bool,
}

impl State {
    fn make_obsolete(&mut self) {
        (self.is_obsolete, self.used_bytes) = (true, 0);
    }
}

/// The bytes of all pieces, and their place in the log.
pub(crate) struct Carried {
    pub generation: u64,
    pub offset: u64,
    pub bytes: Vec<u8>,
}

impl Carried {
    pub fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    fn encode(&self) -> Vec<u8> {
        [&[VERSION][..], &self.generation.to_le_bytes(), &(self.offset as u32).to_le_bytes(), &self.bytes].concat()
    }

    fn decode(value: &[u8]) -> Option<Carried> {
        let (generation, rest) = value.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (offset, bytes) = rest.split_first_chunk()?;
        let (generation, offset) = (u64::from_le_bytes(*generation), u32::from_le_bytes(*offset).into());
        Some(Carried { generation, offset, bytes: bytes.to_vec() })
    }
}

fn attribute(number: usize) -> String {
    format!("trusted.brickfs.{number}")
}

impl Tail {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes bytes that have been written to the log. Unless they follow the last ones, the next commit writes the log's
    /// pages. That covers a rotation, and what an earlier process has left in the page cache.
    pub fn note_append(&self, generation: u64, offset: u64, bytes: &[u8]) {
        let state = &mut *self.state();
        let follows =
            std::mem::replace(&mut state.end, (generation, offset + bytes.len() as u64)) == (generation, offset);
        let needed = state.used_bytes + OVERHEAD_BYTES + bytes.len();
        match &mut state.unsynced {
            Some(unsynced) if follows && needed + unsynced.len() <= ROOM_BYTES.get() => unsynced.extend(bytes),
            unsynced => *unsynced = None,
        }
    }

    /// Makes the next commit write the log's pages.
    pub fn require_pages(&self) {
        self.state().unsynced = None;
    }

    /// Whether the next commit is already known to do that.
    pub fn needs_pages(&self) -> bool {
        self.state().unsynced.is_none()
    }

    /// Adds the unsynced bytes to the attributes of `holder`. If it returns false, the commit has to write the log's pages.
    #[must_use]
    pub fn begin_commit(&self, holder: &File) -> bool {
        let mut state = self.state();
        let Some(bytes) = state.unsynced.replace(Vec::new()).filter(|_| !state.is_obsolete) else {
            state.make_obsolete();
            return false;
        };
        if bytes.is_empty() {
            return true;
        }
        let (name, (generation, end)) = (attribute(state.pieces), state.end);
        state.pieces += 1;
        state.used_bytes += OVERHEAD_BYTES + bytes.len();
        drop(state);
        let piece = Carried { generation, offset: end - bytes.len() as u64, bytes };
        // A full disk may refuse it. The error of a failed disk comes again when the pages are written.
        fs::fsetxattr(holder, name, &piece.encode()).inspect_err(|_| self.state().make_obsolete()).is_ok()
    }

    /// Removes obsolete pieces. Call it only if no sync has ever failed, because the log's pages may otherwise be missing.
    pub fn end_commit(&self, holder: &File) {
        let Some(pieces) = Some(self.state()).filter(|state| state.is_obsolete).map(|state| state.pieces) else {
            return;
        };
        // From the end, so that a crash leaves no piece behind a gap.
        for number in (0..pieces).rev() {
            match fs::fremovexattr(holder, attribute(number)) {
                Ok(()) | Err(Errno::NODATA) => self.state().pieces = number,
                Err(error) => return tracing::debug!("cannot remove a piece of a log's tail: {error}"),
            }
        }
        self.state().is_obsolete = false;
    }
}

/// Joins the pieces on `holder`. `None` if it has none.
pub(crate) fn read(holder: &File) -> std::io::Result<Option<Carried>> {
    let (mut carried, mut value) = (None::<Carried>, vec![0; ROOM_BYTES.real]);
    for number in 0.. {
        let length = match fs::fgetxattr(holder, attribute(number), &mut value) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => break,
            length => length?,
        };
        let unknown = || Error::new(ErrorKind::InvalidData, format!("piece {number} does not have version {VERSION}"));
        let piece = Carried::decode(&value[..length]).ok_or_else(unknown)?;
        match &mut carried {
            None => carried = Some(piece),
            Some(all) if (all.generation, all.end()) == (piece.generation, piece.offset) => {
                all.bytes.extend(piece.bytes)
            }
            Some(_) => break,
        }
    }
    Ok(carried)
}

/// The whole content of a log file that holds its own tail.
pub(crate) fn read_with_tail(file: &File) -> std::io::Result<Vec<u8>> {
    let mut bytes = file.read_all()?;
    // Pieces that begin beyond the end would follow a gap, at which the reader stops anyway.
    if let Some(carried) = read(file)?.filter(|carried| carried.offset <= bytes.len() as u64) {
        let range = carried.offset as usize..bytes.len().min(carried.end() as usize);
        bytes.splice(range, carried.bytes);
    }
    Ok(bytes)
}
