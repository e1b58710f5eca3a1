//! The volumes that this node serves.
//!
//! ```text
//! Host ── one for each started volume ──▶ Served ── one for each file system ──▶ Shard: a `Volume`, its worker and its threads
//! ```
//!
//! | Module | Job |
//! |---|---|
//! | `served` | opens a volume, brings its shards to each new map, and closes it |
//! | `opening` | opens the shards, and goes on without those that are late |
//! | `annexes` | serves a brick that is to replace another one of this node |
//! | `placement` | decides which bricks belong to which shard |
//! | `handover` | moves a set's calls to the shard of its new brick |
//! | `holders` | keeps two shards from opening one brick |
//! | `shard_list` | holds the shards, which can be added while the volume runs |
//! | `leases` | keeps a client's lease in the shards that get none of its calls |
//! | `shard` | the ways into a shard: replication messages, calls of other sets, questions of the manager |
//! | `news` | what clients are told about a volume |
//! | `clock` | the timer of all shards, which lets the idle ones rest |
//! | `periodic` | a shard's periodic work |
//! | `silence` | hides from others that a volume is closed to be reopened |
//! | `stalls` | detects a shard that hangs, and gives its sets away |
//! | `queries`, `closed`, `mounts` | what the manager asks about bricks and mounts |
//!
//! No lock that shards share is held during I/O or while waiting for a `Volume`, so a disk that hangs blocks only the
//! threads of its shard. `Host::table` is locked before `Served::life`.

mod annexes;
mod clock;
pub mod closed;
mod handover;
mod holders;
pub mod inquiries;
mod leases;
pub mod mounts;
mod news;
mod opening;
mod periodic;
mod placement;
mod probes;
mod queries;
mod served;
mod shard;
mod shard_list;
mod silence;
mod stalls;
pub mod status;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod volume_tests;
pub mod world;

pub use leases::Heard;
pub use news::News;
pub use served::{Served, Unsettled};
pub use shard::{ANSWER_TIMEOUT, Shard};
pub use silence::Silence;

use crate::workers::Scheduler;
use brickfs_cluster::command::Command;
use brickfs_cluster::state::VolumeState;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::fop::Hello;
use brickfs_common::ids::{BrickId, ClusterId, GrantKey, NodeId, SetId, VolumeId};
use brickfs_common::snapshot::split_name;
use brickfs_lifecycle::ways::Ways;
use brickfs_set::Stop;
use brickfs_set::replication::MemberMessage;
use brickfs_volume::images::{self, Images};
use brickfs_volume::{BoxFuture, PeerCall, PeerReply};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The volumes of this node.
pub struct Host {
    /// The cluster.
    pub cluster: ClusterId,
    /// The file with the node's key and certificate, for mounts on this machine.
    pub identity_path: String,
    /// The comparisons of bricks whose volumes are stopped.
    pub closed_comparisons: brickfs_set::replication::comparison::Sessions,
    context: Arc<Context>,
    nodes: Mutex<Nodes>,
    table: Mutex<Table>,
}

/// What all shards of the node share.
struct Context {
    node: NodeId,
    ways: Ways,
    scheduler: Arc<Scheduler>,
    images: Arc<Images>,
    holders: Arc<holders::Holders>,
    clock: Arc<clock::Clock>,
    /// For the calls between an annex and the node's other bricks.
    host: Weak<Host>,
    /// Whether this is the context of an annex, with a made-up node.
    is_annex: bool,
    /// See `Host::note_voter_lost`.
    is_voter_lost: AtomicBool,
}

#[derive(Default)]
struct Table {
    /// The started volumes, including those that are still being opened.
    started: HashMap<VolumeId, Arc<Served>>,
    /// The bricks that are to replace others of this node.
    annexes: HashMap<BrickId, Arc<Served>>,
    /// Stopped volumes and annexes whose bricks may still be open.
    closing: Vec<Arc<Served>>,
}

/// Where nodes are reached.
#[derive(Default)]
struct Nodes {
    /// The number of commands in the cluster state that the addresses come from.
    applied: u64,
    addresses: BTreeMap<NodeId, Vec<String>>,
}

/// These locks guard plain values that no panic can leave half changed.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Passes a call about fragments to another brick of this node, which may be in an annex.
fn ask_neighbour(host: &Weak<Host>, id: VolumeId, set: SetId, call: PeerCall) -> BoxFuture<Result<PeerReply, Stop>> {
    match host.upgrade() {
        // The call's data is counted in the caller's shard.
        Some(host) => host.serve_peer(id, set, call, 0),
        None => Box::pin(std::future::ready(Err(Stop::UNAVAILABLE))),
    }
}

fn images_of(id: NodeId, ways: &Ways, scheduler: Arc<Scheduler>) -> Arc<Images> {
    let new_lane = Box::new(move |threads| -> images::Lane {
        let lane = scheduler.lane(threads);
        Box::new(move |job| lane.spawn(job))
    });
    let Ways { ask, volumes, cluster_version, notes, .. } = ways.clone();
    Images::new(images::Node { id, ask, volumes, cluster_version, new_lane }, &notes)
}

