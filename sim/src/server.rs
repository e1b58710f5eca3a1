//! The adapter between the simulator and the server's code. It does what `host` does in `brickd`: it opens the volume, gives
//! it its surroundings, calls its periodic work, and passes on handshakes, calls and messages.

use super::cluster::{Cluster, Event, lock};
use super::disk::notes_path;
use super::intercept::Body;
use super::manager::{self, VersionedMap};
use super::network;
use super::process::{Process, node_id, node_index};
use brickfs_cluster::state::VolumeState;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop, FopReply, Hello, ObjectRef};
use brickfs_common::ids::VolumeId;
use brickfs_common::ids::{BrickId, ClientId, Gfid, NodeId, SetId};
use brickfs_common::leases::LeaseRequest;
use brickfs_lifecycle::open::{Machine, open_store, open_volume};
use brickfs_lifecycle::snapshots::collect_garbage;
use brickfs_lifecycle::ways::Ways;
use brickfs_lifecycle::{checksums, upkeep};
use brickfs_records::effect::Effect;
use brickfs_records::findings::Finding;
use brickfs_replication::change_index::Limits;
use brickfs_replication::message::{Message, ToPrimary};
use brickfs_set::Stop;
use brickfs_set::leases::Recalls;
use brickfs_set::replication::MemberMessage;
use brickfs_set::replication::index::StoredIndex;
use brickfs_set::scrub::Reader;
use brickfs_set::snapshots::Order;
use brickfs_store::WritableStore;
use brickfs_store::checksums::Checkpoint;
use brickfs_volume::data::headroom::Gauge;
use brickfs_volume::images::exports::Exports;
use brickfs_volume::images::{ImageAt, calls};
use brickfs_volume::pipeline;
use brickfs_volume::recovery::{outbox, pending_scan, transactions};
use brickfs_volume::request::{Outcome, Request};
use brickfs_volume::sessions::{handshake, leases};
use brickfs_volume::{
    BoxFuture, PeerCall, PeerReply, Volume, World, quotas, rebalance, replication, snapshots, stripes,
};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{broadcast, oneshot};
use tokio::time::{sleep, timeout};

/// How long a set waits for the answer of another.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// The open volume of a process.
#[derive(Clone)]
pub struct Server {
    pub volume: Volume,
    pub ways: Ways,
    exports: Exports,
    changes: broadcast::Sender<()>,
    cluster: Arc<Cluster>,
}

impl Server {
    /// Answers another set's call.
    pub async fn answer(&self, set: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        match call {
            PeerCall::Stripe(call) => stripes::pieces::serve(&self.volume, set, *call).await,
            PeerCall::Image(call) => {
                let held = self.volume.world().volume_state().map(|state| ImageAt::all_on(&state, call.brick));
                let image = held.into_iter().flatten().find(|it| it.number == call.number).ok_or(Stop::UNAVAILABLE)?;
                Ok(PeerReply::Image(calls::answer(&image, call.ask, &self.exports)?))
            }
            call => self.volume.serve_peer(set, call).await,
        }
    }

    /// Whether this node is the primary of the first set in this epoch, and admits requests.
    pub fn serves_in(&self, epoch: u64) -> bool {
        let state = self.volume.lock();
        let brickfs_volume::Slot::Open(engine) = &state.sets[0] else { return false };
        engine.epoch() == epoch && engine.check_available().is_ok()
    }
}

/// The surroundings of a process's volume.
struct Simulated(Arc<Process>);

impl Simulated {
    fn ways(self: &Arc<Self>) -> Ways {
        let [asker, teller, member, resizer, proposer] = [(); 5].map(|()| self.0.clone());
        Ways {
            ask: Arc::new(move |node, _, set, call| ask_set(&asker, node, set, call)),
            tell: Arc::new(move |node, message| tell_replica(&teller, node, message)),
            manager: Arc::new(move |ask| manager::ask_for_change(&member, ask)),
            resize: Arc::new(move |id, action| Box::pin(manager::ask_for_resize(resizer.clone(), id, action))),
            propose: Arc::new(move |command| Box::pin(manager::propose(proposer.clone(), command))),
            volumes: Arc::default(),
            notes: notes_path(self.0.node),
            machine: self.clone(),
            cluster_version: Arc::new(brickfs_cluster::state::CLUSTER_VERSION.into()),
            lock_key: Arc::default(),
            restore: Arc::default(),
            retries: Arc::default(),
            reports: Arc::default(),
        }
    }
}

/// The process on a node that a message would reach. What a dead process still sends reaches nobody.
fn receiver(from: &Process, node: NodeId) -> Option<Arc<Process>> {
    from.cluster.nodes[node_index(node)].process().filter(|_| from.is_alive())
}

