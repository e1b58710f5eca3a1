//! The primary's order of effects: those that some member has not answered, and what each waits for (R1, R9;
//! PROTOCOL 21).

use super::key::{Key, overlap};
use super::message::Ordered;
use super::position::Position;
use brickfs_common::ids::BrickId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Effects in the window; with more the primary takes no further one until members have answered.
pub const WINDOW_MAX: usize = 4096;
/// The same for their bytes.
pub const WINDOW_BYTES_MAX: usize = 64 << 20;

/// An effect in the window.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The effect.
    pub effect: Arc<Ordered>,
    /// When it was ordered.
    pub since_ms: u64,
    /// Members with a stream that have not answered.
    pub owed_by: BTreeSet<BrickId>,
    /// Every member that is needed has it.
    pub is_acked: bool,
}

/// The effects that are not known to be everywhere.
#[derive(Clone, Debug, Default)]
pub struct Window {
    entries: BTreeMap<Position, Entry>,
    unacked: BTreeSet<Position>,
    bytes: usize,
}

impl Window {
    /// What an effect with these keys has to come behind: every one here that overlaps it, except those that another
    /// one already comes behind.
    pub fn after(&self, keys: &[Key]) -> Vec<Position> {
        let mut after: Vec<Position> = Vec::new();
        let mut implied: BTreeSet<Position> = BTreeSet::new();
        for (position, entry) in self.entries.iter().rev() {
            let is_implied = implied.contains(position);
            if !is_implied && !overlap(keys, &entry.effect.keys) {
                continue;
            }
            if !is_implied {
                after.push(*position);
            }
            // Who has an effect has what it comes behind.
            implied.extend(&entry.effect.after);
        }
        after
    }

    /// Says anew what each effect comes behind: those that were read from logs do not say it.
    pub fn order_anew(&mut self) {
        let mut ordered = Window::default();
        for (position, entry) in std::mem::take(&mut self.entries) {
            let mut after = ordered.after(&entry.effect.keys);
            // What it stands on beyond its keys it has said (`Member::order`).
            let said = entry.effect.after.iter().filter(|at| ordered.entries.contains_key(at));
            let said: Vec<Position> = said.filter(|at| !after.contains(at)).copied().collect();
            after.extend(said);
            let effect = match entry.effect.after == after {
                true => entry.effect,
                false => Arc::new(Ordered { after, ..Ordered::clone(&entry.effect) }),
            };
            ordered.entries.insert(position, Entry { effect, ..entry });
        }
        self.entries = ordered.entries;
    }

    /// What is not acked and overlaps these keys: a decision that looked at them stands on it (R10).
    pub fn in_doubt(&self, keys: &[Key]) -> Vec<Position> {
        let unacked = self.unacked.iter().filter_map(|position| Some((position, self.entries.get(position)?)));
        unacked.filter(|(_, entry)| overlap(keys, &entry.effect.keys)).map(|(position, _)| *position).collect()
    }

    /// Everything that is not acked.
    pub fn all_in_doubt(&self) -> Vec<Position> {
        self.unacked.iter().copied().collect()
    }

    /// Takes an effect that was applied here. `owed_by`: who is sent it.
    pub fn insert(&mut self, effect: Arc<Ordered>, now_ms: u64, owed_by: BTreeSet<BrickId>) {
        let position = effect.position;
        self.unacked.insert(position);
        self.bytes += effect.payload.len();
        let former = self.entries.insert(position, Entry { effect, since_ms: now_ms, owed_by, is_acked: false });
        self.bytes -= former.map_or(0, |former| former.effect.payload.len());
    }

    /// A member has answered an effect.
    pub fn answered(&mut self, brick: BrickId, position: Position) {
        if let Some(entry) = self.entries.get_mut(&position) {
            entry.owed_by.remove(&brick);
        }
    }

    /// A member's stream begins: what it owes is not known until it has reported.
    pub fn forget_member(&mut self, brick: BrickId) {
        let positions: Vec<Position> = self.entries.keys().copied().collect();
        positions.into_iter().for_each(|position| self.answered(brick, position));
    }

    /// A member has reported: it owes all but these.
    pub fn owe(&mut self, brick: BrickId, has: &BTreeSet<Position>) -> Vec<Arc<Ordered>> {
        let lacks = self.entries.iter_mut().filter(|(position, _)| !has.contains(position));
        lacks.map(|(_, entry)| (entry.owed_by.insert(brick), entry.effect.clone()).1).collect()
    }

    /// Acks every effect of which `is_everywhere` says that all members that are needed have it.
    pub fn ack(&mut self, is_everywhere: impl Fn(&Entry) -> bool) {
        let entries = &self.entries;
        let acked: Vec<Position> =
            self.unacked.iter().copied().filter(|at| entries.get(at).is_none_or(&is_everywhere)).collect();
        for position in acked {
            self.unacked.remove(&position);
            if let Some(entry) = self.entries.get_mut(&position) {
                entry.is_acked = true;
            }
        }
        self.drop_done();
    }

