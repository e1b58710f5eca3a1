//! Scripted scenarios. A test chooses the volume, makes the calls and causes every fault. Then the oracle checks the volume.
//!
//! ```ignore
//! play(volume(2, 1), |stage| {
//!     let [old, new] = stage.names(ROOT, [0, 1]);
//!     stage.create(old);
//!     let finish = stage.hold(peer!(Finish { .. }));
//!     stage.run(rename(old, new));
//!     let looks = stage.start(lookup(new));
//!     assert!(looks.waits());
//!     stage.release(finish);
//!     assert_eq!(stage.errno(&looks), None);
//! });
//! ```
//!
//! Virtual time passes only inside the stage's methods. The servers' timers run, except for barriers and periodic flushes,
//! so a change stays unsynced until the script decides otherwise. `BRICKFS_SIM_LOG=1` prints the history.

mod bricks;
mod calls;
mod faults;
mod inspect;
mod operator;

pub(super) use super::fops::*;
pub(super) use super::intercept::{Body, Envelope, Rule};
pub(super) use super::network::Host;
pub(super) use super::scenario::Scenario;
pub(super) use brickfs_common::errno::Errno;
pub(super) use brickfs_common::fop::{Fop, ObjectRef};
pub(super) use brickfs_common::ids::SetId;
pub(super) use brickfs_volume::{PeerCall, PeerReply};
pub(super) use bricks::Kept;
pub(super) use calls::{Op, object_of};

use super::client::Client;
use super::cluster::Cluster;
use super::scenario::Resizing;
use super::{manager, oracle};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

/// The virtual time after which a wait fails the test.
const PATIENCE: Duration = Duration::from_secs(120);
/// Time for about 50 round trips, and much less than a lease.
const SETTLE_MS: u64 = 200;

/// A predicate for messages whose `Body` matches a pattern.
macro_rules! body {
    ($($pattern:tt)+) => {
        move |message: Envelope| {
            use Body::*;
            matches!(message.body, $($pattern)+)
        }
    };
}

/// A predicate for calls between sets that match a pattern of `PeerCall`.
macro_rules! peer {
    ($($pattern:tt)+) => {
        move |message: Envelope| {
            use PeerCall::*;
            matches!(message.body, Body::Peer(_, call) if matches!(call, $($pattern)+))
        }
    };
}
pub(super) use {body, peer};

/// A volume whose set `s` has its primary on node `s` and its backups on the next nodes. Each brick has its own disk.
pub fn volume(sets: usize, replicas: usize) -> Scenario {
    Scenario {
        nodes: sets.max(replicas),
        replicas,
        sets,
        stripe: 1,
        resizing: Resizing::None,
        faults: Vec::new(),
        shares_device: false,
        segment_records: None,
        checkpoint_ticks: None,
        error_code: None,
        is_scripted: true,
        ..Scenario::of(0)
    }
}

/// Runs a script on a new volume. Then ends all faults, and requires that the oracle finds nothing.
pub fn play<R>(scenario: Scenario, script: impl FnOnce(&Stage) -> R) -> R {
    let (result, findings) = play_unchecked(scenario.clone(), |stage| (script(stage), stage.findings()));
    assert!(findings.is_empty(), "{scenario:?}\n{}", findings.join("\n"));
    result
}

/// Runs a script that leaves the volume damaged or blocked on purpose.
pub fn play_unchecked<R>(scenario: Scenario, script: impl FnOnce(&Stage) -> R) -> R {
    let runtime = super::runtime();
    let _virtual_time = runtime.enter();
    let _log = std::env::var_os("BRICKFS_SIM_LOG").map(|_| tracing::subscriber::set_default(super::tests::log()));
    let cluster = Cluster::new(scenario);
    let clients = std::array::from_fn(|index| Rc::new(Client::new(&cluster, index)));
    let (tasks, ops, names_used, allows_known_gaps) = Default::default();
    let stage = Stage { cluster, clients, allows_known_gaps, runtime: &runtime, tasks, ops, names_used };
    stage.cluster.nodes.iter().for_each(|node| node.start(&stage.cluster));
    tokio::spawn(manager::watch_nodes(stage.cluster.clone()));
    for client in stage.clients.clone() {
        stage.tasks.spawn_local(async move { client.renew_forever().await });
    }
    // Waits until every set serves.
    stage.block_on(oracle::tree::walk(&stage.cluster, &stage.clients[0]));
    // The first tick of each server syncs a record.
    stage.settle();
    stage.sync_disks();
    script(&stage)
}

