//! Decides which regions of files may be overwritten, and how large they are. It does no I/O.
//!
//! ```text
//! asked ── a commit of the journal begins ──▶ committing ── it ends ──▶ open ── a generation without a write ──▶ closed
//! ```
//!
//! A write renews an open region without a commit. The old record is deleted only after the new one was written, and the
//! journal keeps that order, so the disk always has one of them.
//!
//! Small regions make the heal after a power loss cheap, and large ones make writes wait less often. So a file's regions
//! grow while it is overwritten sequentially, or when the brick has used up its time for commits. They shrink with each
//! generation in which the file has not waited.

use super::ranges::Ranges;
use brickfs_common::ids::Gfid;
use brickfs_store::limit::Limit;
use std::collections::BTreeMap;
use std::ops::Range;

/// The smallest region. After a power loss, the checksum ledger reads regions of this size anyway.
pub const REGION_BYTES: Limit<u64> = Limit { real: 16 << 20, small: 512 };
/// The largest region has 2^60 bytes, so that its size cannot overflow.
const DOUBLINGS_MAX: u32 = 60 - REGION_BYTES.real.ilog2();
/// The time in each generation (5 s) for commits that larger regions would have avoided.
const BUDGET_MS: Limit<u64> = Limit { real: 100, small: 10 };
/// So many such commits do not count after a pause. On a slow disk, a few scattered writes would otherwise cover a whole image.
pub const BURST_COMMITS: Limit<u64> = Limit { real: 32, small: 3 };
const PAUSE_MS: u64 = 10_000;
/// A commit counts as at least this long, because it also delays other work on the disk.
const COMMIT_MIN_MS: u64 = 2;
/// Beyond so many open regions, a renewal no longer splits one.
const SPLIT_MAX: Limit<usize> = Limit { real: 1 << 12, small: 4 };
/// So many open regions are forgotten, which costs further commits.
const OPEN_MAX: Limit<usize> = Limit { real: 1 << 18, small: 64 };

/// Rounds a range outwards to whole regions.
pub fn widen(range: &Range<u64>, doublings: u32) -> Range<u64> {
    let size = REGION_BYTES.get() << doublings;
    range.start - range.start % size..range.end.div_ceil(size).saturating_mul(size)
}

/// The regions that one generation of the trail has recorded.
#[derive(Default)]
struct Recorded {
    asked: Ranges,
    committing: Ranges,
    open: Ranges,
}

/// The size of a file's regions.
#[derive(Default)]
struct Scale {
    doublings: u32,
    /// The last commit of this generation for which the file has waited.
    waited_for: Option<u64>,
}

/// The regions of one brick. The caller records each region that a method returns.
#[derive(Default)]
pub struct Regions {
    current: Recorded,
    previous: Recorded,
    scales: BTreeMap<Gfid, Scale>,
    commits: u64,
    /// The next commit is for a file that has an open region already.
    is_next_avoidable: bool,
    /// When such a commit began.
    avoidable_since_ms: Option<u64>,
    spent_ms: u64,
    /// The number of such commits since the last pause, and the end of the last one.
    burst: (u64, u64),
}

impl Regions {
    fn doublings(&self, gfid: Gfid) -> u32 {
        self.scales.get(&gfid).map_or(0, |scale| scale.doublings)
    }

    fn any(&self, test: impl Fn(&Recorded) -> bool) -> bool {
        test(&self.current) || test(&self.previous)
    }

    fn make_room(&mut self) {
        if self.current.open.len() >= OPEN_MAX.get() {
            self.current.open = Ranges::default();
        }
    }

    pub fn is_open(&self, gfid: Gfid, range: &Range<u64>) -> bool {
        self.current.open.around(gfid, range).is_some()
    }

    /// Keeps the surroundings of a range open, if only the previous generation has it.
    pub fn renew(&mut self, gfid: Gfid, range: &Range<u64>) -> Option<Range<u64>> {
        let mut region = self.previous.open.around(gfid, range).filter(|_| !self.is_open(gfid, range))?;
        if self.current.open.len() < SPLIT_MAX.get() {
            let wanted = widen(range, self.doublings(gfid));
            region = region.start.max(wanted.start)..region.end.min(wanted.end);
        }
        self.current.open.insert(gfid, region.clone());
        Some(region)
    }

    /// Opens a region that needs no commit.
    pub fn open_at_once(&mut self, gfid: Gfid, range: &Range<u64>) -> Range<u64> {
        self.make_room();
        self.current.open.insert(gfid, widen(range, 0));
        widen(range, 0)
    }

    /// Chooses a region around a range, unless one is on its way.
    pub fn ask(&mut self, gfid: Gfid, range: &Range<u64>) -> Option<Range<u64>> {
        if self.any(|it| it.asked.around(gfid, range).or(it.committing.around(gfid, range)).is_some()) {
            return None;
        }
        if self.any(|it| it.open.has_file(gfid)) {
            let is_sequential = self.any(|it| it.open.around(gfid, &(range.start..range.start)).is_some());
            let growth = if is_sequential { 2 } else { u32::from(self.spent_ms >= BUDGET_MS.get()) };
            let scale = self.scales.entry(gfid).or_default();
            // Writes that wait together count once.
            if scale.waited_for.replace(self.commits) != Some(self.commits) {
                scale.doublings = (scale.doublings + growth).min(DOUBLINGS_MAX);
            }
            self.is_next_avoidable = true;
        }
        let region = widen(range, self.doublings(gfid));
        self.current.asked.insert(gfid, region.clone());
        Some(region)
    }

    /// Returns whether any region waits for the commit.
    pub fn begin_commit(&mut self, now_ms: u64) -> bool {
        self.commits += 1;
        self.avoidable_since_ms = std::mem::take(&mut self.is_next_avoidable).then_some(now_ms);
        [&mut self.current, &mut self.previous].into_iter().for_each(|it| it.committing.append(&mut it.asked));
        self.any(|it| !it.committing.is_empty())
    }

    pub fn end_commit(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.avoidable_since_ms.take() {
            let (commits, last_ms) = self.burst;
            let commits = if since_ms >= last_ms + PAUSE_MS { 1 } else { commits + 1 };
            self.burst = (commits, now_ms);
            if commits > BURST_COMMITS.get() {
                self.spent_ms += now_ms.saturating_sub(since_ms).max(COMMIT_MIN_MS);
            }
        }
        self.make_room();
        [&mut self.current, &mut self.previous].into_iter().for_each(|it| it.open.append(&mut it.committing));
    }

    /// Closes the regions whose records the barrier that begins now may delete.
    pub fn begin_generation(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.spent_ms = 0;
        self.scales.retain(|gfid, scale| {
            let has_waited = scale.waited_for.take().is_some();
            scale.doublings = scale.doublings.saturating_sub(u32::from(!has_waited));
            scale.doublings > 0 && (has_waited || self.previous.open.has_file(*gfid))
        });
    }
}
