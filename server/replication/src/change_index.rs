//! Which keys changed since which position (R9; PROTOCOL 1, 2, 19). A replica that was away is caught up from it.
//!
//! ```text
//!            floor                          fed_to
//!   ───────────┼──────────────────────────────┼──────────▶ positions
//!    trimmed   │ each key at the position of   │ in the effect log, not in the index yet
//!              │ its last change               │
//! ```
//!
//! The effect log feeds it, and `reopen` repeats that after a restart. If there is a gap between the stored index and
//! the log, the floor rises above it. A replica whose mark is below the floor is compared in full. Heals count like
//! effects, so that a healed replica can catch up others.
//!
//! No change visits all rows. Trimming only raises the floor, and a *sweep* then deletes rows a few at a time. If the
//! index exceeds its memory, the sweep also merges each file's ranges, across a gap that doubles with each sweep. Only
//! when that cannot help does the index give up its older half.

use super::heal::missed;
use super::key::Key;
use super::noted::{Noted, ROW_BYTES};
use super::position::Position;
use super::progress::Left;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// Ranges are rounded to blocks of this size.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// Rows that are swept for each new key. So the index grows by less than 1% during a sweep.
const SWEPT_PER_KEY: usize = 128;

/// The sizes of a replica's index and journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The memory of the index.
    pub bytes: usize,
    /// Rows that one step visits.
    pub step_rows: usize,
    /// Keys of heals and void effects that the journal keeps.
    pub healed_keys: usize,
}

impl Limits {
    /// For simulations, whose short histories have to cross each limit.
    pub const SMALL: Limits = Limits { bytes: 64 * ROW_BYTES, step_rows: 8, healed_keys: 16 };
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { bytes: 96 << 20, step_rows: 16 << 10, healed_keys: 64 << 10 }
    }
}

/// The change index of one brick.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeIndex {
    limits: Limits,
    floor: Position,
    fed_to: Position,
    rows: BTreeMap<Noted, Position>,
    bytes: usize,
    /// What `fed_to` was when the index was last half full.
    halfway: Position,
    /// The floor when the last sweep began.
    swept_floor: Position,
    sweep: Option<Sweep>,
    /// Ranges that are at most this many blocks apart are merged when memory is short.
    gap: u64,
    /// What `fed_to` was when ranges were last merged.
    merged_at: Position,
    /// The rows that changed since `take_unstored`. `None` if nobody stores the index.
    unstored: Option<BTreeMap<Noted, Position>>,
}

/// A pass over the rows. It runs backwards, so that a range comes before those that it contains.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Sweep {
    before: Option<Noted>,
    merges: bool,
    /// The rows that a larger gap would have saved.
    mergeable: usize,
}

/// Rows as they are stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    /// See `ChangeIndex::floor`.
    pub floor: Position,
    /// With all earlier batches, the index is complete up to here.
    pub fed_to: Position,
    /// Encoded keys, each with the position of its last change.
    pub rows: Vec<(Vec<u8>, Position)>,
}

/// How far a reader has come. It misses no change that was in the index when it began, because a merged range never
/// sorts before its parts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cursor {
    after: Option<Noted>,
    is_done: bool,
}

impl Cursor {
    /// Whether it has passed the last row.
    pub fn is_done(&self) -> bool {
        self.is_done
    }
}

impl ChangeIndex {
    /// An index that knows nothing before `floor`.
    pub fn starting_at(floor: Position) -> ChangeIndex {
        ChangeIndex { floor, fed_to: floor, ..ChangeIndex::default() }
    }

    /// The same index with other limits.
    pub fn with_limits(self, limits: Limits) -> ChangeIndex {
        ChangeIndex { limits, ..self }
    }

    /// Changes its limits. Sweeps then make it fit.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Its limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Feeds a stored index from the log. `log_floor` is the last position that the log no longer holds (PROTOCOL 1).
    pub fn reopen<'a>(
        mut stored: ChangeIndex,
        log_floor: Position,
        records: impl IntoIterator<Item = (Position, &'a [Key])>,
    ) -> ChangeIndex {
        if stored.fed_to < log_floor {
            stored.trim(log_floor);
        }
        records.into_iter().for_each(|(position, keys)| stored.note(position, keys));
        stored
    }

