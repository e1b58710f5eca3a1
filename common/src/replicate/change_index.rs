//! Which keys changed since which position (R9; PROTOCOL 1, 2, 19): what a member that was away is caught up from.
//!
//! ```text
//!            floor                          fed_to
//!   ───────────┼──────────────────────────────┼──────────▶ positions
//!    trimmed:  │ each key at the position of   │ in the effect log, not in the index yet
//!    all have  │ its last change               │
//!    flushed it
//! ```
//!
//! It is fed from the effect log, and may lose its last part when a process dies. `reopen` feeds it again from the log;
//! if index and log do not reach without a gap from one to the other, it says so and knows nothing before: whoever
//! asks for more gets `None`, and a full compare does the same work slower.
//!
//! What is stored of it is told apart (`take_unstored`), so that storing costs what changed since the last time; what is
//! stored again in parts is never older than it says (`restore`).
//!
//! A heal counts like an effect: what a member got while it was caught up is what changed while it was away, so that
//! it can catch up others in its turn.

use super::key::{Key, TO_END};
use super::noted::Noted;
use super::position::Position;
use crate::ids::Gfid;
use std::collections::{BTreeMap, BTreeSet};

/// Data are noted by blocks of so many bytes: a change of 4 KiB in a large file moves this much.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// Blocks that are noted of one file; with more, the range between its first and last one counts.
pub const BLOCKS_PER_FILE_MAX: usize = 16 << 10;
/// Keys that are noted; with more the oldest half is given up, and who was away for longer is compared in full.
pub const KEYS_MAX: usize = 4 << 20;

/// The change index of one brick.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeIndex {
    floor: Position,
    fed_to: Position,
    last: BTreeMap<Noted, Position>,
    blocks: BTreeMap<Gfid, usize>,
    keys_max: Option<usize>,
    /// Noted or given up since the index was stored; `None`: it never was, all of it is to be.
    unstored: Option<BTreeSet<Noted>>,
}

/// What of an index is to be stored. In this order, and each on the disk before the next, or a store that is cut tells
/// less than it says: the keys with a position; the floor and how far it is fed; the keys without.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unstored {
    /// What was stored before counts no more: it goes first, with what it said of itself.
    pub is_all: bool,
    /// See `ChangeIndex::floor`.
    pub floor: Position,
    /// See `ChangeIndex::fed_to`.
    pub fed_to: Position,
    /// Keys, as bytes, with the position of their last change; `None`: it is below the floor and not kept.
    pub keys: Vec<(Vec<u8>, Option<Position>)>,
}

impl ChangeIndex {
    /// An index that knows nothing before `floor`.
    pub fn starting_at(floor: Position) -> ChangeIndex {
        ChangeIndex { floor, fed_to: floor, ..ChangeIndex::default() }
    }

    /// An index after a start: as far as it was stored, and the log. `log_floor` is the last position that the log does
    /// not hold any more. A gap between the two loses what the index knew (PROTOCOL 1).
    pub fn reopen<'a>(
        stored: ChangeIndex,
        log_floor: Position,
        records: impl IntoIterator<Item = (Position, &'a [Key])>,
    ) -> ChangeIndex {
        let mut index = if stored.fed_to >= log_floor { stored } else { ChangeIndex::starting_at(log_floor) };
        records.into_iter().for_each(|(position, keys)| index.note(position, keys));
        index
    }

