//! The nodes and their processes. A process is a group of tasks that pause and die together. A node's disks and its copy
//! of the cluster state outlive its processes.

use super::cluster::{Clock, Cluster, Event, lock};
use super::disk::{self, SharedDisks};
use super::manager::{self, VersionedMap};
use super::network::Host;
use super::oracle::{coding, damage};
use super::scenario::Scenario;
use super::server::{self, Server};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_store::format::{BrickIdentity, initialise};
use futures::FutureExt as _;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use tokio::sync::broadcast;
use tokio::task::AbortHandle;

pub fn node_id(index: usize) -> NodeId {
    NodeId([index as u8 + 1; 16])
}

pub fn node_index(id: NodeId) -> usize {
    usize::from(id.0[0]) - 1
}

/// One machine.
pub struct Node {
    pub index: usize,
    pub disks: SharedDisks,
    /// The newest map that the node has stored.
    pub map: Mutex<VersionedMap>,
    pub has_slow_disk: AtomicBool,
    process: Mutex<Option<Arc<Process>>>,
}

impl Node {
    pub fn new(index: usize, scenario: &Scenario, clock: &Arc<Clock>, map: VersionedMap) -> Node {
        let clock = clock.clone();
        let disks = SharedDisks::new(index, scenario.seed, move || clock.now());
        disks.lock().error_code = scenario.error_code;
        Node { index, disks, map: Mutex::new(map), has_slow_disk: false.into(), process: Mutex::default() }
    }

    /// Prepares this node's brick of a set.
    pub fn format(&self, cluster: &Cluster, set: usize, made: Timestamp) {
        self.format_at(cluster, set, (manager::brick_id(self.index, set), &disk::brick_path(self.index, set)), made);
    }

    /// The same with any ID and path.
    pub fn format_at(&self, cluster: &Cluster, set: usize, (brick, path): (BrickId, &Path), made: Timestamp) {
        let device = self.index * 100 + if cluster.scenario.shares_device { 0 } else { set };
        let (map, set) = (cluster.manager.map().1, SetId(set as u16));
        let identity = BrickIdentity {
            cluster: map.cluster,
            volume: map.id,
            volume_name: map.name.clone(),
            brick,
            incarnation: 1,
            set,
            is_root_home: set == map.root_home,
        };
        self.disks.lock().mount_as(set, device as u64, &path.file_name().unwrap().to_string_lossy());
        self.disks.as_operator(|| initialise(path, &identity, made)).unwrap();
    }

    /// The process, if one is running.
    pub fn process(&self) -> Option<Arc<Process>> {
        lock(&self.process).clone()
    }

    /// Starts a process unless one is running.
    pub fn start(&self, cluster: &Arc<Cluster>) {
        if self.process().is_none() {
            tracing::info!("node {} starts", self.index);
            let ((calls, server, takes_power_along, tasks), changes) = (Default::default(), broadcast::Sender::new(1));
            let (cluster, node) = (cluster.clone(), self.index);
            let process = Arc::new(Process { cluster, node, calls, server, changes, takes_power_along, tasks });
            self.disks.lock().process = process.calls.clone();
            *lock(&self.process) = Some(process.clone());
            process.spawn(server::run(process.clone()));
        }
    }

    /// SIGKILL.
    pub fn kill(&self) {
        let Some(process) = lock(&self.process).take() else { return };
        tracing::info!("node {} dies", self.index);
        process.cluster.watched.note_crash(self.index, false);
        process.calls.die_after(0);
        process.calls.call().ok();
        let (tasks, server) = (std::mem::take(&mut *lock(&process.tasks)), lock(&process.server).take());
        tasks.all.iter().for_each(AbortHandle::abort);
        drop(server);
    }

