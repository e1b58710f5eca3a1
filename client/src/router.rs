//! Owns a client's sessions, and gives each call to the one with its set's primary.
//!
//! The first session is with the node that the user named. Every other node with a brick of the volume gets one too, in the
//! background, even if it has no primary: it can send news when the others cannot, and is ready for a failover.

mod backups;
mod resume;

use crate::away::Away;
use crate::calls::numbers::LINKS_MAX;
use crate::calls::pending::{Limit, PendingCall};
use crate::connection::{Connection as _, Embedding, Handshake};
use crate::grpc::Grpc;
use crate::options::{ConnectOptions, Target};
use crate::routing::placement::{Lead, choose_beside, choose_leads, nodes_of};
use crate::session::{Client, OnLocksLost, Peers, Session, Switch, choose_stand_in, relocate};
use crate::types::{Caller, ConnectError, Done, Polled};
use crate::{clock, event_loop, reconnect};
use brickfs_common::attr::StatFs;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_common::snapshot::browsing::FEATURE_BROWSING;
use brickfs_common::writeback::Queued;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// How often the space is asked for anew where sets moved meanwhile.
const SPACE_TRIES: u32 = 3;

/// A session with a node, and what runs it.
pub(crate) struct Link {
    pub shared: Arc<Session>,
    /// `None` if an `Embedding` runs the session.
    runtime: Option<Arc<Runtime>>,
}

impl Drop for Link {
    fn drop(&mut self) {
        release(self.runtime.take());
    }
}

/// The last owner of a router can be a task of one of its sessions, where dropping another session's runtime would panic.
fn release(runtime: Option<Arc<Runtime>>) {
    if let Some(runtime) = runtime.and_then(Arc::into_inner) {
        runtime.shutdown_background();
    }
}

/// See the file's head.
pub(crate) struct Router {
    /// By place, the one that was given first; more come when further nodes get members, none goes.
    all: Box<[OnceLock<Link>]>,
    client: Client,
    options: ConnectOptions,
    embedding: Option<Arc<dyn Embedding>>,
    on_locks_lost: OnceLock<OnLocksLost>,
    /// Held while sessions are added and sets move, before any session's lock.
    following: Mutex<Following>,
}

/// See `Router::follow`.
#[derive(Default)]
struct Following {
    /// Calls fail from now on, session by session: none goes from one to another any more.
    is_shut_down: bool,
}

impl Link {
    /// Starts a session whose first handshake has to succeed.
    fn connect(shared: Session) -> Result<Link, ConnectError> {
        Link::connect_over(shared, Grpc::default())
    }

    fn connect_over(shared: Session, connection: Grpc) -> Result<Link, ConnectError> {
        let (shared, (sender, connected)) = (Arc::new(shared), mpsc::channel());
        let theirs = shared.clone();
        // The caller may be running on another runtime, so even the handshake runs on the new thread.
        let connect = move || {
            let (runtime, mut connection) = (new_runtime()?, Box::new(connection));
            let replies = runtime.block_on(connection.open(&Handshake(theirs.clone()), false))?;
            Ok((reconnect::tasks(&theirs, connection, Some(replies)), theirs, runtime))
        };
        start_thread(move || match connect() {
            Ok((tasks, session, runtime)) => {
                sender.send(Ok(runtime.clone())).ok();
                event_loop::run(&session, &runtime, tasks);
            }
            Err(error) => drop(sender.send(Err(error))),
        })?;
        let gone = ConnectError::Refused("the session closed during the handshake".into());
        Ok(Link { shared, runtime: Some(connected.recv().unwrap_or(Err(gone))?) })
    }

    fn take_turn(&self) {
        self.runtime.iter().for_each(|runtime| event_loop::take_turn(&self.shared, runtime));
    }

