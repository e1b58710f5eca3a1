//! The job that moves a set's files: it runs the worker, obeys `pause`, and reports the progress to the cluster.

use super::calls::{Call, Reply};
use super::driver::{Duty, RETRY, WAIT};
use super::mover::Refused;
use super::worker::{Pace, Worked, Worker};
use super::{ask, cause_of, is_upgraded};
use brickfs_common::cluster::elastic::{Amount, Report, RunState};
use brickfs_jobs::{Host as _, Job, Step, Task};
use futures::future::BoxFuture;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The pauses between passes that move nothing.
const IDLE_FIRST: Duration = Duration::from_millis(500);
const IDLE_MAX: Duration = Duration::from_secs(8);
/// Each set reports once in this time for every eight sets of the volume, which bounds the load on Raft.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The task of one set.
pub struct Moving<'a> {
    worker: Worker,
    reporter: Reporter<'a>,
    has_announced: bool,
    /// Nothing has moved since a pass that found another set unavailable.
    is_stalled: bool,
    idle: Duration,
}

impl<'a> Moving<'a> {
    pub fn new(duty: &'a Duty, job: &'a Job, worker: Worker) -> Moving<'a> {
        let earlier = duty.site().reported().map(|progress| progress.moved()).unwrap_or_default();
        let readings = Readings { report: worker.report.clone(), copying: 0, reported: (Instant::now(), 0, 0) };
        let reporter = Reporter { duty, job, earlier, readings: Mutex::new(readings) };
        Moving { worker, reporter, has_announced: false, is_stalled: false, idle: IDLE_FIRST }
    }

    /// Reports how much this set has to move, and waits until the others have, so that progress starts with its total.
    /// A set that is down or cannot count holds up nobody.
    async fn announce(&mut self) {
        let Reporter { duty, job, .. } = self.reporter;
        self.reporter.take(&self.worker.report);
        self.reporter.report().await;
        duty.note_counted();
        let volume = duty.site().volume;
        let sets = duty.map().filter(|_| is_upgraded(volume)).map(|map| map.awaited_sets());
        let mut pause = WAIT;
        for set in sets.unwrap_or_default() {
            while duty.map().is_some_and(|map| map.awaited_sets().contains(&set))
                && matches!(ask(volume, set, Call::HasCounted { step: duty.step() }).await, Ok(Reply::Busy))
            {
                job.rest(duty, pause).await;
                pause = (pause * 2).min(RETRY);
            }
        }
        self.has_announced = true;
    }
}

impl Task for Moving<'_> {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        let duty = self.reporter.duty;
        if !self.has_announced {
            if self.worker.count(duty.site()).await.inspect_err(|_| duty.note_counted()).map_err(cause_of)? {
                self.announce().await;
            }
            return Ok(Step::More);
        }
        while self.reporter.proceed(0).await {
            let moved = self.worker.report.moved;
            let worked = self.worker.work(duty.site(), &self.reporter).await;
            self.reporter.take(&self.worker.report);
            if self.worker.report.moved != moved {
                (self.idle, self.is_stalled) = (IDLE_FIRST, false);
            }
            match worked.map_err(cause_of)? {
                // Walking on is no success that would clear the job's failure.
                Worked::More if self.is_stalled => {}
                Worked::More => break,
                Worked::Done if self.reporter.report().await => return Ok(Step::Done),
                Worked::Done | Worked::Blocked => return Ok(Step::Wait(RETRY)),
                end @ (Worked::Idle | Worked::Stalled) => {
                    self.reporter.report().await;
                    job.rest(duty, self.idle).await;
                    (self.idle, self.is_stalled) = ((self.idle * 2).min(IDLE_MAX), end == Worked::Stalled);
                    let cause = format!("a file cannot move, because {}", Refused::Unavailable);
                    return if self.is_stalled { Err(cause) } else { Ok(Step::More) };
                }
            }
        }
        Ok(Step::More)
    }
}

struct Reporter<'a> {
    duty: &'a Duty,
    job: &'a Job,
    /// What earlier workers have moved in this run.
    earlier: Amount,
    /// Used by the job's thread alone.
    readings: Mutex<Readings>,
}

struct Readings {
    report: Report,
    /// Bytes that were copied for the batch under way.
    copying: u64,
    /// When the last report was made, with the objects and bytes that had been moved by then.
    reported: (Instant, u64, u64),
}

impl Reporter<'_> {
    fn readings(&self) -> MutexGuard<'_, Readings> {
        self.readings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, report: &Report) {
        let mut readings = self.readings();
        self.job.count(report.moved.files - readings.report.moved.files, 0);
        readings.report.clone_from(report);
        readings.copying = 0;
    }

    /// Returns whether the cluster has taken the report.
    async fn report(&self) -> bool {
        let report = {
            let mut readings = self.readings();
            let mut report = readings.report.clone();
            let copying = readings.copying.min(report.left.bytes);
            (report.moved.bytes, report.left.bytes) = (report.moved.bytes + copying, report.left.bytes - copying);
            let now = (Instant::now(), report.moved.files, report.moved.bytes);
            let (at, files, bytes) = std::mem::replace(&mut readings.reported, now);
            let rate = |amount: u64| (u128::from(amount) * 1000 / at.elapsed().as_millis().max(1)) as u64;
            report.files_per_second = rate(report.moved.files.saturating_sub(files));
            report.bytes_per_second = rate(report.moved.bytes.saturating_sub(bytes));
            report
        };
        let share = |of: fn(Amount) -> u64| {
            let moved = of(self.earlier) as f64 + of(report.moved) as f64;
            moved / (moved + of(report.left) as f64)
        };
        self.job.set_progress(share(|amount| amount.files).min(share(|amount| amount.bytes)));
        self.duty.report(report).await
    }

    fn is_paused(&self) -> bool {
        self.duty.map().is_some_and(|map| map.run().is_some_and(|run| run.state == RunState::Paused))
    }
}

impl Pace for Reporter<'_> {
    fn proceed(&self, bytes: u64) -> BoxFuture<'_, bool> {
        self.job.count(0, bytes);
        if bytes > 0 {
            self.job.succeeded();
        }
        self.readings().copying += bytes;
        let interval = REPORT_EVERY * self.duty.site().map().sets.len().div_ceil(8) as u32;
        let is_report_due = self.readings().reported.0.elapsed() >= interval;
        Box::pin(async move {
            if is_report_due || self.is_paused() {
                self.report().await;
            }
            self.job.pace(self.duty).await;
            while self.is_paused() {
                self.job.succeeded();
                self.job.rest(self.duty, RETRY).await;
            }
            self.duty.is_wanted()
        })
    }

    fn wait(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.job.rest(self.duty, RETRY))
    }
}
