//! The process of a mount: its clock, and its tasks, which pause together.

use super::kernel::Caches;
use crate::cluster::{Cluster, lock};
use crate::network::Host;
use brickfs_mount::{Job, Lane};
use futures::FutureExt as _;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

/// See the module.
pub struct Machine {
    pub cluster: Arc<Cluster>,
    pub host: Host,
    paused_until: Mutex<Instant>,
    kernel: Arc<Caches>,
    job_delay: Arc<Mutex<Duration>>,
    jobs: mpsc::UnboundedSender<Job>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Machine {
    /// Starts the task that passes the mount's notifications to the kernel.
    pub fn start(cluster: &Arc<Cluster>, host: Host, kernel: Arc<Caches>) -> Arc<Machine> {
        let ((jobs, mut queued), cluster) = (mpsc::unbounded_channel::<Job>(), cluster.clone());
        let machine = Arc::new(Machine {
            cluster: cluster.clone(),
            host,
            paused_until: Instant::now().into(),
            kernel: kernel.clone(),
            job_delay: Arc::default(),
            jobs,
            tasks: Mutex::default(),
        });
        let job_delay = machine.job_delay.clone();
        machine.spawn(async move {
            while let Some(job) = queued.recv().await {
                let delay = *lock(&job_delay) + cluster.up_to(3);
                sleep(delay).await;
                job(&*kernel);
            }
        });
        machine
    }

    pub fn pause(&self, time: Duration) {
        *lock(&self.paused_until) = Instant::now() + time;
    }

    pub fn was_paused_since(&self, time: Instant) -> bool {
        time < *lock(&self.paused_until)
    }

    pub fn delay_jobs(&self, time: Duration) {
        *lock(&self.job_delay) = time;
    }

    /// Polls a future only while the process is not paused.
    pub async fn unless_paused<T>(&self, work: impl Future<Output = T>) -> T {
        let (mut work, mut pause) = (pin!(work), pin!(sleep(Duration::ZERO)));
        poll_fn(|context| {
            let until = *lock(&self.paused_until);
            if Instant::now() < until {
                pause.set(sleep_until(until));
                return pause.as_mut().poll(context).map(|()| unreachable!("the pause has not ended"));
            }
            let _span = tracing::info_span!("mount", host = ?self.host).entered();
            work.as_mut().poll(context)
        })
        .await
    }

    /// Runs a task of the process. A panic is a finding.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let machine = self.clone();
        let task = tokio::spawn(async move {
            if machine.unless_paused(AssertUnwindSafe(task).catch_unwind()).await.is_err() {
                machine.cluster.fail(format!("the mount {:?} panics", machine.host));
            }
        });
        let mut tasks = lock(&self.tasks);
        tasks.retain(|task| !task.is_finished());
        tasks.push(task.abort_handle());
    }

    /// SIGKILL. Messages that are on their way may still arrive.
    pub fn kill(&self) {
        lock(&self.tasks).drain(..).for_each(|task| task.abort());
    }
}

impl brickfs_mount::Host for Machine {
    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }

    fn unix_time(&self) -> i64 {
        self.cluster.clock.now().sec
    }

    fn time_suspended(&self) -> Duration {
        Duration::ZERO
    }

    fn random(&self) -> u64 {
        self.cluster.rng().next()
    }

    /// One queue keeps the order of every lane.
    fn schedule(&self, _: Lane, job: Job) {
        // A job that the end of the history leaves over must not be dropped under the mount's lock.
        self.jobs.send(job).unwrap_or_else(std::mem::forget);
    }

    fn can_drop_attributes(&self) -> bool {
        true
    }

    fn drop_attributes(&self, ino: u64) -> bool {
        lock(&self.kernel.attributes).revoke(ino)
    }

    fn is_killed(&self, _pid: u32) -> bool {
        false
    }

    fn is_in_group(&self, _pid: u32, _gid: u32) -> bool {
        false
    }

    fn release_memory(&self) {}
}
