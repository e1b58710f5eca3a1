//! The ranges of file data that a brick's disk has yet to write, and the measured rate of that disk. Does no I/O.
//!
//! Work is counted as *cost*: the bytes of a range, plus an allowance for the seek to it.

use brickfs_common::ids::Gfid;
use brickfs_replication::pace::Pace;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const SEEK_COST: u64 = 128 << 10;
/// File systems place new small files close together.
const FILE_START_COST: u64 = 16 << 10;
/// Further ranges are left to the kernel.
const RANGES_MAX: usize = 65_536;
/// Smaller batches would waste a disk with a high latency.
const BATCH_MIN: u64 = 2 << 20;
const BATCH_MAX: u64 = 64 << 20;
/// A smaller backlog may be deleted, overwritten or synced before anybody has to write it.
const START_COST: u64 = 8 << 20;
/// One writer is held to the disk's rate when the backlog takes this long. The rate is averaged over the same time.
const TARGET_TIME: Duration = Duration::from_millis(500);
const TARGET_MIN: u64 = 2 * BATCH_MIN;
/// A disk with a large cache looks fast until that cache is full.
const TARGET_MAX: u64 = 256 << 20;
/// The cost per second that is assumed at first.
const FIRST_RATE: f64 = (32 << 20) as f64;
/// The highest pace while a flush waits, as a share of the disk's rate.
const SHARE_BEFORE_FLUSH: f64 = 1.0 / 32.0;

/// Ranges that go to the disk together.
pub type Batch = BTreeMap<Gfid, Vec<Range<u64>>>;

pub fn cost_of(range: &Range<u64>) -> u64 {
    range.end - range.start + if range.start == 0 { FILE_START_COST } else { SEEK_COST }
}

/// See the file's header.
pub struct Backlog {
    /// The end of each range by its file and start. Ranges neither overlap nor touch.
    ranges: BTreeMap<(Gfid, u64), u64>,
    /// Batches sweep through `ranges`, and the next one begins here.
    cursor: (Gfid, u64),
    queued_cost: u64,
    /// The cost of the batch that the disk is writing, and whether it is as large as was allowed.
    batch_cost: u64,
    is_batch_full: bool,
    /// In cost per second.
    rate: f64,
}

impl Default for Backlog {
    fn default() -> Backlog {
        let (ranges, cursor) = (BTreeMap::new(), (Gfid::ROOT, 0));
        Backlog { ranges, cursor, queued_cost: 0, batch_cost: 0, is_batch_full: false, rate: FIRST_RATE }
    }
}

impl Backlog {
    pub fn add(&mut self, gfid: Gfid, mut range: Range<u64>) {
        while let Some((&(_, start), &end)) = self.ranges.range((gfid, 0)..=(gfid, range.end)).next_back()
            && end >= range.start
        {
            self.remove(gfid, start..end);
            range = start.min(range.start)..end.max(range.end);
        }
        if !range.is_empty() && self.ranges.len() < RANGES_MAX {
            self.ranges.insert((gfid, range.start), range.end);
            self.queued_cost += cost_of(&range);
        }
    }

    fn remove(&mut self, gfid: Gfid, range: Range<u64>) {
        self.ranges.remove(&(gfid, range.start));
        self.queued_cost -= cost_of(&range);
    }

    pub fn forget(&mut self, gfid: Gfid) {
        while let Some((&(_, start), &end)) = self.ranges.range((gfid, 0)..=(gfid, u64::MAX)).next() {
            self.remove(gfid, start..end);
        }
    }

    pub fn forget_all(&mut self) {
        self.ranges.clear();
        self.queued_cost = 0;
    }

    fn cost_in(&self, time: Duration) -> u64 {
        (self.rate * time.as_secs_f64()) as u64
    }

    fn target(&self) -> u64 {
        self.cost_in(TARGET_TIME).clamp(TARGET_MIN, TARGET_MAX)
    }

    /// Whether write-back should start. That is always before writers are slowed down.
    pub fn is_due(&self) -> bool {
        self.queued_cost >= START_COST.min(self.target() / 2)
    }

    /// Whether the disk needs more than this time, and more than two batches, for the queued ranges.
    pub fn exceeds(&self, time: Duration) -> bool {
        self.queued_cost > self.cost_in(time).max(2 * BATCH_MIN)
    }

    /// Takes what the disk writes in about this time. `None` if too little is left.
    pub fn begin_batch(&mut self, time: Duration) -> Option<Batch> {
        if self.queued_cost < BATCH_MIN {
            return None;
        }
        let (limit, mut batch) = (self.cost_in(time).clamp(BATCH_MIN, BATCH_MAX), Batch::new());
        while self.batch_cost < limit
            && let Some((&(gfid, start), &end)) = self.ranges.range(self.cursor..).chain(&self.ranges).next()
        {
            // An aligned end does not split a page or a small RAID stripe.
            let taken = start..end.min((start + limit - self.batch_cost).next_multiple_of(BATCH_MIN / 2));
            self.remove(gfid, start..end);
            self.add(gfid, taken.end..end);
            self.cursor = (gfid, taken.end + 1);
            self.batch_cost += cost_of(&taken);
            batch.entry(gfid).or_default().push(taken);
        }
        self.is_batch_full = self.batch_cost >= limit;
        Some(batch)
    }

    /// The disk has written this cost of the batch. The files of the rest were deleted.
    pub fn end_batch(&mut self, cost: u64, took: Duration) {
        self.batch_cost = 0;
        if cost == 0 {
            // The time says nothing about the disk.
            return;
        }
        let rate = (self.rate * TARGET_TIME.as_secs_f64() + cost as f64) / (TARGET_TIME + took).as_secs_f64();
        // A disk that keeps up may have written these ranges earlier, so their speed proves nothing.
        self.rate = if self.is_batch_full { rate } else { rate.min(self.rate) };
    }

    /// The limit for each file that is being written. It falls with the fifth power of the backlog, so 32 times as many
    /// writers only double that.
    pub fn pace(&self, is_flush_waiting: bool) -> Option<Pace> {
        let cost = (self.queued_cost + self.batch_cost) as f64;
        let fill = cost / self.target() as f64;
        let share_max = if is_flush_waiting { SHARE_BEFORE_FLUSH } else { f64::MAX };
        (fill > 0.5 || is_flush_waiting).then(|| Pace {
            bytes_per_s: (self.rate * fill.powi(-5).min(share_max)) as u64,
            backlog_ms: (cost / self.rate * 1000.0) as u32,
        })
    }
}
