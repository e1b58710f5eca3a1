//! The heal of a whole brick, one range at a time (PROTOCOL 1, 17).
//!
//! ```text
//!   objects and their data, by gfid ─────────────────▶ names, by directory and name ─────────────────▶ end
//!   ── healed, or dirty in the plan ──┤ frontier ├── dirty, without being stored ─────────────────────────
//! ```
//!
//! Both bricks list what they have in this order. The frontier follows the listing that is behind, and what it passes
//! becomes dirty in the plan. A listing may be old by then, so the keys that have changed ahead of the frontier count as listed.

use super::key::{Key, TO_END};
use super::position::Position;
use super::stream::Resend;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The sizes that bound a full heal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The objects or names in one page of a listing. The next page is read when no more keys than this are dirty.
    pub page: usize,
    /// The keys that wait ahead of the frontier, and the keys in a checkpoint.
    pub keys: usize,
    /// The time between checkpoints.
    pub checkpoint_ms: u64,
}

impl Limits {
    /// For real bricks.
    pub const REAL: Limits = Limits { page: 1_024, keys: 128 << 10, checkpoint_ms: 2_000 };
    /// For simulations, whose short histories have to reach them.
    pub const SMALL: Limits = Limits { page: 3, keys: 24, checkpoint_ms: 30 };
}

/// A place in the order of a full heal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Cursor {
    /// An object with its data.
    Object(Gfid),
    /// A name in a directory.
    Name(Gfid, Vec<u8>),
    /// Behind everything.
    End,
}

impl Cursor {
    /// Before everything.
    pub const START: Cursor = Cursor::Object(Gfid([0; 16]));
    /// Between the objects and the names.
    pub const NAMES: Cursor = Cursor::Name(Gfid([0; 16]), Vec::new());

    /// The place of a key.
    pub fn of(key: &Key) -> Cursor {
        match key {
            Key::Entry { parent, name } => Cursor::Name(*parent, name.clone()),
            Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => Cursor::Object(*gfid),
        }
    }
}

/// A request for the next page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PageRequest {
    /// The page must not use anything that was read for an earlier round.
    pub round: u64,
    /// Its start.
    pub from: Cursor,
}

/// All that a brick has in a range. The last page of objects ends at `Cursor::NAMES`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// What it answers.
    pub request: PageRequest,
    /// The objects or the names.
    pub found: Vec<Cursor>,
    /// The start of the next page.
    pub next: Cursor,
}

/// The progress of a full heal, which the replica stores. Before `frontier`, it differs from its set only in `dirty` and
/// in the keys of effects after `position`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The primary's acked mark.
    pub position: Position,
    /// The primary's last acked effect or barrier. Unlike the mark, it is in the log after any crash of the process.
    pub logged: Position,
    /// Nothing is known from here on.
    pub frontier: Cursor,
    /// What remains to be healed before it.
    pub dirty: Vec<Key>,
    /// The objects and the names before it, for estimates.
    pub passed: (u64, u64),
}

/// Whose listing is meant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// That of the source.
    Primary,
    /// That of the brick which is healed.
    Replica,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Listing {
    next: Cursor,
    has_answered: bool,
    resend: Resend,
}

impl Listing {
    fn both_at(next: &Cursor) -> [Listing; 2] {
        [(); 2].map(|()| Listing { next: next.clone(), has_answered: false, resend: Resend::default() })
    }
}

/// The primary's state of a full heal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FullHeal {
    limits: Limits,
    /// The replica's change index knows nothing before this.
    floor: Position,
    round: u64,
    listings: [Listing; 2],
    /// What was listed or has changed ahead of the frontier.
    ahead: BTreeSet<Cursor>,
    passed: (u64, u64),
    /// The objects that were healed since the last page.
    healed_objects: usize,
    checkpoint_at_ms: Option<u64>,
}

impl FullHeal {
    /// A heal that starts at the beginning of the brick.
    pub fn new(limits: Limits, floor: Position) -> FullHeal {
        let (listings, ahead) = (Listing::both_at(&Cursor::START), BTreeSet::new());
        FullHeal { limits, floor, round: 0, listings, ahead, passed: (0, 0), healed_objects: 0, checkpoint_at_ms: None }
    }

    /// A heal that continues from a checkpoint.
    pub fn resume(limits: Limits, from: &Checkpoint) -> FullHeal {
        FullHeal {
            listings: Listing::both_at(&from.frontier),
            passed: from.passed,
            ..FullHeal::new(limits, from.position)
        }
    }

    /// The floor for the replica's change index.
    pub fn floor(&self) -> Position {
        self.floor
    }

    /// Everything from here on is dirty.
    pub fn frontier(&self) -> &Cursor {
        (&self.listings[0].next).min(&self.listings[1].next)
    }

    /// Whether both bricks are listed. The replica is asked at least once, because the request tells it the floor.
    pub fn is_listed(&self) -> bool {
        self.listings.iter().all(|listing| listing.next == Cursor::End && listing.has_answered)
    }

    /// Notes a changed key for later. False if the frontier has passed it.
    pub fn defer(&mut self, key: &Key) -> bool {
        let place = Cursor::of(key);
        let is_ahead = place >= *self.frontier();
        // No names are read until all objects are listed.
        if is_ahead && (place < Cursor::NAMES || *self.frontier() >= Cursor::NAMES) {
            self.ahead.insert(place);
        }
        is_ahead
    }