    /// Notes what a record of the log touches. Again is the same.
    pub fn note(&mut self, position: Position, keys: &[Key]) {
        self.fed_to = self.fed_to.max(position);
        if position <= self.floor {
            return;
        }
        for key in keys {
            match key {
                Key::Entry { parent, name } => self.put(Noted::Entry(*parent, name.clone()), position),
                Key::Object { gfid } | Key::Touch { gfid } => self.put(Noted::Object(*gfid), position),
                Key::Data { gfid, start, end: TO_END } => self.put(Noted::Tail(*gfid, start / BLOCK_BYTES), position),
                Key::Data { gfid, start, end } => {
                    let (first, behind) = (start / BLOCK_BYTES, end.div_ceil(BLOCK_BYTES));
                    if !self.has_room(*gfid, first, behind) {
                        self.put(Noted::Tail(*gfid, first), position);
                    } else {
                        (first..behind).for_each(|block| self.put(Noted::Block(*gfid, block), position));
                    }
                }
            }
        }
        if self.last.len() > self.keys_max.unwrap_or(KEYS_MAX) {
            self.give_up_half();
        }
    }

    /// Whether these blocks of a file can be noted one by one. Those that are noted already take no more room.
    fn has_room(&self, gfid: Gfid, first: u64, behind: u64) -> bool {
        let room = BLOCKS_PER_FILE_MAX.saturating_sub(self.blocks.get(&gfid).copied().unwrap_or_default()) as u64;
        let noted = || self.last.range(Noted::Block(gfid, first)..Noted::Block(gfid, behind)).count() as u64;
        behind - first <= room || behind - first <= room + noted()
    }

    fn put(&mut self, noted: Noted, position: Position) {
        self.is_unstored(&noted);
        let file = match &noted {
            Noted::Block(gfid, _) => Some(*gfid),
            _ => None,
        };
        let last = self.last.entry(noted).or_insert_with(|| {
            if let Some(gfid) = file {
                *self.blocks.entry(gfid).or_default() += 1;
            }
            position
        });
        *last = position.max(*last);
    }

    fn is_unstored(&mut self, noted: &Noted) {
        if let Some(unstored) = &mut self.unstored {
            unstored.insert(noted.clone());
            if unstored.len() > self.keys_max.unwrap_or(KEYS_MAX) {
                self.unstored = None;
            }
        }
    }

    /// What is to be stored since the last time this was asked. Who cannot store it says so with `store_all_again`.
    pub fn take_unstored(&mut self) -> Unstored {
        let stored = |noted: &Noted| (noted.encode(), self.last.get(noted).copied());
        let keys = match &self.unstored {
            Some(unstored) => unstored.iter().map(stored).collect(),
            None => self.last.keys().map(stored).collect(),
        };
        let is_all = self.unstored.is_none();
        self.unstored = Some(BTreeSet::new());
        Unstored { is_all, floor: self.floor, fed_to: self.fed_to, keys }
    }

    /// Nobody knows what is stored.
    pub fn store_all_again(&mut self) {
        self.unstored = None;
    }

    /// The index as it was stored; `None` if a key is none of ours. What lies below the floor is taken out of the store
    /// with the next part.
    pub fn restore(
        floor: Position,
        fed_to: Position,
        keys: impl IntoIterator<Item = (Vec<u8>, Position)>,
    ) -> Option<ChangeIndex> {
        let mut index = ChangeIndex { fed_to, unstored: Some(BTreeSet::new()), ..ChangeIndex::starting_at(floor) };
        for (bytes, position) in keys {
            let noted = Noted::decode(&bytes)?;
            if position > floor {
                index.put(noted.clone(), position);
                index.unstored.as_mut().map(|unstored| unstored.remove(&noted));
            } else {
                index.is_unstored(&noted);
            }
        }
        Some(index)
    }

    fn give_up_half(&mut self) {
        let mut positions: Vec<Position> = self.last.values().copied().collect();
        let middle = positions.len() / 2;
        let (_, middle, _) = positions.select_nth_unstable(middle);
        let to = *middle;
        self.trim(to);
    }