    /// Notes the keys of a log record. Repeating it changes nothing.
    pub fn note(&mut self, position: Position, keys: &[Key]) {
        self.fed_to = self.fed_to.max(position);
        keys.iter().filter_map(Noted::of).for_each(|noted| self.add(noted, position));
    }

    fn add(&mut self, noted: Noted, position: Position) {
        self.put(noted, position);
        if self.bytes <= self.limits.bytes / 2 {
            (self.halfway, self.gap) = (self.fed_to, 0);
        }
        self.sweep_rows(SWEPT_PER_KEY);
    }

    fn put(&mut self, noted: Noted, position: Position) {
        if position <= *self.rows.get(&noted).unwrap_or(&self.floor) {
            return;
        }
        if let Some(unstored) = &mut self.unstored {
            unstored.insert(noted.clone(), position);
        }
        let bytes = noted.bytes();
        if self.rows.insert(noted, position).is_none() {
            self.bytes += bytes;
        }
    }

    /// Forgets the changes up to a position, usually what all replicas have flushed (PROTOCOL 19).
    pub fn trim(&mut self, floor: Position) {
        (self.floor, self.fed_to) = (self.floor.max(floor), self.fed_to.max(floor));
        self.sweep_rows(SWEPT_PER_KEY);
    }

    /// Continues the sweep by one step, so that an idle index frees its memory too.
    pub fn tick(&mut self) {
        self.sweep_rows(self.limits.step_rows);
    }

    fn begin_sweep(&mut self) -> Option<Sweep> {
        // Deleting trimmed rows loses nothing, so it comes first, unless a floor that keeps rising would starve merging.
        let is_trimmed = std::mem::replace(&mut self.swept_floor, self.floor) < self.floor;
        let merges = self.bytes > self.limits.bytes + if is_trimmed { self.limits.bytes / 8 } else { 0 };
        (is_trimmed || merges).then_some(Sweep { before: None, merges, mergeable: 0 })
    }

    fn sweep_rows(&mut self, count: usize) {
        let Some(mut sweep) = self.sweep.take().or_else(|| self.begin_sweep()) else { return };
        let count = count.min(self.limits.step_rows);
        let rows = self.rows.range((Unbounded, sweep.before.as_ref().map_or(Unbounded, Excluded)));
        let rows: Vec<(&Noted, &Position)> = rows.rev().take(count).collect();
        sweep.before = rows.get(count - 1).map(|(noted, _)| (*noted).clone());
        let (mut deleted, mut ranges) = (Vec::new(), Vec::<(Noted, Position)>::new());
        for (noted, &position) in rows {
            if position <= self.floor {
                deleted.push(noted.clone());
            } else if sweep.merges && matches!(noted, Noted::Range { .. }) {
                match ranges.last_mut().and_then(|later| Some((noted.merged(&later.0)?, later))) {
                    Some(((merged, gap), later)) if gap <= self.gap => {
                        deleted.extend([noted.clone(), later.0.clone()]);
                        *later = (merged, later.1.max(position));
                        self.merged_at = self.fed_to;
                    }
                    apart => {
                        sweep.mergeable += usize::from(apart.is_some());
                        ranges.push((noted.clone(), position));
                    }
                }
            }
        }
        for noted in deleted {
            self.bytes -= self.rows.remove(&noted).map_or(0, |_| noted.bytes());
        }
        ranges.into_iter().for_each(|(noted, position)| self.put(noted, position));
        let slack = self.limits.bytes / 16;
        if sweep.before.is_some() {
            self.sweep = Some(sweep);
        } else if sweep.merges && self.bytes > self.limits.bytes - slack {
            match sweep.mergeable * ROW_BYTES >= slack {
                true => self.gap = 2 * self.gap + 1,
                false => self.floor = self.floor.max(std::mem::replace(&mut self.halfway, self.fed_to)),
            }
        }
    }

