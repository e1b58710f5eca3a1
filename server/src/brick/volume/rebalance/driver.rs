//! Runs the steps of layout changes and runs on real bricks: one thread for each set that is led here and has not
//! acknowledged the current step. The threads keep nothing, so a restart or a failover just starts another.

use super::calls::{Call, Reply};
use super::worker::{Pace, Worked, Worker};
use super::{Site, arrival, ask, holders, is_upgraded, steps};
use crate::brick::set::Stop;
use crate::brick::volume::recovery::transactions;
use crate::brick::volume::sessions::leases;
use crate::brick::volume::{BoxFuture, Volume};
use brickfs_common::cluster::command::ResizeAction;
use brickfs_common::cluster::elastic::{Report, RunState};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::volume_spec;
use futures::FutureExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Proposes a step of a layout change or a run. The future is true if it was applied.
pub type AskResize = Arc<dyn Fn(VolumeId, ResizeAction) -> BoxFuture<bool> + Send + Sync>;

/// The name of the jobs' threads.
const THREAD: &str = "brick-resize";
/// How long a freeze may last. It grows with each attempt, and stays below the time after which programs get EIO.
const FREEZE_LIMITS: [Duration; 3] = [Duration::from_secs(5), Duration::from_secs(10), Duration::from_secs(20)];
/// The pause before a step is tried again: while transactions end, and after an error.
const WAIT: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_millis(250);
/// The pauses between passes that move nothing.
const IDLE_FIRST: Duration = Duration::from_millis(500);
const IDLE_MAX: Duration = Duration::from_secs(8);
/// The throttle lets a worker rest after it has worked this long, and for this long at most.
const SHIFT: Duration = Duration::from_millis(50);
const REST_MAX: Duration = Duration::from_secs(10);
/// Each set reports once in this time for every eight sets of the volume, which bounds the load on Raft.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// How often a step that keeps failing is logged.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The threads of one volume.
#[derive(Default)]
pub struct Jobs {
    /// The sets that have a thread.
    running: Mutex<BTreeSet<SetId>>,
    /// The last step for which each set has reported how much it has to move.
    counted: Mutex<BTreeMap<SetId, u64>>,
    /// The step of the freeze that was seen last, and when to ask for it to be lifted.
    thaw_at: Mutex<Option<(u64, Instant)>>,
    /// Held by the thread that passes the volume's barriers.
    barriers: tokio::sync::Mutex<()>,
}

/// Each of these locks guards a plain value that no panic can leave half changed, and no other lock is taken under it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts what the map asks for. Returns whether clients have to be told of files that have arrived.
pub fn tick(volume: &Volume, resize: &AskResize) -> bool {
    let (map, led, has_news) = {
        let mut state = volume.lock();
        if state.map.elastic.is_none() || state.is_stopped {
            return false;
        }
        let led: Vec<SetId> = state.open_sets().map(|engine| engine.id()).collect();
        (state.map.clone(), led, holders::tick(&mut state))
    };
    let step = map.elastic.as_ref().map_or(0, |elastic| elastic.step);
    let awaited = map.awaited_sets();
    for set in led {
        if let Err(error) = arrival::collect_garbage(Site { volume, set }) {
            tracing::debug!(%set, "the remains of an aborted move cannot be deleted yet: {error}");
        }
        let is_due = awaited.contains(&set) && leases::allow_resizing(&volume.lock(), set);
        if is_due && lock(&volume.shared.jobs.running).insert(set) {
            let job = Job { volume: volume.clone(), resize: resize.clone(), set, step };
            // Dropping the job makes room for the next one, also if the thread does not start.
            volume.world().run_apart(THREAD, Box::pin(async move { job.run().await }));
        }
    }
    if is_thaw_due(&volume.shared.jobs, &map, step) {
        tracing::warn!(volume = %map.name, sets = ?awaited, "the layout change is postponed: some sets are not ready");
        volume.world().run_apart(THREAD, Box::pin(resize(map.id, ResizeAction::Thaw { step }).map(drop)));
    }
    has_news
}

