//! Writes a brick's file data to its disk in short batches (`docs/internals/fairness.md`). The kernel would queue all dirty
//! data at once at the next flush, and every sync and read would wait behind it. Nothing here makes data durable.
//!
//! ```text
//! write ─▶ backlog ─▶ one batch at a time, on a thread that ends when little is left ─▶ disk
//!             └─▶ `Pace`, by which the primary delays its replies to writers
//! ```

mod backlog;
#[cfg(test)]
mod tests;

use super::disk_error::lock;
use super::errno;
use crate::checksums::objects;
use crate::files::Flush;
use crate::fs::File;
use backlog::{Backlog, Batch, cost_of};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_host::page_cache::{finish_range, start_range};
use brickfs_replication::pace::Pace;
use rustix::fs::OFlags;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The length of a batch, and its length within `SHARED_FOR` of a sync or a read.
const BATCH_TIME: Duration = Duration::from_millis(100);
const SHARED_BATCH_TIME: Duration = Duration::from_millis(20);
const SHARED_FOR: Duration = Duration::from_secs(1);
/// A program's next sync or read usually follows its last one within this time. A shorter batch hardly delays it.
const THINK_TIME: Duration = Duration::from_millis(5);
/// A flush waits at most this long for the backlog to shrink.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// A disk that takes this long for a batch hangs. Slowing its writers would only hide that from PROTOCOL 38.
const HUNG_AFTER: Duration = Duration::from_secs(5);

/// A handle to the write-back of one brick. The default does nothing, for bricks without a disk.
#[derive(Clone, Default)]
pub(super) struct Writeback(Option<Arc<Shared>>);

struct Shared {
    /// Writes a batch, waits for it, and returns the cost of what it wrote.
    write: Box<dyn Fn(Batch) -> u64 + Send + Sync>,
    /// Never held during I/O, and no other lock is taken under it.
    state: Mutex<State>,
    backlog_shrank: Condvar,
}

#[derive(Default)]
struct State {
    backlog: Backlog,
    has_thread: bool,
    batch_began: Option<Instant>,
    waiting_flushes: usize,
    /// The running syncs and reads, and when the last one ended.
    foreground: usize,
    foreground_ended: Option<Instant>,
}

impl State {
    fn had_foreground_within(&self, time: Duration) -> bool {
        self.foreground > 0 || self.foreground_ended.is_some_and(|at| at.elapsed() < time)
    }
}

impl Writeback {
    /// `dot` is the brick's `.brickfs`. `on_error` must make the brick's next sync fail (R8).
    pub fn on_disk(dot: Arc<File>, on_error: impl Fn(Errno) + Send + Sync + 'static) -> Writeback {
        Writeback::new(move |batch| write_batch(&dot, batch, &on_error))
    }

    fn new(write: impl Fn(Batch) -> u64 + Send + Sync + 'static) -> Writeback {
        let (state, backlog_shrank) = Default::default();
        Writeback(Some(Arc::new(Shared { write: Box::new(write), state, backlog_shrank })))
    }

    /// Takes a range that has just been written to the page cache.
    pub fn note_write(&self, gfid: Gfid, range: Range<u64>) {
        let Some(shared) = &self.0 else { return };
        let mut state = lock(&shared.state);
        state.backlog.add(gfid, range);
        if state.backlog.is_due() {
            start_thread(shared, &mut state);
        }
    }

    /// The limit for writers, if the disk is behind.
    pub fn pace(&self) -> Option<Pace> {
        let state = lock(&self.0.as_ref()?.state);
        let hangs = state.batch_began.is_some_and(|at| at.elapsed() >= HUNG_AFTER);
        state.backlog.pace(state.waiting_flushes > 0).filter(|_| !hangs)
    }