    /// The session with the node that answered, if it has sets of the volume, else one with a node that has: the first
    /// session is there for as long as the volume is connected, and a node without any could be taken away meanwhile.
    fn or_with_sets(self, options: &ConnectOptions, away: &Away, client: &Client) -> Link {
        let nodes = client.view.nodes();
        if self.shared.node().is_none_or(|own| nodes.contains_key(&own)) {
            return self;
        }
        for (node, addresses) in nodes.into_iter().filter(|(_, addresses)| !addresses.is_empty()) {
            let target = Target::Away(away.at(addresses));
            let shared = Session::new(ConnectOptions { target, ..options.clone() }, client, 0);
            shared.expect(node);
            if let Ok(link) = Link::connect(shared) {
                self.shared.shut_down();
                return link;
            }
        }
        self
    }
}

impl Router {
    /// Greets the node that is given, which has to answer, and begins the sessions with the others.
    pub fn connect(options: ConnectOptions, extra_features: u64) -> Result<Arc<Router>, ConnectError> {
        let client = Client { id: ClientId(rand::random()), view: Arc::default(), numbers: Arc::default() };
        client.view.extra_features.store(extra_features, Ordering::Relaxed);
        let mut first = Link::connect(Session::new(options.clone(), &client, 0))?;
        if let Target::Away(away) = &options.target {
            client.view.set_credentials(away.credentials().clone());
            away.keep_renewed().map_err(ConnectError::Runtime)?;
            first = first.or_with_sets(&options, away, &client);
        }
        Router::over(first, options, client, None)
    }

    /// See `Volume::browse`. It starts at a node that answers now, so a dead node causes no delay.
    pub fn browse(&self, snapshot: &str) -> Result<Arc<Router>, ConnectError> {
        let live = self.all().map(|link| &link.shared).find(|it| it.is_open()).unwrap_or(self.first());
        let volume = format!("{}@{snapshot}", self.map().name);
        let options = ConnectOptions { volume, poll: false, ..live.options.clone() };
        let view = Arc::new(self.client.view.for_sibling());
        view.extra_features.store(FEATURE_BROWSING, Ordering::Relaxed);
        let client = Client { id: ClientId(rand::random()), view, numbers: Arc::default() };
        let first = Session::new(options.clone(), &client, 0);
        live.node().into_iter().for_each(|node| first.expect(node));
        Router::over(Link::connect(first)?, options, client, None)
    }

    /// Like `connect`, without threads and sockets.
    pub async fn connect_embedded(
        options: ConnectOptions,
        id: ClientId,
        embedding: Arc<dyn Embedding>,
    ) -> Result<Arc<Router>, ConnectError> {
        let client = Client { id, view: Arc::default(), numbers: Arc::default() };
        let (shared, mut connection) = (Arc::new(Session::new(options.clone(), &client, 0)), embedding.connection());
        shared.give_loop_away();
        let replies = connection.open(&Handshake(shared.clone()), false).await?;
        reconnect::tasks(&shared, connection, Some(replies)).into_iter().for_each(|task| embedding.spawn(task));
        Router::over(Link { shared, runtime: None }, options, client, Some(embedding))
    }

    /// A router without sessions.
    fn new(options: ConnectOptions, client: Client, embedding: Option<Arc<dyn Embedding>>) -> Router {
        let all = (0..LINKS_MAX).map(|_| OnceLock::new()).collect();
        Router { all, client, options, embedding, on_locks_lost: OnceLock::new(), following: Mutex::default() }
    }

    /// With that session, and one with each other node that has members of the volume's sets.
    fn over(
        first: Link,
        options: ConnectOptions,
        client: Client,
        embedding: Option<Arc<dyn Embedding>>,
    ) -> Result<Arc<Router>, ConnectError> {
        let links = Router::new(options, client, embedding);
        links.all[0].set(first).ok(); // it is empty
        let links = Arc::new(links);
        let begun = {
            let (following, map) = (links.lock_following(), links.map());
            let begun = links.add_missing(&map, &following);
            links.switch(&map, &following);
            begun
        };
        begun.inspect_err(|_| links.shut_down())?;
        links.first().set_peers(Arc::<Router>::downgrade(&links));
        // What the first one has heard before it knew of the others.
        links.clone().follow();
        Ok(links)
    }

