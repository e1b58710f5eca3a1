//! Bricks told portion by portion, in the order of gfids, as digests (128 bits, PROTOCOL 39): what is equal is done with, of the
//! rest the keys are looked at. What is told of a brick is as long as a portion, however large the brick.

use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The pieces in a span, the unit in which the stored checksums of a large file are compared: 4 MiB.
pub const SPAN_PIECES: u64 = 16;

/// What is inside an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Inside {
    /// Neither data nor names.
    Nothing,
    /// A small file: of its data.
    Data(u128),
    /// A small directory: of its names and what they lead to.
    Names(u128),
    /// A file whose data are told in pieces.
    ManyData,
    /// A directory of so many names, which are told in parts.
    ManyNames(u64),
}

/// An object of a brick, or what is kept there under its gfid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Item {
    /// Its gfid.
    pub gfid: Gfid,
    /// Digest of its attributes and extended attributes.
    pub object: u128,
    /// What is inside.
    pub inside: Inside,
}

/// All that a brick has between two gfids.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Portion {
    /// In the order of their gfids.
    pub items: Vec<Item>,
    /// The next gfid, which is not told; `None`: there is no further one.
    pub until: Option<Gfid>,
}

/// An object of which members may have something else.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// Its gfid.
    pub gfid: Gfid,
    /// Its attributes are to be looked at.
    pub is_object: bool,
    /// Its data are.
    pub has_data: bool,
    /// Its names are; how many it has at most.
    pub names: Option<u64>,
}

/// What is to be looked at of what several members have told from the same gfid on, and from where to go on; `None`:
/// that was all.
pub fn compare_portions(portions: &[Portion]) -> (Vec<Suspect>, Option<Gfid>) {
    let until = portions.iter().filter_map(|portion| portion.until).min();
    let mut found: BTreeMap<Gfid, Vec<&Item>> = BTreeMap::new();
    let told = portions.iter().flat_map(|portion| &portion.items);
    for item in told.filter(|item| until.is_none_or(|until| item.gfid < until)) {
        found.entry(item.gfid).or_default().push(item);
    }
    let suspects = found.into_iter().filter_map(|(gfid, items)| suspect(gfid, &items, portions.len()));
    (suspects.collect(), until)
}

fn suspect(gfid: Gfid, items: &[&Item], members: usize) -> Option<Suspect> {
    let first = items.first()?;
    let is_everywhere = items.len() == members;
    let is_object = !is_everywhere || items.iter().any(|item| item.object != first.object);
    let is_alike = is_everywhere && items.iter().all(|item| item.inside == first.inside);
    let has_data = |item: &&Item| match item.inside {
        Inside::ManyData => true,
        Inside::Data(_) => !is_alike,
        _ => false,
    };
    let names = |item: &&Item| match item.inside {
        Inside::ManyNames(count) => Some(count),
        Inside::Names(_) if !is_alike => Some(0),
        _ => None,
    };
    let suspect =
        Suspect { gfid, is_object, has_data: items.iter().any(has_data), names: items.iter().filter_map(names).max() };
    (suspect.is_object || suspect.has_data || suspect.names.is_some()).then_some(suspect)
}

/// A list of what a brick has, by a key in ascending order, up to a limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Digests<K> {
    /// The keys with their digests.
    pub of: Vec<(K, u128)>,
    /// The next key, which is not told; `None`: there is no further one.
    pub until: Option<K>,
}

/// The keys that not all of the lists have with the same digest, and from where to go on.
pub fn compare_digests<K: Ord + Clone>(lists: &[Digests<K>]) -> (Vec<K>, Option<K>) {
    let until = lists.iter().filter_map(|list| list.until.clone()).min();
    let mut found: BTreeMap<&K, (u128, usize, bool)> = BTreeMap::new();
    for (key, digest) in lists.iter().flat_map(|list| &list.of) {
        if until.as_ref().is_none_or(|until| key < until) {
            let (first, count, is_alike) = found.entry(key).or_insert((*digest, 0, true));
            (*count, *is_alike) = (*count + 1, *is_alike && first == digest);
        }
    }
    let differs = |(_, count, is_alike): &(u128, usize, bool)| *count != lists.len() || !is_alike;
    let keys = found.into_iter().filter(|(_, told)| differs(told)).map(|(key, _)| key.clone());
    (keys.collect(), until)
}

/// How far a walk from the first gfid to the last has come, in thousandths. Gfids are random, so it is nearly even.
pub fn share_done(at: &Gfid) -> u16 {
    let first = u32::from(u16::from_be_bytes([at.0[0], at.0[1]]));
    ((first * 1_000) >> 16) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gfid(id: u8) -> Gfid {
        Gfid([id; 16])
    }

    fn item(id: u8, object: u128, inside: Inside) -> Item {
        Item { gfid: gfid(id), object, inside }
    }

    fn portion(items: &[Item], until: Option<u8>) -> Portion {
        Portion { items: items.to_vec(), until: until.map(gfid) }
    }

    #[test]
    fn only_what_differs_or_is_large_is_looked_at() {
        let equal = [item(1, 1, Inside::Nothing), item(2, 2, Inside::Data(5)), item(3, 3, Inside::Names(6))];
        assert_eq!(compare_portions(&[portion(&equal, None), portion(&equal, None)]), (Vec::new(), None));
        let other = [item(1, 9, Inside::Nothing), item(2, 2, Inside::Data(6)), item(3, 3, Inside::ManyNames(70))];
        let (suspects, _) = compare_portions(&[portion(&equal, None), portion(&other, None)]);
        let of = |id, is_object, has_data, names| Suspect { gfid: gfid(id), is_object, has_data, names };
        assert_eq!(suspects, [of(1, true, false, None), of(2, false, true, None), of(3, false, false, Some(70))]);
        let large = [item(1, 1, Inside::ManyData)];
        let (suspects, _) = compare_portions(&[portion(&large, None), portion(&large, None)]);
        assert_eq!(suspects, [of(1, false, true, None)]);
    }

    #[test]
    fn what_one_has_not_told_yet_is_not_missing() {
        let (one, two) = (item(1, 1, Inside::Nothing), item(2, 2, Inside::Data(1)));
        let told = [portion(&[one], Some(2)), portion(&[one, two], Some(3))];
        assert_eq!(compare_portions(&told), (Vec::new(), Some(gfid(2))));
        let (suspects, until) = compare_portions(&[portion(&[one], None), portion(&[one, two], None)]);
        assert_eq!((suspects.len(), until), (1, None));
        assert!(suspects[0].is_object && suspects[0].has_data);
    }

    #[test]
    fn lists_are_compared_as_far_as_all_go() {
        let list = |of: &[(u64, u128)], until| Digests { of: of.to_vec(), until };
        let lists = [list(&[(1, 1), (2, 2), (4, 4)], Some(5)), list(&[(1, 1), (2, 3), (6, 6)], None)];
        assert_eq!(compare_digests(&lists), (vec![2, 4], Some(5)));
        assert_eq!(compare_digests(&[list(&[], None), list(&[], None)]), (Vec::new(), None));
    }

    #[test]
    fn a_walk_says_how_far_it_is() {
        assert_eq!((share_done(&gfid(0)), share_done(&gfid(0x80)), share_done(&gfid(0xff))), (0, 501, 999));
    }
}