    /// Runs I/O that a program waits for. Write-back gives way to it.
    pub fn foreground<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(shared) = &self.0 else { return work() };
        lock(&shared.state).foreground += 1;
        let result = work();
        let mut state = lock(&shared.state);
        state.foreground -= 1;
        state.foreground_ended = Some(Instant::now());
        result
    }

    /// Wraps a sync, which writes the data of these objects itself.
    pub fn around_sync(&self, objects: &[Gfid], sync: Flush) -> Flush {
        let Some(shared) = &self.0 else { return sync };
        objects.iter().for_each(|gfid| lock(&shared.state).backlog.forget(*gfid));
        let writeback = self.clone();
        Box::new(move || writeback.foreground(sync))
    }

    /// Slows the writers and waits until little is left. The caller then flushes the file system, which writes the rest.
    pub fn drain(&self) {
        let Some(shared) = &self.0 else { return };
        let (mut state, is_long) = (lock(&shared.state), |state: &mut State| state.backlog.exceeds(BATCH_TIME));
        if is_long(&mut state) {
            start_thread(shared, &mut state);
            state.waiting_flushes += 1;
            let waited = shared.backlog_shrank.wait_timeout_while(state, DRAIN_MAX, is_long);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.waiting_flushes -= 1;
        }
        state.backlog.forget_all();
    }
}

fn start_thread(shared: &Arc<Shared>, state: &mut State) {
    if !state.has_thread {
        let shared = shared.clone();
        state.has_thread = std::thread::Builder::new().name("writeback".into()).spawn(move || run(&shared)).is_ok();
    }
    if !state.has_thread {
        // The next flush writes it.
        state.backlog.forget_all();
    }
}

/// Writes batches until little is left or the brick is closed.
fn run(shared: &Arc<Shared>) {
    while Arc::strong_count(shared) > 1
        && let Some(batch) = shared.begin_batch()
    {
        let began = Instant::now();
        let (cost, took) = ((shared.write)(batch), began.elapsed());
        shared.end_batch(cost, took);
        if took >= THINK_TIME {
            shared.give_way(2 * took.min(SHARED_BATCH_TIME));
        }
    }
}

impl Shared {
    fn begin_batch(&self) -> Option<Batch> {
        let mut state = lock(&self.state);
        let time = if state.had_foreground_within(SHARED_FOR) { SHARED_BATCH_TIME } else { BATCH_TIME };
        let batch = state.backlog.begin_batch(time);
        state.has_thread = batch.is_some();
        state.batch_began = batch.is_some().then(Instant::now);
        self.backlog_shrank.notify_all();
        batch
    }

    fn end_batch(&self, cost: u64, took: Duration) {
        let mut state = lock(&self.state);
        state.backlog.end_batch(cost, took);
        state.batch_began = None;
    }

    /// Leaves the disk to syncs and reads for up to this time. Each of them is a chain of requests, and would otherwise wait
    /// for a batch at every link.
    fn give_way(&self, time: Duration) {
        let is_wanted = |state: &State| state.waiting_flushes == 0 && state.had_foreground_within(THINK_TIME);
        let began = Instant::now();
        while began.elapsed() < time && is_wanted(&lock(&self.state)) {
            std::thread::sleep(THINK_TIME / 2);
        }
    }
}

/// Opens each file anew. Waiting on the store's descriptor would take a write-back error away from a concurrent sync, and
/// keeping descriptors would keep the space of deleted files.
fn write_batch(dot: &File, batch: Batch, on_error: &impl Fn(Errno)) -> u64 {
    let open = |gfid: &Gfid| objects::open(dot, gfid, OFlags::empty()).ok()??.into_linux();
    let mut files = Vec::from_iter(batch);
    // Inode numbers roughly follow the position on the disk.
    files.sort_by_cached_key(|(gfid, _)| objects::stat(dot, gfid).ok().flatten().map(|stat| stat.st_ino));
    let opened = || files.iter().filter_map(|(gfid, ranges)| Some((open(gfid)?, ranges)));
    opened().for_each(|(file, ranges)| ranges.iter().for_each(|range| start_range(&file, range)));
    let mut cost = 0;
    for (file, ranges) in opened() {
        match ranges.iter().try_for_each(|range| finish_range(&file, range)) {
            Ok(()) => cost += ranges.iter().map(cost_of).sum::<u64>(),
            Err(error) => on_error(errno(error)),
        }
    }
    cost
}
