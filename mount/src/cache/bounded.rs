//! A map by gfid that counts the memory of its values and chooses which one to evict.

use brickfs_common::ids::Gfid;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// The map's own memory for one entry, in bytes.
const SLOT_BYTES: usize = 80;

/// A value whose memory is counted.
pub trait Weigh: Default {
    /// An estimate of its heap memory, in bytes.
    fn heap_bytes(&self) -> usize;
}

#[derive(Default)]
struct Slot<V> {
    value: V,
    bytes: usize,
    was_read: Cell<bool>,
}

/// Evicts with the clock algorithm, in the order of the gfids. That order is random, so a repeated walk over more files
/// than fit still finds some of them. With LRU it would find none.
#[derive(Default)]
pub struct Bounded<V> {
    slots: BTreeMap<Gfid, Box<Slot<V>>>,
    bytes: usize,
    hand: Option<Gfid>,
}

impl<V: Weigh> Bounded<V> {
    pub fn get(&self, gfid: Gfid) -> Option<&V> {
        let slot = self.slots.get(&gfid)?;
        slot.was_read.set(true);
        Some(&slot.value)
    }

    /// Changes a value, if it exists.
    pub fn update<T>(&mut self, gfid: Gfid, change: impl FnOnce(&mut V) -> T) -> Option<T> {
        let slot = self.slots.get_mut(&gfid)?;
        let result = change(&mut slot.value);
        let bytes = SLOT_BYTES + size_of::<V>() + slot.value.heap_bytes();
        self.bytes = self.bytes + bytes - std::mem::replace(&mut slot.bytes, bytes);
        Some(result)
    }

    /// Changes a value, which is created if necessary.
    pub fn upsert(&mut self, gfid: Gfid, change: impl FnOnce(&mut V)) {
        self.slots.entry(gfid).or_default();
        self.update(gfid, change);
    }

    pub fn remove(&mut self, gfid: Gfid) -> Option<V> {
        let slot = self.slots.remove(&gfid)?;
        self.bytes -= slot.bytes;
        Some(slot.value)
    }

    pub fn keys_where(&self, is_wanted: impl Fn(&V) -> bool) -> Vec<Gfid> {
        self.slots.iter().filter(|(_, slot)| is_wanted(&slot.value)).map(|(gfid, _)| *gfid).collect()
    }

    /// The next entry to remove, if the map takes more than `bytes_max`.
    pub fn victim(&mut self, bytes_max: usize) -> Option<Gfid> {
        if self.bytes <= bytes_max {
            return None;
        }
        let rest = self.slots.range((self.hand.map_or(Unbounded, Excluded), Unbounded));
        let mut circle = rest.chain(self.slots.iter().cycle());
        self.hand = circle.find(|(_, slot)| !slot.was_read.replace(false)).map(|(gfid, _)| *gfid);
        self.hand
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