    /// Begins a session with each node that has members and no session yet.
    fn add_missing(
        self: &Arc<Self>,
        map: &VolumeMap,
        _following: &MutexGuard<'_, Following>,
    ) -> Result<(), ConnectError> {
        let known = self.nodes();
        let mut places = known.len()..LINKS_MAX;
        for node in nodes_of(map).into_iter().filter(|node| !known.contains(&Some(*node))) {
            let Some(place) = places.next() else {
                tracing::error!(%node, "the limit of {LINKS_MAX} node sessions is reached");
                break;
            };
            let link = self.add_session(place, Target::Beside, |shared| shared.expect(node))?;
            self.run(link)?;
        }
        Ok(())
    }

    /// Adds a session at the first free place. `prepare` tells it its node.
    fn add_session(
        self: &Arc<Self>,
        place: usize,
        target: Target,
        prepare: impl FnOnce(&Session),
    ) -> Result<&Link, ConnectError> {
        let shared = Arc::new(Session::new(ConnectOptions { target, ..self.options.clone() }, &self.client, place));
        prepare(&shared);
        shared.save();
        shared.set_peers(Arc::<Router>::downgrade(self));
        let runtime = self.embedding.is_none().then(new_runtime).transpose()?;
        let link = self.all[place].get_or_init(|| Link { shared, runtime });
        if let Some(on_locks_lost) = self.on_locks_lost.get().cloned() {
            link.shared.set_on_locks_lost(on_locks_lost);
        }
        Ok(link)
    }

    /// Starts the tasks of such a session, which connects in the background.
    fn run(&self, link: &Link) -> Result<(), ConnectError> {
        let shared = link.shared.clone();
        shared.begin_opening();
        if let Some(runtime) = link.runtime.clone() {
            start_thread(move || {
                event_loop::run(&shared, &runtime, reconnect::tasks(&shared, Box::<Grpc>::default(), None))
            })?;
        } else if let Some(embedding) = &self.embedding {
            shared.give_loop_away();
            reconnect::tasks(&shared, embedding.connection(), None).into_iter().for_each(|task| embedding.spawn(task));
        }
        Ok(())
    }

    fn switch(&self, map: &VolumeMap, _following: &MutexGuard<'_, Following>) {
        let (nodes, before) = (self.nodes(), self.client.view.leads());
        let leads = choose_leads(map, &nodes, &before);
        let beside = choose_beside(map, &nodes);
        let all: Vec<&Session> = self.all().map(|link| &*link.shared).collect();
        let changed = before.iter().zip(&leads).enumerate().filter(|(_, (before, now))| !before.goes_on_as(now));
        for (set, (before, now)) in changed {
            let node = nodes.get(now.place).copied().flatten().unwrap_or_default();
            let (epoch, is_moved) = (now.epoch, before.place != now.place);
            tracing::info!(volume = %map.name, set, epoch, %node, is_moved, "a set has a new primary");
        }
        let (view, are_same) = (&self.client.view, leads[..] == before[..]);
        let stand_in = choose_stand_in(&all, view, clock::now()).filter(|_| are_same);
        match (view.stand_in(), stand_in) {
            (None, Some(_)) => tracing::warn!(volume = %map.name,
                "read-only, and reads may be stale: the only voter is unreachable, so the other node serves reads"),
            (Some(_), None) => {
                tracing::warn!(volume = %map.name, "the voter is reachable again: changes are accepted")
            }
            _ => (),
        }
        let leads = if are_same && stand_in == view.stand_in() { before } else { leads.into() };
        Switch { leads, beside, stand_in }.make(&all, view);
    }

    fn lock_following(&self) -> MutexGuard<'_, Following> {
        self.following.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node of each session, by place.
    fn nodes(&self) -> Vec<Option<NodeId>> {
        self.all().map(|link| link.shared.node()).collect()
    }

