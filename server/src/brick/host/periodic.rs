//! The periodic work of a shard: its beat, and the steps that may block. `clock` decides when they are due.

use super::{Served, Shard, lock};
use crate::workers::Job;
use brickfs_lifecycle::{checksums, slots, upkeep};
use brickfs_store::checksums::Checkpoint;
use brickfs_transport::round_trips;
use brickfs_volume::rebalance::driver;
use brickfs_volume::recovery::transactions;
use brickfs_volume::replication::leaseless_reads;
use brickfs_volume::{coding, quotas, snapshots, stripes};
use futures::executor::block_on;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;

/// What has changed is flushed after this many rounds (PROTOCOL 19).
const FLUSH_ROUNDS: u64 = 5;
/// The pauses before each extra turn that unfinished transactions get in a new epoch.
const SETTLE_PAUSES_MS: [u64; 4] = [30, 50, 80, 160];
/// Bricks that failed to open are tried again after this many rounds.
const RETRY_ROUNDS: u64 = 5;
/// Checksums are stored after this many rounds. Each checkpoint flushes the brick once more.
const CHECKPOINT_ROUNDS: u64 = 15;

/// When a step runs. It never runs twice at once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    EverySecond,
    /// Also at `Shard::map_changes`.
    EverySecondOrNewMap,
    /// With each beat and at `Shard::map_changes`, once the volume has been resized.
    Resized,
    NewEpoch,
}

/// A step that may block. It gets the number of its round, from 1.
type Step = fn(&Served, &Shard, u64);

/// Each is a job of its own: a barrier waits for disks and other nodes, but a lease must end in time.
const STEPS: [(When, Step); 14] = [
    (When::EverySecond, |served, shard, _| tick_clients(served, shard)),
    (When::EverySecond, |_, shard, _| block_on(transactions::settle_unfinished(&shard.volume))),
    (When::EverySecondOrNewMap, open_bricks),
    (When::EverySecond, |_, shard, _| quotas::tick_usage(&shard.volume)),
    (When::EverySecond, |_, shard, _| block_on(quotas::watch::run(&shard.volume, &shard.ways.propose))),
    (When::EverySecond, |_, shard, _| snapshots::healing::tick(&shard.volume, &shard.ways.propose)),
    (When::EverySecond, |_, shard, _| coding::keep_fragments(&shard.volume, &shard.ways.propose)),
    (When::EverySecond, |_, shard, _| block_on(stripes::reaper::run(&shard.volume))),
    (When::EverySecond, |_, shard, _| block_on(transactions::pass_barriers(&shard.volume))),
    (When::EverySecond, |_, shard, round| {
        if round.is_multiple_of(FLUSH_ROUNDS) {
            upkeep::flush(&shard.volume);
        }
    }),
    (When::EverySecondOrNewMap, |_, shard, round| {
        checksums::tick(&shard.volume, Checkpoint::in_round(round, CHECKPOINT_ROUNDS));
    }),
    (When::EverySecond, |_, shard, round| shard.probes.run(&shard.volume, &shard.ways, round)),
    (When::Resized, |served, shard, _| {
        if driver::tick(&shard.volume, &shard.ways.resize) {
            served.note_change();
        }
    }),
    (When::NewEpoch, |_, shard, _| block_on(transactions::settle_unfinished(&shard.volume))),
];

/// The periodic work of one shard. None begins after the volume is stopped.
pub(super) struct Timers {
    served: Arc<Served>,
    shard: Arc<Shard>,
    /// A beat is queued or running.
    is_beating: AtomicBool,
    /// How long the last beat has allowed the shard to rest.
    rest_ms: AtomicU64,
    runs: Mutex<[Runs; STEPS.len()]>,
}

#[derive(Clone, Copy, Default)]
struct Runs {
    count: u64,
    /// The step is queued or running.
    is_busy: bool,
    /// It may have missed a new map or epoch.
    is_wanted_again: bool,
}

impl Timers {
    pub(super) fn start(served: &Arc<Served>, shard: &Arc<Shard>) -> Arc<Timers> {
        let (is_beating, rest_ms, runs) = Default::default();
        let timers = Arc::new(Timers { served: served.clone(), shard: shard.clone(), is_beating, rest_ms, runs });
        let mut jobs = Vec::new();
        timers.beat(0, &mut jobs);
        served.context.scheduler.crew().spawn(jobs);
        shard.worker.spawn_upkeep(Box::pin(timers.clone().follow_maps()));
        shard.worker.spawn_upkeep(Box::pin(timers.clone().settle_in_new_epochs()));
        timers
    }

    pub(super) fn is_beating(&self) -> bool {
        self.is_beating.load(Ordering::Acquire)
    }

    pub(super) fn rest_ms(&self) -> u64 {
        self.rest_ms.load(Ordering::Relaxed)
    }

