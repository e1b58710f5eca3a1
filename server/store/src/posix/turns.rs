//! How the threads that sync a brick wait for each other.

use super::disk_error::lock;
use std::collections::BTreeSet;
use std::os::fd::RawFd;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The longest that a run waits for further callers.
const GATHER_MAX: Duration = Duration::from_millis(100);

/// Work of which one run serves everybody who has asked before it began, such as a journal commit. Runs are numbered from 1
/// and do not overlap.
///
/// Programs that sync in a loop come back just after the next run would have begun, and would split into groups that take
/// turns. So a run waits for as many callers as were present when the last one ended, at most for as long as that one took.
/// A lone caller never waits, so the clock has no effect on a simulation.
#[derive(Default)]
pub(super) struct SharedRuns {
    counts: Mutex<Counts>,
    has_ended: Condvar,
}

#[derive(Default)]
struct Counts {
    begun: u64,
    ended: u64,
    /// The callers of the upcoming run.
    waiting: usize,
    /// How many it waits for, and until when. `None` after a run that had the work to itself.
    expected: Option<(usize, Instant)>,
}

impl Counts {
    /// For how much longer the upcoming run waits for callers.
    fn gathers_for(&self) -> Option<Duration> {
        let (_, until) = self.expected.filter(|(callers, _)| self.waiting < *callers)?;
        until.checked_duration_since(Instant::now())
    }
}

impl SharedRuns {
    /// The first run that covers everything up to now.
    pub fn upcoming(&self) -> u64 {
        lock(&self.counts).begun + 1
    }

    pub fn has_ended(&self, run: u64) -> bool {
        lock(&self.counts).ended >= run
    }

    pub fn is_idle(&self) -> bool {
        let counts = lock(&self.counts);
        counts.begun == counts.ended && counts.gathers_for().is_none()
    }

    /// Returns when a run has ended. One of its callers does the `work`, which has to store its result for the others.
    pub fn join(&self, run: u64, work: impl FnOnce()) {
        let mut counts = lock(&self.counts);
        counts.waiting += usize::from(counts.begun < run);
        loop {
            if counts.ended >= run {
                return;
            } else if counts.begun > counts.ended {
                counts = self.has_ended.wait(counts).unwrap_or_else(PoisonError::into_inner);
            } else if let Some(time) = counts.gathers_for() {
                counts = self.has_ended.wait_timeout(counts, time).unwrap_or_else(PoisonError::into_inner).0;
            } else {
                break;
            }
        }
        counts.begun += 1;
        let (served, began) = (std::mem::take(&mut counts.waiting), Instant::now());
        drop(counts);
        work();
        let mut counts = lock(&self.counts);
        let present = served + counts.waiting;
        counts.expected = (present > 1).then(|| (present, Instant::now() + began.elapsed().min(GATHER_MAX)));
        counts.ended += 1;
        self.has_ended.notify_all();
    }
}

/// A lock for each descriptor.
#[derive(Default)]
pub(super) struct FileTurns {
    busy: Mutex<BTreeSet<RawFd>>,
    is_free: Condvar,
}

impl FileTurns {
    pub fn with<T>(&self, file: RawFd, work: impl FnOnce() -> T) -> T {
        drop(self.is_free.wait_while(lock(&self.busy), |busy| !busy.insert(file)));
        let result = work();
        lock(&self.busy).remove(&file);
        self.is_free.notify_all();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_waits_for_the_expected_callers_until_they_stay_away() {
        let runs = SharedRuns::default();
        lock(&runs.counts).expected = Some((8, Instant::now() + Duration::from_secs(60)));
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| runs.join(runs.upcoming(), || ())))));
        assert_eq!(runs.upcoming(), 2);
        assert!(matches!(lock(&runs.counts).expected, Some((8, _))));
        runs.join(2, || ());
        assert_eq!(lock(&runs.counts).expected, None);
    }

    #[test]
    fn callers_that_arrive_during_a_run_share_the_next_one() {
        let (runs, events) = (&SharedRuns::default(), &Mutex::new(Vec::new()));
        std::thread::scope(|scope| {
            runs.join(runs.upcoming(), || {
                for _ in 0..8 {
                    let run = runs.upcoming();
                    scope.spawn(move || {
                        runs.join(run, || lock(events).push("second run"));
                        lock(events).push("served");
                    });
                }
                lock(events).push("first run");
            });
        });
        assert_eq!(*lock(events), [vec!["first run", "second run"], vec!["served"; 8]].concat());
    }
}
