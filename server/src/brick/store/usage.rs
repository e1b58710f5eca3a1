//! A brick's usage by project. It is derived from the brick alone, and never replicated.
//!
//! Before an object changes, the store notes what the object counts. Later it measures the object again and adds the
//! difference. A dense file counts its rounded size, which only BrickFS changes. A sparse file counts its blocks, which
//! the file system may change by itself, so its last figure is remembered. Hence the totals cannot drift.
//!
//! After a crash, a *recount* measures all objects in the order of their gfids. Meanwhile the old totals serve as an
//! estimate. The objects are listed without the lock, so the ledger adds those that have changed since the listing began.

use super::walker::Walker;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::{BLOCK_BYTES, Project, Totals, Usage, charge};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// Most sparse files whose blocks are remembered. Further ones count their size.
const SPARSE_MAX: usize = 1 << 20;
/// A sparse file is measured this often after a change, because writeback and XFS's preallocation alter its blocks.
const RECHECKS: u8 = 20;
const RECHECKED_MAX: usize = 4_096;
/// After so many objects have changed ahead of a recount, its listing starts again from where it is.
const TOUCHED_MAX: usize = if cfg!(test) { 8 } else { 65_536 };
const FILE_VERSION: u8 = 1;

/// What the brick has of an object that belongs to a project and is homed here.
#[derive(Clone, Copy)]
pub struct Measure {
    /// Its project.
    pub project: Project,
    /// 0 for the part of a striped file.
    pub inodes: u64,
    /// The size of a regular file.
    pub size: u64,
    /// Its allocated bytes.
    pub allocated: u64,
}

impl Measure {
    fn rounded_size(self) -> u64 {
        self.size.next_multiple_of(BLOCK_BYTES)
    }
}

/// What one object adds to the totals.
type Charge = Option<(Project, Usage)>;

struct Recount {
    /// The objects below this gfid are counted or in `listed`. `None` once all are.
    unlisted: Option<Gfid>,
    /// The listed objects that are not counted yet.
    listed: BTreeSet<Gfid>,
    /// The number of the listing.
    listing: u64,
    /// The unlisted objects that have changed since it began, which it may miss.
    touched: BTreeSet<Gfid>,
    totals: Totals,
}

impl Recount {
    fn new(from: Gfid, totals: Totals) -> Recount {
        Recount {
            unlisted: Some(from),
            listed: BTreeSet::new(),
            listing: next_listing(),
            touched: BTreeSet::new(),
            totals,
        }
    }

    fn touch(&mut self, gfid: Gfid) {
        let is_unlisted = self.unlisted.is_some_and(|from| gfid >= from);
        let waiting = if is_unlisted { &mut self.touched } else { &mut self.listed };
        waiting.insert(gfid);
        if self.touched.len() > TOUCHED_MAX {
            (self.listing, self.touched) = (next_listing(), BTreeSet::new());
        }
    }
}

/// A listing can outlive its ledger, so the numbers are unique in the process.
fn next_listing() -> u64 {
    static LISTINGS: AtomicU64 = AtomicU64::new(0);
    LISTINGS.fetch_add(1, Ordering::Relaxed)
}

/// A recount that a clean shutdown has interrupted. It follows `Stored`, where release 0.3.0 ignores it.
#[derive(Serialize, Deserialize)]
struct Interrupted {
    from: [u8; 16],
    totals: Totals,
    sparse: Vec<([u8; 16], u64)>,
}

/// What `.brickfs/usage` holds after its version byte, as postcard, followed by a crc32c.
#[derive(Serialize, Deserialize)]
struct Stored {
    totals: Totals,
    /// Present if the totals were exact when the brick was closed.
    sparse: Option<Vec<([u8; 16], u64)>>,
}

/// The next step of a recount.
pub enum RecountStep {
    /// The objects from a gfid on have to be passed to `list`, by a walk that began after this number was first seen.
    List(u64, Gfid),
    /// This object has to be passed to `UsageLedger::count`.
    Count(Gfid),
    /// A repair is still running, and would start the recount again.
    Wait,
}

/// See the file's header.
pub struct UsageLedger {
    totals: Totals,
    /// What the objects that may have changed counted before.
    changed: BTreeMap<Gfid, Charge>,
    sparse: BTreeMap<Gfid, u64>,
    rechecks: BTreeMap<Gfid, u8>,
    recount: Option<Recount>,
}

fn add(totals: &mut Totals, before: Charge, after: Charge) {
    if let Some((project, usage)) = after {
        *totals.entry(project).or_default() += usage;
    }
    if let Some((project, usage)) = before {
        let left = totals.remove(&project).unwrap_or_default() - usage;
        totals.extend((left != Usage::NONE).then_some((project, left)));
    }
}