    /// Leaves the bricks as an older release would, so that a power loss leads to the ctime scan.
    pub fn remove_trails(&self) {
        let top = super::disk::brick_path(self.index, 0).with_file_name(".");
        self.disks.as_operator(|| {
            for (brick, _) in brickfs_store::fs::read_dir(top).unwrap().flatten() {
                let trail = brick.join(".brickfs/trail");
                // Another power loss can undo a part of this. It must not leave the marker of a trail that lacks files.
                for (path, _) in brickfs_store::fs::read_dir(trail.clone()).into_iter().flatten().flatten() {
                    if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"complete-")) {
                        brickfs_store::fs::remove_file(path).unwrap();
                    }
                }
                brickfs_store::fs::remove_tree(trail).ok();
            }
        });
    }

    /// Kills the process, and takes unsynced changes from the disks.
    pub fn lose_power(&self, cluster: &Cluster) {
        self.kill();
        tracing::info!("node {} loses power", self.index);
        let mut disks = self.disks.lock();
        // The extremes are the common cases on real disks.
        let choose = |count: usize| [0, count - 1, cluster.below(count), cluster.below(count)][cluster.below(4)];
        disks.devices().into_iter().for_each(|device| disks.lose_power(device, choose));
        drop(disks);
        if cluster.is_one_in(5) {
            self.remove_trails();
        }
        cluster.count(Event::PowerLoss, 1);
        cluster.manager.note_power_loss(self.index);
        cluster.watched.note_crash(self.index, true);
        damage::observe(cluster);
    }
}

#[derive(Default)]
struct Tasks {
    all: Vec<AbortHandle>,
    /// While the process is paused, the tasks that would run.
    paused: Option<Vec<Waker>>,
}

/// One run of `brickd`.
pub struct Process {
    pub cluster: Arc<Cluster>,
    pub node: usize,
    /// Counts the store calls down to the process's death.
    pub calls: Arc<disk::Process>,
    /// Set once the bricks are open.
    pub server: Mutex<Option<Server>>,
    /// Signals the sessions that there is a new map, or that files have arrived. A `watch` would wake them in random order.
    pub changes: broadcast::Sender<()>,
    /// The node loses power when this process dies at a store call.
    pub takes_power_along: AtomicBool,
    tasks: Mutex<Tasks>,
}

impl Process {
    pub fn host(&self) -> Host {
        Host::Node(self.node)
    }

    pub fn machine(&self) -> &Node {
        &self.cluster.nodes[self.node]
    }

    pub fn is_alive(&self) -> bool {
        !self.calls.is_dead()
    }

    pub fn is_paused(&self) -> bool {
        lock(&self.tasks).paused.is_some()
    }

    pub fn server(&self) -> Option<Server> {
        lock(&self.server).clone()
    }

    /// SIGSTOP.
    pub fn pause(&self) {
        lock(&self.tasks).paused.get_or_insert_default();
    }

    /// SIGCONT.
    pub fn resume(&self) {
        let paused = lock(&self.tasks).paused.take();
        paused.into_iter().flatten().for_each(Waker::wake);
    }

    /// Runs a task for as long as the process lives. A panic is a finding.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        if !self.is_alive() {
            return;
        }
        let (me, mut task) = (self.clone(), Box::pin(AssertUnwindSafe(task).catch_unwind()));
        let handle = tokio::spawn(poll_fn(move |context| {
            if let Some(paused) = &mut lock(&me.tasks).paused {
                paused.push(context.waker().clone());
                return Poll::Pending;
            }
            let _span = tracing::info_span!("node", n = me.node).entered();
            let polled = task.as_mut().poll(context);
            if let Poll::Ready(Err(panic)) = &polled {
                let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
                me.cluster.fail(format!("node {} panics: {text:?}", me.node));
            }
            damage::check_step(&me.cluster, me.node);
            coding::check_step(&me.cluster);
            if !me.is_alive() {
                me.die_at_store_call();
            }
            polled.map(drop)
        }));
        let all = &mut lock(&self.tasks).all;
        if all.len() == all.capacity() {
            all.retain(|task| !task.is_finished());
            all.reserve(all.len() + 32);
        }
        all.push(handle.abort_handle());
    }

    fn die_at_store_call(&self) {
        self.cluster.count(Event::KillAtStoreCall, 1);
        match self.takes_power_along.load(Ordering::Relaxed) {
            true => self.machine().lose_power(&self.cluster),
            false => self.machine().kill(),
        }
    }
}
