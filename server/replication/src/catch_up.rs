//! What of a member is still to be healed, and in which order (PROTOCOL 17): data in, next step out.
//!
//! ```text
//!   dirty objects ──▶ names taken out ──▶ names put in ──▶ data, piece by piece ──▶ equal
//!   (made by their      (all, before the     (from handles,
//!    handle, size and    first is put in)     limbo or new)
//!    attributes set)
//! ```
//!
//! Every name that may differ is taken out before one is put in: files live on by their handle, directories in limbo,
//! so that two directories that swapped places never stand in each other's way, and nothing that is needed again is
//! deleted. What the primary does not have any more is deleted by the member only when nothing is dirty.
//!
//! From cluster version 8, the step that takes names out leaves those that are right, and puts in all but directories.
//! Data is compared by digests before it is sent, unless it is known to differ.
//!
//! Effects that come meanwhile are applied where all their keys are clean; else they are dropped and their keys are
//! dirty here.

use super::full_heal::{Cursor, FullHeal, Page, Side};
use super::healing::first_piece;
use super::key::{Key, KeySet, SHAPE_OF_TREE, TO_END};
use super::lost_removals::LostRemovals;
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use std::collections::BTreeSet;

/// Bytes of one piece of data.
pub const PIECE_BYTES: u64 = 256 << 10;
/// Steps in flight for the data of one file.
const STEPS_PER_FILE_MAX: usize = 4;
/// Deferred writes that are remembered as differing. Each can split a step in three.
const DIFFERING_MAX: usize = 1_024;
/// Names taken out at once.
const TAKE_OUT_MAX: usize = 64;
/// Keys that are looked at for one that is free; the others come later.
const LOOKED_AT_MAX: usize = 256;

/// With more dirty ranges than this, further ones of a dirty file are rounded to `COARSE_BYTES`.
const EXACT_RANGES_MAX: usize = if cfg!(test) { 16 } else { 2 << 20 };
/// A file of 2 TiB then adds at most a quarter of a million ranges.
const COARSE_BYTES: u64 = 4 << 20;

/// The next thing to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HealStep {
    /// Take these names out.
    TakeOut(Vec<Key>),
    /// Take over what the primary has of this key.
    Copy(Key),
}

impl HealStep {
    /// What it touches.
    pub fn keys(&self) -> &[Key] {
        match self {
            HealStep::TakeOut(keys) => keys,
            HealStep::Copy(key) => std::slice::from_ref(key),
        }
    }
}

/// What is still to be healed on one member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HealPlan {
    dirty: KeySet,
    /// Names that still stand where they may be wrong.
    standing: KeySet,
    /// Data that is not worth a comparison.
    differing: KeySet,
    full: Option<FullHeal>,
    /// Dirty data that is healed before the rest (`in_place`).
    pub(super) urgent: Vec<Key>,
    /// Directories that the replica has had to create anew, and whose names are not dirty yet.
    lacking: BTreeSet<Gfid>,
    /// What follows from a power loss on either side.
    pub lost_removals: LostRemovals,
}

