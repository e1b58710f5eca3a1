//! The volumes that this node serves, and the clients that talk to them: greeting, sessions, leases.
//!
//! Locks: `Host::volumes` guards the table, each volume has its own lock; the table's is taken first and
//! never while a volume's is held. `Host::nodes` is taken last.

pub mod mounts;

use crate::brick::activity::Activity;
use crate::brick::open::open_volume;
use crate::brick::replica::MemberMessage;
use crate::brick::status::{BrickStatus, brick_status};
use crate::brick::visitors::OPENS_MAX;
use crate::brick::volume::namespace::lookup;
use crate::brick::volume::namespace::permissions;
use crate::brick::volume::pipeline::{self, Outcome, Request, Stop, admission};
use crate::brick::volume::rebalance::{driver, holders};
use crate::brick::volume::recovery::pending_scan;
use crate::brick::volume::recovery::transactions;
use crate::brick::volume::replication;
use crate::brick::volume::replication::compare;
use crate::brick::volume::replication::compare::{Answer, Question};
use crate::brick::volume::replication::leaseless_reads;
use crate::brick::volume::sessions::clients::CLIENT_LEASE;
use crate::brick::volume::sessions::handshake;
use crate::brick::volume::sessions::handshake::Accepted;
use crate::brick::volume::stripes;
use crate::brick::volume::upkeep;
use crate::brick::volume::{BoxFuture, PeerCall, PeerReply, Slot, Volume};
use crate::brick::world::{ThisNode, Ways};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, FEATURE_STAND_IN, Fop, Hello, ObjectRef, VolumeNews, Welcome};
use brickfs_common::ids::{BrickId, ClientId, ClusterId, NodeId, SetId, VolumeId};
use brickfs_common::name::Name;
use brickfs_common::versions::{MOUNT_VERSIONS, Versions};
use bytes::Bytes;
use futures::executor::block_on;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How often leases are looked at, and barriers are passed where transactions wait for one.
const TICK: Duration = Duration::from_secs(1);

/// How often members of replica sets look at their leases, and at what was not answered.
const MEMBER_TICK: Duration = Duration::from_millis(100);
/// Bricks that could not be opened are looked at again every so many seconds.
const LATE_S: u64 = 5;
/// How often they flush what has changed (PROTOCOL 19).
const FLUSH_TICK: Duration = Duration::from_secs(5);

/// The volumes of this node.
pub struct Host {
    cluster: ClusterId,
    node: NodeId,
    /// Its key and certificate, for mounts on this machine.
    identity_path: String,
    ways: Ways,
    /// What is followed of the cluster's state. Guards itself alone, as the next one does.
    nodes: Mutex<Nodes>,
    volumes: Mutex<HashMap<VolumeId, Served>>,
    /// The counters of the served volumes. Guards itself alone.
    activities: Mutex<HashMap<VolumeId, Arc<Activity>>>,
    /// See `note_voter_lost`.
    is_voter_lost: AtomicBool,
    /// Dropping them ends the ticking threads.
    _tickers: [mpsc::Sender<()>; 6],
    /// The same for the threads that open bricks and resize volumes. A message makes them tick at once.
    followers: [mpsc::Sender<()>; 2],
}

/// A volume, and what has changed about it.
struct Served {
    volume: Volume,
    /// How many commands have made the state that its map is of.
    applied: u64,
    changes: watch::Sender<Changes>,
    activity: Arc<Activity>,
}

impl Served {
    fn note_change(&self) {
        self.changes.send_modify(|changes| changes.count += 1);
    }
}

/// A client's session with one volume.
#[derive(Clone)]
pub struct SessionHandle {
    volume: Volume,
    client: ClientId,
    session: u64,
    changes: watch::Receiver<Changes>,
    activity: Arc<Activity>,
    /// See `FEATURE_STAND_IN`.
    takes_stand_in: bool,
}

