//! What an open brick knows about its own fragments. Requests, the status and the task that rebuilds them share it. No I/O.

use brickfs_coding::FragmentKey;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_store::limit::Limit;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

/// Most suspects, and most flaws. Beyond that, a pass over all fragments finds the missing ones again.
const KEYS_MAX: Limit<usize> = Limit { real: 1024, small: 8 };

/// Why a bad fragment has not been restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// A brick that may be needed does not answer, or this one cannot store the fragment.
    Deferred,
    /// All bricks have answered, and too few cells are good.
    Lost,
}

/// A place in a pass over a brick's fragments.
pub type Position = (SetId, Gfid);

/// How far a scrub of the fragments has come.
#[derive(Clone, Debug, Default)]
pub struct Scrubbed {
    /// Whether it has ended.
    pub is_done: bool,
    /// The cells that it has verified.
    pub bytes: u64,
}

/// A handle to the `Holdings`. Their lock is taken after the volume's, or alone.
#[derive(Clone, Default)]
pub struct SharedHoldings(Arc<Mutex<Holdings>>);

impl SharedHoldings {
    /// Runs `work` under the lock.
    pub fn with<T>(&self, work: impl FnOnce(&mut Holdings) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether both belong to the same opening of a brick.
    pub fn is(&self, other: &SharedHoldings) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// See the module.
#[derive(Default)]
pub struct Holdings {
    /// The cells in the missing or damaged fragments that have been restored, apart from those of a rebuild.
    pub repaired_bytes: u64,
    /// The fragments that have to be verified, because a reader has not got good cells from them.
    suspects: BTreeSet<FragmentKey>,
    flaws: BTreeMap<FragmentKey, Flaw>,
    /// The cells in all fragments, once they have been counted.
    bytes: Option<u64>,
    /// The running count: where it continues, and its sum before that.
    count: Option<(Position, u64)>,
    /// The scrub that is wanted, by its start, and how far it has come.
    scrub: Option<(u64, Scrubbed)>,
    is_kept: bool,
    is_busy: bool,
    is_restoring: bool,
    /// Whether it has fragments although the configuration has no code. `None` until somebody looks.
    is_unconfigured: Option<bool>,
}

impl Holdings {
    /// Admits the one task that looks after the fragments.
    pub fn admit_keeper(&mut self) -> bool {
        self.is_busy |= !self.is_kept;
        !std::mem::replace(&mut self.is_kept, true)
    }

    /// Admits the one search for fragments of which the configuration knows nothing. Until its end, there may be some.
    pub fn admit_search(&mut self) -> bool {
        self.is_unconfigured.is_none() && *self.is_unconfigured.insert(true)
    }

    /// Notes that the search has found none.
    pub fn note_no_fragments(&mut self) {
        self.is_unconfigured = Some(false);
    }

    /// Whether the brick may have such fragments.
    pub fn may_have_fragments(&self) -> bool {
        self.is_unconfigured != Some(false)
    }

    /// Notes whether the task has work left, and whether it has had to restore something in the course of that work.
    pub fn note_work(&mut self, is_busy: bool, is_restoring: bool) {
        (self.is_busy, self.is_restoring) = (is_busy, is_restoring);
    }

    /// Whether nothing has to be verified or restored.
    pub fn is_idle(&self) -> bool {
        self.is_kept && !self.is_busy && self.suspects.is_empty()
    }

    /// Asks for a fragment to be verified, unless it is known to be bad.
    pub fn suspect(&mut self, key: FragmentKey) {
        if self.suspects.len() < KEYS_MAX.get() && !self.flaws.contains_key(&key) {
            self.suspects.insert(key);
        }
    }

    /// Makes the deferred flaws suspects again, and perhaps the lost ones too.
    pub fn retry_flaws(&mut self, includes_lost: bool) {
        let due = self.flaws.iter().filter(|(_, flaw)| includes_lost || **flaw == Flaw::Deferred);
        self.suspects.extend(due.map(|(key, _)| key));
    }

    /// The next fragment to verify. It stays a suspect until `settle`.
    pub fn next_suspect(&self) -> Option<FragmentKey> {
        self.suspects.first().copied()
    }

    /// Notes that a fragment is good or unneeded, or what is wrong with it. Returns false if there is no room for that.
    pub fn settle(&mut self, key: FragmentKey, flaw: Option<Flaw>) -> bool {
        self.suspects.remove(&key);
        self.flaws.remove(&key);
        let fits = self.flaws.len() < KEYS_MAX.get();
        self.flaws.extend(flaw.filter(|_| fits).map(|flaw| (key, flaw)));
        fits || flaw.is_none()
    }

    /// The bad fragments.
    pub fn flaws(&self) -> &BTreeMap<FragmentKey, Flaw> {
        &self.flaws
    }

    /// Whether the brick lacks fragments that it may still get.
    pub fn is_incomplete(&self) -> bool {
        self.is_restoring || self.flaws.values().any(|flaw| *flaw == Flaw::Deferred)
    }

    /// The size of the cells in all fragments.
    pub fn bytes(&self) -> Option<u64> {
        self.bytes
    }

    /// Notes that a fragment has come or gone.
    pub fn resize(&mut self, key: &FragmentKey, before: u64, after: u64) {
        let counted = self.count.as_mut().filter(|(next, _)| (key.set, key.gfid) < *next).map(|(_, sum)| sum);
        self.bytes.iter_mut().chain(counted).for_each(|sum| *sum = (*sum + after).saturating_sub(before));
    }

    /// Starts to count the fragments again.
    pub fn begin_count(&mut self, start: Position) {
        self.count = Some((start, 0));
    }

    /// Counts the fragments before `next`. Without that, the count ends.
    pub fn count(&mut self, bytes: u64, next: Option<Position>) {
        let sum = self.count.map_or(0, |(_, sum)| sum) + bytes;
        self.count = next.map(|next| (next, sum));
        self.bytes = if next.is_none() { Some(sum) } else { self.bytes };
    }

    /// Asks for the scrub that has started at this time, and says how far it has come.
    pub fn request_scrub(&mut self, pass: u64) -> Scrubbed {
        self.scrub.take_if(|(known, _)| *known != pass);
        self.scrub.get_or_insert_with(|| (pass, Scrubbed::default())).1.clone()
    }

    /// The scrub that has been asked for, and has not ended.
    pub fn wanted_scrub(&self) -> Option<u64> {
        self.scrub.as_ref().filter(|(_, scrubbed)| !scrubbed.is_done).map(|(pass, _)| *pass)
    }

    /// Notes how far a scrub has come.
    pub fn note_scrub(&mut self, pass: u64, progress: Scrubbed) {
        if let Some((_, scrubbed)) = self.scrub.as_mut().filter(|(known, _)| *known == pass) {
            *scrubbed = progress;
        }
    }

    /// The cells that an unfinished scrub has verified.
    pub fn scrubbing_bytes(&self) -> u64 {
        self.scrub.as_ref().filter(|(_, scrubbed)| !scrubbed.is_done).map_or(0, |(_, scrubbed)| scrubbed.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_coding::FragmentId;

    fn key(file: u8) -> FragmentKey {
        FragmentKey { set: SetId(0), gfid: Gfid([file; 16]), segment: 0, id: FragmentId([0; 16]) }
    }

    #[test]
    fn a_count_includes_the_changes_behind_it_and_leaves_those_ahead_to_its_later_steps() {
        let mut holdings = Holdings::default();
        holdings.begin_count((SetId(0), Gfid([0; 16])));
        holdings.count(100, Some((SetId(0), Gfid([5; 16]))));
        holdings.resize(&key(1), 0, 10);
        holdings.resize(&key(9), 0, 1_000);
        assert_eq!(holdings.bytes(), None);
        holdings.count(1_000, None);
        holdings.resize(&key(1), 10, 0);
        assert_eq!(holdings.bytes(), Some(1_100));
    }

    #[test]
    fn a_lost_fragment_is_not_verified_again_for_each_read() {
        let mut holdings = Holdings::default();
        holdings.settle(key(1), Some(Flaw::Lost));
        holdings.suspect(key(1));
        assert_eq!(holdings.next_suspect(), None);
        holdings.retry_flaws(true);
        assert_eq!(holdings.next_suspect(), Some(key(1)));
    }
}
