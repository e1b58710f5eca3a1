//! Opens the shards of a volume in parallel, and goes on without those that are late.
//!
//! A late shard has a *placeholder* until it is open: a shard without bricks or timers that is always stalled. Sessions,
//! other sets and the status therefore treat it like any disk that hangs. It asks for no failover, because after a power
//! loss all replicas can be late at once.
//!
//! If no shard opens, the volume waits for the first one, or until it gets a new replica on this node.
//!
//! A volume without replicas waits for all shards. The result of a retried call may be in the log of any of them
//! (`Placement::find_results`), and the call would run twice without it.

use super::placement::Placement;
use super::{Served, Shard, queries};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_lifecycle::upkeep;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// How long the other shards wait after the first one has opened.
const LATE_AFTER: Duration = Duration::from_secs(10);
/// How often a volume without any open shard looks for a new replica.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Yields each late shard with its index, or `None` if opening it has panicked. Ends after the last one.
pub(super) type Late = mpsc::Receiver<(usize, Option<Arc<Shard>>)>;

/// Returns a shard or a placeholder for each index. After a panic it closes all shards and returns `None`.
pub(super) fn open_shards(
    served: &Arc<Served>,
    placement: &Arc<Placement>,
    applied: u64,
    map: &Arc<VolumeMap>,
) -> Option<(Vec<Arc<Shard>>, Late)> {
    let count = placement.count();
    let (lane, (sender, results)) = (served.context.scheduler.lane(count), mpsc::sync_channel(count));
    for index in 0..count {
        let (served, placement, map, sender) = (served.clone(), placement.clone(), map.clone(), sender.clone());
        let open = move || {
            let shard = Shard::open(&served, (placement, index), applied, &map);
            queries::report_bricks(served.context.node, &shard.volume);
            shard
        };
        lane.spawn(Box::new(move || drop(sender.send((index, catch_unwind(AssertUnwindSafe(open)).ok())))));
    }
    drop(sender);
    let (began, mut opened) = (Instant::now(), Vec::new());
    while began.elapsed() < LATE_AFTER || !placement.has_new_replica(&served.newest_map()) {
        match results.recv_timeout(CHECK_EVERY) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            first => {
                opened.extend(first.into_iter().chain(receive_for(&results, LATE_AFTER)));
                break;
            }
        }
    }
    if map.live_sets().any(|set| set.members.len() == 1) {
        opened.extend(results.iter());
    }
    if opened.iter().any(|(_, shard)| shard.is_none()) {
        opened.into_iter().chain(results).filter_map(|(_, shard)| shard).for_each(|shard| {
            upkeep::stop(&shard.volume);
            shard.holder.release(&[], &[]);
        });
        return None;
    }
    let find = |index: usize| opened.iter().find(|it| it.0 == index).and_then(|it| it.1.clone());
    let shards = (0..count).map(|index| find(index).unwrap_or_else(|| placeholder(served, placement, applied, map)));
    Some((shards.collect(), results))
}

fn placeholder(served: &Arc<Served>, placement: &Arc<Placement>, applied: u64, map: &VolumeMap) -> Arc<Shard> {
    tracing::warn!(volume = %map.name, "a disk is slow to open or hangs: serving the bricks on the other disks meanwhile");
    // No brick is placed at this index.
    let shard = Shard::open(served, (placement.clone(), usize::MAX), applied, map);
    shard.health.stall();
    shard
}

/// What arrives until all senders are gone or the time is over.
pub(super) fn receive_for<T>(receiver: &mpsc::Receiver<T>, time: Duration) -> Vec<T> {
    let began = Instant::now();
    std::iter::from_fn(|| receiver.recv_timeout(time.saturating_sub(began.elapsed())).ok()).collect()
}
