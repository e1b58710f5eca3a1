//! What all parts of a simulation share: the nodes, the clock, the random numbers and the report.

use super::intercept::Rules;
use super::manager::Manager;
use super::network::Network;
use super::oracle::coding::CodedData;
use super::oracle::damage::Watched;
use super::process::{Node, node_index};
use super::rng::Rng;
use super::scenario::Scenario;
use brickfs_common::attr::Timestamp;
use brickfs_common::health::Cause;
pub use brickfs_store::sim::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// The wall-clock time at which every history starts, in microseconds.
const EPOCH_US: u64 = 1_700_000_000_000_000;

/// Events that the tests require to happen, so that a passing run has shown something.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Event {
    Failover,
    Heal,
    FullHealResumed,
    KillAtStoreCall,
    PowerLoss,
    /// A read found an acknowledged change undone, as a power loss on all in-sync replicas may do.
    UnsyncedDataLost,
    Partition,
    Retry,
    Move,
    StripedWrite,
    CrossSetRename,
    /// A mount has answered from its cache under a lease.
    LeaseHit,
    /// The kernel of a coherent mount has answered a stat.
    KernelHit,
    Recall,
    BackupRead,
    /// A backup has refused a mount's read.
    BackupReadFailed,
    MountKilled,
    /// A mount has told a program of changes that a power loss may have undone.
    LossReported,
    FlippedByte,
    BadSector,
    /// The operator has started a `replace-brick`.
    Replacement,
    /// A replaced brick has become the incoming one.
    Return,
    QuotaChange,
    Snapshot,
    /// A fault has made the coordinator of a snapshot start again.
    SnapshotRetry,
    Restore,
    /// A mount with `-o writeback` has answered a change that the servers did not have yet.
    QueuedChange,
    /// A disk has lost an inode, a directory block or a block of extended attributes. Only `workload::listings` does that.
    BadMetadata,
    /// A mapped row has been punched. This and the following events need an erasure-coded volume.
    RowCoded,
    RowThawed,
    /// A read has succeeded although a data cell was out of reach.
    RowDecoded,
    FragmentCollected,
    /// A disk has lost a fragment or a byte of one.
    FragmentDestroyed,
    /// A node has died for good.
    NodeLost,
    /// A brick's disk has died for good.
    DiskLost,
    /// A new or reset brick has got all its fragments.
    Rebuild,
    CodingOff,
}

impl Event {
    pub const ALL: [Event; 27] = [
        Event::Failover,
        Event::Heal,
        Event::FullHealResumed,
        Event::KillAtStoreCall,
        Event::PowerLoss,
        Event::UnsyncedDataLost,
        Event::Partition,
        Event::Retry,
        Event::Move,
        Event::StripedWrite,
        Event::CrossSetRename,
        Event::LeaseHit,
        Event::KernelHit,
        Event::Recall,
        Event::BackupRead,
        Event::BackupReadFailed,
        Event::MountKilled,
        Event::LossReported,
        Event::FlippedByte,
        Event::BadSector,
        Event::Replacement,
        Event::Return,
        Event::QuotaChange,
        Event::Snapshot,
        Event::SnapshotRetry,
        Event::Restore,
        Event::QueuedChange,
    ];
}

/// The outcome of a history.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Violated promises. Empty if the seed passes.
    pub findings: Vec<String>,
    pub events: BTreeMap<Event, u64>,
    /// A hash of the time and the ends of every message. Two runs with the same digest had the same history.
    pub digest: u64,
}

/// The wall clock of all nodes. It follows virtual time, and never gives the same time twice.
pub struct Clock {
    start: Instant,
    last_us: AtomicU64,
}

impl Clock {
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub fn now(&self) -> Timestamp {
        let micros = (EPOCH_US + self.elapsed().as_micros() as u64).max(self.last_us.load(Ordering::Relaxed) + 1);
        self.last_us.store(micros, Ordering::Relaxed);
        Timestamp { sec: (micros / 1_000_000) as i64, nsec: (micros % 1_000_000) as u32 * 1000 }
    }
}

