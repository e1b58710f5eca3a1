//! The operator, Raft and the driver threads of a simulated volume. Commands are applied by the product's state machine,
//! and each node hears of the resulting maps in order, whenever it is its turn.

use crate::brick::volume::Volume;
use crate::brick::volume::rebalance::worker::{Pace, Worked, Worker};
use crate::brick::volume::rebalance::{Site, steps};
use crate::brick::volume::sim::client::name;
use crate::brick::volume::sim::cluster::Cluster;
use brickfs_common::attr::Kind;
use brickfs_common::cluster::command::{Command, CreateVolume, NewBrick, Resize, ResizeAction, apply};
use brickfs_common::cluster::elastic::RunState;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::cluster::state::{ClusterState, NodeState};
use brickfs_common::ids::{BrickId, ClusterId, Gfid, NodeId, SetId, VolumeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

const VOLUME: VolumeId = VolumeId([2; 16]);

/// What the operator asks for. Each is given again until it is accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    Add,
    Rebalance,
    Drain(u16),
    Commit(u16),
}

/// The work of one set for one step. Its task holds the other reference while it runs.
struct Job {
    step: u64,
    worker: Option<Worker>,
    is_running: bool,
    is_done: bool,
}

struct Unthrottled;

impl Pace for Unthrottled {
    fn proceed(&self, _bytes: u64) -> futures::future::BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }
}

pub struct Control {
    state: ClusterState,
    added: NewBrick,
    orders: VecDeque<Order>,
    /// Every map so far, and how many of them each node has heard.
    maps: Vec<VolumeMap>,
    heard: Vec<usize>,
    jobs: BTreeMap<SetId, Rc<RefCell<Job>>>,
}

impl Control {
    pub fn new(node_of: &[usize], orders: &[Order]) -> Control {
        let node = |node: usize| NodeId([node as u8 + 1; 16]);
        let mut state = ClusterState::of_one_node(ClusterId([1; 16]), node(0), "node0");
        state.nodes.extend(node_of.iter().map(|at| (node(*at), NodeState::first(&format!("node{at}"), Vec::new()))));
        let brick = |(set, at): (usize, &usize)| NewBrick {
            brick: BrickId([set as u8; 16]),
            node: node(*at),
            path: format!("/brick{set}"),
            weight: 1,
        };
        let mut bricks: Vec<NewBrick> = node_of.iter().enumerate().map(brick).collect();
        let added = bricks.pop().unwrap();
        let create = CreateVolume { name: "sim".into(), id: VOLUME, replica: 1, stripe: 1, force: false, bricks };
        let state = apply(&state, &Command::CreateVolume(create)).unwrap();
        let (maps, heard) = (vec![state.volumes["sim"].map.clone()], vec![1; node_of.len()]);
        Control { state, added, orders: orders.iter().copied().collect(), maps, heard, jobs: BTreeMap::new() }
    }

    pub fn map(&self) -> VolumeMap {
        self.state.volumes["sim"].map.clone()
    }

    pub fn is_done(&self) -> bool {
        self.orders.is_empty() && self.state.volumes["sim"].map.awaited_sets().is_empty()
    }

    fn propose(&mut self, cluster: &mut Cluster, action: ResizeAction) -> bool {
        let note = format!("{action:?}");
        let Ok(next) = apply(&self.state, &Command::Resize(Resize { volume: VOLUME, action, now_ms: 0 })) else {
            return false;
        };
        cluster.shared.note(|| note);
        self.state = next;
        self.maps.push(self.map());
        cluster.map = self.map();
        true
    }

    /// The operator tries the next order, and a node hears a map or works for one.
    pub fn turn(&mut self, cluster: &mut Cluster, node: usize) {
        if let Some(action) = self.orders.front().map(|order| self.action_of(*order))
            && self.propose(cluster, action)
        {
            self.orders.pop_front();
        }
        if let Some(map) = self.maps.get(self.heard[node]).filter(|_| cluster.is_serving(node)) {
            self.heard[node] += 1;
            return cluster.hear_map(node, map.clone());
        }
        for set in self.maps[self.heard[node] - 1].awaited_sets() {
            if cluster.node_of(set) == node && cluster.is_serving(node) {
                self.work(cluster, node, set);
            }
        }
    }