    /// What is acked and owed by nobody goes, but not before the acked mark passes it: a member whose stream begins
    /// meanwhile has to have it in its log, or it would take it for one that it lacks when it leads.
    fn drop_done(&mut self) {
        let is_done = |entry: &Entry| entry.is_acked && entry.owed_by.is_empty();
        let first = self.unacked.first().copied();
        let passed = self.entries.iter().take_while(|(at, _)| first.is_none_or(|first| **at < first));
        let gone: Vec<Position> = passed.filter(|(_, entry)| is_done(entry)).map(|(at, _)| *at).collect();
        let gone = gone.into_iter().filter_map(|position| self.entries.remove(&position));
        self.bytes -= gone.map(|entry| entry.effect.payload.len()).sum::<usize>();
    }

    /// Whether an effect is not acked yet.
    pub fn is_in_doubt(&self, position: Position) -> bool {
        self.unacked.contains(&position)
    }

    /// The lowest position that is not acked.
    pub fn first_in_doubt(&self) -> Option<Position> {
        self.unacked.first().copied()
    }

    /// Effects that are not acked.
    pub fn unacked(&self) -> impl Iterator<Item = &Entry> {
        self.unacked.iter().filter_map(|position| self.entries.get(position))
    }

    /// An effect that is here.
    pub fn get(&self, position: Position) -> Option<&Entry> {
        self.entries.get(&position)
    }

    /// An effect as a member gets it. Predecessors that have left the window are on that member, or are healed there.
    pub fn to_send(&self, effect: Arc<Ordered>) -> Arc<Ordered> {
        if effect.after.iter().all(|before| self.entries.contains_key(before)) {
            return effect;
        }
        let after = effect.after.iter().copied().filter(|before| self.entries.contains_key(before));
        Arc::new(Ordered { after: after.collect(), ..Ordered::clone(&effect) })
    }

    /// The size of all effects.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// All positions.
    pub fn positions(&self) -> BTreeSet<Position> {
        self.entries.keys().copied().collect()
    }

    /// Whether there is no room for another effect.
    pub fn is_full(&self) -> bool {
        self.entries.len() >= WINDOW_MAX || self.bytes >= WINDOW_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::Gfid;
    use bytes::Bytes;

    const M: BrickId = BrickId([1; 16]);

    fn data(start: u64, end: u64) -> Key {
        Key::Data { gfid: Gfid([1; 16]), start, end }
    }

    fn put(window: &mut Window, seq: u64, key: Key) -> Vec<u64> {
        let keys = vec![key];
        let (position, after) = (Position { epoch: 1, seq }, window.after(&keys));
        let behind = after.iter().map(|at| at.seq).collect();
        let effect = Ordered { position, keys, after, request: None, payload: Bytes::new().into() };
        window.insert(Arc::new(effect), 0, [M].into());
        behind
    }

    #[test] // PROTOCOL 21
    fn an_effect_comes_behind_all_that_it_overlaps_and_not_behind_others() {
        let mut window = Window::default();
        assert!(put(&mut window, 1, data(0, 4)).is_empty());
        assert!(put(&mut window, 2, data(4, 8)).is_empty(), "16 writes to one file do not wait for each other");
        assert_eq!(put(&mut window, 3, data(0, 8)), [2, 1]);
        assert_eq!(put(&mut window, 4, data(2, 3)), [3], "1 comes before 3");
        assert_eq!(put(&mut window, 5, Key::Object { gfid: Gfid([1; 16]) }), [4]);
        assert_eq!(put(&mut window, 6, data(9, 10)), [5]);
    }

    #[test] // PROTOCOL 21: the end of a file that is appended to
    fn what_an_effect_stands_on_beyond_its_keys_stays_known() {
        let mut window = Window::default();
        put(&mut window, 1, data(0, 4));
        let at = |seq| Position { epoch: 1, seq };
        let mut append = Ordered::clone(&window.get(at(1)).unwrap().effect);
        (append.position, append.keys, append.after) = (at(2), vec![data(4, 8)], vec![at(1), at(0)]);
        window.insert(Arc::new(append), 0, [M].into());
        window.order_anew();
        assert_eq!(window.get(at(2)).unwrap().effect.after, [at(1)], "what is here no more is done");
    }

    #[test] // R1, R10
    fn what_is_not_everywhere_is_in_doubt() {
        let mut window = Window::default();
        put(&mut window, 1, data(0, 4));
        put(&mut window, 2, data(4, 8));
        let at = |seq| Position { epoch: 1, seq };
        window.answered(M, at(2));
        window.ack(|entry| entry.owed_by.is_empty());
        assert_eq!(window.in_doubt(&[data(0, 9)]), [at(1)]);
        assert_eq!((window.first_in_doubt(), window.is_in_doubt(at(2))), (Some(at(1)), false));
        assert!(window.get(at(2)).is_some() && !window.is_full(), "the mark is below 1");
        // A new stream owes what it does not report.
        window.forget_member(M);
        assert_eq!(window.owe(M, &[at(1), at(2)].into()).len(), 0);
        assert_eq!(window.owe(M, &[at(2)].into()).len(), 1);
        window.ack(|_| true);
        assert!(window.first_in_doubt().is_none() && window.get(at(1)).is_some(), "still owed");
        window.answered(M, at(1));
        window.ack(|_| true);
        assert!(window.positions().is_empty());
    }
}
