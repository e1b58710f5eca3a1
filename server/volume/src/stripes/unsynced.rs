//! Remembers which data of a piece has never been promised to be durable. A truncation that removes only such data needs
//! no flush, because a power loss may leave any part of that data anyway. No I/O.
//!
//! After a synced truncation, everything beyond the new size is such data. That lasts until a client syncs the piece or the
//! volume, or the periodic flush is due. Forgetting a piece is always safe: it costs one synced truncation.

use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Less than the 5 s after which a change is promised to be on the disk without an fsync.
const LIFETIME: Duration = Duration::from_secs(4);
const PIECES_MAX: usize = 4096;

/// A set, its epoch and its life. Under another primary, the piece may have been synced without this node's knowledge.
pub type Term = (SetId, u64, u64);

struct Tail {
    start: u64,
    term: Term,
    since: Instant,
}

/// The unsynced ends of recently truncated pieces. No other lock is taken under its own.
#[derive(Default)]
pub struct UnsyncedTails(Mutex<HashMap<Gfid, Tail>>);

impl UnsyncedTails {
    fn lock(&self) -> MutexGuard<'_, HashMap<Gfid, Tail>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A synced truncation has given a piece this size.
    pub(super) fn begin(&self, piece: Gfid, term: Term, size: u64) {
        let mut tails = self.lock();
        if tails.len() >= PIECES_MAX {
            tails.clear();
        }
        tails.insert(piece, Tail { start: size, term, since: Instant::now() });
    }

    /// Whether nothing from `offset` on has been promised to be durable.
    pub(super) fn covers(&self, piece: &Gfid, term: Term, offset: u64) -> bool {
        let is_current = |tail: &Tail| tail.term == term && tail.since.elapsed() < LIFETIME;
        self.lock().get(piece).is_some_and(|tail| is_current(tail) && tail.start <= offset)
    }

    /// A client syncs a piece.
    pub(super) fn end(&self, piece: ObjectRef) {
        self.lock().remove(&piece.gfid);
    }

    /// A whole set is being flushed on request.
    pub fn end_all(&self, set: SetId) {
        self.lock().retain(|_, tail| tail.term.0 != set);
    }
}
