//! A brick's usage by project. It is derived from the brick alone, and never replicated.
//!
//! Before an object changes, the store notes what the object counts. Later it measures the object again and adds the
//! difference. A dense file counts its rounded size. A sparse file counts its `Footprint`, which is costly to find and
//! therefore remembered. A large file that is new to the ledger counts an estimate until a job has mapped it.
//!
//! After a crash, a *recount* measures all objects in the order of their gfids. Meanwhile the old totals serve as an
//! estimate. The objects are listed without the lock, so the ledger adds those that have changed since the listing began.

use super::walker::Walker;
use crate::limit::Limit;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::{BLOCK_BYTES, Project, Totals, Usage, charge};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most sparse files whose blocks are remembered. Further ones count their size.
const SPARSE_MAX: usize = 1 << 20;
/// Most files that wait to be mapped. Further ones keep their estimate.
const UNMAPPED_MAX: usize = 1 << 20;
/// A recount puts mapping off until so many files wait, so that one fragmented file does not delay its totals.
const DEFERRED_MAX: Limit<usize> = Limit { real: 65_536, small: 2 };
/// Files in one step of the mapping.
const MAPPED_AT_ONCE: usize = 16;
/// After so many objects have changed ahead of a recount, its listing starts again from where it is.
const TOUCHED_MAX: Limit<usize> = Limit { real: 65_536, small: 8 };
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
    /// Its allocated bytes, plus its coded rows.
    pub allocated: u64,
}

impl Measure {
    /// What it counts if it has no holes.
    pub fn rounded_size(self) -> u64 {
        self.size.next_multiple_of(BLOCK_BYTES)
    }

    /// What it counts until it is mapped.
    pub fn estimate(self) -> Usage {
        Usage { bytes: charge(self.size, self.allocated), inodes: self.inodes }
    }
}

/// The blocks of a file that hold data or are reserved, as far as they are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Footprint {
    /// Their size.
    pub bytes: u64,
    /// Only the blocks below this offset are included.
    pub mapped_to: u64,
}

impl Footprint {
    /// Nothing is mapped.
    pub const UNKNOWN: Footprint = Footprint { bytes: 0, mapped_to: 0 };

    /// That of a whole file.
    pub fn complete(bytes: u64) -> Footprint {
        Footprint { bytes, mapped_to: u64::MAX }
    }

    /// Whether the whole file is mapped.
    pub fn is_complete(self) -> bool {
        self.mapped_to == u64::MAX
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

    /// The objects below this gfid are counted. `None` once all are.
    fn position(&self) -> Option<Gfid> {
        self.listed.first().copied().or(self.unlisted)
    }

    fn touch(&mut self, gfid: Gfid) {
        let is_unlisted = self.unlisted.is_some_and(|from| gfid >= from);
        let waiting = if is_unlisted { &mut self.touched } else { &mut self.listed };
        waiting.insert(gfid);
        if self.touched.len() > TOUCHED_MAX.get() {
            (self.listing, self.touched) = (next_listing(), BTreeSet::new());
        }
    }
}

/// A listing can outlive its ledger, so the numbers are unique in the process.
fn next_listing() -> u64 {
    static LISTINGS: AtomicU64 = AtomicU64::new(0);
    LISTINGS.fetch_add(1, Ordering::Relaxed)
}

/// What a clean shutdown adds. It follows `Stored`, where release 0.3.0 ignores it.
#[derive(Serialize, Deserialize)]
struct Closed {
    /// The position and the totals of an interrupted recount.
    recount: Option<([u8; 16], Totals)>,
    sparse: Vec<([u8; 16], u64)>,
    unmapped: Vec<([u8; 16], Footprint)>,
}

/// What `.brickfs/usage` holds after its version byte, as postcard, followed by a crc32c.
#[derive(Serialize, Deserialize)]
struct Stored {
    totals: Totals,
    /// Only release 0.3.0 stores this. It counted allocated blocks, so each release recounts what the other has stored.
    sparse: Option<Vec<([u8; 16], u64)>>,
}

/// The next step of a recount.
pub enum RecountStep {
    /// The objects from a gfid on have to be passed to `list`, by a walk that began after this number was first seen.
    List(u64, Gfid),
    /// This object has to be passed to `UsageLedger::count`.
    Count(Gfid),
    /// These files have to be passed to `UsageStore::map_file`.
    Map(Vec<Gfid>),
    /// A repair is still running, and would start the recount again.
    Wait,
}

/// See the file's header.
pub struct UsageLedger {
    totals: Totals,
    /// What the objects that may have changed counted before.
    changed: BTreeMap<Gfid, Charge>,
    sparse: BTreeMap<Gfid, u64>,
    /// The files that count an estimate.
    unmapped: BTreeMap<Gfid, Footprint>,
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
        let (totals, rest) = stored.map(|(Stored { totals, .. }, rest)| (totals, rest)).unwrap_or_default();
        let mut ledger = UsageLedger::estimated(totals);
        if was_closed && let Ok(closed) = postcard::from_bytes::<Closed>(rest) {
            ledger.recount = closed.recount.map(|(from, totals)| Recount::new(Gfid(from), totals));
            ledger.sparse = closed.sparse.into_iter().map(|(gfid, bytes)| (Gfid(gfid), bytes)).collect();
            ledger.unmapped = closed.unmapped.into_iter().map(|(gfid, known)| (Gfid(gfid), known)).collect();
        }
        ledger
    }

