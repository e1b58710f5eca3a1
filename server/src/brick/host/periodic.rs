//! The timers of a shard. They are tasks of its worker, so they pause while it hangs. The volume then sees a gap between
//! two ticks, and extends its clients' leases by that much.

use super::{Served, Shard, lock};
use brickfs_lifecycle::{checksums, slots, upkeep};
use brickfs_store::checksums::Checkpoint;
use brickfs_transport::round_trips;
use brickfs_volume::rebalance::driver;
use brickfs_volume::recovery::transactions;
use brickfs_volume::replication::leaseless_reads;
use brickfs_volume::{quotas, snapshots, stripes};
use futures::executor::block_on;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// For client leases, barriers and unfinished transactions.
const TICK: Duration = Duration::from_secs(1);
/// For the leases of replicas, and for resending.
const REPLICA_TICK: Duration = Duration::from_millis(100);
/// For flushing what has changed (PROTOCOL 19).
const FLUSH_TICK: Duration = Duration::from_secs(5);
/// The pauses before each extra turn that unfinished transactions get in a new epoch.
const SETTLE_PAUSES_MS: [u64; 4] = [30, 50, 80, 160];
/// Bricks that failed to open are tried again after this many ticks.
const RETRY_TICKS: u64 = 5;
/// Checksums are stored after this many ticks. Each checkpoint flushes the brick once more.
const CHECKPOINT_TICKS: u64 = 15;

/// Starts the timers. They end when the volume is stopped.
pub(super) fn start(served: &Arc<Served>, shard: &Arc<Shard>) {
    let timers = Timers { served, shard };
    shard.worker.spawn(Box::pin(tick_replicas(served.clone(), shard.clone())));
    // Each has a timer of its own: a barrier waits for disks and other nodes, but a lease must end in time.
    timers.every(TICK, |served, shard, _| tick_clients(served, shard));
    timers.every(TICK, |_, shard, _| block_on(transactions::pass_barriers(&shard.volume)));
    timers.every(TICK, |_, shard, _| block_on(transactions::settle_unfinished(&shard.volume)));
    timers.every(TICK, |_, shard, _| block_on(stripes::reaper::run(&shard.volume)));
    timers.every(TICK, |_, shard, round| shard.probes.run(&shard.volume, &shard.ways, round));
    timers.every(TICK, |_, shard, _| quotas::tick_usage(&shard.volume));
    timers.every(TICK, |_, shard, _| block_on(quotas::watch::run(&shard.volume, &shard.ways.propose)));
    timers.every(TICK, |_, shard, _| snapshots::healing::tick(&shard.volume, &shard.ways.propose));
    timers.every(FLUSH_TICK, |_, shard, _| upkeep::flush(&shard.volume));
    timers.every_or_at_new_map(TICK, |_, shard, round| {
        checksums::tick(&shard.volume, Checkpoint::in_round(round, CHECKPOINT_TICKS));
    });
    timers.every_or_at_new_map(TICK, |served, shard, count| {
        let _reopening = lock(&shard.reopening);
        shard.holder.follow(&shard.volume);
        if upkeep::open_bricks(&shard.volume, served.context.node, &shard.ways, count.is_multiple_of(RETRY_TICKS)) {
            served.request_reopening();
        }
        let unopened = slots::unopened(&shard.volume);
        *lock(&shard.unopened) = unopened;
    });
    shard.worker.spawn(Box::pin(settle_in_new_epochs(served.clone(), shard.clone())));
    shard.worker.spawn(Box::pin(drive_resizes(served.clone(), shard.clone())));
}

/// A step that may block. It gets the number of its round, from 1.
type Step = fn(&Served, &Shard, u64);

struct Timers<'a> {
    served: &'a Arc<Served>,
    shard: &'a Arc<Shard>,
}

impl Timers<'_> {
    fn every(&self, pause: Duration, step: Step) {
        self.shard.worker.spawn(Box::pin(repeat(self.served.clone(), self.shard.clone(), (pause, None), step)));
    }

    fn every_or_at_new_map(&self, pause: Duration, step: Step) {
        let maps = Some(self.shard.map_changes.subscribe());
        self.shard.worker.spawn(Box::pin(repeat(self.served.clone(), self.shard.clone(), (pause, maps), step)));
    }
}

async fn repeat(
    served: Arc<Served>,
    shard: Arc<Shard>,
    (pause, mut maps): (Duration, Option<watch::Receiver<()>>),
    step: Step,
) {
    let lane = served.context.scheduler.lane(1);
    // The timers of a node are spread out, so that few threads can serve them all.
    let mut next_pause = pause.mul_f64(rand::random());
    for round in 1.. {
        match &mut maps {
            Some(maps) => drop(timeout(next_pause, maps.changed()).await),
            None => sleep(next_pause).await,
        }
        if served.is_stopped() {
            return;
        }
        let (served, shard) = (served.clone(), shard.clone());
        // The span tells a timer's round trips from those that an operation waits for.
        let span = tracing::trace_span!(target: round_trips::TARGET, "timer");
        lane.run(move || span.in_scope(|| step(&served, &shard, round))).await;
        next_pause = pause;
    }
}

async fn tick_replicas(served: Arc<Served>, shard: Arc<Shard>) {
    while !served.is_stopped() {
        upkeep::tick_replicas(&shard.volume);
        quotas::round::tick(&shard.volume, &shard.ways.propose);
        snapshots::cut::tick(&shard.volume, &shard.ways.propose);
        if leaseless_reads::look_at_stand_in(&shard.volume, served.context.is_voter_lost.load(Ordering::Relaxed)) {
            served.note_change();
        }
        sleep(REPLICA_TICK).await;
    }
}

/// A set refuses the steps of transactions while it changes its epoch. Their names would stay locked until the next tick.
async fn settle_in_new_epochs(served: Arc<Served>, shard: Arc<Shard>) {
    let epochs = || served.map().sets.iter().map(|set| set.epoch).sum::<u64>();
    let (lane, mut changes, mut seen) = (served.context.scheduler.lane(1), served.changes(), epochs());
    while !served.is_stopped() && changes.changed().await.is_ok() {
        if std::mem::replace(&mut seen, epochs()) == seen {
            continue;
        }
        for pause_ms in SETTLE_PAUSES_MS {
            sleep(Duration::from_millis(pause_ms)).await;
            let shard = shard.clone();
            lane.run(move || block_on(transactions::settle_unfinished(&shard.volume))).await;
        }
    }
}

/// Only a volume that has been resized needs this timer.
async fn drive_resizes(served: Arc<Served>, shard: Arc<Shard>) {
    let mut maps = shard.map_changes.subscribe();
    while served.newest_map().elastic.is_none() && !served.is_stopped() {
        timeout(TICK, maps.changed()).await.ok();
    }
    let step: Step = |served, shard, _| {
        if driver::tick(&shard.volume, &shard.ways.resize) {
            served.note_change();
        }
    };
    repeat(served, shard, (REPLICA_TICK, Some(maps)), step).await;
}

fn tick_clients(served: &Served, shard: &Shard) {
    served.leases.renew_in(&shard.volume);
    upkeep::tick_clients(&shard.volume);
    let state = shard.volume.lock();
    served.activity.forget_ended(|id| state.clients.has_lease(id));
}