    /// Whom to tell of lost locks, see `Volume`. The first one stays.
    pub fn set_on_locks_lost(&self, on_locks_lost: OnLocksLost) {
        self.on_locks_lost.set(on_locks_lost).ok();
        // A session that is being added sees it, or is seen here.
        let Some(on_locks_lost) = self.on_locks_lost.get() else { return };
        self.all().for_each(|link| link.shared.set_on_locks_lost(on_locks_lost.clone()));
    }

    /// All sessions, the first one first.
    pub fn all(&self) -> impl Iterator<Item = &Link> {
        self.all.iter().map_while(OnceLock::get)
    }

    /// The session with the node that was given.
    pub fn first(&self) -> &Arc<Session> {
        &self.at(0).shared
    }

    /// The session with a set's primary.
    pub fn of_set(&self, set: SetId) -> &Arc<Session> {
        &self.at(self.client.view.lead(set).place).shared
    }

    fn at(&self, place: usize) -> &Link {
        self.all[place].get().expect("sets are led from places that have sessions")
    }

    /// See `Volume::reaches_all_sets`.
    pub fn reach_all_sets(&self) -> bool {
        self.client.view.leads().iter().all(|lead| self.at(lead.place).shared.is_open())
    }

    /// See `Volume::is_crowded`. Other sessions say nothing: only bulk makes one forget its last small call.
    pub fn is_crowded(&self, set: SetId) -> bool {
        self.at(self.client.view.lead(set).place).shared.is_crowded()
    }

    /// The measured part of the write window of a set's session.
    pub fn path_bytes(&self, set: SetId) -> usize {
        self.at(self.client.view.lead(set).place).shared.path_bytes()
    }

    /// See `Volume::round_trip`.
    pub fn round_trip(&self) -> Option<Duration> {
        self.options.is_remote().then(|| self.at(0).shared.handshake_time())
    }

    /// See `Volume::is_near`.
    pub fn is_near(&self, set: SetId) -> bool {
        let lead = self.client.view.lead(set);
        self.options.poll && lead.is_alone && self.at(lead.place).shared.rings().is_some()
    }

    /// The root for this client.
    pub fn root(&self) -> ObjectRef {
        let own = ObjectRef { gfid: Gfid::ROOT, home: self.map().root_home };
        self.client.view.root().unwrap_or(own)
    }

    /// Where the nodes are reached by others.
    pub fn addresses(&self) -> Vec<String> {
        self.client.view.nodes().into_values().flatten().collect()
    }

    /// The newest volume map.
    pub fn map(&self) -> Arc<VolumeMap> {
        self.client.view.map().expect("a connected volume has been sent its map")
    }

    /// Sends an operation to the set that it belongs to.
    pub fn submit(self: &Arc<Self>, caller: Caller, fop: Fop, done: Done) {
        if matches!(fop, Fop::StatFs) && self.all().nth(1).is_some() {
            return self.stat_fs(caller, done, SPACE_TRIES);
        }
        let (set, lead) = self.client.view.choose(&fop);
        self.submit_by(lead, (set, Limit::NONE), caller, fop, done);
    }

    /// As `submit_to`, for a request that no program has made yet.
    pub fn prefetch(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        let limit = Limit { is_prefetch: true, ..Limit::NONE };
        self.submit_by(self.client.view.lead(set), (set, limit), caller, fop, done);
    }

    /// As `submit_to`, for a change from the queue of a mount with `-o writeback`.
    pub fn submit_queued(&self, (set, queued): (SetId, Queued), caller: Caller, fop: Fop, done: Done) {
        let limit = Limit { queued: Some(queued), ..Limit::NONE };
        self.submit_by(self.client.view.lead(set), (set, limit), caller, fop, done);
    }

    /// As `submit`, with a limit.
    pub fn submit_within(&self, limit: Limit, caller: Caller, fop: Fop, done: Done) {
        let (set, lead) = self.client.view.choose(&fop);
        self.submit_by(lead, (set, limit), caller, fop, done);
    }

    /// Whether this client has an object open.
    pub fn is_open(&self, gfid: &brickfs_common::ids::Gfid) -> bool {
        self.all().any(|link| link.shared.has_open(gfid))
    }