    /// A ledger that has these totals until it has recounted.
    pub fn estimated(totals: Totals) -> UsageLedger {
        let recount = Some(Recount::new(Walker::START, Totals::new()));
        UsageLedger { totals, changed: BTreeMap::new(), sparse: BTreeMap::new(), unmapped: BTreeMap::new(), recount }
    }

    /// The contents of the file. Only those of a brick that `is_closing` can spare the next start a recount.
    pub fn encode(&self, is_closing: bool) -> Vec<u8> {
        let (totals, recount) = match self.recount.as_ref().map(|it| (&it.totals, it.position())) {
            Some((counted, Some(from))) => (&self.totals, Some((from.0, counted.clone()))),
            Some((counted, None)) => (counted, None),
            None => (&self.totals, None),
        };
        let stored = Stored { totals: totals.clone(), sparse: None };
        let mut file = postcard::to_vec(&(FILE_VERSION, &stored)).unwrap_or_default();
        if is_closing && self.changed.is_empty() {
            let sparse = self.sparse.iter().map(|(gfid, bytes)| (gfid.0, *bytes)).collect();
            let unmapped = self.unmapped.iter().map(|(gfid, known)| (gfid.0, *known)).collect();
            file.extend(postcard::to_vec(&Closed { recount, sparse, unmapped }).unwrap_or_default());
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
        self.recount.is_some() || !self.unmapped.is_empty()
    }

    /// See `UsageStore::has_counted_objects`.
    pub fn has_counted_objects(&self) -> bool {
        self.recount.is_none()
    }

    /// False for an object that a recount has yet to reach.
    pub fn is_counted(&self, gfid: &Gfid) -> bool {
        self.recount.as_ref().and_then(Recount::position).is_none_or(|next| *gfid < next)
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

    /// What is known of an object that has not changed since it was settled.
    pub fn footprint(&self, gfid: &Gfid, measure: Option<Measure>) -> Footprint {
        let Some(measure) = measure.filter(|_| self.is_counted(gfid)) else { return Footprint::UNKNOWN };
        let bytes = self.sparse.get(gfid).copied().unwrap_or(measure.rounded_size());
        self.unmapped.get(gfid).copied().unwrap_or(Footprint::complete(bytes))
    }

    /// What an object counts that has not changed since it was settled.
    pub fn charge(&self, gfid: &Gfid, measure: Option<Measure>) -> Option<(Project, Usage)> {
        let bytes = |it: Measure| match self.is_counted(gfid) {
            true => self.sparse.get(gfid).copied().unwrap_or(it.rounded_size()),
            false => it.estimate().bytes,
        };
        measure.map(|it| (it.project, Usage { bytes: bytes(it), inodes: it.inodes }))
    }

    /// An object is about to change.
    pub fn note_before(&mut self, gfid: Gfid, measure: Option<Measure>) {
        let before = self.charge(&gfid, measure);
        self.changed.entry(gfid).or_insert(before);
    }

    /// Adds what has changed of an object since `note_before`.
    pub fn settle(&mut self, gfid: Gfid, measure: Option<Measure>, footprint: Footprint) {
        let Some(before) = self.changed.remove(&gfid) else { return };
        let after = match self.is_counted(&gfid) {
            true => self.record(gfid, measure, footprint),
            false => measure.map(|it| (it.project, it.estimate())),
        };
        add(&mut self.totals, before, after);
        if self.is_counted(&gfid) {
            self.recount.iter_mut().for_each(|recount| add(&mut recount.totals, before, after));
        } else if let Some(recount) = &mut self.recount {
            recount.touch(gfid);
        }
    }

    fn record(&mut self, gfid: Gfid, measure: Option<Measure>, footprint: Footprint) -> Charge {
        self.sparse.remove(&gfid);
        self.unmapped.remove(&gfid);
        let measure = measure?;
        if !footprint.is_complete() && self.unmapped.len() < UNMAPPED_MAX {
            self.unmapped.insert(gfid, footprint);
        }
        let found = if footprint.is_complete() { footprint.bytes } else { measure.estimate().bytes };
        let mut bytes = measure.rounded_size();
        if found < bytes && self.sparse.len() < SPARSE_MAX {
            bytes = found;
            self.sparse.insert(gfid, bytes);
        }
        Some((measure.project, Usage { bytes, inodes: measure.inodes }))
    }

    /// Starts a recount from its beginning.
    pub fn start_recount(&mut self) {
        self.sparse.clear();
        self.unmapped.clear();
        self.recount = Some(Recount::new(Walker::START, Totals::new()));
    }

    /// The next step of a recount, or `None` once it has ended. All changes must be settled before a step.
    pub fn recount_step(&mut self) -> Option<RecountStep> {
        if let Some(recount) = self.recount.as_ref().filter(|_| self.unmapped.len() < DEFERRED_MAX.get()) {
            match (recount.listed.first(), recount.unlisted) {
                (Some(gfid), _) => return Some(RecountStep::Count(*gfid)),
                (None, Some(from)) => return Some(RecountStep::List(recount.listing, from)),
                (None, None) => self.totals = self.recount.take()?.totals,
            }
        }
        let files: Vec<Gfid> = self.unmapped.keys().copied().take(MAPPED_AT_ONCE).collect();
        (!files.is_empty()).then_some(RecountStep::Map(files))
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
    pub fn count(&mut self, gfid: Gfid, measure: Option<Measure>, footprint: Footprint) {
        if self.recount.as_mut().is_some_and(|recount| recount.listed.remove(&gfid)) {
            let counted = self.record(gfid, measure, footprint);
            self.recount.iter_mut().for_each(|recount| add(&mut recount.totals, None, counted));
        }
    }
}

/// Work that waits for the disk, and so runs outside all locks.
pub type DiskWork = Box<dyn FnOnce() + Send>;

/// The part of a store that counts the usage of quotas.
pub trait UsageStore {
    /// Starts or stops counting.
    fn count_usage(&mut self, is_wanted: bool);
    /// The usage by project, and whether it is exact.
    fn usage(&mut self) -> (Totals, bool);
    /// What one object adds to that.
    fn usage_of(&mut self, gfid: &Gfid) -> Option<(Project, Usage)>;
    /// Up to so many orphans, without reading the disk. The stripe parts that older releases kept among them are left out.
    fn some_orphans(&self, count: usize) -> Vec<Gfid>;
    /// Whether the usage includes every object, even if some files count an estimate.
    fn has_counted_objects(&self) -> bool;
    /// Call it every second. Returns the work that stores an estimate for the next start, if that is due.
    fn tick_usage(&mut self) -> Option<DiskWork>;
    /// Does a little of a recount. Returns its next step, unless it has ended.
    fn recount_usage(&mut self) -> Option<RecountStep>;
    /// The work that reads what the next `map_file` needs into the kernel's cache.
    fn warm_file(&mut self, gfid: &Gfid) -> Option<DiskWork>;
    /// Maps the next part of a file.
    fn map_file(&mut self, gfid: &Gfid) -> Result<(), Errno>;
    /// The bytes that do not count yet in a range of whole blocks within a file.
    fn holes_in(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<u64, Errno>;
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
    const BLOCK: Footprint = Footprint { bytes: 4_096, mapped_to: u64::MAX };

    fn file(size: u64, allocated: u64) -> Option<Measure> {
        Some(Measure { project: 1, inodes: 1, size, allocated })
    }

    fn recounted(measure: Option<Measure>) -> UsageLedger {
        let mut ledger = UsageLedger::new(&[], true);
        while let Some(step) = ledger.recount_step() {
            match step {
                RecountStep::List(listing, _) => ledger.list(listing, vec![FILE], None),
                RecountStep::Wait | RecountStep::Map(_) => unreachable!(),
                RecountStep::Count(gfid) => ledger.count(gfid, measure, BLOCK),
            }
        }
        ledger
    }

    #[test]
    fn blocks_that_the_file_system_adds_to_a_sparse_file_cause_no_drift() {
        let closed = recounted(file(1 << 20, 8_192)).encode(true);
        let mut ledger = UsageLedger::new(&closed, true);
        assert_eq!(ledger.totals()[&1], Usage { bytes: 4_096, inodes: 1 });
        ledger.note_before(FILE, file(1 << 20, 0));
        ledger.settle(FILE, None, BLOCK);
        assert!(ledger.totals().is_empty() && !ledger.is_recounting());
    }

    #[test]
    fn a_recount_finds_what_its_listing_missed_and_continues_after_a_clean_shutdown() {
        let (mut ledger, [early, late, next]) = (UsageLedger::new(&[], true), [1, 8, 9].map(|it| Gfid([it; 16])));
        let Some(RecountStep::List(listing, _)) = ledger.recount_step() else { panic!("no listing") };
        ledger.note_before(early, None);
        ledger.settle(early, file(1, 4_096), BLOCK);
        ledger.list(listing, vec![FILE, late], Some(next));
        [early, FILE].into_iter().for_each(|gfid| ledger.count(gfid, file(1, 4_096), BLOCK));
        let closed = ledger.encode(true);
        assert!(matches!(UsageLedger::new(&closed, false).recount_step(), Some(RecountStep::List(_, Walker::START))));
        let mut ledger = UsageLedger::new(&closed, true);
        let Some(RecountStep::List(listing, from)) = ledger.recount_step() else { panic!("no listing") };
        ledger.list(listing, vec![late], None);
        ledger.count(late, file(1, 4_096), BLOCK);
        assert!(from == late && ledger.recount_step().is_none());
        assert_eq!(ledger.totals()[&1].inodes, 3);
    }

    #[test]
    fn the_mapping_of_a_file_continues_after_a_clean_shutdown() {
        let (mut ledger, image) = (recounted(None), file(1 << 30, 1 << 20));
        let half = Footprint { bytes: 4_096, mapped_to: 1 << 29 };
        ledger.note_before(FILE, None);
        ledger.settle(FILE, image, half);
        let mut ledger = UsageLedger::new(&ledger.encode(true), true);
        assert!(ledger.is_recounting() && matches!(ledger.recount_step(), Some(RecountStep::Map(_))));
        assert_eq!((ledger.footprint(&FILE, image), ledger.totals()[&1].bytes), (half, 1 << 20));
        ledger.note_before(FILE, image);
        ledger.settle(FILE, image, BLOCK);
        assert_eq!((ledger.is_recounting(), ledger.totals()[&1].bytes), (false, 4_096));
    }

    #[test]
    fn the_totals_of_release_0_3_0_are_only_an_estimate() {
        let stored = Stored { totals: [(1, Usage { bytes: 8_192, inodes: 1 })].into(), sparse: Some(Vec::new()) };
        let mut file = postcard::to_vec(&(FILE_VERSION, &stored)).unwrap();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        let ledger = UsageLedger::new(&file, true);
        assert!(ledger.is_recounting() && *ledger.totals() == stored.totals);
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
