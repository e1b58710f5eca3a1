//! A brick's usage by project. It is derived from the brick alone, and never replicated.
//!
//! Before an object changes, the store notes what the object counts. Later it measures the object again and adds the
//! difference. A dense file counts its rounded size, which only BrickFS changes. A sparse file counts its blocks, which
//! the file system may change by itself, so its last figure is remembered. Hence the totals cannot drift.
//!
//! After a crash or a heal, a *recount* walks the handles in the order of their first byte. Meanwhile the old totals
//! serve as an estimate.

use brickfs_common::ids::Gfid;
use brickfs_common::quota::{BLOCK_BYTES, Project, Totals, Usage, charge};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most sparse files whose blocks are remembered. Further ones count their size.
const SPARSE_MAX: usize = 1 << 20;
/// A sparse file is measured this often after a change, because writeback and XFS's preallocation alter its blocks.
const RECHECKS: u8 = 20;
const RECHECKED_MAX: usize = 4_096;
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
    /// The first byte of the gfids that are listed next.
    next_bucket: u16,
    /// The listed objects that are not counted yet.
    listed: BTreeSet<Gfid>,
    totals: Totals,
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
    /// The store has to pass the objects with this first byte to `UsageLedger::list`.
    List(u8),
    /// It has to pass this object to `UsageLedger::count`.
    Count(Gfid),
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
        let stored = body.and_then(|(body, _)| postcard::from_bytes(body.strip_prefix(&[FILE_VERSION])?).ok());
        let Stored { totals, sparse } = stored.unwrap_or(Stored { totals: Totals::new(), sparse: None });
        let (changed, rechecks) = Default::default();
        let mut ledger = UsageLedger { totals, changed, sparse: BTreeMap::new(), rechecks, recount: None };
        match sparse.filter(|_| was_closed) {
            Some(sparse) => ledger.sparse.extend(sparse.into_iter().map(|(gfid, bytes)| (Gfid(gfid), bytes))),
            None => ledger.start_recount(),
        }
        ledger
    }

    /// The contents of the file. Only those of a brick that `is_closing` can spare the next start a recount.
    pub fn encode(&self, is_closing: bool) -> Vec<u8> {
        let is_exact = is_closing && self.changed.is_empty() && !self.is_recounting();
        let sparse = is_exact.then(|| self.sparse.iter().map(|(gfid, bytes)| (gfid.0, *bytes)).collect());
        let stored = Stored { totals: self.totals.clone(), sparse };
        let mut file = postcard::to_extend(&stored, vec![FILE_VERSION]).unwrap_or_default();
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
        self.recount.as_ref().is_none_or(|it| u16::from(gfid.0[0]) < it.next_bucket && !it.listed.contains(gfid))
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
        self.recount = Some(Recount { next_bucket: 0, listed: BTreeSet::new(), totals: Totals::new() });
    }

    /// The next step of a recount, or `None` once it has ended. All changes must be settled before a step.
    pub fn recount_step(&mut self) -> Option<RecountStep> {
        let recount = self.recount.as_ref()?;
        match (recount.listed.first(), u8::try_from(recount.next_bucket)) {
            (Some(gfid), _) => return Some(RecountStep::Count(*gfid)),
            (None, Ok(bucket)) => return Some(RecountStep::List(bucket)),
            (None, Err(_)) => self.totals = self.recount.take()?.totals,
        }
        None
    }

    /// Answers `RecountStep::List`.
    pub fn list(&mut self, bucket: u8, objects: BTreeSet<Gfid>) {
        if let Some(recount) = self.recount.as_mut().filter(|recount| recount.next_bucket == u16::from(bucket)) {
            (recount.next_bucket, recount.listed) = (recount.next_bucket + 1, objects);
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
    /// Does a little of a recount. False if there is nothing to do before the next tick.
    fn recount_usage(&mut self) -> bool;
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
                RecountStep::List(bucket) => ledger.list(bucket, (bucket == 7).then_some(FILE).into_iter().collect()),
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