/// What becomes of a call that is judged before it runs.
#[allow(clippy::large_enum_variant)] // made and taken apart once a call: a box would cost more
pub enum Judged {
    /// All that was to be asked is on this node.
    Now(Outcome),
    /// Known when another node has answered.
    Later(BoxFuture<Outcome>),
}

/// What has changed about a served volume that its clients have to know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// Counts the changes of its map, and of where its nodes are reached.
    pub count: u64,
    /// It is served no more.
    pub is_stopped: bool,
}

impl SessionHandle {
    fn new(served: &Served, hello: &Hello) -> SessionHandle {
        let takes_stand_in = hello.features & FEATURE_STAND_IN != 0;
        let (volume, changes, activity) = (served.volume.clone(), served.changes.subscribe(), served.activity.clone());
        SessionHandle { volume, client: hello.client, session: hello.session, changes, activity, takes_stand_in }
    }

    /// The handle with which an operation runs.
    fn volume_for(&self, fop: &Fop) -> Volume {
        let needs_no_lease = self.takes_stand_in && leaseless_reads::stands_in(&self.volume) && fop.only_reads();
        if needs_no_lease { self.volume.without_lease() } else { self.volume.clone() }
    }

    fn call(&self, header: &CallHeader, fop: Fop) -> Outcome {
        if matches!(fop, Fop::Renew) {
            self.volume.lock().clients.note_renewal(self.client, self.session, header);
        }
        let measurement = self.activity.begin(self.client, header, &fop);
        let outcome = pipeline::call(Request::new(self.volume_for(&fop), self.client, self.session, header, fop));
        let Some(measurement) = measurement else { return outcome };
        outcome.map(move |reply| {
            measurement.end(&reply);
            reply
        })
    }

    fn refuse(&self, header: &CallHeader, fop: Fop, refusal: Stop) -> Outcome {
        pipeline::refuse(Request::new(self.volume_for(&fop), self.client, self.session, header, fop), refusal)
    }

    /// What has changed since the greeting, and then each time that something has.
    pub fn changes(&self) -> watch::Receiver<Changes> {
        self.changes.clone()
    }
}