    /// Queues a beat, which follows a rest of `rested_ms`.
    pub(super) fn beat(self: &Arc<Self>, rested_ms: u64, jobs: &mut Vec<Job>) {
        let this = self.clone();
        self.is_beating.store(true, Ordering::Release);
        self.shard.worker.spawn_upkeep(Box::pin(async move {
            // The panic hook has reported it.
            let rest_ms = catch_unwind(AssertUnwindSafe(|| tick_replicas(&this.served, &this.shard, rested_ms)));
            this.rest_ms.store(rest_ms.unwrap_or(0), Ordering::Relaxed);
            this.is_beating.store(false, Ordering::Release);
        }));
        if self.is_resized() {
            self.add(&[When::Resized], false, jobs);
        }
    }

    /// Adds the steps of one second to `jobs`.
    pub(super) fn add_steps(self: &Arc<Self>, jobs: &mut Vec<Job>) {
        self.add(&[When::EverySecond, When::EverySecondOrNewMap], false, jobs);
    }

    fn is_resized(&self) -> bool {
        self.served.newest_map().elastic.is_some()
    }

    /// A step that is still busy is left out, or with `repeats` runs again when it ends.
    fn add(self: &Arc<Self>, due: &[When], repeats: bool, jobs: &mut Vec<Job>) {
        for (index, runs) in lock(&self.runs).iter_mut().enumerate().filter(|(index, _)| due.contains(&STEPS[*index].0))
        {
            if std::mem::replace(&mut runs.is_busy, true) {
                runs.is_wanted_again |= repeats;
            } else {
                let (this, round) = (self.clone(), runs.count + 1);
                jobs.push(Box::new(move || this.run(index, round)));
            }
        }
    }

    fn run_now(self: &Arc<Self>, due: &[When]) {
        let mut jobs = Vec::new();
        self.add(due, true, &mut jobs);
        self.served.context.scheduler.crew().spawn(jobs);
    }

    fn run(&self, index: usize, first_round: u64) {
        // The span tells a timer's round trips from those that an operation waits for.
        let _span = tracing::trace_span!(target: round_trips::TARGET, "timer").entered();
        for round in (first_round..).take_while(|_| !self.served.is_stopped()) {
            // The panic hook has reported it.
            catch_unwind(AssertUnwindSafe(|| STEPS[index].1(&self.served, &self.shard, round))).ok();
            let runs = &mut lock(&self.runs)[index];
            *runs = Runs { count: round, is_busy: runs.is_wanted_again, is_wanted_again: false };
            if !runs.is_busy {
                return;
            }
        }
    }

    fn follow_maps(self: Arc<Self>) -> impl Future<Output = ()> {
        let (mut maps, mut changes) = (self.shard.map_changes.subscribe(), self.served.changes());
        async move {
            while !self.served.is_stopped() {
                tokio::select! {
                    _ = changes.changed() => continue,
                    _ = maps.changed() => self.run_now(&[When::EverySecondOrNewMap]),
                }
                if self.is_resized() {
                    self.run_now(&[When::Resized]);
                }
            }
        }
    }

    /// A set refuses the steps of transactions while it changes its epoch. Their names would stay locked for up to a second.
    async fn settle_in_new_epochs(self: Arc<Self>) {
        let epochs = || self.served.map().sets.iter().map(|set| set.epoch).sum::<u64>();
        let (mut changes, mut seen) = (self.served.changes(), epochs());
        while !self.served.is_stopped() && changes.changed().await.is_ok() {
            if std::mem::replace(&mut seen, epochs()) == seen {
                continue;
            }
            for pause_ms in SETTLE_PAUSES_MS {
                sleep(Duration::from_millis(pause_ms)).await;
                self.run_now(&[When::NewEpoch]);
            }
        }
    }
}

/// Returns how long the shard may rest.
fn tick_replicas(served: &Served, shard: &Shard, rested_ms: u64) -> u64 {
    if served.is_stopped() {
        return 0;
    }
    let rest_ms = upkeep::end_rest(&shard.volume, rested_ms);
    upkeep::tick_replicas(&shard.volume);
    quotas::round::tick(&shard.volume, &shard.ways.propose);
    snapshots::cut::tick(&shard.volume, &shard.ways.propose);
    if leaseless_reads::look_at_stand_in(&shard.volume, served.context.is_voter_lost.load(Ordering::Relaxed)) {
        served.note_change();
    }
    rest_ms
}

fn open_bricks(served: &Served, shard: &Shard, round: u64) {
    let _reopening = lock(&shard.reopening);
    shard.holder.follow(&shard.volume);
    if upkeep::open_bricks(&shard.volume, served.context.node, &shard.ways, round.is_multiple_of(RETRY_ROUNDS)) {
        served.request_reopening();
    }
    let unopened = slots::unopened(&shard.volume);
    *lock(&shard.unopened) = unopened;
}

fn tick_clients(served: &Served, shard: &Shard) {
    served.leases.renew_in(&shard.volume);
    upkeep::tick_clients(&shard.volume);
    let state = shard.volume.lock();
    served.activity.forget_ended(|id| state.clients.has_lease(id));
}