impl UsageLedger {
    /// A ledger from the contents of its file. It begins with a recount, unless the brick `was_closed` cleanly.
    pub fn new(file: &[u8], was_closed: bool) -> UsageLedger {
        let body = file.split_last_chunk().filter(|(body, crc)| crc32c::crc32c(body) == u32::from_le_bytes(**crc));
        let stored = body.and_then(|(body, _)| postcard::take_from_bytes(body.strip_prefix(&[FILE_VERSION])?).ok());
        let (Stored { totals, sparse }, rest) = stored.unwrap_or((Stored { totals: Totals::new(), sparse: None }, &[]));
        let (sparse, recount) = match (sparse, postcard::from_bytes::<Interrupted>(rest)) {
            (Some(sparse), _) if was_closed => (sparse, None),
            (None, Ok(it)) if was_closed => (it.sparse, Some(Recount::new(Gfid(it.from), it.totals))),
            _ => (Vec::new(), Some(Recount::new(Walker::START, Totals::new()))),
        };
        let sparse = sparse.into_iter().map(|(gfid, bytes)| (Gfid(gfid), bytes)).collect();
        UsageLedger { totals, changed: BTreeMap::new(), sparse, rechecks: BTreeMap::new(), recount }
    }

    /// The contents of the file. Only those of a brick that `is_closing` can spare the next start a recount.
    pub fn encode(&self, is_closing: bool) -> Vec<u8> {
        let is_final = is_closing && self.changed.is_empty();
        let sparse = || self.sparse.iter().map(|(gfid, bytes)| (gfid.0, *bytes)).collect();
        let stored = Stored { totals: self.totals.clone(), sparse: (is_final && !self.is_recounting()).then(sparse) };
        let mut file = postcard::to_extend(&stored, vec![FILE_VERSION]).unwrap_or_default();
        if let Some(recount) = self.recount.as_ref().filter(|_| is_final)
            && let Some(from) = recount.listed.first().copied().or(recount.unlisted)
        {
            let interrupted = Interrupted { from: from.0, totals: recount.totals.clone(), sparse: sparse() };
            file = postcard::to_extend(&interrupted, file).unwrap_or_default();
        }
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        file
    }

    /// The totals, without the changes that have not been settled.
    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Whether the totals are an estimate.
    pub fn is_recounting(&self) -> bool {
        self.recount.is_some()
    }

    fn is_counted(&self, gfid: &Gfid) -> bool {
        self.recount.as_ref().and_then(|it| it.listed.first().copied().or(it.unlisted)).is_none_or(|next| *gfid < next)
    }

    /// Whether `note_before` has been told of an object that is not settled yet.
    pub fn is_changed(&self, gfid: &Gfid) -> bool {
        self.changed.contains_key(gfid)
    }

    /// The number of such objects.
    pub fn changed_count(&self) -> usize {
        self.changed.len()
    }

    /// One of them.
    pub fn next_changed(&self) -> Option<Gfid> {
        self.changed.keys().next().copied()
    }

    /// An object is about to change.
    pub fn note_before(&mut self, gfid: Gfid, measure: Option<Measure>) {
        let bytes = |it: Measure| match self.is_counted(&gfid) {
            true => self.sparse.get(&gfid).copied().unwrap_or(it.rounded_size()),
            false => charge(it.size, it.allocated),
        };
        let before = measure.map(|it| (it.project, Usage { bytes: bytes(it), inodes: it.inodes }));
        self.changed.entry(gfid).or_insert(before);
    }

    /// Adds what has changed of an object since `note_before`.
    pub fn settle(&mut self, gfid: Gfid, measure: Option<Measure>) {
        let Some(before) = self.changed.remove(&gfid) else { return };
        let after = self.record(gfid, measure);
        add(&mut self.totals, before, after);
        if self.is_counted(&gfid) {
            self.recount.iter_mut().for_each(|recount| add(&mut recount.totals, before, after));
        } else if let Some(recount) = &mut self.recount {
            recount.touch(gfid);
        }
        if before != after && self.sparse.contains_key(&gfid) && self.rechecks.len() < RECHECKED_MAX {
            self.rechecks.insert(gfid, RECHECKS);
        }
    }

    fn record(&mut self, gfid: Gfid, measure: Option<Measure>) -> Charge {
        self.sparse.remove(&gfid);
        let measure = measure?;
        let mut bytes = measure.rounded_size();
        if measure.allocated < bytes && self.sparse.len() < SPARSE_MAX {
            bytes = measure.allocated;
            self.sparse.insert(gfid, bytes);
        }
        Some((measure.project, Usage { bytes, inodes: measure.inodes }))
    }

    /// The sparse files that should be measured once more.
    pub fn take_rechecks(&mut self) -> Vec<Gfid> {
        self.rechecks.retain(|_, left| std::mem::replace(left, left.saturating_sub(1)) > 0);
        self.rechecks.keys().copied().collect()
    }

    /// Starts a recount from its beginning.
    pub fn start_recount(&mut self) {
        self.sparse.clear();
        self.recount = Some(Recount::new(Walker::START, Totals::new()));
    }