    /// The keys that changed after `mark`; `None` if the index does not reach so far back.
    pub fn since(&self, mark: Position) -> Option<impl Iterator<Item = Key> + '_> {
        let changed = self.last.iter().filter(move |(_, position)| **position > mark);
        (mark >= self.floor).then(|| changed.map(|(noted, _)| noted.key()))
    }

    /// Forgets what all members have flushed, also those that are away (PROTOCOL 19): only a barrier counts, for what
    /// is applied and not flushed a power loss takes back.
    pub fn trim(&mut self, all_flushed: Position) {
        if all_flushed <= self.floor {
            return;
        }
        self.floor = all_flushed;
        self.fed_to = self.fed_to.max(all_flushed);
        let (blocks, unstored) = (&mut self.blocks, &mut self.unstored);
        self.last.retain(|noted, position| {
            let stays = *position > all_flushed;
            if let Some(unstored) = unstored
                && !stays
            {
                unstored.insert(noted.clone());
            }
            if let Noted::Block(gfid, _) = noted
                && !stays
                && let Some(count) = blocks.get_mut(gfid)
            {
                *count -= 1;
            }
            stays
        });
        self.blocks.retain(|_, count| *count > 0);
    }

    /// What it knows everything after.
    pub fn floor(&self) -> Position {
        self.floor
    }

    /// Up to which position the log has been noted: a segment of the log is used again only when what is stored of the
    /// index covers it.
    pub fn fed_to(&self) -> Position {
        self.fed_to
    }

    /// How many keys are noted.
    pub fn len(&self) -> usize {
        self.last.len()
    }

    /// Whether nothing is noted.
    pub fn is_empty(&self) -> bool {
        self.last.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicate::key::KeySet;

    const F: Gfid = Gfid([1; 16]);

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    fn data(start: u64, end: u64) -> Key {
        Key::Data { gfid: F, start, end }
    }

    fn entry(name: &str) -> Key {
        Key::Entry { parent: F, name: name.into() }
    }

    fn since(index: &ChangeIndex, mark: Position) -> Option<Vec<Key>> {
        Some(index.since(mark)?.collect())
    }

    #[test] // PROTOCOL 2
    fn a_key_counts_by_its_last_change_and_data_by_blocks() {
        let mut index = ChangeIndex::starting_at(at(10));
        index.note(at(11), &[entry("a"), data(0, 1)]);
        index.note(at(12), &[data(BLOCK_BYTES - 1, BLOCK_BYTES + 1), Key::Touch { gfid: F }]);
        index.note(at(13), &[entry("a"), data(5 * BLOCK_BYTES + 9, TO_END)]);
        assert_eq!(since(&index, at(12)).unwrap(), [entry("a"), data(5 * BLOCK_BYTES, TO_END)]);
        assert_eq!(since(&index, at(11)).unwrap().len(), 5);
        assert!(since(&index, at(13)).unwrap().is_empty());
        assert_eq!(since(&index, at(9)), None, "it does not reach back so far");
        assert!(since(&index, Position { epoch: 0, seq: 99 }).is_none());
    }

    #[test] // PROTOCOL 19
    fn it_is_trimmed_by_what_all_have_flushed() {
        let mut index = ChangeIndex::starting_at(at(0));
        index.note(at(1), &[entry("a"), data(0, 1)]);
        index.note(at(2), &[entry("b")]);
        index.trim(at(1));
        assert_eq!((since(&index, at(0)), index.floor(), index.len()), (None, at(1), 1));
        assert_eq!(since(&index, at(1)).unwrap(), [entry("b")]);
        assert!(index.blocks.is_empty());
        index.trim(at(0));
        assert_eq!(index.floor(), at(1));
    }

    #[test] // PROTOCOL 1
    fn after_a_start_index_and_log_have_to_meet() {
        let mut stored = ChangeIndex::starting_at(at(0));
        stored.note(at(1), &[entry("a")]);
        let (b, c) = ([entry("b")], [entry("c")]);
        let log = [(at(2), &b[..]), (at(3), &c[..])];
        let whole = ChangeIndex::reopen(stored.clone(), at(1), log);
        assert_eq!(since(&whole, at(0)).unwrap().len(), 3);
        let gap = ChangeIndex::reopen(stored, at(2), [log[1]]);
        assert_eq!((since(&gap, at(1)), since(&gap, at(2)).unwrap().len()), (None, 1));
    }

    #[test]
    fn it_is_bounded_by_giving_up_what_is_oldest() {
        let mut index = ChangeIndex { keys_max: Some(8), ..ChangeIndex::starting_at(at(0)) };
        (1..=9).for_each(|i| index.note(at(i), &[entry(&i.to_string())]));
        assert!(index.len() <= 8 && index.floor() > at(0));
        assert_eq!(since(&index, index.floor()).unwrap().len(), index.len());
        let mut wide = ChangeIndex::starting_at(at(0));
        wide.note(at(1), &[data(0, BLOCK_BYTES * (BLOCKS_PER_FILE_MAX as u64 + 1))]);
        let changed: KeySet = since(&wide, at(0)).unwrap().iter().collect();
        assert_eq!((wide.len(), changed.overlaps(&data(5, 6))), (1, true));
    }

    /// Keeps what it is told, as a store does.
    fn keep(stored: &mut BTreeMap<Vec<u8>, Position>, part: &Unstored) {
        if part.is_all {
            stored.clear();
        }
        for (key, position) in &part.keys {
            match position {
                Some(position) => drop(stored.insert(key.clone(), *position)),
                None => drop(stored.remove(key)),
            }
        }
    }

    #[test] // PROTOCOL 1
    fn what_is_stored_in_parts_is_the_index() {
        let (mut index, mut stored) = (ChangeIndex::starting_at(at(0)), BTreeMap::new());
        index.note(at(1), &[entry("a"), data(0, 3 * BLOCK_BYTES), Key::Object { gfid: F }]);
        let all = index.take_unstored();
        assert_eq!((all.is_all, all.keys.len()), (true, 5));
        keep(&mut stored, &all);
        index.note(at(2), &[entry("b"), data(BLOCK_BYTES, BLOCK_BYTES + 1)]);
        index.note(at(3), &[data(9 * BLOCK_BYTES, TO_END)]);
        index.trim(at(1));
        let part = index.take_unstored();
        assert_eq!((part.is_all, part.floor, part.fed_to, part.keys.len()), (false, at(1), at(3), 7));
        assert_eq!(part.keys.iter().filter(|(_, position)| position.is_none()).count(), 4, "those below the floor");
        let torn = ChangeIndex::restore(part.floor, part.fed_to, stored.clone());
        assert!(since(&torn.unwrap(), at(1)).unwrap().is_empty(), "below the floor nothing is told");
        keep(&mut stored, &part);
        let mut back = ChangeIndex::restore(part.floor, part.fed_to, stored.clone()).unwrap();
        assert_eq!(back, index);
        assert!(back.take_unstored().keys.is_empty() && index.take_unstored().keys.is_empty());
        index.store_all_again();
        assert!(index.take_unstored().is_all);
        assert_eq!(ChangeIndex::restore(at(0), at(0), [(b"x".to_vec(), at(1))]), None);
        stored.insert(Noted::Object(F).encode(), at(1));
        let mut garbage = ChangeIndex::restore(at(1), at(3), stored).unwrap();
        assert_eq!(garbage.take_unstored().keys, [(Noted::Object(F).encode(), None)], "it goes with the next part");
    }

    #[test] // R9
    fn a_block_that_is_noted_already_needs_no_room() {
        let blocks = |first: u64, count: u64| Key::Data {
            gfid: F,
            start: first * BLOCK_BYTES,
            end: (first + count) * BLOCK_BYTES,
        };
        let (mut index, full) = (ChangeIndex::default(), Position { epoch: 1, seq: 1 });
        index.note(full, &[blocks(0, BLOCKS_PER_FILE_MAX as u64)]);
        index.note(Position { seq: 2, ..full }, &[blocks(80, 1)]);
        assert_eq!(index.since(full).unwrap().collect::<Vec<_>>(), [blocks(80, 1)]);
    }
}
