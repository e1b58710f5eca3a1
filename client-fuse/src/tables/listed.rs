//! Attributes that a listing has fetched and the kernel has not taken.
//!
//! The kernel asks for attributes only with the first part of a listing, unless the program uses the entries meanwhile.
//! `rm -r`, `du` and `find` read a whole directory first, and then look up every other name. These entries answer such
//! lookups, each one once.

use super::{Asked, DentryKey};
use brickfs_common::attr::Attr;
use brickfs_common::ids::Gfid;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Most entries kept. Further ones are not added, because programs use a listing from its start.
const ENTRIES_MAX: usize = 8192;

/// Listed objects that the kernel does not know. This mount cannot change one before it is removed from here.
#[derive(Default)]
pub struct ListedEntries {
    names: HashMap<DentryKey, Gfid>,
    objects: HashMap<Gfid, (DentryKey, Attr, Asked)>,
    /// In the order of their addition, including removed ones.
    order: VecDeque<(Gfid, Instant)>,
}

impl ListedEntries {
    /// Keeps an entry, if there is room.
    pub fn add(&mut self, key: DentryKey, attr: &Attr, asked: Asked) {
        self.take(key);
        self.remove(&attr.gfid);
        if self.order.len() < ENTRIES_MAX {
            self.names.insert(key, attr.gfid);
            self.objects.insert(attr.gfid, (key, attr.clone(), asked));
            self.order.push_back((attr.gfid, asked.at));
        }
    }

    /// Removes a name, and returns its attributes and when they were requested.
    pub fn take(&mut self, key: DentryKey) -> Option<(Attr, Asked)> {
        let (_, attr, asked) = self.objects.remove(&self.names.remove(&key)?)?;
        Some((attr, asked))
    }

    /// Removes an object.
    pub fn remove(&mut self, gfid: &Gfid) {
        if let Some((key, ..)) = self.objects.remove(gfid) {
            self.names.remove(&key);
        }
    }

    /// Frees the entries that are older than `ttl`.
    pub fn expire(&mut self, now: Instant, ttl: Duration) {
        while let Some((gfid, at)) = self.order.front().copied().filter(|(_, at)| *at + ttl <= now) {
            self.order.pop_front();
            if self.objects.get(&gfid).is_some_and(|(.., asked)| asked.at == at) {
                self.remove(&gfid);
            }
        }
        if self.order.is_empty() {
            *self = ListedEntries::default();
        }
    }
}
