//! Remembers recent changes in constant memory, so that a lease is granted only on what is still as the request has read
//! it. Keys share counters, so a change of another key can cost a grant, but no change is missed.

use brickfs_common::ids::{ClientId, SetId};
use brickfs_common::leases::{Lease, LeaseKey};
use std::collections::{BTreeMap, HashMap};

const COUNTERS: u64 = 16_384;

#[derive(Clone, Copy, Default)]
struct Counter {
    /// The mount that made the last change, if it applies that to its own cache.
    author: Option<ClientId>,
    last: u64,
    last_of_others: u64,
}

/// The changes of one shard, numbered in order.
#[derive(Default)]
pub struct Recent {
    count: u64,
    counters: HashMap<u64, Counter>,
    /// The last event in each set that may have changed anything.
    voids: BTreeMap<SetId, u64>,
}

fn index((set, key): Lease) -> u64 {
    (key.gfid().ino() ^ (u64::from(set.0) << 1) ^ u64::from(matches!(key, LeaseKey::Names(_)))) % COUNTERS
}

impl Recent {
    /// The number of the latest change.
    pub fn mark(&self) -> u64 {
        self.count
    }

    pub fn note(&mut self, lease: Lease, author: Option<ClientId>) {
        self.count += 1;
        let counter = self.counters.entry(index(lease)).or_default();
        let last_of_others = if counter.author == author { counter.last_of_others } else { counter.last };
        *counter = Counter { author, last: self.count, last_of_others };
    }

    pub fn note_void(&mut self, set: SetId) {
        self.count += 1;
        self.voids.insert(set, self.count);
    }

    /// Whether only `client` has changed a key since `mark`.
    pub fn is_unchanged(&self, lease: Lease, client: ClientId, mark: u64) -> bool {
        let counter = self.counters.get(&index(lease)).copied().unwrap_or_default();
        let last = if counter.author == Some(client) { counter.last_of_others } else { counter.last };
        last <= mark && self.voids.get(&lease.0).is_none_or(|void| *void <= mark)
    }
}