    /// If too many changes wait, forgets them and has both bricks read again from the frontier. `kept` still count as changed.
    pub fn limit_memory<'a>(&mut self, kept: impl Iterator<Item = &'a Key>) {
        if self.ahead.len() > self.limits.keys {
            (self.round, self.listings) = (self.round + 1, Listing::both_at(self.frontier()));
            self.ahead.clear();
            kept.for_each(|key| _ = self.defer(key));
        }
    }

    /// Counts the heal of an object.
    pub fn count_object(&mut self) {
        self.healed_objects += 1;
    }

    /// The request that is due for one side, while the plan has `dirty` keys.
    pub fn request(&mut self, side: Side, dirty: usize, now_ms: u64) -> Option<PageRequest> {
        // Clients can keep the plan full, because their changes of names are deferred until the frontier has passed.
        let has_room = dirty <= self.limits.page || self.healed_objects >= 4 * self.limits.page;
        let is_wanted = has_room && !self.is_listed() && self.listings[side as usize].next == *self.frontier();
        let listing = &mut self.listings[side as usize];
        let has_ended = listing.next == Cursor::End && listing.has_answered;
        (is_wanted && !has_ended && listing.resend.is_due(now_ms, 0)).then(|| {
            listing.resend.note_sent(now_ms);
            PageRequest { round: self.round, from: listing.next.clone() }
        })
    }

    /// Takes a page, unless it is late or repeated. Returns the keys that the frontier has passed.
    pub fn take(&mut self, side: Side, page: Page) -> Vec<Key> {
        let listing = &mut self.listings[side as usize];
        if page.request.round != self.round || page.request.from != listing.next || page.next < listing.next {
            return Vec::new();
        }
        *listing = Listing { next: page.next, has_answered: true, resend: Resend::default() };
        self.ahead.extend(page.found);
        let (ahead, mut keys) = (self.ahead.split_off(&self.frontier().clone()), Vec::new());
        for place in std::mem::replace(&mut self.ahead, ahead) {
            self.healed_objects = 0;
            match place {
                Cursor::Object(gfid) => {
                    self.passed.0 += 1;
                    keys.extend([Key::Object { gfid }, Key::Data { gfid, start: 0, end: TO_END }]);
                }
                Cursor::Name(parent, name) => {
                    self.passed.1 += 1;
                    keys.push(Key::Entry { parent, name });
                }
                Cursor::End => {}
            }
        }
        keys
    }

    /// Whether the time for a checkpoint has come.
    pub fn is_checkpoint_due(&mut self, now_ms: u64) -> bool {
        let next_ms = now_ms + self.limits.checkpoint_ms;
        let is_due = now_ms >= *self.checkpoint_at_ms.get_or_insert(next_ms);
        if is_due {
            self.checkpoint_at_ms = Some(next_ms);
        }
        is_due
    }

    /// The progress so far. `None` if too many keys are dirty.
    pub fn checkpoint(
        &self,
        position: Position,
        logged: Position,
        dirty: impl Iterator<Item = Key>,
    ) -> Option<Checkpoint> {
        let frontier = self.frontier().clone();
        let dirty: Vec<Key> = dirty.filter(|key| Cursor::of(key) < frontier).take(self.limits.keys + 1).collect();
        (dirty.len() <= self.limits.keys).then_some(Checkpoint {
            position,
            logged,
            frontier,
            dirty,
            passed: self.passed,
        })
    }

    /// The keys that the frontier has passed, also in earlier streams.
    pub fn passed_keys(&self) -> u64 {
        2 * self.passed.0 + self.passed.1
    }

    /// Estimates the objects and the names ahead of the frontier: gfids are random, and most objects have one name.
    pub fn estimate_ahead(&self) -> (u64, u64) {
        let (objects, names) = self.passed;
        match self.frontier() {
            Cursor::Object(gfid) => {
                let all = (objects << 16) / (u64::from(u16::from_be_bytes([gfid.0[0], gfid.0[1]])) + 1);
                (all - objects, all.max(1))
            }
            Cursor::Name(..) => (0, objects.saturating_sub(names).max(1)),
            Cursor::End => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(id: u8) -> Key {
        Key::Object { gfid: Gfid([id; 16]) }
    }

    fn page(heal: &mut FullHeal, side: Side, found: &[u8], next: u8) -> Page {
        let place = |id: &u8| Cursor::of(&object(*id));
        Page {
            request: heal.request(side, 0, 0).unwrap(),
            found: found.iter().map(place).collect(),
            next: place(&next),
        }
    }

    #[test]
    fn the_frontier_passes_what_either_side_has_listed_and_what_has_changed() {
        let mut heal = FullHeal::new(Limits::SMALL, Position::default());
        let (own, other) = (page(&mut heal, Side::Primary, &[1, 7], 9), page(&mut heal, Side::Replica, &[1, 2], 5));
        assert!(heal.take(Side::Primary, own).is_empty() && heal.defer(&object(3)));
        let passed = heal.take(Side::Replica, other.clone());
        assert_eq!(Vec::from_iter(passed.into_iter().step_by(2)), [1, 2, 3].map(object));
        assert!(heal.take(Side::Replica, other).is_empty() && !heal.defer(&object(3)));
        assert_eq!(heal.request(Side::Primary, 0, 0), None, "it is ahead");
        assert_eq!(heal.request(Side::Replica, 6, 0), None, "the plan is full");
    }

    #[test]
    fn forgotten_changes_make_the_pages_in_flight_invalid() {
        let mut heal = FullHeal::new(Limits::SMALL, Position::default());
        let pages = [Side::Primary, Side::Replica].map(|side| (side, page(&mut heal, side, &[1], 200)));
        (1..100).for_each(|id| assert!(heal.defer(&object(id))));
        heal.limit_memory([object(5)].iter());
        pages.into_iter().for_each(|(side, page)| assert!(heal.take(side, page).is_empty()));
        assert_eq!((heal.frontier(), heal.ahead.len()), (&Cursor::START, 1));
    }
}
