//! Background work on a brick. Every kind of it is a `Job`, which has a status, a saved position and a share of the
//! brick's disk budget (`docs/internals/jobs.md`).
//!
//! Most work implements `Task` and calls `Job::run`. Work that messages drive, such as a heal, calls `Job::charge`,
//! `Job::failed` and `Job::succeeded` itself.

mod budget;
mod driver;
mod meter;
mod saved;
#[cfg(test)]
mod tests;

pub use brickfs_common::jobs::JobKind;
use brickfs_common::jobs::JobStatus;
pub use budget::Budget;
pub use driver::{Host, Step, Task};
use meter::Meter;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

#[cfg(test)]
brickfs_store::simulate_in_tests!();

/// A job that is started again within this time keeps its counts and its failures.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// A job that nobody holds stays in the status for this long, which bridges the gaps between messages.
const SHOWN_FOR: Duration = Duration::from_secs(2);

type JobKey = (JobKind, String);

/// The jobs of one brick.
#[derive(Clone)]
pub struct Jobs {
    brick: Arc<Path>,
    /// No other lock is taken under this one, and no disk is used.
    board: Arc<Mutex<Board>>,
}

#[derive(Default)]
struct Board {
    budget: Budget,
    entries: BTreeMap<JobKey, Entry>,
}

struct Entry {
    meter: Meter,
    account: budget::Account,
    holders: usize,
    released_at: Instant,
    is_finished: bool,
}

impl Entry {
    fn new() -> Entry {
        let now = Instant::now();
        let (meter, account) = (Meter::new(now), budget::Account::new(now));
        Entry { meter, account, holders: 0, released_at: now, is_finished: false }
    }

    fn was_held_within(&self, time: Duration) -> bool {
        self.holders > 0 || !self.is_finished && self.released_at.elapsed() < time
    }
}

impl Jobs {
    /// The jobs of the brick in this directory.
    pub fn new(brick: &Path) -> Jobs {
        Jobs { brick: brick.into(), board: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Board> {
        self.board.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies the volume's options.
    pub fn set_budget(&self, budget: Budget) {
        self.lock().budget = budget;
    }

    /// Starts a job, or continues the unfinished one of this kind. It does not use the disk.
    pub fn start(&self, kind: JobKind) -> Job {
        self.start_for(kind, "")
    }

    /// The same for a kind of which a brick can have several. The status shows the `subject`.
    pub fn start_for(&self, kind: JobKind, subject: &str) -> Job {
        let (key, mut board) = ((kind, subject.to_owned()), self.lock());
        board.entries.retain(|_, entry| entry.was_held_within(REMEMBERED_FOR));
        let entry = board.entries.entry(key.clone()).or_insert_with(Entry::new);
        (entry.holders, entry.is_finished) = (entry.holders + 1, false);
        Job { jobs: self.clone(), key }
    }

    /// Whether a `Job` of this kind exists.
    pub fn is_running(&self, kind: JobKind) -> bool {
        self.lock().entries.iter().any(|(key, entry)| key.0 == kind && entry.holders > 0)
    }

    /// Whether a job was started here, and not before the brick was opened again.
    pub fn has(&self, job: &Job) -> bool {
        Arc::ptr_eq(&self.board, &job.jobs.board)
    }

    /// The status of each unfinished job.
    pub fn list(&self) -> Vec<JobStatus> {
        let (board, now) = (self.lock(), Instant::now());
        let shown = board.entries.iter().filter_map(|(key, entry)| {
            let status = entry.meter.status(key, now);
            entry.was_held_within(if status.failing { REMEMBERED_FOR } else { SHOWN_FOR }).then_some(status)
        });
        shown.collect()
    }
}

/// A handle to one job. Dropping it interrupts the job, and `finish` ends it. Only the methods for the saved position use
/// the disk; all others may be called under the shard's lock.
pub struct Job {
    jobs: Jobs,
    key: JobKey,
}

impl Job {
    fn with<T>(&self, work: impl FnOnce(&mut Entry) -> T) -> T {
        work(self.jobs.lock().entries.entry(self.key.clone()).or_insert_with(Entry::new))
    }

    /// Counts work that is done.
    pub fn count(&self, objects: u64, bytes: u64) {
        self.with(|entry| entry.meter.count(objects, bytes, Instant::now()));
    }

    /// Says which share of the whole job is done, from 0 to 1.
    pub fn set_progress(&self, share: f64) {
        self.with(|entry| entry.meter.set_progress(share, Instant::now()));
    }

    /// Says that the share is no longer known.
    pub fn forget_progress(&self) {
        self.set_progress(f64::NAN);
    }

    /// Records that a step has failed. Returns the pause before the next attempt.
    pub fn failed(&self, cause: &str) -> Duration {
        let (pause, is_news) = self.with(|entry| entry.meter.fail(cause, Instant::now()));
        let (brick, job) = (self.jobs.brick.display(), self.key.0.name());
        match is_news {
            true => tracing::warn!(%brick, "the {job} job keeps failing: {cause}"),
            false => tracing::debug!(%brick, "a step of the {job} job failed: {cause}"),
        }
        pause
    }

    /// Records that a step has succeeded.
    pub fn succeeded(&self) {
        self.with(|entry| entry.meter.succeed());
    }

    /// Charges the time of a step to the brick's budget. Returns how long the job must rest before its next step.
    pub fn charge(&self, worked: Duration) -> Duration {
        let (mut board, now) = (self.jobs.lock(), Instant::now());
        let others =
            board.entries.iter().filter(|(key, it)| **key != self.key && !it.is_finished && it.account.is_active(now));
        let share = board.budget.share_of(self.key.0, others.map(|(key, _)| key.0));
        board.entries.get_mut(&self.key).map_or(Duration::ZERO, |entry| entry.account.charge(worked, share, now))
    }

    /// Ends the job, which is complete or no longer needed. It leaves the status when its last handle is dropped.
    pub fn finish(&self) {
        self.with(|entry| entry.is_finished = true);
    }
}

impl Clone for Job {
    fn clone(&self) -> Job {
        self.with(|entry| entry.holders += 1);
        Job { jobs: self.jobs.clone(), key: self.key.clone() }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.with(|entry| (entry.holders, entry.released_at) = (entry.holders - 1, Instant::now()));
    }
}