impl Host {
    /// A host without volumes. Clears the umask.
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        identity_path: String,
        ways: Ways,
        scheduler: &Arc<Scheduler>,
    ) -> Arc<Host> {
        rustix::process::umask(rustix::fs::Mode::empty());
        let images = images_of(node, &ways, scheduler.clone());
        let (scheduler, holders, is_voter_lost) = (scheduler.clone(), Arc::default(), AtomicBool::new(false));
        Arc::new_cyclic(|host| {
            let (host, clock) = (host.clone(), Arc::default());
            let context =
                Context { node, ways, images, scheduler, holders, clock, host, is_annex: false, is_voter_lost };
            let (context, nodes, table) = (Arc::new(context), Mutex::default(), Mutex::default());
            Host { cluster, identity_path, closed_comparisons: Default::default(), context, nodes, table }
        })
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.context.node
    }

    /// The images of snapshots.
    pub fn images(&self) -> Arc<Images> {
        self.context.images.clone()
    }

    /// The reports of damage that survive a restart.
    pub fn reports(&self) -> &brickfs_lifecycle::reports::Reports {
        &self.context.ways.reports
    }

    /// The directory of this node's notes on its bricks.
    pub fn notes_dir(&self) -> &std::path::Path {
        &self.context.ways.notes
    }

    /// Begins to open and recover this node's bricks of a volume. `applied` is the number of commands in the cluster
    /// state that the map comes from, and `is_pair` says that it has two nodes.
    pub fn start_volume(&self, applied: u64, map: VolumeMap, is_pair: bool) {
        let mut table = lock(&self.table);
        table.closing.retain(|served| !served.is_closed());
        annexes::follow(&mut table, &self.context, applied, &map);
        let served = Served::start(&self.context, (applied, map), is_pair, table.closing.clone());
        table.started.insert(served.id, served);
    }

    /// Begins to take over a changed map.
    pub fn update_map(&self, applied: u64, map: VolumeMap) {
        let mut table = lock(&self.table);
        let Some(served) = table.started.get(&map.id).cloned() else { return };
        annexes::follow(&mut table, &self.context, applied, &map);
        served.update(applied, map);
    }

    /// Begins to close a volume's bricks. Its sessions fail from then on.
    pub fn stop_volume(&self, id: VolumeId) {
        let mut table = lock(&self.table);
        let Some(served) = table.started.remove(&id) else { return };
        served.stop();
        annexes::stop(&mut table, id, &[]);
        table.closing.retain(|served| !served.is_closed());
        table.closing.push(served);
    }

    /// The same for a volume that is started again at once. Its clients reconnect and get no error.
    pub fn stop_to_reopen(&self, id: VolumeId) {
        lock(&self.table).started.get(&id).into_iter().for_each(|served| served.silence.begin());
        self.stop_volume(id);
    }

    /// The volumes that have to be reopened, because the disk of a brick without replicas works again.
    pub fn due_for_reopening(&self) -> Vec<VolumeId> {
        lock(&self.table).started.values().filter(|it| it.is_due_for_reopening()).map(|it| it.id).collect()
    }

    /// Waits for what the functions above have begun, for one volume or for all. Returns the reason if
    /// it gives up on a volume.
    pub fn settle(&self, only: Option<VolumeId>) -> Option<Unsettled> {
        let table = lock(&self.table);
        let started = match only {
            Some(id) => Vec::from_iter(table.started.get(&id)),
            None => table.started.values().collect(),
        };
        let all = table.closing.iter().chain(started).chain(table.annexes.values());
        let awaited: Vec<_> = all.filter(|served| only.is_none_or(|id| id == served.id)).cloned().collect();
        drop(table);
        awaited.iter().filter_map(|served| served.settle()).max()
    }

    /// Waits until the bricks of all stopped volumes are closed, however long their disks take.
    pub fn await_closed(&self) {
        let closing = lock(&self.table).closing.clone();
        closing.iter().for_each(|served| served.await_closed());
        lock(&self.table).closing.retain(|served| !served.is_closed());
    }

    /// Takes over the addresses of a cluster state, after its maps.
    pub fn update_nodes(&self, applied: u64, addresses: BTreeMap<NodeId, Vec<String>>) {
        let mut nodes = lock(&self.nodes);
        let is_new = nodes.addresses != addresses;
        *nodes = Nodes { applied, addresses };
        drop(nodes);
        if is_new {
            lock(&self.table).started.values().for_each(|served| served.note_change());
        }
    }

    /// Takes over the version of a cluster state, before its maps.
    pub fn note_cluster_version(&self, version: u32) {
        if self.context.ways.cluster_version.swap(version, Ordering::Relaxed) != version {
            // The news depend on it.
            lock(&self.table).started.values().for_each(|served| served.note_change());
        }
    }

    /// Takes over the volumes of a cluster state, before its maps.
    pub fn note_volumes<'a>(&self, volumes: impl Iterator<Item = &'a Arc<VolumeState>>) {
        *lock(&self.context.ways.volumes) = volumes.map(|volume| (volume.map.id, volume.clone())).collect();
    }

    /// The state of a volume, started or not.
    pub fn volume_named(&self, name: &str) -> Option<Arc<VolumeState>> {
        lock(&self.context.ways.volumes).values().find(|volume| volume.map.name == name).cloned()
    }

    /// See `Propose`.
    pub fn propose(&self, command: Command) -> BoxFuture<bool> {
        (self.context.ways.propose)(command)
    }

    /// Takes over the cluster's key for proofs of locks, which never changes.
    pub fn note_lock_key(&self, key: GrantKey) {
        self.context.ways.lock_key.get_or_init(|| key);
    }

    /// Says whether this is one of two nodes, and the other one has the only vote and is silent (PROTOCOL 24).
    pub fn note_voter_lost(&self, is_lost: bool) {
        self.context.is_voter_lost.store(is_lost, Ordering::Relaxed);
    }

    /// Tells the open replicas that the node is about to exit. Waits for the shards that respond.
    pub fn note_stopping(&self) {
        let started: Vec<_> = lock(&self.table).started.values().cloned().collect();
        for served in started {
            served.ask_all(|volume| {
                let mut state = volume.lock();
                state.bricks().for_each(|engine| engine.prepare_to_stop());
            });
        }
    }

    /// A volume that is started and open.
    pub fn served(&self, id: VolumeId) -> Option<Arc<Served>> {
        lock(&self.table).started.get(&id).filter(|served| served.is_open()).cloned()
    }

    /// The same, or its annex if the brick has one.
    fn served_with(&self, id: VolumeId, brick: BrickId) -> Option<Arc<Served>> {
        let table = lock(&self.table);
        let served = table.annexes.get(&brick).or_else(|| table.started.get(&id));
        served.filter(|served| served.id == id && served.is_open()).cloned()
    }

    /// The volume that a handshake names. The error is a line for the client's user.
    pub fn find_volume(&self, hello: &Hello) -> Result<Arc<Served>, String> {
        let table = lock(&self.table);
        let is_started = |id: &VolumeId| lock(&self.context.ways.volumes).get(id).is_none_or(|volume| volume.started);
        let mut named = table.started.values().filter(|served| {
            let name = &served.map().name;
            let has_name = *name == hello.volume || hello.volume.is_empty() && split_name(name).1.is_none();
            served.is_open() && has_name && is_started(&served.id) && hello.volume_id.is_none_or(|id| id == served.id)
        });
        match (named.next(), named.next()) {
            (Some(served), None) => Ok(served.clone()),
            (Some(_), Some(_)) => Err("this node serves several volumes: name one, as in HOST:/VOLUME".into()),
            (None, _) if table.started.values().any(|it| !it.is_open() && it.map().name == hello.volume) => {
                Err(format!("volume '{}' is still being opened on this node", hello.volume))
            }
            (None, _) if hello.volume.is_empty() => Err("this node serves no volume".into()),
            (None, _) => Err(format!("volume '{}' does not exist here or is not started", hello.volume)),
        }
    }

    /// Whether a handshake leaves the choice of its volume to this node, although the cluster has several.
    pub fn has_to_choose(&self, hello: &Hello) -> bool {
        let volumes = lock(&self.context.ways.volumes);
        let count = volumes.values().filter(|volume| split_name(&volume.map.name).1.is_none()).count();
        hello.volume.is_empty() && hello.volume_id.is_none() && count > 1
    }

    /// Queues the call of a set on another node, which took `bytes` on the wire. This never blocks.
    pub fn serve_peer(
        &self,
        id: VolumeId,
        to: SetId,
        call: PeerCall,
        bytes: usize,
    ) -> BoxFuture<Result<PeerReply, Stop>> {
        if let PeerCall::Image(call) = call {
            let reply = self.context.images.serve(call);
            return Box::pin(async move { reply.await.map(PeerReply::Image) });
        }
        let served =
            if let PeerCall::Fragment(call) = &call { self.served_with(id, call.brick()) } else { self.served(id) };
        match served {
            Some(served) => served.shard_of(to).serve_peer(to, call, bytes),
            // Not yet, or not any more: the caller tries again.
            None => Box::pin(std::future::ready(Err(Stop::UNAVAILABLE))),
        }
    }

    /// Queues a message for a replica on this node, or drops it. This never blocks.
    pub fn on_member_message(&self, message: MemberMessage, bytes: usize) {
        if let Some(served) = self.served_with(message.volume, message.to) {
            served.shard_of(message.set).on_member_message(message, bytes);
        }
    }
}
