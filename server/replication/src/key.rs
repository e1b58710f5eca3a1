//! What an effect touches, and sets of it: the unit of order (PROTOCOL 21), of doubt (PROTOCOL 3), of the
//! change index (PROTOCOL 1, 2) and of healing (PROTOCOL 17).

use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The end of a range that reaches to the end of its file.
pub const TO_END: u64 = u64::MAX;

/// A key of every effect that may give a directory another parent. Whether that can be done depends on where all directories
/// above it lie, of which it has no keys. No object has this gfid.
pub const SHAPE_OF_TREE: Key = Key::Touch { gfid: Gfid([0; 16]) };

/// Something that an effect touches or a decision looked at.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Key {
    /// A directory entry. Not its directory: one create must not cost the compare of a million names.
    Entry {
        /// The directory.
        parent: Gfid,
        /// The name in it.
        name: Vec<u8>,
    },
    /// An object itself: whether it is there, its attributes, its size where that is set or cut. What removes an object
    /// touches all of its data as well: a member that did so alone has to get them back.
    Object {
        /// The object.
        gfid: Gfid,
    },
    /// Bytes of a file. What cuts a file touches the object and everything from the cut to `TO_END`.
    Data {
        /// The file.
        gfid: Gfid,
        /// First byte.
        start: u64,
        /// Behind the last byte, or `TO_END`.
        end: u64,
    },
    /// What changes of entries do to their directory, and writes to their file: times, number of subdirectories, a size
    /// that grows. Absolute, and the higher one stays, so two of them may come in any order; where one is in doubt, the
    /// object is healed.
    Touch {
        /// The directory or file.
        gfid: Gfid,
    },
}

impl Key {
    /// Whether the order of two effects with these keys matters.
    pub fn overlaps(&self, other: &Key) -> bool {
        use Key::{Data, Entry, Object, Touch};
        match (self, other) {
            (Entry { .. }, Entry { .. }) => self == other,
            (Data { gfid: a, start: s, end: e }, Data { gfid: b, start, end }) => a == b && s < end && start < e,
            (Touch { .. }, Touch { .. } | Data { .. }) | (Data { .. }, Touch { .. }) => false,
            (Object { gfid: a }, Object { gfid: b } | Data { gfid: b, .. } | Touch { gfid: b }) => a == b,
            (Data { gfid: a, .. } | Touch { gfid: a }, Object { gfid: b }) => a == b,
            (Entry { .. }, _) | (_, Entry { .. }) => false,
        }
    }
}

/// Whether any key of one overlaps any of the other.
pub fn overlap(some: &[Key], others: &[Key]) -> bool {
    some.iter().any(|key| others.iter().any(|other| key.overlaps(other)))
}

/// Ranges of a file's data, apart from each other: start to end.
type Ranges = BTreeMap<u64, u64>;

/// A set of keys that merges what lies together. The first of each kind is found at once, however many there are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeySet {
    entries: BTreeSet<(Gfid, Vec<u8>)>,
    objects: BTreeSet<Gfid>,
    /// None of them is empty.
    data: BTreeMap<Gfid, Ranges>,
    totals: RangeTotals,
}

/// Counts of the ranges in a set of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RangeTotals {
    /// All ranges.
    pub count: usize,
    /// Those that reach to the end of their file.
    pub tails: usize,
    /// The bytes of the others.
    pub bytes: u128,
}

impl RangeTotals {
    fn insert(&mut self, ranges: &mut Ranges, start: u64, end: u64) {
        ranges.insert(start, end);
        self.count += 1;
        if end == TO_END { self.tails += 1 } else { self.bytes += u128::from(end - start) }
    }

    fn remove(&mut self, ranges: &mut Ranges, start: u64) {
        let Some(end) = ranges.remove(&start) else { return };
        self.count -= 1;
        if end == TO_END { self.tails -= 1 } else { self.bytes -= u128::from(end - start) }
    }
}

impl KeySet {
    /// Adds a key. A touch of a directory counts as the object: it is healed with it.
    pub fn insert(&mut self, key: &Key) {
        match key {
            Key::Entry { parent, name } => drop(self.entries.insert((*parent, name.clone()))),
            Key::Object { gfid } | Key::Touch { gfid } => drop(self.objects.insert(*gfid)),
            Key::Data { gfid, start, end } if start < end => {
                let ranges = self.data.entry(*gfid).or_default();
                let (mut start, mut end) = (*start, *end);
                // Whatever begins before the end and does not end before the start lies together with it.
                while let Some((&other, &other_end)) = ranges.range(..=end).next_back()
                    && other_end >= start
                {
                    self.totals.remove(ranges, other);
                    (start, end) = (start.min(other), end.max(other_end));
                }
                self.totals.insert(ranges, start, end);
            }
            Key::Data { .. } => (),
        }
    }