    fn submit_by(&self, lead: Lead, (set, limit): (SetId, Limit), caller: Caller, mut fop: Fop, mut done: Done) {
        if matches!(fop, Fop::Lock { kind: Some(_), .. }) && self.client.view.lock_use.begin(clock::now()) {
            self.all().for_each(|link| link.shared.renew(clock::now()));
        }
        let mut place = lead.place;
        // Given back only where the set has moved since it was looked at, or a node stands in.
        while let Some(back) = self.at(place).shared.submit_within((set, limit), caller, fop, done) {
            (fop, done) = back;
            let set = self.client.view.route(set, &mut fop);
            place = self.client.view.place(set).session_of(&fop);
        }
    }

    /// See `VolumeView::note_asked_again`.
    pub fn asked_again(&self) -> u64 {
        self.client.view.asked_again()
    }

    /// Each node answers for the sets that it leads.
    fn stat_fs(self: &Arc<Self>, caller: Caller, done: Done, tries: u32) {
        let leads = self.client.view.leads();
        let sets = if self.client.view.stand_in().is_some() { vec![SetId(0)] } else { first_sets(&leads) };
        let sum = Arc::new(Mutex::new(Sum { left: sets.len(), space: StatFs::default(), done: Some(done) }));
        for set in sets {
            let (links, leads, sum) = (Arc::downgrade(self), leads.clone(), sum.clone());
            let add = move |reply| {
                let answered = sum.lock().unwrap_or_else(PoisonError::into_inner).add(reply);
                let Some((done, reply)) = answered else { return };
                // A node that has begun to lead sets meanwhile may have counted what another one has counted before.
                let moved = |links: &Arc<Router>| !Arc::ptr_eq(&links.client.view.leads(), &leads);
                match links.upgrade().filter(|links| tries > 1 && moved(links)) {
                    Some(links) => links.stat_fs(caller, done, tries - 1),
                    None => done(reply),
                }
            };
            self.submit_to(set, caller, Fop::StatFs, Box::new(add));
        }
    }

    /// Runs the sessions on this thread, one after the other, each until no operation waits in it: what is called from
    /// one may submit to another.
    pub fn drive(&self) {
        loop {
            // So that the other nodes work while the first one is waited for: a listing asks all.
            let others = self.all().filter(|link| link.shared.needs_driver()).skip(1);
            others.for_each(Link::take_turn);
            for Link { shared, runtime } in self.all() {
                runtime.iter().for_each(|runtime| event_loop::drive(shared, runtime));
            }
            let is_one = self.all().nth(1).is_none();
            if is_one || !self.all().any(|link| link.shared.needs_driver()) {
                return;
            }
        }
    }

    /// See `Volume::poll`.
    pub fn poll(&self, mut is_called_away: impl FnMut() -> bool) -> Polled {
        if !self.options.poll || self.all().any(|link| link.shared.activity.is_paused()) {
            return Polled::GaveUp;
        }
        loop {
            self.all().for_each(Link::take_turn);
            let Some(due) = self.all().find(|link| link.shared.needs_driver()) else { return Polled::Quiet };
            if is_called_away() {
                return Polled::CalledAway;
            }
            if !due.shared.activity.goes_on() {
                return Polled::GaveUp;
            }
        }
    }

    /// Ends the sessions.
    pub fn shut_down(&self) {
        self.lock_following().is_shut_down = true;
        self.all().for_each(|link| link.shared.shut_down());
    }
}

impl Peers for Router {
    fn follow(self: Arc<Self>) {
        let following = self.lock_following();
        if following.is_shut_down {
            return;
        }
        let map = self.map();
        if let Err(error) = self.add_missing(&map, &following) {
            tracing::error!("a node of the volume cannot be reached from here: {error}");
        }
        self.switch(&map, &following);
        drop(following);
        // What a set could not run it may be able to by now.
        self.all().for_each(|link| link.shared.send_later());
    }