    pub fn catch_up(&mut self, cluster: &mut Cluster, node: usize) {
        while let Some(map) = self.maps.get(self.heard[node]) {
            self.heard[node] += 1;
            cluster.hear_map(node, map.clone());
        }
    }

    fn action_of(&self, order: Order) -> ResizeAction {
        let weights = vec![1; self.map().sets.len()];
        match order {
            Order::Add => ResizeAction::AddSets { bricks: vec![self.added.clone()], weights },
            Order::Rebalance => ResizeAction::Start { leaving: BTreeSet::new(), weights },
            Order::Drain(set) => ResizeAction::Start { leaving: BTreeSet::from([SetId(set)]), weights },
            Order::Commit(set) => ResizeAction::Commit { leaving: BTreeSet::from([SetId(set)]) },
        }
    }

    /// What `elastic::driver` does: one job for each set, which ends with its step or its process.
    fn work(&mut self, cluster: &mut Cluster, node: usize, set: SetId) {
        let map = self.maps[self.heard[node] - 1].clone();
        let step = map.elastic.as_ref().unwrap().step;
        if self.jobs.get(&set).is_some_and(|job| Rc::strong_count(job) > 1) {
            return;
        }
        let is_current = |job: &Rc<RefCell<Job>>| job.borrow().step == step && !job.borrow().is_running;
        let new = || Rc::new(RefCell::new(Job { step, worker: None, is_running: false, is_done: false }));
        let job = self.jobs.remove(&set).filter(is_current).unwrap_or_else(new);
        if job.borrow().is_done {
            let report = job.borrow().worker.as_ref().map(|worker| worker.report.clone());
            if let Some(report) = report {
                self.propose(cluster, ResizeAction::Report { step, set, report });
            }
            self.propose(cluster, ResizeAction::Acknowledge { step, sets: BTreeSet::from([set]) });
            return;
        }
        self.jobs.insert(set, job.clone());
        job.borrow_mut().is_running = true;
        let (volume, process) = (cluster.nodes[node].volume.clone().unwrap(), cluster.nodes[node].process.clone());
        let task = async move {
            let mut worker = job.borrow_mut().worker.take();
            let is_done = run_once(&volume, set, &map, &mut worker).await;
            *job.borrow_mut() = Job { step, worker, is_running: process.is_dead(), is_done };
        };
        cluster.spawn(node, format!("step {step} of set {set}"), Box::pin(task));
    }

    /// The last run is complete, and a removed set is home to nothing.
    pub fn check(&self, cluster: &Cluster) -> Vec<String> {
        let (map, disks, mut findings) = (self.map(), cluster.disks.lock(), Vec::new());
        if map.run().is_none_or(|run| run.state != RunState::Completed) {
            findings.push(format!("the run has ended as {:?}", self.state.volumes["sim"]));
        }
        for set in map.sets.iter().filter(|set| set.is_retired()).map(|set| set.id) {
            let left = disks.fs(set).inodes.values().filter(|it| it.meta.home == set && it.meta.gfid != Gfid::ROOT);
            let left = left.filter(|it| it.meta.kind == Kind::Directory || disks.fs(set).links(&it.meta.gfid) > 1);
            findings.extend(left.map(|inode| format!("{} was left on set {set}", inode.meta.gfid)));
        }
        for set in map.live_sets().map(|set| set.id).filter(|_| map.sets.iter().all(|set| !set.is_retired())) {
            let files = disks.fs(set).entries.iter().filter(|((_, text), _)| text.starts_with(b"file"));
            let is_misplaced = |(parent, text): &&(Gfid, Vec<u8>)| {
                map.layout.dentry_set(parent, &name(&String::from_utf8_lossy(text))) != set
            };
            findings
                .extend(files.map(|(spot, _)| spot).filter(is_misplaced).map(|spot| format!("{spot:?} has not moved")));
        }
        findings
    }
}

async fn run_once(volume: &Volume, set: SetId, map: &VolumeMap, worker: &mut Option<Worker>) -> bool {
    let site = Site { volume, set };
    if !map.moves_files() {
        return steps::run(site, map).await.is_ok();
    }
    let worker = worker.get_or_insert_with(|| Worker::new(0, map.is_leaving(set)));
    worker.work(site, &Unthrottled).await == Ok(Worked::Done)
}
