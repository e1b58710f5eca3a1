//! The candidates of one kind of read-ahead, and the credit that limits how many are fetched.
//!
//! A fetch costs credit. A miss earns a little, and the use of something fetched earns more than it cost. So read-ahead
//! grows while it is useful, and what it wastes stays proportional to what programs really read.

use super::Entry;
use brickfs_common::ids::Gfid;
use lru::LruCache;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// After this long, an unused fetch counts as wasted, and a walk that has not continued counts as ended.
pub const WALK_TIMEOUT: Duration = Duration::from_secs(10);
const CANDIDATES_MAX: usize = 16_384;
/// A hit earns this multiple of its cost.
const HIT_GAIN: u64 = 2;

/// In the unit of the queue's costs. One fetch may overshoot each limit.
pub struct Limits {
    /// The credit that a miss earns.
    pub per_miss: u64,
    /// Fetches without a reply. A program's own request may have to wait behind them.
    pub in_flight: u64,
    /// Fetches that no program has used yet.
    pub unused: u64,
}

pub struct Queue {
    limits: Limits,
    candidates: VecDeque<Entry>,
    credit: i64,
    earned_at: Option<Instant>,
    in_flight: u64,
    /// The cost and time of each unused fetch, oldest first, and the sum of the costs.
    unused: LruCache<Gfid, (u64, Instant)>,
    unused_cost: u64,
}

impl Queue {
    pub fn new(limits: Limits) -> Queue {
        let (candidates, unused) = (VecDeque::new(), LruCache::unbounded());
        Queue { limits, candidates, credit: 0, earned_at: None, in_flight: 0, unused, unused_cost: 0 }
    }

    /// Adds candidates that will be needed next, in this order.
    pub fn push_front(&mut self, entries: Vec<Entry>) {
        entries.into_iter().take(CANDIDATES_MAX).rev().for_each(|entry| self.candidates.push_front(entry));
        self.candidates.truncate(CANDIDATES_MAX);
    }

    /// Adds candidates that will be needed after all others.
    pub fn push_back(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let room = CANDIDATES_MAX - self.candidates.len();
        self.candidates.extend(entries.into_iter().take(room));
    }

    /// The next candidate, if the limits allow a fetch.
    pub fn pop(&mut self) -> Option<Entry> {
        if self.credit <= 0 || self.in_flight >= self.limits.in_flight || self.unused_cost >= self.limits.unused {
            return None;
        }
        std::iter::from_fn(|| self.candidates.pop_front()).find(|entry| !self.unused.contains(&entry.object.gfid))
    }

    /// Records the fetch of a candidate.
    pub fn start(&mut self, gfid: Gfid, cost: u64, now: Instant) {
        self.credit -= cost as i64;
        self.in_flight += cost;
        self.unused_cost += cost;
        self.unused.put(gfid, (cost, now));
    }

    /// Records the end of a fetch. One that has brought nothing stops the read-ahead until a program earns more.
    pub fn finish(&mut self, gfid: Gfid, cost: u64, is_cached: bool) {
        self.in_flight -= cost;
        if !is_cached {
            self.credit = self.credit.min(0);
            self.take_unused(gfid);
        }
    }

    /// A program uses an object. Returns whether this is the first use of a fetch.
    pub fn hit(&mut self, gfid: Gfid, now: Instant) -> bool {
        self.take_unused(gfid).map(|cost| self.earn(HIT_GAIN * cost, now)).is_some()
    }

    /// A walk has had to wait for a server.
    pub fn miss(&mut self, now: Instant) {
        self.earn(self.limits.per_miss, now);
    }

    /// Forgets wasted fetches and ended walks.
    pub fn expire(&mut self, now: Instant) {
        while let Some((&gfid, _)) = self.unused.peek_lru().filter(|(_, (_, at))| now >= *at + WALK_TIMEOUT) {
            self.take_unused(gfid);
        }
        if self.earned_at.take_if(|at| now >= *at + WALK_TIMEOUT).is_some() {
            (self.candidates, self.credit) = (VecDeque::new(), 0);
        }
    }

    fn earn(&mut self, credit: u64, now: Instant) {
        self.credit = (self.credit + credit as i64).min(self.limits.unused as i64);
        self.earned_at = Some(now);
    }

    fn take_unused(&mut self, gfid: Gfid) -> Option<u64> {
        let (cost, _) = self.unused.pop(&gfid)?;
        self.unused_cost -= cost;
        Some(cost)
    }
}