/// Whether a set has reported how much it has to move in a step.
pub(super) fn has_counted(site: Site<'_>, step: u64) -> Result<bool, Stop> {
    site.with(|_, _| Ok(()))?;
    Ok(lock(&site.volume.shared.jobs.counted).get(&site.set) >= Some(&step))
}

fn is_thaw_due(jobs: &Jobs, map: &VolumeMap, step: u64) -> bool {
    let Some(change) = map.layout_change().filter(|_| map.is_frozen()) else { return false };
    let limit = FREEZE_LIMITS[(change.thaws as usize).min(FREEZE_LIMITS.len() - 1)];
    let mut thaw_at = lock(&jobs.thaw_at);
    let known = thaw_at.filter(|(seen, _)| *seen == step).map(|(_, at)| at);
    let is_due = known.is_some_and(|at| at <= Instant::now());
    if known.is_none() || is_due {
        *thaw_at = Some((step, Instant::now() + limit));
    }
    is_due
}

/// The work of one set for one step.
struct Job {
    volume: Volume,
    resize: AskResize,
    set: SetId,
    step: u64,
}

impl Drop for Job {
    fn drop(&mut self) {
        lock(&self.volume.shared.jobs.running).remove(&self.set);
    }
}

impl Job {
    fn site(&self) -> Site<'_> {
        Site { volume: &self.volume, set: self.set }
    }

    /// The map, as long as the step waits for this set and the set is led here.
    fn map(&self) -> Option<Arc<VolumeMap>> {
        let mut state = self.volume.lock();
        let is_due = state.map.elastic.as_ref().is_some_and(|it| it.step == self.step && !it.done.contains(&self.set));
        (is_due && !state.is_stopped && state.set(self.set).is_ok()).then(|| state.map.clone())
    }

    /// Sleeps, but not beyond the end of the job.
    async fn rest(&self, time: Duration) {
        let end = Instant::now() + time;
        while self.map().is_some()
            && let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())
        {
            self.volume.world().rest(left.min(WAIT)).await;
        }
    }

    async fn run(&self) {
        let Some(map) = self.map() else { return };
        if !(if map.moves_files() { self.move_files(map.is_leaving(self.set)).await } else { self.do_step().await }) {
            return;
        }
        // The work counts only in the life of the set in which it was done.
        let life = || self.site().with(|engine, _| Ok(engine.life()));
        let done_in = life();
        while self.map().is_some() && life() == done_in {
            (self.resize)(map.id, ResizeAction::Acknowledge { step: self.step, sets: BTreeSet::from([self.set]) })
                .await;
            self.rest(RETRY).await;
        }
    }

    /// False if the job ended first.
    async fn do_step(&self) -> bool {
        let mut warned = Instant::now();
        while let Some(map) = self.map() {
            match steps::run(self.site(), &map).await {
                Ok(()) => return true,
                Err(Stop::Failed(Errno::EAGAIN)) => self.pass_barriers().await,
                // Other nodes hear of the step a moment later.
                Err(error) => self.retry(error, &mut warned, if map.is_frozen() { WAIT } else { RETRY }).await,
            }
        }
        false
    }

    async fn retry(&self, error: Stop, warned: &mut Instant, pause: Duration) {
        if warned.elapsed() >= WARN_EVERY {
            tracing::warn!(set = %self.set, "a layout change or rebalance is waiting for a set: {error}");
            *warned = Instant::now();
        }
        self.rest(pause).await;
    }

    /// Ends transactions sooner than the barrier of each second would.
    async fn pass_barriers(&self) {
        if let Ok(_passing) = self.volume.shared.jobs.barriers.try_lock() {
            transactions::pass_barriers(&self.volume).await;
        }
        self.rest(WAIT).await;
    }

    /// Reports how much this set has to move, and waits until the others have, so that progress starts with its total.
    /// A set that is down or cannot count holds up nobody.
    async fn count_with_others(&self, worker: &mut Worker, meter: &Meter<'_>) {
        if worker.count(self.site()).await.is_ok() {
            meter.take(&worker.report);
            meter.report().await;
        }
        lock(&self.volume.shared.jobs.counted).insert(self.set, self.step);
        let sets = self.map().filter(|_| is_upgraded(&self.volume)).map(|map| map.awaited_sets());
        let mut pause = WAIT;
        for set in sets.unwrap_or_default() {
            while self.map().is_some_and(|map| map.awaited_sets().contains(&set))
                && matches!(ask(&self.volume, set, Call::HasCounted { step: self.step }).await, Ok(Reply::Busy))
            {
                self.rest(pause).await;
                pause = (pause * 2).min(RETRY);
            }
        }
        lock(&meter.readings).working_since = Instant::now();
    }

    /// False if the job ended first.
    async fn move_files(&self, is_leaving: bool) -> bool {
        let mut worker = Worker::new(u128::from_le_bytes(self.volume.world().random_id()) as u64, is_leaving);
        let meter = Meter { job: self, readings: Mutex::new(Readings::new(worker.report.clone())) };
        let (mut idle, mut warned) = (IDLE_FIRST, Instant::now());
        self.count_with_others(&mut worker, &meter).await;
        while meter.proceed(0).await {
            let worked = worker.work(self.site(), &meter).await;
            meter.take(&worker.report);
            match worked {
                Ok(Worked::More) => {
                    idle = IDLE_FIRST;
                    continue;
                }
                Ok(Worked::Done) if meter.report().await => return true,
                Ok(Worked::Done) => self.rest(RETRY).await,
                Ok(Worked::Blocked) => self.rest(RETRY).await,
                Ok(Worked::Idle) => {
                    meter.report().await;
                    self.rest(idle).await;
                    idle = (idle * 2).min(IDLE_MAX);
                }
                Err(error) => self.retry(error, &mut warned, RETRY).await,
            }
            lock(&meter.readings).working_since = Instant::now();
        }
        false
    }
}

