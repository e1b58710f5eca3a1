//! The loop that runs a job: a step, a rest, and a pause after a failure.

use super::Job;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::Instant;

/// A resting job notices within this time that it is no longer wanted.
const POLL: Duration = Duration::from_millis(50);

/// Where a job runs.
pub trait Host: Sync {
    /// False ends the run, for example because the brick was closed or is no longer the primary.
    fn is_wanted(&self) -> bool;
    /// Pauses the job.
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()>;
}

/// The result of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// There is more to do.
    More,
    /// The job waits for something else, and looks again after this time.
    Wait(Duration),
    /// The job is complete.
    Done,
}

/// The work of one kind of job.
pub trait Task: Send {
    /// Does a bounded amount of work, and waits for the disk only outside the shard's lock. After an error, which is the
    /// cause for the status, it is called again.
    fn step(&mut self, job: &Job) -> impl Future<Output = Result<Step, String>> + Send;
}

impl Job {
    /// Runs a task until it is complete, which returns true, or no longer wanted.
    pub async fn run(&self, host: &dyn Host, task: &mut impl Task) -> bool {
        self.lap();
        while host.is_wanted() {
            let pause = match task.step(self).await.inspect(|_| self.succeeded()) {
                Ok(Step::Done) => {
                    self.finish();
                    return true;
                }
                Ok(Step::More) => {
                    self.pace(host).await;
                    continue;
                }
                Ok(Step::Wait(time)) => time,
                Err(cause) => self.failed(&cause),
            };
            self.rest(host, pause).await;
        }
        self.succeeded();
        false
    }

    /// Keeps to the budget in the middle of a step that cannot be split. Returns whether the job is still wanted.
    pub async fn pace(&self, host: &dyn Host) -> bool {
        let mut rest = self.charge(self.lap());
        while !rest.is_zero() && host.is_wanted() {
            self.rest(host, rest).await;
            rest = self.charge(Duration::ZERO);
        }
        host.is_wanted()
    }

    /// Sleeps for as long as the job is wanted. The time since the last charge does not count as work.
    pub async fn rest(&self, host: &dyn Host, mut time: Duration) {
        while !time.is_zero() && host.is_wanted() {
            host.sleep(time.min(POLL)).await;
            time = time.saturating_sub(POLL);
        }
        self.lap();
    }

    fn lap(&self) -> Duration {
        self.with(|entry| entry.account.lap(Instant::now()))
    }
}