/// Calls `attempt` with 0, 1, 2 and so on until it returns false, and returns that number. This tries every store call as
/// the moment of a crash, or every state that a power loss can leave.
pub fn each_in_turn(mut attempt: impl FnMut(usize) -> bool) -> usize {
    let is_last = |number: &usize| {
        // The test harness shows this only after a failure.
        eprintln!("attempt {number}");
        !attempt(*number)
    };
    (0..100_000).find(is_last).expect("the attempts end")
}

/// A running volume in the hands of a script.
pub struct Stage<'a> {
    pub cluster: Arc<Cluster>,
    pub clients: [Rc<Client>; Scenario::CLIENTS],
    /// Whether the oracle allows the nameless objects and wrong link counts that it allows in random histories.
    pub allows_known_gaps: Cell<bool>,
    runtime: &'a Runtime,
    /// The clients' tasks.
    tasks: LocalSet,
    ops: RefCell<Vec<Op>>,
    names_used: Cell<usize>,
}

impl Stage<'_> {
    fn within_patience<R>(&self, work: impl Future<Output = R>) -> Result<R, String> {
        self.tasks.block_on(self.runtime, timeout(PATIENCE, work)).map_err(|_| {
            let calls: Vec<String> = self.clients.iter().flat_map(|client| client.unanswered()).collect();
            format!("{:?}\nunanswered: {calls:#?}", oracle::unrest(&self.cluster))
        })
    }

    /// Lets time pass until `work` is done.
    #[track_caller]
    pub fn block_on<R>(&self, work: impl Future<Output = R>) -> R {
        match self.within_patience(work) {
            Ok(result) => result,
            Err(state) => panic!("the script waits in vain: {state}"),
        }
    }

    pub fn sleep(&self, millis: u64) {
        self.tasks.block_on(self.runtime, sleep(Duration::from_millis(millis)));
    }

    /// Lets everything happen that waits for no timer.
    pub fn settle(&self) {
        self.sleep(SETTLE_MS);
    }

    /// Lets time pass until a condition holds, which is checked every millisecond. It must not let time pass itself.
    #[track_caller]
    pub fn until(&self, mut condition: impl FnMut() -> bool) {
        self.block_on(async {
            while !condition() {
                sleep(Duration::from_millis(1)).await;
            }
        });
    }

    /// Switches the servers' barriers and periodic flushes on or off. Returns the previous setting.
    pub fn run_flushes(&self, is_on: bool) -> bool {
        self.cluster.runs_flushes.swap(is_on, Ordering::Relaxed)
    }

    /// Waits until all replicas are in sync, recovery has ended, and no transaction is left. Then syncs all disks.
    #[track_caller]
    pub fn rest(&self) {
        let was_on = self.run_flushes(true);
        self.block_on(super::come_to_rest(&self.cluster));
        self.run_flushes(was_on);
        self.settle();
        self.sync_disks();
    }

    /// Ends all faults, waits for all calls, and returns what the oracle finds.
    pub fn findings(&self) -> Vec<String> {
        let cluster = &self.cluster;
        self.end_faults();
        self.run_flushes(true);
        let checked = self.within_patience(async {
            while self.ops.borrow().iter().any(Op::waits) {
                sleep(Duration::from_millis(SETTLE_MS)).await;
            }
            // A primary that waits for its lease looks as if it were at rest.
            for set in self.map().live_sets() {
                let list = Fop::ReadDir { directory: ROOT, after: 0, limit: 1, plus: false };
                self.clients[0].call_at(set.id, list).await.ok();
            }
            super::come_to_rest(cluster).await;
            let tree = oracle::tree::walk(cluster, &self.clients[0]).await;
            oracle::answers::check_claims(self, &tree).await;
            oracle::answers::check(self, &tree);
            super::come_to_rest(cluster).await;
            oracle::quotas::check(cluster, &tree).await;
            oracle::check_bricks(cluster, tree, self.allows_known_gaps.get());
        });
        checked.unwrap_or_else(|state| cluster.fail(format!("the volume does not come to rest: {state}")));
        cluster.end().findings
    }
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        let findings = self.cluster.end().findings;
        if std::thread::panicking() {
            eprintln!("{:?} at {:?}: {findings:#?}", self.cluster.scenario, self.cluster.clock.elapsed());
        }
    }
}