fn ask_set(from: &Process, node: NodeId, set: SetId, mut call: PeerCall) -> BoxFuture<Result<PeerReply, Stop>> {
    let Some(to) = receiver(from, node) else { return Box::pin(std::future::ready(Err(Stop::UNAVAILABLE))) };
    let (process, caller) = (to.clone(), from.host());
    let reply = network::ask(caller, &to, async move {
        let rules = &process.cluster.rules;
        rules.pass(caller, process.host(), Body::Peer(set, &call)).await.ok_or(Stop::UNAVAILABLE)?;
        if let Some(delay) = capture_delay(&process.cluster, &call) {
            sleep(delay).await;
        }
        if let Some(reply) = lock(&rules.tamper).and_then(|tamper| tamper(&mut call)) {
            return Ok(reply);
        }
        let reply = process.server().ok_or(Stop::UNAVAILABLE)?.answer(set, call.clone()).await;
        tracing::debug!("set {set} answers {call:?}: {reply:?}");
        rules.pass(process.host(), caller, Body::PeerReply(&call, &reply)).await.ok_or(Stop::UNAVAILABLE)?;
        reply
    });
    Box::pin(async move { timeout(PEER_TIMEOUT, reply).await.ok().flatten().unwrap_or(Err(Stop::UNAVAILABLE)) })
}

/// Spreads the captures of a snapshot, which would otherwise leave no time for a write between two of them. On a bad
/// network, some come after the sets have resumed.
fn capture_delay(cluster: &Cluster, call: &PeerCall) -> Option<Duration> {
    let is_capture = matches!(call, PeerCall::Snapshot(snapshots::Call::Image(_, _, Order::Capture(_))));
    (is_capture && !cluster.scenario.is_scripted && cluster.is_one_in(4))
        .then(|| cluster.up_to(if network::strikes(cluster, 3) { 7_000 } else { 300 }))
}

/// In a third of the histories, each replica that catches up claims to have lost track of its changes.
fn provoke_full_heal(cluster: &Cluster, (set, from): (SetId, BrickId), message: &mut Message) {
    let Message::ToPrimary(stream, ToPrimary::Report(report)) = message else { return };
    let is_catching_up = |it: &SetMap| it.id == set && it.epoch == stream.epoch && it.catching_up.contains(&from);
    let is_chosen = !cluster.scenario.is_scripted && cluster.scenario.seed.is_multiple_of(3);
    report.is_cut |= is_chosen && cluster.manager.map().1.sets.iter().any(is_catching_up);
    cluster.count(Event::FullHealResumed, report.checkpoint.is_some().into());
}

fn tell_replica(sender: &Process, node: NodeId, message: MemberMessage) {
    let (Some(process), MemberMessage { set, from, to, mut message, .. }) = (receiver(sender, node), message) else {
        return;
    };
    provoke_full_heal(&sender.cluster, (set, from), &mut message);
    let duplicate = network::strikes(&sender.cluster, 50).then(|| message.clone());
    for message in duplicate.into_iter().chain([message]) {
        let (receiver, sender) = (process.clone(), sender.host());
        network::tell(sender, &process, async move {
            if receiver.cluster.rules.pass(sender, receiver.host(), Body::Replica(set, &message)).await.is_none() {
                return;
            }
            tracing::trace!("set {set} from {from}: {message:?}");
            receiver
                .server()
                .inspect(|server| replication::driver::on_member_message(&server.volume, set, from, to, message));
        });
    }
}

/// The time that a disk takes.
fn disk_time(process: &Process) -> Duration {
    process.cluster.up_to(if process.machine().has_slow_disk.load(Ordering::Relaxed) { 7_000 } else { 8 })
}

impl World for Simulated {
    fn now(&self) -> Timestamp {
        self.0.cluster.clock.now()
    }

    fn random_id(&self) -> [u8; 16] {
        let mut rng = self.0.cluster.rng();
        (u128::from(rng.next()) << 64 | u128::from(rng.next())).to_be_bytes()
    }

    fn send(&self, to: SetId, call: PeerCall) -> BoxFuture<Result<PeerReply, Stop>> {
        let map = lock(&self.0.machine().map).1.clone();
        match map.sets.get(usize::from(to.0)).and_then(|set| set.member(set.primary)) {
            Some(primary) => ask_set(&self.0, primary.node, to, call),
            None => Box::pin(std::future::ready(Err(Errno::EIO.into()))),
        }
    }

    fn send_to(&self, node: NodeId, to: SetId, call: PeerCall) -> BoxFuture<Result<PeerReply, Stop>> {
        ask_set(&self.0, node, to, call)
    }