    /// Adds keys.
    pub fn extend<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        keys.into_iter().for_each(|key| self.insert(key));
    }

    /// Takes a key out: exactly what it names, nothing that merely overlaps it.
    pub fn remove(&mut self, key: &Key) {
        match key {
            Key::Entry { parent, name } => drop(self.entries.remove(&(*parent, name.clone()))),
            Key::Object { gfid } | Key::Touch { gfid } => drop(self.objects.remove(gfid)),
            Key::Data { gfid, start, end } => {
                let Some(ranges) = self.data.get_mut(gfid).filter(|_| start < end) else { return };
                let cut: Vec<(u64, u64)> =
                    ranges.range(..end).rev().map(|(s, e)| (*s, *e)).take_while(|(_, e)| e > start).collect();
                for (other, other_end) in cut {
                    self.totals.remove(ranges, other);
                    if other < *start {
                        self.totals.insert(ranges, other, *start);
                    }
                    if other_end > *end {
                        self.totals.insert(ranges, *end, other_end);
                    }
                }
                if ranges.is_empty() {
                    self.data.remove(gfid);
                }
            }
        }
    }

    /// Whether a key overlaps one of these.
    pub fn overlaps(&self, key: &Key) -> bool {
        match key {
            Key::Entry { parent, name } => self.entries.contains(&(*parent, name.clone())),
            Key::Object { gfid } => self.objects.contains(gfid) || self.data.contains_key(gfid),
            Key::Touch { gfid } => self.objects.contains(gfid),
            Key::Data { gfid, start, end } => {
                let reaches = |ranges: &Ranges| ranges.range(..end).next_back().is_some_and(|(_, other)| other > start);
                self.objects.contains(gfid) || self.data.get(gfid).is_some_and(reaches)
            }
        }
    }

    /// Whether any of an object's data is among these.
    pub fn has_data(&self, gfid: &Gfid) -> bool {
        self.data.contains_key(gfid)
    }

    /// The parts of a `Data` key that are among these.
    pub fn data_within(&self, key: Key) -> impl Iterator<Item = Key> + '_ {
        let file = match key {
            Key::Data { gfid, start, end } if start < end => self.data.get(&gfid).map(|it| (gfid, start, end, it)),
            _ => None,
        };
        file.into_iter().flat_map(|(gfid, start, end, ranges)| {
            let reaching_in = ranges.range(..start).next_back().filter(|(_, to)| **to > start);
            let parts = reaching_in.into_iter().chain(ranges.range(start..end));
            parts.map(move |(from, to)| Key::Data { gfid, start: start.max(*from), end: end.min(*to) })
        })
    }

    /// Whether any of the keys overlaps one of these.
    pub fn overlaps_any(&self, keys: &[Key]) -> bool {
        !self.is_empty() && keys.iter().any(|key| self.overlaps(key))
    }

    /// Whether an entry of a directory is one of these.
    pub fn has_entry_of(&self, dir: &Gfid) -> bool {
        self.entries.range((*dir, Vec::new())..).next().is_some_and(|(parent, _)| parent == dir)
    }

    /// Whether an object itself is one of these.
    pub fn has_object(&self, gfid: &Gfid) -> bool {
        self.objects.contains(gfid)
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.objects.is_empty() && self.data.is_empty()
    }

    /// How many there are: entries, objects and ranges.
    pub fn len(&self) -> usize {
        self.entries.len() + self.objects.len() + self.totals.count
    }

    /// The numbers of names, of objects and of ranges.
    pub fn counts(&self) -> (usize, usize, RangeTotals) {
        (self.entries.len(), self.objects.len(), self.totals)
    }

    /// The number of files that have ranges.
    pub fn files_count(&self) -> usize {
        self.data.len()
    }

    /// The first start or end of a range after an offset.
    pub fn next_boundary(&self, gfid: &Gfid, offset: u64) -> u64 {
        let Some(ranges) = self.data.get(gfid) else { return TO_END };
        let end = ranges.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset);
        end.or_else(|| ranges.range(offset..).next().map(|(start, _)| *start)).unwrap_or(TO_END)
    }

    /// The objects, then the entries, then the data: the order in which they can be healed.
    pub fn iter(&self) -> impl Iterator<Item = Key> + '_ {
        self.objects().chain(self.entries()).chain(self.data())
    }

    /// The objects.
    pub fn objects(&self) -> impl Iterator<Item = Key> + '_ {
        self.objects.iter().map(|gfid| Key::Object { gfid: *gfid })
    }

    /// The entries.
    pub fn entries(&self) -> impl Iterator<Item = Key> + '_ {
        self.entries.iter().map(|(parent, name)| Key::Entry { parent: *parent, name: name.clone() })
    }

    /// The data.
    pub fn data(&self) -> impl Iterator<Item = Key> + '_ {
        self.data.iter().flat_map(|(gfid, ranges)| {
            ranges.iter().map(|(start, end)| Key::Data { gfid: *gfid, start: *start, end: *end })
        })
    }
}