impl HealPlan {
    /// Makes keys dirty.
    pub fn add<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            if self.full.as_mut().is_some_and(|full| full.defer(key)) {
                continue;
            }
            if matches!(key, Key::Entry { .. }) && !self.dirty.overlaps(key) {
                self.standing.insert(key);
            }
            match *key {
                Key::Data { gfid, start, end }
                    if self.dirty.counts().2.count > EXACT_RANGES_MAX && self.dirty.has_data(&gfid) =>
                {
                    let end = end.div_ceil(COARSE_BYTES).saturating_mul(COARSE_BYTES);
                    self.dirty.insert(&Key::Data { gfid, start: start - start % COARSE_BYTES, end });
                }
                _ => self.dirty.insert(key),
            }
        }
    }

    /// Makes keys dirty that the replica certainly lacks.
    pub fn add_missing<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            self.add([key]);
            let has_room = self.differing.len() < DIFFERING_MAX;
            if matches!(key, Key::Data { gfid, end, .. } if self.dirty.has_data(gfid) && (has_room || *end == TO_END)) {
                self.differing.insert(key);
            }
        }
    }

    /// Whether the replica may have this data already.
    pub fn may_be_equal(&self, key: &Key) -> bool {
        matches!(key, Key::Data { gfid, start, .. }
            if !self.differing.overlaps(&Key::Data { gfid: *gfid, start: *start, end: start.saturating_add(1) }))
    }

    /// Makes everything from the heal's frontier on dirty.
    pub fn begin_full_heal(&mut self, full: FullHeal) {
        let known = std::mem::take(&mut self.dirty);
        (self.full, self.standing) = (Some(full), KeySet::default());
        known.iter().for_each(|key| self.add([&key]));
    }

    /// The full heal, if this is one.
    pub fn full_heal(&self) -> Option<&FullHeal> {
        self.full.as_ref()
    }

    /// The same, with the dirty keys before its frontier.
    pub(super) fn full_heal_mut(&mut self) -> Option<(&mut FullHeal, &KeySet)> {
        Some((self.full.as_mut()?, &self.dirty))
    }

    /// Takes a page of a full heal's listings.
    pub fn take_page(&mut self, side: Side, page: Page) {
        let passed = self.full.as_mut().map(|full| full.take(side, page));
        self.add(passed.iter().flatten());
    }

    /// Whether nothing is left to heal.
    pub fn is_complete(&self) -> bool {
        self.dirty.is_empty() && self.full.as_ref().is_none_or(FullHeal::is_listed)
    }

    /// Whether any of these keys has still to be healed.
    pub fn is_dirty(&self, keys: &[Key]) -> bool {
        let is_ahead = |frontier: &Cursor| keys.iter().any(|key| Cursor::of(key) >= *frontier);
        self.dirty.overlaps_any(keys) || self.frontier().is_some_and(is_ahead)
    }

    fn frontier(&self) -> Option<&Cursor> {
        self.full.as_ref().map(FullHeal::frontier).filter(|frontier| **frontier != Cursor::End)
    }

    /// Whether an effect with this key could fail on the replica although the key is clean: it removes a directory that is
    /// not empty there yet, or moves one while others may lie in old places.
    pub fn may_fail(&self, key: &Key) -> bool {
        match key {
            Key::Data { gfid, start, end } => {
                let is_unlisted = |frontier: &Cursor| !matches!(frontier, Cursor::Name(parent, _) if parent > gfid);
                self.dirty.has_entry_of(gfid)
                    || ((*start, *end) == (0, TO_END) && self.frontier().is_some_and(is_unlisted))
            }
            _ => *key == SHAPE_OF_TREE && (self.dirty.objects().next().is_some() || self.frontier().is_some()),
        }
    }

    /// Whether a name that one side has listed is neither dirty nor healed already.
    pub fn is_new(&self, name: &Key) -> bool {
        matches!(name, Key::Entry { .. }) && !self.dirty.overlaps(name) && !self.lost_removals.was_healed(name)
    }

    /// Whether the heal of a directory's `Data` key has to make the primary's names in it dirty.
    pub fn needs_own_names(&self) -> bool {
        self.lost_removals.on_replica && self.full.is_none()
    }

    /// Whether the replica has said that it lacks all names of a directory, as after it has lost the inode.
    pub fn lacks_names(&self, directory: &Gfid) -> bool {
        self.lacking.contains(directory)
    }

    /// Makes the primary's names in a directory dirty.
    pub fn add_names(&mut self, directory: &Gfid, names: &[Key]) {
        self.lacking.remove(directory);
        self.add(names);
    }

    /// Whether the heal of an object has to ask the replica for its names in it. `kind` is `None` if the primary does not
    /// have the object.
    pub fn needs_replicas_names(&self, gfid: Gfid, kind: Option<Kind>) -> bool {
        let has_changed = || self.dirty.has_data(&gfid) && self.full.is_none();
        self.lost_removals.on_primary && kind.is_none_or(|kind| kind == Kind::Directory && has_changed())
    }

    /// What is dirty, without what a full heal has still to list.
    pub fn dirty(&self) -> &KeySet {
        &self.dirty
    }

    /// The next step whose keys are not busy. It overlaps none of the data that is `in_flight`.
    pub fn next(&self, in_flight: &[&Key], is_busy: impl Fn(&Key) -> bool) -> Option<HealStep> {
        let free = |keys: &mut dyn Iterator<Item = Key>| keys.take(LOOKED_AT_MAX).find(|key| !is_busy(key));
        if let Some(object) = free(&mut self.dirty.objects()) {
            return Some(HealStep::Copy(object));
        }
        // A directory or file has to be there before it gets a name, and all names are taken out before.
        let name = if !self.standing.is_empty() {
            let names = self.standing.entries().take(LOOKED_AT_MAX).filter(|key| !is_busy(key));
            let names: Vec<Key> = names.take(TAKE_OUT_MAX).collect();
            (!names.is_empty()).then_some(HealStep::TakeOut(names))
        } else if self.dirty.objects().next().is_none() {
            free(&mut self.dirty.entries()).map(HealStep::Copy)
        } else {
            None
        };
        name.or_else(|| self.next_data(in_flight, is_busy))
    }

    /// Data of a file that is there: they need neither names nor other files.
    fn next_data(&self, in_flight: &[&Key], is_busy: impl Fn(&Key) -> bool) -> Option<HealStep> {
        let is_there = |key: &Key| !matches!(key, Key::Data { gfid, .. } if self.dirty.has_object(gfid));
        let mut data = self
            .urgent
            .iter()
            .cloned()
            .chain(self.dirty.data())
            .take(LOOKED_AT_MAX)
            .filter(is_there)
            .filter_map(|key| self.to_read(&key, in_flight));
        data.find(|key| !is_busy(&first_piece(key))).map(HealStep::Copy)
    }

    /// The first part of a range that is not in flight. Only the read finds out how much of it fits into one step, because
    /// holes take no room. So one range is read in sequence, while its earlier steps travel.
    fn to_read(&self, range: &Key, in_flight: &[&Key]) -> Option<Key> {
        let &Key::Data { gfid, mut start, mut end } = range else { return None };
        let of_file = |key: &&Key| match **key {
            Key::Data { gfid: file, start, end } if file == gfid => Some((start, end)),
            _ => None,
        };
        let mut taken: Vec<(u64, u64)> = in_flight.iter().filter_map(of_file).collect();
        taken.sort_unstable();
        for &(from, to) in &taken {
            if from <= start { start = start.max(to) } else { end = end.min(from) }
        }
        let end = end.min(self.differing.next_boundary(&gfid, start));
        (start < end && taken.len() < STEPS_PER_FILE_MAX).then_some(Key::Data { gfid, start, end })
    }

    /// The replica has compared the keys of a step with the primary's. See `ToPrimary::Matched`.
    pub fn matched(&mut self, step: &HealStep, equal: &[Key], other: &[Key]) {
        match step {
            HealStep::TakeOut(_) => self.done(step, other),
            HealStep::Copy(_) => self.differing.extend(other),
        }
        equal.iter().for_each(|key| self.clean(key));
        self.end_if_complete();
    }

    fn clean(&mut self, key: &Key) {
        self.dirty.remove(key);
        match *key {
            Key::Entry { .. } if self.full.is_none() => self.lost_removals.note_healed(key),
            Key::Data { gfid, .. } if !self.dirty.has_data(&gfid) => {
                self.differing.remove(&Key::Data { gfid, start: 0, end: TO_END });
            }
            _ => self.differing.remove(key),
        }
    }

    fn end_if_complete(&mut self) {
        if self.is_complete() {
            self.lost_removals = LostRemovals::default();
        }
    }

    /// A step is done; of data it may have been less than was asked for. Data that are named with an object are those that
    /// the member lacks: it had to make the file anew, and may have lost more than what changed (R7).
    pub fn done(&mut self, step: &HealStep, healed: &[Key]) {
        match (step, healed) {
            (HealStep::TakeOut(names), _) => {
                names.iter().for_each(|key| self.standing.remove(key));
                self.add_replicas_objects(healed);
            }
            (HealStep::Copy(object @ Key::Object { gfid }), _) => {
                let gfid = *gfid;
                // The answer has a `Touch` key only for a directory.
                let lacks_names = healed.contains(&Key::Touch { gfid })
                    && healed.contains(&Key::Data { gfid, start: 0, end: TO_END });
                self.lacking.extend((lacks_names && self.full.is_none()).then_some(gfid));
                // The contents of a directory that the heal has removed.
                self.add(healed.iter().filter(|key| matches!(key, Key::Object { .. }) && *key != object));
                self.dirty.remove(object);
                self.full.iter_mut().for_each(FullHeal::count_object);
                self.add_missing(healed.iter().filter(|key| matches!(key, Key::Data { .. })));
                if self.lost_removals.on_primary {
                    let names: Vec<&Key> = healed.iter().filter(|key| self.is_new(key)).collect();
                    self.add(names);
                }
            }
            (HealStep::Copy(Key::Entry { .. }), [missing @ Key::Object { .. }]) => self.add([missing]),
            (HealStep::Copy(_), _) => healed.iter().for_each(|key| self.clean(key)),
        }
        self.end_if_complete();
    }

    /// Makes the objects dirty that have lost a name on the replica, if the primary may have deleted them without a record.
    fn add_replicas_objects(&mut self, answered: &[Key]) {
        if self.lost_removals.on_primary {
            self.add(answered.iter().filter(|key| matches!(key, Key::Object { .. })));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Gfid = Gfid::ROOT;
    const A: Gfid = Gfid([0xa; 16]);
    const B: Gfid = Gfid([0xb; 16]);

    fn entry(parent: Gfid, name: &str) -> Key {
        Key::Entry { parent, name: name.into() }
    }

    fn steps(plan: &mut HealPlan) -> Vec<HealStep> {
        let mut steps = Vec::new();
        while let Some(step) = plan.next(&[], |_| false) {
            plan.done(&step, step.keys());
            steps.push(step);
        }
        assert!(plan.dirty().is_empty());
        steps
    }

    #[test] // PROTOCOL 17: /a/b moved to /b, and a into it
    fn all_names_are_taken_out_before_one_is_put_in() {
        let mut plan = HealPlan::default();
        let names = [entry(ROOT, "a"), entry(ROOT, "b"), entry(A, "b"), entry(B, "a")];
        plan.add(&names);
        plan.add(&[Key::Object { gfid: A }, Key::Data { gfid: B, start: 0, end: 2 * PIECE_BYTES }]);
        let done = steps(&mut plan);
        assert_eq!(done[0], HealStep::Copy(Key::Object { gfid: A }));
        assert_eq!(done[1], HealStep::TakeOut(names.to_vec()));
        assert_eq!(done[2..6], names.map(HealStep::Copy));
        assert_eq!(done.len(), 7, "the data comes last: {done:?}");
    }

    #[test] // PROTOCOL 17: under load
    fn what_is_busy_waits_and_what_gets_dirty_again_is_healed_again() {
        let mut plan = HealPlan::default();
        plan.add(&[entry(ROOT, "a"), entry(ROOT, "b")]);
        let busy = |key: &Key| *key == entry(ROOT, "a");
        let first = plan.next(&[], busy).unwrap();
        assert_eq!(first, HealStep::TakeOut(vec![entry(ROOT, "b")]));
        plan.done(&first, &[]);
        assert_eq!(plan.next(&[], busy), None, "a still stands: nothing is put in");
        let second = plan.next(&[], |_| false).unwrap();
        plan.done(&second, &[]);
        let put = plan.next(&[], |_| false).unwrap();
        plan.done(&put, put.keys());
        // A rename was dropped: it moves the healed name as well.
        plan.add(&[entry(ROOT, "a"), entry(ROOT, "b")]);
        assert_eq!(plan.next(&[], |_| false).unwrap(), HealStep::TakeOut(vec![entry(ROOT, "a")]));
        steps(&mut plan);
    }

    #[test] // PROTOCOL 17: a directory that is changed all the time does not keep files from being healed
    fn data_wait_for_their_own_file_only() {
        let mut plan = HealPlan::default();
        let data = |gfid| Key::Data { gfid, start: 0, end: 5 };
        plan.add(&[Key::Object { gfid: A }, data(A), data(B), entry(ROOT, "a")]);
        let busy = |key: &Key| matches!(key, Key::Object { .. } | Key::Entry { .. });
        assert_eq!(plan.next(&[], busy), Some(HealStep::Copy(data(B))));
        assert_eq!(plan.next(&[], |key| busy(key) || *key == data(B)), None);
    }

    #[test]
    fn several_pieces_of_one_range_are_in_flight_and_may_finish_in_any_order() {
        let mut plan = HealPlan::default();
        let pieces = |from, to| Key::Data { gfid: A, start: from * PIECE_BYTES, end: to * PIECE_BYTES };
        plan.add(&[pieces(0, 100)]);
        assert_eq!(plan.next(&[&pieces(0, 100)], |_| false), None, "the first step has not been read yet");
        assert_eq!(plan.next(&[&pieces(4, 8), &pieces(0, 4)], |_| false), Some(HealStep::Copy(pieces(8, 100))));
        plan.matched(&HealStep::Copy(pieces(4, 8)), &[pieces(4, 7)], &[pieces(7, 8)]);
        assert!(!plan.may_be_equal(&pieces(7, 8)) && plan.may_be_equal(&pieces(8, 100)));
        assert_eq!(steps(&mut plan), [pieces(0, 4), pieces(7, 8), pieces(8, 100)].map(HealStep::Copy));
        assert_eq!(plan, HealPlan::default());
    }

    #[test]
    fn scattered_writes_add_a_limited_number_of_steps() {
        for writes in [2_000, 20_000] {
            let mut plan = HealPlan::default();
            plan.add(&[Key::Data { gfid: A, start: 0, end: TO_END }]);
            (0..writes).for_each(|at| plan.add_missing(&[Key::Data { gfid: A, start: 2 * at, end: 2 * at + 1 }]));
            assert_eq!(steps(&mut plan).len(), 2 * DIFFERING_MAX);
        }
    }

    #[test] // PROTOCOL 19
    fn a_name_waits_for_the_object_that_the_replica_lacks() {
        let (mut plan, name, object) = (HealPlan::default(), entry(ROOT, "a"), Key::Object { gfid: A });
        plan.add([&name]);
        plan.done(&HealStep::TakeOut(vec![name.clone()]), &[]);
        plan.done(&HealStep::Copy(name.clone()), std::slice::from_ref(&object));
        assert_eq!(steps(&mut plan), [object, name].map(HealStep::Copy));
    }

    #[test] // PROTOCOL 19
    fn the_replicas_names_and_objects_count_only_if_the_primary_lost_power() {
        for on_primary in [false, true] {
            let (mut plan, directory) = (HealPlan::default(), Key::Object { gfid: A });
            plan.lost_removals.on_primary = on_primary;
            plan.add(&[directory.clone(), Key::Data { gfid: A, start: 0, end: TO_END }]);
            assert_eq!(plan.needs_replicas_names(A, Some(Kind::Directory)), on_primary);
            assert!(!plan.needs_replicas_names(B, Some(Kind::Directory)), "an unchanged directory is not listed");
            plan.done(&HealStep::Copy(directory), &[Key::Touch { gfid: A }, entry(A, "extra")]);
            assert_eq!(plan.dirty().overlaps(&entry(A, "extra")), on_primary);
            plan.done(&HealStep::TakeOut(vec![entry(A, "extra")]), &[entry(A, "extra"), Key::Object { gfid: B }]);
            assert_eq!(plan.dirty().has_object(&B), on_primary);
        }
    }

    #[test]
    fn the_end_of_a_file_is_healed_as_far_as_the_member_was_told() {
        let mut plan = HealPlan::default();
        let tail = |start| Key::Data { gfid: A, start, end: TO_END };
        plan.add(&[tail(5)]);
        let step = plan.next(&[], |_| false).unwrap();
        assert_eq!(step, HealStep::Copy(tail(5)));
        plan.done(&step, &[Key::Data { gfid: A, start: 5, end: 100 }]);
        let step = plan.next(&[], |_| false).unwrap();
        assert_eq!(step, HealStep::Copy(tail(100)));
        plan.done(&step, &[tail(100)]);
        assert!(plan.dirty().is_empty());
    }
}