    fn spawn(&self, task: BoxFuture<()>) {
        self.0.spawn(task);
    }

    fn volume_state(&self) -> Option<Arc<VolumeState>> {
        let version = lock(&self.0.machine().map).0;
        Some(self.0.cluster.manager.volume_at(version))
    }

    fn restore(&self, set: SetId, _: Option<Gfid>, _: oneshot::Sender<bool>) {
        if !self.0.cluster.scenario.is_scripted && !self.0.cluster.scenario.has_bad_metadata {
            self.0.cluster.fail(format!("set {set} suspects an edited brick, although none was edited"));
        }
    }

    fn note_finding(&self, _: SetId, finding: &Finding) {
        lock(&self.0.cluster.stored_findings).extend(finding.message.is_some().then_some(finding.cause));
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let delay = disk_time(&self.0);
        self.0.spawn(async move {
            sleep(delay).await;
            work();
        });
    }
}

impl Machine for Simulated {
    fn now(&self) -> Timestamp {
        self.0.cluster.clock.now()
    }

    /// The nodes' clocks run at rates that differ by 1% from one node to the next.
    fn uptime_ms(&self) -> u64 {
        1_000_000 + self.0.cluster.clock.elapsed().as_millis() as u64 * (99 + self.0.node as u64) / 100
    }

    fn missed_restore(&self, id: VolumeId) -> Option<u64> {
        let volume = self.0.cluster.manager.volume();
        volume.missed_restore.filter(|_| volume.map.id == id)
    }

    fn open_store(
        &self,
        map: &VolumeMap,
        set: &SetMap,
        member: &MemberMap,
    ) -> anyhow::Result<(Box<dyn WritableStore>, Vec<Effect>)> {
        let cluster = &self.0.cluster;
        let (mut store, log) =
            open_store(map, set, member, self.missed_restore(map.id), &notes_path(self.0.node), cluster.clock.now())?;
        store.shrink(cluster.scenario.segment_records, cluster.is_one_in(2));
        Ok((Box::new(store), log))
    }

    fn open_index(&self, _set: SetId, dot_dir: &Path) -> anyhow::Result<StoredIndex> {
        let limits = self.0.cluster.scenario.segment_records.map_or(Limits::default(), |_| Limits::SMALL);
        Ok(StoredIndex::open(dot_dir)?.with_limits(limits))
    }
}

/// Opens the store of a set's primary in a process that has not opened the volume.
pub fn open_primary(process: Arc<Process>, set: SetId) -> Box<dyn WritableStore> {
    let map = process.cluster.manager.map().1;
    let set = &map.sets[usize::from(set.0)];
    Simulated(process).open_store(&map, set, set.member(set.primary).unwrap()).unwrap().0
}

/// The life of a process: it opens the volume by the map that its node has stored, and keeps it running.
pub async fn run(process: Arc<Process>) {
    let (world, node) = (Arc::new(Simulated(process.clone())), node_id(process.node));
    let (ways, (version, map)) = (world.ways(), lock(&process.machine().map).clone());
    let volume = open_volume(version, VolumeMap::clone(&map), node, &ways, world).await;
    pending_scan::mend_beside(&volume);
    if !process.is_alive() {
        return;
    }
    let server = Server {
        volume,
        ways,
        exports: Exports::default(),
        changes: process.changes.clone(),
        cluster: process.cluster.clone(),
    };
    *lock(&process.server) = Some(server.clone());
    every(&process, 100, async |Server { volume, ways, changes, .. }| {
        upkeep::tick_replicas(&volume);
        if rebalance::driver::tick(&volume, &ways.resize) {
            changes.send(()).ok();
        }
        quotas::round::tick(&volume, &ways.propose);
        snapshots::cut::tick(&volume, &ways.propose);
    });
    every(&process, 1_000, move |server| async move {
        // What fails is left for the next time, and the oracle waits for that.
        let state = server.volume.world().volume_state().filter(|it| !it.snapshots.is_unused());
        state.iter().for_each(|state| drop(collect_garbage(state, node)));
        server.exports.close_idle();
        snapshots::healing::tick(&server.volume, &server.ways.propose);
        brickfs_volume::coding::keep_fragments(&server.volume, &server.ways.propose);
    });
    every(&process, 1_000, async |server| quotas::tick_usage(&server.volume));
    every(&process, 1_000, async |server| quotas::watch::run(&server.volume, &server.ways.propose).await);
    every(&process, 1_000, move |Server { volume, ways, .. }| async move {
        upkeep::tick_clients(&volume);
        upkeep::open_bricks(&volume, node, &ways, true);
    });
    every(&process, 1_000, async |server| match server.cluster.runs_flushes.load(Ordering::Relaxed) {
        true => transactions::pass_barriers(&server.volume).await,
        false => outbox::end_doubts(&server.volume).await,
    });
    every(&process, 1_000, async |server| {
        if server.cluster.settles_transactions.load(Ordering::Relaxed) {
            transactions::settle_unfinished(&server.volume).await;
        }
    });
    every(&process, 1_000, async |server| stripes::reaper::run(&server.volume).await);
    every(&process, 5_000, async |server| {
        if server.cluster.runs_flushes.load(Ordering::Relaxed) {
            upkeep::flush(&server.volume);
        }
    });
    if let Some(ticks) = process.cluster.scenario.checkpoint_ticks {
        let rounds = AtomicU64::new(1);
        every(&process, 1_000, move |server| {
            let checkpoint = Checkpoint::in_round(rounds.fetch_add(1, Ordering::Relaxed), ticks);
            async move { checksums::tick(&server.volume, checkpoint) }
        });
    }
    if process.cluster.scenario.checkpoint_ticks.is_some() && !process.cluster.scenario.is_scripted {
        every(&process, 10_000, scrub);
    }
    // Raft repeats what a node has missed.
    loop {
        sleep(process.cluster.up_to(600)).await;
        if process.cluster.network.connects(process.host(), network::Host::Manager) {
            take_map(&process, process.cluster.manager.map()).await;
        }
    }
}