    fn relocate(&self, objects: &[ObjectRef], is_awaited: bool) {
        let following = self.lock_following();
        if !following.is_shut_down {
            let all: Vec<&Session> = self.all().map(|link| &*link.shared).collect();
            relocate(&all, &self.client.view, objects, is_awaited);
        }
    }

    fn look_at_stand_in(self: Arc<Self>, now: Instant) {
        let all: Vec<&Session> = self.all().map(|link| &*link.shared).collect();
        if choose_stand_in(&all, &self.client.view, now) != self.client.view.stand_in() {
            self.follow();
        }
    }

    fn look_at_locks(&self, now: Instant) {
        // No lock moves from one session to another meanwhile.
        let _following = self.lock_following();
        self.client.view.lock_use.update(self.all().any(|link| link.shared.has_locks()), now);
    }

    fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        self.submit_by(self.client.view.lead(set), (set, Limit::NONE), caller, fop, done);
    }

    fn adopt(&self, mut pending: PendingCall, set: SetId) {
        while let Some(back) = self.at(self.client.view.lead(set).place).shared.adopt(pending, set) {
            pending = back;
        }
    }
}

/// A set of each session that leads any.
fn first_sets(leads: &[Lead]) -> Vec<SetId> {
    let is_first = |at: usize| !leads[..at].iter().any(|lead| lead.place == leads[at].place);
    (0..leads.len()).filter(|at| is_first(*at)).map(|at| SetId(at as u16)).collect()
}

/// The space of all nodes, as they answer.
struct Sum {
    left: usize,
    space: StatFs,
    done: Option<Done>,
}

impl Sum {
    /// The last answer completes it, and so does the first failure.
    fn add(&mut self, reply: FopReply) -> Option<(Done, FopReply)> {
        self.left -= 1;
        match &reply.result {
            Ok(Answer::Space(space)) => {
                let sum = &mut self.space;
                sum.total_bytes = sum.total_bytes.saturating_add(space.total_bytes);
                sum.free_bytes = sum.free_bytes.saturating_add(space.free_bytes);
                sum.available_bytes = sum.available_bytes.saturating_add(space.available_bytes);
                sum.total_inodes = sum.total_inodes.saturating_add(space.total_inodes);
                sum.free_inodes = sum.free_inodes.saturating_add(space.free_inodes);
            }
            _ => return self.done.take().map(|done| (done, reply)),
        }
        let reply = FopReply { result: Ok(Answer::Space(self.space)), ..reply };
        if self.left == 0 { self.done.take().map(|done| (done, reply)) } else { None }
    }
}

fn new_runtime() -> Result<Arc<Runtime>, ConnectError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map(Arc::new).map_err(ConnectError::Runtime)
}

fn start_thread(run: impl FnOnce() + Send + 'static) -> Result<(), ConnectError> {
    let started = std::thread::Builder::new().name("brickfs-session".into()).spawn(run);
    started.map(drop).map_err(ConnectError::Runtime)
}

#[cfg(test)]
mod follow_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::errno::Errno;

    fn space(total_bytes: u64) -> FopReply {
        FopReply { result: Ok(Answer::Space(StatFs { total_bytes, ..StatFs::default() })), ..FopReply::done(1) }
    }

    #[test]
    fn a_task_of_one_session_can_release_the_runtime_of_another() {
        let [own, other] = [(); 2].map(|()| new_runtime().unwrap());
        let task = other.spawn(std::future::pending::<()>());
        own.block_on(async { release(Some(other)) });
        assert!(task.is_finished());
    }

    #[test]
    fn space_is_the_sum_of_the_nodes_or_the_first_failure() {
        let sum = || Sum { left: 2, space: StatFs::default(), done: Some(Box::new(|_| ())) };
        let mut both = sum();
        assert!(both.add(space(3)).is_none());
        assert_eq!(both.add(space(4)).unwrap().1.result, space(7).result);
        let mut failed = sum();
        assert_eq!(failed.add(FopReply::failed(1, Errno::EIO)).unwrap().1.result, Err(Errno::EIO));
        assert!(failed.add(space(4)).is_none(), "it was answered");
    }
}