impl<'a> FromIterator<&'a Key> for KeySet {
    fn from_iter<I: IntoIterator<Item = &'a Key>>(keys: I) -> KeySet {
        let mut set = KeySet::default();
        set.extend(keys);
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const F: Gfid = Gfid([1; 16]);
    const G: Gfid = Gfid([2; 16]);

    fn data(start: u64, end: u64) -> Key {
        Key::Data { gfid: F, start, end }
    }

    fn entry(name: &str) -> Key {
        Key::Entry { parent: G, name: name.into() }
    }

    #[test] // PROTOCOL 21
    fn what_has_to_keep_its_order() {
        let (object, touch) = (Key::Object { gfid: F }, Key::Touch { gfid: F });
        assert!(data(0, 4).overlaps(&data(3, 9)) && !data(0, 4).overlaps(&data(4, 9)));
        assert!(object.overlaps(&data(5, 6)) && data(5, 6).overlaps(&object) && object.overlaps(&object));
        assert!(touch.overlaps(&object) && object.overlaps(&touch));
        assert!(!touch.overlaps(&touch) && !touch.overlaps(&data(0, TO_END)) && !data(0, 1).overlaps(&touch));
        assert!(entry("a").overlaps(&entry("a")) && !entry("a").overlaps(&entry("b")));
        assert!(!entry("a").overlaps(&Key::Object { gfid: G }) && !object.overlaps(&Key::Object { gfid: G }));
    }

    #[test]
    fn ranges_are_merged_and_cut() {
        let mut set: KeySet = [data(0, 4), data(8, 12), data(4, 6), data(20, TO_END)].iter().collect();
        assert_eq!(set.data().collect::<Vec<_>>(), [data(0, 6), data(8, 12), data(20, TO_END)]);
        set.insert(&data(5, 9));
        assert_eq!(set.data().collect::<Vec<_>>(), [data(0, 12), data(20, TO_END)]);
        set.remove(&data(2, 25));
        assert_eq!(set.data().collect::<Vec<_>>(), [data(0, 2), data(25, TO_END)]);
        set.remove(&data(0, TO_END));
        assert_eq!((set.is_empty(), set.len()), (true, 0));
        set.extend(&[entry("x"), Key::Touch { gfid: G }, data(3, 3)]);
        assert_eq!(set.iter().collect::<Vec<_>>(), [Key::Object { gfid: G }, entry("x")]);
    }

    proptest! {
        #[test]
        fn a_set_overlaps_what_one_of_its_keys_overlaps(
            added in prop::collection::vec((0u64..40, 1u64..9), 0..12),
            removed in prop::collection::vec((0u64..40, 1u64..9), 0..4),
            asked in (0u64..50, 1u64..9),
        ) {
            let key = |(start, length): (u64, u64)| data(start, start + length);
            let mut set = KeySet::default();
            let mut bytes = [false; 64];
            for (range, is_in) in added.iter().map(|r| (r, true)).chain(removed.iter().map(|r| (r, false))) {
                (range.0..range.0 + range.1).for_each(|i| bytes[i as usize] = is_in);
                if is_in { set.insert(&key(*range)) } else { set.remove(&key(*range)) }
            }
            let (count, filled) = (set.data().count(), bytes.iter().filter(|is_in| **is_in).count());
            prop_assert_eq!(set.counts().2, RangeTotals { count, tails: 0, bytes: filled as u128 });
            let expected = (asked.0..asked.0 + asked.1).any(|i| bytes[i as usize]);
            prop_assert_eq!(set.overlaps(&key(asked)), expected);
            prop_assert_eq!(set.overlaps(&Key::Object { gfid: F }), bytes.contains(&true));
        }
    }
}