    /// The next step of a recount, or `None` once it has ended. All changes must be settled before a step.
    pub fn recount_step(&mut self) -> Option<RecountStep> {
        let recount = self.recount.as_ref()?;
        match (recount.listed.first(), recount.unlisted) {
            (Some(gfid), _) => return Some(RecountStep::Count(*gfid)),
            (None, Some(from)) => return Some(RecountStep::List(recount.listing, from)),
            (None, None) => self.totals = self.recount.take()?.totals,
        }
        None
    }

    /// Answers `RecountStep::List` with the objects below `next`.
    pub fn list(&mut self, listing: u64, objects: Vec<Gfid>, next: Option<Gfid>) {
        if let Some(recount) = self.recount.as_mut().filter(|recount| recount.listing == listing) {
            let later = next.map(|next| recount.touched.split_off(&next)).unwrap_or_default();
            recount.listed.extend(std::mem::replace(&mut recount.touched, later).into_iter().chain(objects));
            recount.unlisted = next;
        }
    }

    /// Answers `RecountStep::Count`.
    pub fn count(&mut self, gfid: Gfid, measure: Option<Measure>) {
        if self.recount.as_mut().is_some_and(|recount| recount.listed.remove(&gfid)) {
            let counted = self.record(gfid, measure);
            self.recount.iter_mut().for_each(|recount| add(&mut recount.totals, None, counted));
        }
    }
}

/// Work that writes a file, and so runs outside all locks.
pub type Save = Box<dyn FnOnce() + Send>;

/// The part of a store that counts the usage of quotas.
pub trait UsageStore {
    /// Starts or stops counting.
    fn count_usage(&mut self, is_wanted: bool);
    /// The usage by project, and whether it is exact.
    fn usage(&mut self) -> (Totals, bool);
    /// Call it every second. Returns the work that stores an estimate for the next start, if that is due.
    fn tick_usage(&mut self) -> Option<Save>;
    /// Does a little of a recount. Returns its next step, unless it has ended.
    fn recount_usage(&mut self) -> Option<RecountStep>;
    /// See `UsageLedger::list`.
    fn list_for_recount(&mut self, listing: u64, objects: Vec<Gfid>, next: Option<Gfid>);
    /// Says whether the brick is healed only because it has missed changes. Any other heal causes a recount, because the
    /// brick may not hold what was counted.
    fn measure_heals(&mut self, has_only_missed_changes: bool);
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([7; 16]);

    fn file(size: u64, allocated: u64) -> Option<Measure> {
        Some(Measure { project: 1, inodes: 1, size, allocated })
    }

    fn recounted(measure: Option<Measure>) -> UsageLedger {
        let mut ledger = UsageLedger::new(&[], true);
        while let Some(step) = ledger.recount_step() {
            match step {
                RecountStep::List(listing, _) => ledger.list(listing, vec![FILE], None),
                RecountStep::Wait => {}
                RecountStep::Count(gfid) => ledger.count(gfid, measure),
            }
        }
        ledger
    }

    #[test]
    fn blocks_that_the_file_system_adds_to_a_sparse_file_cause_no_drift() {
        let closed = recounted(file(1 << 20, 8_192)).encode(true);
        let mut ledger = UsageLedger::new(&closed, true);
        assert_eq!(ledger.totals()[&1], Usage { bytes: 8_192, inodes: 1 });
        ledger.note_before(FILE, file(1 << 20, 4_096));
        ledger.settle(FILE, None);
        assert!(ledger.totals().is_empty() && !ledger.is_recounting());
    }

    #[test]
    fn a_recount_finds_what_its_listing_missed_and_continues_after_a_clean_shutdown() {
        let (mut ledger, [early, late, next]) = (UsageLedger::new(&[], true), [1, 8, 9].map(|it| Gfid([it; 16])));
        let Some(RecountStep::List(listing, _)) = ledger.recount_step() else { panic!("no listing") };
        ledger.note_before(early, None);
        ledger.settle(early, file(1, 4_096));
        ledger.list(listing, vec![FILE, late], Some(next));
        [early, FILE].into_iter().for_each(|gfid| ledger.count(gfid, file(1, 4_096)));
        let closed = ledger.encode(true);
        assert!(matches!(UsageLedger::new(&closed, false).recount_step(), Some(RecountStep::List(_, Walker::START))));
        let mut ledger = UsageLedger::new(&closed, true);
        let Some(RecountStep::List(listing, from)) = ledger.recount_step() else { panic!("no listing") };
        ledger.list(listing, vec![late], None);
        ledger.count(late, file(1, 4_096));
        assert!(from == late && ledger.recount_step().is_none());
        assert_eq!(ledger.totals()[&1].inodes, 3);
    }

    #[test]
    fn stored_totals_are_only_an_estimate_after_a_crash_or_if_damaged() {
        let ledger = recounted(file(1, 4_096));
        let after_crash = UsageLedger::new(&ledger.encode(true), false);
        assert!(after_crash.is_recounting() && after_crash.totals() == ledger.totals());
        assert!(UsageLedger::new(&ledger.encode(false), true).is_recounting());
        let mut damaged = ledger.encode(true);
        damaged[3] ^= 1;
        assert!(UsageLedger::new(&damaged, true).is_recounting());
    }
}