/// Where nodes are reached.
#[derive(Default)]
struct Nodes {
    /// How many commands have made the state that is followed.
    applied: u64,
    addresses: BTreeMap<NodeId, Vec<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic in an operation has been reported; the log makes the state whole at the next start.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Host {
    /// A host without volumes. Clears the umask. `identity_path` is the file with the node's key and certificate,
    /// `ways` lead to other nodes.
    pub fn new(cluster: ClusterId, node: NodeId, identity_path: String, ways: Ways) -> Arc<Host> {
        rustix::process::umask(rustix::fs::Mode::empty());
        let (ticker, ticks) = mpsc::channel::<()>();
        let (barrier_ticker, barrier_ticks) = mpsc::channel::<()>();
        let (member_ticker, member_ticks) = mpsc::channel::<()>();
        let (flush_ticker, flush_ticks) = mpsc::channel::<()>();
        let (open_ticker, open_ticks) = mpsc::channel::<()>();
        let (settle_ticker, settle_ticks) = mpsc::channel::<()>();
        let (reap_ticker, reap_ticks) = mpsc::channel::<()>();
        let _tickers = [reap_ticker, settle_ticker, ticker, barrier_ticker, member_ticker, flush_ticker];
        let (resize_ticker, resize_ticks) = mpsc::channel::<()>();
        let followers = [open_ticker, resize_ticker];
        let (nodes, volumes) = (Mutex::default(), Mutex::new(HashMap::new()));
        let (activities, is_voter_lost) = (Mutex::default(), AtomicBool::new(false));
        let host = Arc::new(Host {
            cluster,
            node,
            identity_path,
            ways,
            nodes,
            volumes,
            activities,
            is_voter_lost,
            _tickers,
            followers,
        });
        let this = Arc::downgrade(&host);
        let tick = move |volume: &Volume| this.upgrade().iter().for_each(|host| host.tick(volume));
        // Apart: a barrier waits for disks and other nodes, and a lease must end in time.
        let pass = |volume: &Volume| block_on(transactions::pass_barriers(volume));
        start_ticking("brick-tick", &host, (ticks, TICK), tick);
        start_ticking("brick-barrier", &host, (barrier_ticks, TICK), pass);
        start_ticking("brick-reap", &host, (reap_ticks, TICK), |volume| block_on(stripes::reaper::run(volume)));
        let settle = |volume: &Volume| block_on(transactions::settle_unfinished(volume));
        start_ticking("brick-settle", &host, (settle_ticks, TICK), settle);
        let this = Arc::downgrade(&host);
        let members = move |volume: &Volume| {
            upkeep::tick_replicas(volume);
            this.upgrade().into_iter().for_each(|host| host.look_at_stand_in(volume));
        };
        start_ticking("brick-members", &host, (member_ticks, MEMBER_TICK), members);
        start_ticking("brick-flush", &host, (flush_ticks, FLUSH_TICK), upkeep::flush);
        let (this, started) = (Arc::downgrade(&host), Instant::now());
        let open = move |volume: &Volume| {
            let is_late = started.elapsed().as_secs().is_multiple_of(LATE_S);
            this.upgrade().into_iter().for_each(|host| upkeep::open_bricks(volume, host.node, &host.ways, is_late));
        };
        start_ticking("brick-open", &host, (open_ticks, TICK), open);
        let this = Arc::downgrade(&host);
        let resize = move |volume: &Volume| this.upgrade().iter().for_each(|host| host.resize(volume));
        start_ticking("brick-resize", &host, (resize_ticks, MEMBER_TICK), resize);
        host
    }

    fn tick(&self, volume: &Volume) {
        upkeep::tick_clients(volume);
        let state = volume.lock();
        self.activity(state.map.id).iter().for_each(|activity| activity.forget_ended(|id| state.clients.has_lease(id)));
    }

    /// Takes over where nodes are reached, as a state says that so many commands have made. What is told of volumes from
    /// then on is of that state.
    pub fn update_nodes(&self, applied: u64, addresses: BTreeMap<NodeId, Vec<String>>) {
        let is_new = {
            let mut nodes = lock(&self.nodes);
            let is_new = nodes.addresses != addresses;
            *nodes = Nodes { applied, addresses };
            is_new
        };
        if is_new {
            lock(&self.volumes).values().for_each(Served::note_change);
        }
    }

    /// Says whether this is one of two nodes, and the other one has the only vote and is silent (PROTOCOL 24).
    pub fn note_voter_lost(&self, is_lost: bool) {
        self.is_voter_lost.store(is_lost, Ordering::Relaxed);
    }

    fn look_at_stand_in(&self, volume: &Volume) {
        if leaseless_reads::look_at_stand_in(volume, self.is_voter_lost.load(Ordering::Relaxed)) {
            let id = volume.lock().map.id;
            lock(&self.volumes).get(&id).into_iter().for_each(Served::note_change);
        }
    }

    fn resize(&self, volume: &Volume) {
        if driver::tick(volume, &self.ways.resize) {
            let id = volume.lock().map.id;
            lock(&self.volumes).get(&id).into_iter().for_each(Served::note_change);
        }
    }

    /// A volume that is served, for questions to all its sets.
    pub(crate) fn volume(&self, id: VolumeId) -> Option<Volume> {
        lock(&self.volumes).get(&id).map(|served| served.volume.clone())
    }

    /// Whether a volume is read here without a lease.
    pub fn stands_in(&self, id: VolumeId) -> bool {
        lock(&self.volumes).get(&id).is_some_and(|served| leaseless_reads::stands_in(&served.volume))
    }

    /// Answers a set of another node. May sleep on the disk.
    pub async fn serve_peer(&self, id: VolumeId, to: SetId, call: PeerCall) -> Result<PeerReply, Errno> {
        let volume = lock(&self.volumes).get(&id).map(|served| served.volume.clone());
        match (volume, call) {
            (Some(volume), PeerCall::Stripe(call)) => stripes::pieces::serve(&volume, to, *call).await,
            (Some(volume), call) => volume.serve_peer(to, call).await,
            // Not yet, or not any more: who asks tries again.
            (None, _) => Err(Errno::EHOSTDOWN),
        }
    }

    /// Answers what `volume heal` asks of a brick of this node. May take seconds.
    pub fn answer_heal(&self, id: VolumeId, set: SetId, brick: BrickId, question: Question) -> Result<Answer, Errno> {
        let volume = lock(&self.volumes).get(&id).map(|served| served.volume.clone());
        compare::answer_heal(&volume.ok_or(Errno::EHOSTDOWN)?, set, brick, question)
    }

    /// Takes a message for a member on this node.
    pub fn on_member_message(&self, message: MemberMessage) {
        let volume = lock(&self.volumes).get(&message.volume).map(|served| served.volume.clone());
        if let Some(volume) = volume {
            replication::driver::on_member_message(&volume, message.set, message.from, message.to, message.message);
        }
    }

    /// Opens and recovers this node's bricks of a volume and serves them.
    pub fn start_volume(&self, applied: u64, map: VolumeMap) -> Vec<BrickStatus> {
        let (id, activity) = (map.id, Activity::new(&map));
        let world = ThisNode::new(&map, &self.ways);
        let volume = open_volume(applied, map, self.node, &self.ways, world);
        pending_scan::mend_beside(&volume);
        lock(&self.activities).insert(id, activity.clone());
        lock(&self.volumes).insert(id, Served { volume, applied, changes: watch::Sender::default(), activity });
        self.volume_status(id)
    }

    /// Stops serving a volume: its sessions fail from then on.
    pub fn stop_volume(&self, id: VolumeId) {
        lock(&self.activities).remove(&id);
        if let Some(Served { volume, changes, .. }) = lock(&self.volumes).remove(&id) {
            changes.send_modify(|changes| changes.is_stopped = true);
            upkeep::stop(&volume);
        }
    }

    /// Takes over a changed map, of a state that so many commands have made: the number grows with each change, and an
    /// older map is left aside.
    pub fn update_map(&self, applied: u64, map: VolumeMap) {
        let newer = |served: &&mut Served| served.applied < applied;
        let volume = lock(&self.volumes).get_mut(&map.id).filter(newer).map(|served| {
            served.applied = applied;
            served.activity.follow(&map);
            served.volume.clone()
        });
        if let Some(volume) = volume {
            let (id, is_elastic) = (map.id, map.elastic.is_some());
            upkeep::update_map(&volume, self.node, applied, map);
            self.followers.iter().filter(|_| is_elastic).for_each(|follower| follower.send(()).unwrap_or_default());
            lock(&self.volumes).get(&id).into_iter().for_each(Served::note_change);
        }
    }

    /// The bricks of a served volume.
    pub fn volume_status(&self, id: VolumeId) -> Vec<BrickStatus> {
        let volume = lock(&self.volumes).get(&id).map(|served| served.volume.clone());
        let Some(volume) = volume else { return Vec::new() };
        let state = volume.lock();
        let map = state.map.clone();
        let reserve = brickfs_common::volume_spec::reserve_percent(&map.options);
        let report = |(set, slot): (_, &Slot)| brick_status(self.node, set, slot, reserve);
        map.sets.iter().zip(&state.sets).filter_map(report).collect()
    }

    /// How many clients have a session with a served volume.
    pub fn clients_count(&self, id: VolumeId) -> usize {
        let volume = lock(&self.volumes).get(&id).map(|served| served.volume.clone());
        volume.map_or(0, |volume| volume.lock().clients.sessions_count())
    }

    /// Whether the volume that a greeting names is served here.
    pub fn serves(&self, hello: &Hello) -> bool {
        self.find_volume(hello).is_ok()
    }

    /// Whether the volume that a handshake names is striped.
    pub fn is_striped(&self, hello: &Hello) -> Result<bool, String> {
        Ok(self.find_volume(hello)?.volume.lock().map.stripes.is_some())
    }

    fn find_volume(&self, hello: &Hello) -> Result<SessionHandle, String> {
        let volumes = lock(&self.volumes);
        let mut named = volumes.values().filter(|served| {
            let map = served.volume.lock().map.clone();
            (hello.volume.is_empty() || map.name == hello.volume) && hello.volume_id.is_none_or(|id| id == map.id)
        });
        match (named.next(), named.next()) {
            (Some(served), None) => Ok(SessionHandle::new(served, hello)),
            (Some(_), Some(_)) => Err("this node serves several volumes: name one, as in HOST:/VOLUME".into()),
            (None, _) if hello.volume.is_empty() => Err("this node serves no volume".into()),
            (None, _) => Err(format!("volume '{}' does not exist here or is not started", hello.volume)),
        }
    }

    /// The directory of a path, `/a/b`, in the volume that a greeting names.
    pub async fn find_dir(&self, hello: &Hello, path: &str) -> Result<ObjectRef, String> {
        let volume = self.find_volume(hello)?.volume;
        if leaseless_reads::stands_in(&volume) {
            // The path may lead elsewhere by now, and the client would keep the old directory, to write it later.
            return Err(format!("the directory {path} cannot be mounted while the only voter is unreachable"));
        }
        let parts = path.split('/').filter(|part| !part.is_empty());
        let names: Result<Vec<Name>, Errno> = parts.map(|part| Name::new(part.as_bytes().to_vec())).collect();
        let found = match names {
            Ok(names) => lookup::find_dir(&volume, &names).await,
            Err(error) => Err(error),
        };
        found.map_err(|error| format!("the directory {path} of the volume, which is this client's root: {error}"))
    }

    /// Whether the volume of a session, which was stopped, has been started since.
    pub fn is_served_again(&self, session: &SessionHandle) -> bool {
        let id = session.volume.lock().map.id;
        lock(&self.volumes).contains_key(&id)
    }

    /// Whether a call names an epoch of its set that this node has not heard of.
    pub fn is_unheard_of(&self, session: &SessionHandle, set: u32, epoch: u64) -> bool {
        u16::try_from(set).is_ok_and(|set| admission::is_unheard_of(&session.volume, SetId(set), epoch))
    }

    /// Where a new name goes of a client that cannot know its set: the header is set to it if it is on this node, else it
    /// is answered.
    pub fn place(&self, session: &SessionHandle, header: &mut CallHeader, fop: &Fop) -> Option<SetId> {
        let (parent, name) = fop.made_name()?;
        lookup::place(&session.volume, header, parent, name)
    }

    /// Greets a client: its sessions of lower numbers are refused from then on, what it says it has
    /// open counts as open. One from elsewhere has an `owner`, whose alone it stays.
    pub fn hello(&self, hello: &Hello, owner: Option<NodeId>) -> Result<(Welcome, SessionHandle), String> {
        let offered = Versions { min: hello.protocol_min, max: hello.protocol_max };
        let protocol = MOUNT_VERSIONS.negotiate("brickd", offered, "brickfs").map_err(|error| error.to_string())?;
        if hello.cluster.is_some_and(|cluster| cluster != self.cluster) {
            return Err(format!("this node belongs to cluster {}", self.cluster));
        }
        let session = self.find_volume(hello)?;
        let Accepted { map, locks_lost, arrivals } = handshake::accept(&session.volume, self.node, hello, owner)?;
        let welcome = Welcome {
            protocol,
            features: 0,
            lease_ms: CLIENT_LEASE.as_millis() as u32,
            locks_lost,
            node: self.node,
            news: VolumeNews { arrivals, ..self.news_of(&map, leaseless_reads::stands_in(&session.volume))? },
            identity_path: String::new(),
            root: None,
        };
        Ok((welcome, session))
    }

    /// What a session's client has to know of its volume now.
    pub fn news(&self, session: &SessionHandle) -> Result<VolumeNews, String> {
        let mut state = session.volume.lock();
        let (map, arrivals) = (state.map.clone(), holders::arrivals_for(&mut state, session.client));
        drop(state);
        Ok(VolumeNews { arrivals, ..self.news_of(&map, leaseless_reads::stands_in(&session.volume))? })
    }

    fn news_of(&self, map: &VolumeMap, stands_in: bool) -> Result<VolumeNews, String> {
        let map_json = Bytes::from(serde_json::to_vec(map).map_err(|error| error.to_string())?);
        let known = lock(&self.nodes);
        let members = map.sets.iter().flat_map(|set| set.bricks());
        let having: BTreeSet<NodeId> = members.map(|member| member.node).collect();
        let addresses = |node: NodeId| (node, known.addresses.get(&node).cloned().unwrap_or_default());
        Ok(VolumeNews {
            applied: known.applied,
            map_json,
            nodes: having.into_iter().map(addresses).collect(),
            stands_in,
            arrivals: Vec::new(),
        })
    }

    /// The directory of this node's notes on its bricks.
    pub fn notes_dir(&self) -> &std::path::Path {
        &self.ways.notes
    }

    /// The file with the node's key and certificate.
    pub fn identity_path(&self) -> &str {
        &self.identity_path
    }

    /// Runs one call of a session.
    pub fn call(&self, session: &SessionHandle, header: &CallHeader, fop: Fop) -> Outcome {
        session.call(header, fop)
    }

    /// Answers one call of a session that is refused, unless it ran before.
    pub fn refuse(&self, session: &SessionHandle, header: &CallHeader, fop: Fop, refusal: Stop) -> Outcome {
        session.refuse(header, fop, refusal)
    }

    /// Whether a client from elsewhere may have another object open.
    pub fn has_room_to_open(&self, session: &SessionHandle) -> bool {
        let state = session.volume.lock();
        state.clients.by_id.get(&session.client).is_none_or(|client| client.opens.len() < OPENS_MAX)
    }

    /// Runs one call of a client that is not believed to have judged it itself, if its user may. Where all that it
    /// concerns is on this node it is judged before the next call of the session is looked at.
    pub fn call_judged(&self, session: &SessionHandle, header: &CallHeader, fop: Fop) -> Judged {
        let (session, header) = (session.clone(), header.clone());
        let mut run: BoxFuture<Outcome> = Box::pin(async move {
            match permissions::judge(&session.volume_for(&fop), header.uid, &fop).await {
                Ok(()) => session.call(&header, fop),
                Err(errno) => session.refuse(&header, fop, errno.into()),
            }
        });
        match run.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => Judged::Now(outcome),
            Poll::Pending => Judged::Later(run),
        }
    }

    /// A session's stream ended: nothing ends with it, the client's lease decides.
    pub fn session_ended(&self, session: SessionHandle) {
        session.activity.disconnected(session.client, session.session);
        tracing::info!(client = %session.client, session = session.session, "session ended");
    }
}

fn start_ticking(
    name: &str,
    host: &Arc<Host>,
    ticks: (mpsc::Receiver<()>, Duration),
    tick: impl Fn(&Volume) + Send + 'static,
) {
    let host = Arc::downgrade(host);
    let started = std::thread::Builder::new().name(name.into()).spawn(move || tick_until_dropped(&host, &ticks, tick));
    started.map_or_else(|error| tracing::error!("cannot start the thread for leases and barriers: {error}"), |_| ());
}

fn tick_until_dropped(host: &Weak<Host>, (ticks, pause): &(mpsc::Receiver<()>, Duration), tick: impl Fn(&Volume)) {
    while let Ok(()) | Err(mpsc::RecvTimeoutError::Timeout) = ticks.recv_timeout(*pause) {
        let Some(host) = host.upgrade() else { return };
        let volumes: Vec<_> = lock(&host.volumes).values().map(|served| served.volume.clone()).collect();
        drop(host);
        volumes.iter().for_each(&tick);
    }
}