    /// The keys that changed after `mark`, whose ranges may overlap. `None` if the index does not reach back so far.
    pub fn since(&self, mark: Position) -> Option<impl Iterator<Item = Key> + '_> {
        let changed = self.rows.iter().filter(move |(_, position)| **position > mark);
        (mark >= self.floor).then(|| changed.map(|(noted, _)| noted.key()))
    }

    /// The last change of exactly this key, if the index still has its row.
    pub fn last_change(&self, key: &Key) -> Option<Position> {
        self.rows.get(&Noted::of(key)?).copied()
    }

    /// The last change of any data of a file.
    pub fn last_data_change(&self, gfid: Gfid) -> Option<Position> {
        let bound = |end| Noted::Range { gfid, end, count: 0 };
        self.rows.range(bound(0)..bound(u64::MAX)).map(|(_, position)| *position).max()
    }

    /// The last change of the block that holds an offset, if the index still has its row.
    pub fn last_change_at(&self, gfid: Gfid, offset: u64) -> Option<Position> {
        let (block, bound) = (offset / BLOCK_BYTES, |end| Noted::Range { gfid, end, count: 0 });
        let covers = |noted: &Noted| matches!(noted, Noted::Range { end, count, .. } if end - count <= block);
        let rows = self.rows.range(bound(block + 1)..bound(u64::MAX));
        rows.filter(|(noted, _)| covers(noted)).map(|(_, position)| *position).max()
    }

    /// Counts the changes after `mark`.
    pub fn missed_since(&self, mark: Position) -> Left {
        missed::count(self.rows.iter().rev().filter(|(_, position)| **position > mark), self.merged_at)
    }

    fn step(&self, cursor: &mut Cursor) -> Vec<(&Noted, &Position)> {
        if cursor.is_done {
            return Vec::new();
        }
        let rows = self.rows.range((cursor.after.as_ref().map_or(Unbounded, Excluded), Unbounded));
        let rows: Vec<(&Noted, &Position)> = rows.take(self.limits.step_rows).collect();
        cursor.after = rows.last().map(|(noted, _)| (*noted).clone());
        cursor.is_done = rows.len() < self.limits.step_rows;
        rows
    }

    /// One step of `since`. The caller compares the mark with the floor after the last one.
    pub fn next_since(&self, mark: Position, cursor: &mut Cursor) -> Vec<Key> {
        self.step(cursor).into_iter().filter(|(_, position)| **position > mark).map(|(noted, _)| noted.key()).collect()
    }

    fn batch<'a>(&self, rows: impl IntoIterator<Item = (&'a Noted, &'a Position)>, fed_to: Position) -> Batch {
        let kept = rows.into_iter().filter(|(_, position)| **position > self.floor);
        Batch { floor: self.floor, fed_to, rows: kept.map(|(noted, position)| (noted.encode(), *position)).collect() }
    }

    /// One step of a copy of the whole index, which began when it was fed to `begun_at`.
    pub fn next_batch(&self, begun_at: Position, cursor: &mut Cursor) -> Batch {
        let rows = self.step(cursor);
        self.batch(rows, if cursor.is_done { begun_at } else { Position::default() })
    }

    /// The rows that changed since the last call. The first call starts the tracking.
    pub fn take_unstored(&mut self) -> Batch {
        let rows = self.unstored.replace(BTreeMap::new()).unwrap_or_default();
        self.batch(&rows, self.fed_to)
    }

    /// Adds a stored batch. False if a key is invalid; the index then counts as fed no further than before.
    #[must_use]
    pub fn restore(&mut self, batch: &Batch) -> bool {
        self.trim(batch.floor);
        for (key, position) in &batch.rows {
            let Some(noted) = Noted::decode(key) else { return false };
            self.add(noted, *position);
        }
        self.fed_to = self.fed_to.max(batch.fed_to);
        true
    }

    /// The position after which it knows every change.
    pub fn floor(&self) -> Position {
        self.floor
    }

    /// Up to which position the log has been noted.
    pub fn fed_to(&self) -> Position {
        self.fed_to
    }

    /// How many rows it holds, including trimmed ones that await the sweep.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether it holds no row.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{KeySet, TO_END};
    use crate::progress::Left;
    use proptest::prelude::*;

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
        assert_eq!(since(&index, at(11)).unwrap().len(), 4);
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

    fn with_rows(rows: usize, step_rows: usize) -> ChangeIndex {
        ChangeIndex::default().with_limits(Limits { bytes: rows * ROW_BYTES, step_rows, ..Limits::default() })
    }

    fn blocks(first: u64, count: u64) -> Key {
        data(first * BLOCK_BYTES, (first + count) * BLOCK_BYTES)
    }

    #[test]
    fn a_trim_deletes_equally_many_rows_at_any_size_and_ticks_delete_the_rest() {
        for count in [1_000, 10_000] {
            let mut index = with_rows(1 << 20, 500);
            (1..=count).for_each(|i| index.note(at(i), &[entry(&i.to_string())]));
            index.trim(at(count));
            assert_eq!((index.len(), since(&index, at(count))), (count as usize - SWEPT_PER_KEY, Some(vec![])));
            (0..count / 500).for_each(|_| index.tick());
            assert_eq!((index.len(), index.bytes), (0, 0));
        }
    }

    #[test]
    fn too_many_names_cost_the_oldest_ones() {
        let mut index = with_rows(1_000, 500);
        for i in 1..=10_000 {
            index.note(at(i), &[entry(&i.to_string())]);
            assert!(index.bytes < index.limits.bytes * 9 / 8);
            assert!(index.floor().seq <= i.saturating_sub(300), "recent changes stay");
        }
        assert_eq!(since(&index, index.floor()).unwrap().len() as u64, 10_000 - index.floor().seq);
    }

    #[test]
    fn scattered_writes_in_two_terabytes_are_tracked_exactly() {
        for count in [4_000, 40_000] {
            let mut index = ChangeIndex::default();
            (1..=count).for_each(|i| index.note(at(i), &[blocks(i * 2_654_435_761 % (32 << 20), 1)]));
            let left = Left::of(index.since(at(0)).unwrap());
            assert_eq!((left.bytes, left.tails_count), (count * BLOCK_BYTES, 0));
        }
    }

    #[test]
    fn ranges_beyond_the_memory_are_merged_with_their_nearest_neighbours() {
        for count in [2_000, 20_000] {
            let mut index = with_rows(1_000, 500);
            // Four busy regions of 4 GiB in an image of 2 TiB.
            (1..=count).for_each(|i| index.note(at(i), &[blocks(((i % 4) << 23) + i * 40_503 % 65_536, 1)]));
            let changed: KeySet = since(&index, at(0)).unwrap().iter().collect();
            let left = Left::of(changed.iter());
            assert!(index.len() < 1_125 && left.tails_count == 0 && left.bytes <= 16 << 30, "{left:?}");
        }
    }

    proptest! {
        #[test] // R9
        fn no_change_is_lost_by_merging_storing_or_reading_in_steps(
            writes in prop::collection::vec((0u64..300, 1u64..20), 60..90),
            mark in 0u64..40,
        ) {
            let (mut index, mut restored) = (with_rows(16, 4), with_rows(1_000, 4));
            let (mut cursor, mut read) = (Cursor::default(), Vec::new());
            let keys: Vec<Key> = writes.iter().map(|(first, count)| blocks(*first, *count)).collect();
            index.take_unstored();
            for (seq, key) in (1..).zip(&keys) {
                index.note(at(seq), std::slice::from_ref(key));
                prop_assert!(restored.restore(&index.take_unstored()));
                if seq >= 40 {
                    read.extend(index.next_since(at(mark), &mut cursor));
                    read.push(key.clone());
                }
            }
            let mark = at(mark).max(index.floor());
            for found in [read, since(&index, mark).unwrap(), since(&restored, mark).unwrap()] {
                let mut missing: KeySet = keys[mark.seq as usize..].iter().collect();
                found.iter().for_each(|key| missing.remove(key));
                prop_assert!(missing.is_empty(), "{missing:?}");
            }
        }
    }
}