/// Throttles, pauses and reports a worker.
struct Meter<'a> {
    job: &'a Job,
    /// Used by the job's thread alone.
    readings: Mutex<Readings>,
}

struct Readings {
    report: Report,
    /// Bytes that were copied for the batch under way.
    copying: u64,
    working_since: Instant,
    /// When the last report was made, with the objects and bytes that had been moved by then.
    reported: (Instant, u64, u64),
}

impl Readings {
    fn new(report: Report) -> Readings {
        Readings { report, copying: 0, working_since: Instant::now(), reported: (Instant::now(), 0, 0) }
    }
}

impl Meter<'_> {
    fn take(&self, report: &Report) {
        let mut readings = lock(&self.readings);
        (readings.report, readings.copying) = (report.clone(), 0);
    }

    /// Returns whether the cluster has taken the report.
    async fn report(&self) -> bool {
        let Some(map) = self.job.map() else { return false };
        let report = {
            let mut readings = lock(&self.readings);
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
        (self.job.resize)(map.id, ResizeAction::Report { step: self.job.step, set: self.job.set, report }).await
    }
}

impl Pace for Meter<'_> {
    fn proceed(&self, bytes: u64) -> futures::future::BoxFuture<'_, bool> {
        Box::pin(self.throttle(bytes))
    }

    fn wait(&self) -> futures::future::BoxFuture<'_, ()> {
        Box::pin(self.job.rest(RETRY))
    }
}

impl Meter<'_> {
    async fn throttle(&self, bytes: u64) -> bool {
        let Some(map) = self.job.map() else { return false };
        let (worked, since_report) = {
            let mut readings = lock(&self.readings);
            readings.copying += bytes;
            (readings.working_since.elapsed(), readings.reported.0.elapsed())
        };
        let is_paused = |map: &VolumeMap| map.run().is_some_and(|run| run.state == RunState::Paused);
        if worked < SHIFT && !is_paused(&map) {
            return true;
        }
        if is_paused(&map) || since_report >= REPORT_EVERY * map.sets.len().div_ceil(8) as u32 {
            self.report().await;
        }
        self.job.rest((worked * volume_spec::rebalance_rest_factor(&map.options)).min(REST_MAX)).await;
        while self.job.map().is_some_and(|map| is_paused(&map)) {
            self.job.rest(RETRY).await;
        }
        lock(&self.readings).working_since = Instant::now();
        self.job.map().is_some()
    }
}