/// Scrubs the node's bricks in whatever state the faults have left them. The oracle objects to any mark on good data.
async fn scrub(Server { volume, .. }: Server) {
    let sets = volume.lock().set_ids();
    for set in sets {
        let mut reader = Reader::new(Default::default());
        while reader.step(&volume, set).is_some_and(|batch| batch.next.is_some()) {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn every<F: Future<Output = ()> + Send>(
    process: &Arc<Process>,
    period_ms: usize,
    work: impl Fn(Server) -> F + Send + 'static,
) {
    let me = process.clone();
    process.spawn(async move {
        sleep(me.cluster.up_to(period_ms)).await;
        while let Some(server) = me.server() {
            work(server).await;
            sleep(Duration::from_millis(period_ms as u64)).await;
        }
    });
}

/// A map has reached a node.
pub async fn take_map(process: &Process, (version, map): VersionedMap) {
    let is_new = || version > lock(&process.machine().map).0;
    if !is_new() || process.cluster.rules.pass(network::Host::Manager, process.host(), Body::Map(&map)).await.is_none()
    {
        return;
    }
    let Some(Server { volume, .. }) = process.server().filter(|_| is_new()) else { return };
    *lock(&process.machine().map) = (version, map.clone());
    super::oracle::damage::observe(&process.cluster);
    upkeep::update_map(&volume, node_id(process.node), version, VolumeMap::clone(&map));
    process.changes.send(()).ok();
}

/// The server's side of a client's session.
#[derive(Clone)]
pub struct Session {
    process: Arc<Process>,
    volume: Volume,
    client: ClientId,
    number: u64,
}

impl Session {
    /// Answers a handshake, or says why the node refuses it.
    pub fn begin(process: Arc<Process>, hello: &Hello) -> Result<(Session, handshake::Accepted), String> {
        let volume = process.server().ok_or("the volume is not open")?.volume;
        let accepted = handshake::accept(&volume, node_id(process.node), hello, None)?;
        Ok((Session { process, volume, client: hello.client, number: hello.session }, accepted))
    }

    /// The session's recalls.
    pub fn subscribe(&self) -> Option<Recalls> {
        leases::subscribe(&self.volume, self.client, self.number)
    }

    /// Lets a call apply for cache leases.
    pub fn apply(&self, header: &CallHeader, fop: &Fop, lease: LeaseRequest) -> Option<leases::Applicant> {
        leases::apply(&self.volume, (self.client, self.number), header, fop, lease)
    }

    /// See `Gauge::of`.
    pub fn gauge(&self, fop: &Fop) -> Option<Gauge> {
        Gauge::of(&self.volume, fop)
    }

    /// The open files that have moved here, and wait for the client to announce them.
    pub fn arrivals(&self) -> Vec<ObjectRef> {
        rebalance::holders::arrivals_for(&mut self.volume.lock(), self.client)
    }

    /// Answers a call. `None` if the session is over.
    pub async fn call(self, header: CallHeader, fop: Fop) -> Option<FopReply> {
        match pipeline::call(Request::new(self.volume, self.client, self.number, &header, fop)) {
            Outcome::Reply(reply) => Some(reply),
            Outcome::Waiting(reply) => Some(reply.await),
            Outcome::Later(work) => {
                sleep(disk_time(&self.process)).await;
                Some(work().await)
            }
            Outcome::SessionOver => None,
        }
    }
}