/// See the file's header.
pub struct Cluster {
    pub scenario: Scenario,
    pub clock: Arc<Clock>,
    pub nodes: Vec<Node>,
    pub network: Network,
    pub rules: Rules,
    pub manager: Manager,
    /// Whether the servers pass barriers and flush their bricks periodically.
    pub runs_flushes: AtomicBool,
    /// Whether they settle unfinished transactions periodically.
    pub settles_transactions: AtomicBool,
    /// The causes of the findings that the nodes have stored for the verdict on health.
    pub stored_findings: Mutex<Vec<Cause>>,
    pub watched: Watched,
    pub coded: CodedData,
    rng: Mutex<Rng>,
    report: Mutex<Report>,
}

impl Cluster {
    /// A new volume whose nodes are not started yet.
    pub fn new(scenario: Scenario) -> Arc<Cluster> {
        let clock = Arc::new(Clock { start: Instant::now(), last_us: AtomicU64::new(0) });
        let manager = Manager::new(&scenario);
        let nodes = (0..scenario.nodes).map(|index| Node::new(index, &scenario, &clock, manager.map())).collect();
        let (rng, network, report) = (Mutex::new(Rng::new(!scenario.seed)), Network::default(), Mutex::default());
        let (rules, runs_flushes) = (Rules::default(), AtomicBool::new(!scenario.is_scripted));
        let cluster = Cluster {
            scenario,
            clock,
            nodes,
            network,
            rules,
            manager,
            runs_flushes,
            settles_transactions: true.into(),
            stored_findings: Mutex::default(),
            watched: Watched::default(),
            coded: CodedData::default(),
            rng,
            report,
        };
        cluster.format_bricks(0..cluster.scenario.sets);
        Arc::new(cluster)
    }

    /// Prepares the bricks of new sets.
    pub fn format_bricks(&self, sets: std::ops::Range<usize>) {
        let made = self.clock.now();
        for set in sets {
            self.scenario.nodes_of(set).for_each(|node| self.nodes[node].format(self, set, made));
        }
    }

    pub fn rng(&self) -> MutexGuard<'_, Rng> {
        lock(&self.rng)
    }

    /// A number below `count`.
    pub fn below(&self, count: usize) -> usize {
        self.rng().below(count)
    }

    pub fn is_one_in(&self, count: usize) -> bool {
        self.rng().is_one_in(count)
    }

    /// A time between 1 ms and `most_ms`.
    pub fn up_to(&self, most_ms: usize) -> Duration {
        Duration::from_millis(1 + self.below(most_ms) as u64)
    }

    /// Records a violated promise.
    pub fn fail(&self, finding: String) {
        tracing::error!("FINDING: {finding}");
        lock(&self.report).findings.push(finding);
    }

    pub fn has_findings(&self) -> bool {
        !lock(&self.report).findings.is_empty()
    }

    pub fn count(&self, event: Event, times: u64) {
        *lock(&self.report).events.entry(event).or_default() += times;
    }

    pub fn counted(&self, event: Event) -> u64 {
        lock(&self.report).events.get(&event).copied().unwrap_or(0)
    }

    /// Adds a value and the present time to the digest.
    pub fn digest(&self, value: u64) {
        let mut report = lock(&self.report);
        report.digest = Rng::new(report.digest ^ value ^ (self.clock.elapsed().as_millis() as u64) << 16).next();
    }

    /// Stops all processes, which refer to the cluster, and returns the report.
    pub fn end(&self) -> Report {
        let report = lock(&self.report).clone();
        for set in self.manager.map().1.live_sets() {
            let nodes = set.bricks().map(|member| node_index(member.node));
            nodes.for_each(|node| {
                tracing::debug!(node, "set {} ends as {:?}", set.id, self.nodes[node].disks.lock().fs(set.id))
            });
        }
        self.nodes.iter().for_each(|node| node.kill());
        report
    }
}
