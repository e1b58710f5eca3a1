//! A volume as programs use it: operations go in, replies come back; where they go is decided here.

use crate::calls::pending::Limit;
use crate::clock;
use crate::connection::Embedding;
pub use crate::options::{ConnectOptions, Target};
use crate::records::{Reclaims, Records};
use crate::router::Router;
use crate::session::{OnLocksLost, Peers as _, leases};
use crate::stripes::Striper;
pub use crate::types::{Caller, ConnectError, Done, Polled, names_limit};
use brickfs_common::activity::operations;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_common::leases::BACKUP_PATIENCE;
use brickfs_common::leases::{FileVersion, Lease, LeaseEvent};
use brickfs_common::replicate::position::Position;
use brickfs_common::writeback::{Offer, Queued, Status};
use brickfs_transport::round_trips::{Leg, RoundTrip};
use brickfs_transport::security::revocation::Revocations;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

/// How long a shutdown waits for the servers to take back the cache leases.
const GIVE_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// Logs the operation's round trip when its reply arrives, if such events are enabled.
fn traced(fop: &Fop, done: Done) -> Done {
    let Some(trip) = RoundTrip::start(Leg::Primary) else { return done };
    let name = operations::name_of(fop);
    Box::new(move |reply| {
        trip.end(&name);
        done(reply);
    })
}

/// A connected volume. Clones share the sessions.
#[derive(Clone)]
pub struct Volume {
    links: Arc<Router>,
    /// Operations on a striped volume go through it.
    striper: Option<Arc<Striper>>,
    on_locks_lost: Arc<OnceLock<OnLocksLost>>,
}

impl Volume {
    /// Connects and greets; fails at once when no server answers or it refuses.
    pub fn connect(options: ConnectOptions) -> Result<Volume, ConnectError> {
        Router::connect(options, 0).map(Volume::over)
    }

    /// Connects on a node whose `brickd` does not answer at the socket in `options`. `own_node` is that node's ID and
    /// the file with its certificate. One of the `backups` (`HOST:PORT`) has to answer with a certificate that is not revoked. The socket is used once
    /// `brickd` is back.
    #[doc(hidden)]
    pub fn connect_through_backups(
        options: ConnectOptions,
        own_node: (NodeId, PathBuf),
        backups: Vec<String>,
        revocations: Revocations,
    ) -> Result<Volume, ConnectError> {
        Router::connect_through_backups(options, own_node, backups, revocations).map(Volume::over)
    }

    /// Whether no volume was named, and the node has chosen this one because the cluster's others are not started.
    #[doc(hidden)]
    pub fn was_chosen(&self) -> bool {
        self.links.first().view.was_chosen.load(Ordering::Relaxed)
    }

    /// Connects as a mirror, which may change the volume only while that is a mirror's target.
    #[doc(hidden)]
    pub fn connect_as_mirror(options: ConnectOptions) -> Result<Volume, ConnectError> {
        Router::connect(options, brickfs_common::mirror::FEATURE_MIRROR).map(Volume::over)
    }

    /// Connects to a snapshot of this volume with the same credentials. The snapshot does not count as mounted.
    #[doc(hidden)]
    pub fn browse(&self, snapshot: &str) -> Result<Volume, ConnectError> {
        self.links.browse(snapshot).map(Volume::over)
    }

    /// Connects through a program that runs the sessions itself. `drive` and `poll` are then unnecessary, and `call` and
    /// `shutdown` must not be used. The volume ends when the program drops its tasks.
    #[doc(hidden)]
    pub async fn connect_embedded(
        options: ConnectOptions,
        id: ClientId,
        embedding: Arc<dyn Embedding>,
    ) -> Result<Volume, ConnectError> {
        Router::connect_embedded(options, id, embedding).await.map(Volume::over)
    }

    /// Saves what `restore` needs, now and whenever it changes. To be called before the first lock.
    #[doc(hidden)]
    pub fn save_to(&self, records: &Records) {
        self.links.save_to(records);
    }

    /// Rebuilds the client of a process that has died, without a server. Set the callbacks, and then call `resume` once.
    #[doc(hidden)]
    pub fn restore(records: &Records, embedding: Option<Arc<dyn Embedding>>) -> Result<Volume, ConnectError> {
        Router::restore(records, embedding).map(Volume::over)
    }

    /// Connects a restored client in the background, and reclaims its open files and locks.
    #[doc(hidden)]
    pub fn resume(&self, reclaims: &Reclaims) -> Result<(), ConnectError> {
        if let Some(striper) = &self.striper {
            reclaims.owners.iter().for_each(|(gfid, _)| striper.note_locked(*gfid));
        }
        self.links.resume(reclaims)
    }

    /// Whether a node has accepted the client since `resume`, or else why none has. `None` until all have been tried.
    #[doc(hidden)]
    pub fn resumption(&self) -> Option<Result<(), ConnectError>> {
        self.links.resumption()
    }

    /// The same for each of these sessions whose node leads a set.
    #[doc(hidden)]
    pub fn resumption_of_primaries(&self, sessions: &[usize]) -> Vec<Option<Result<(), ConnectError>>> {
        self.links.resumption_of_primaries(sessions)
    }

    /// Checks that a successor could connect wherever this client is connected. Returns the numbers of those sessions. It blocks.
    #[doc(hidden)]
    pub fn try_connections(&self, timeout: Duration) -> Result<Vec<usize>, String> {
        self.links.try_connections(timeout)
    }

    /// The sizes to which failed writes on a striped volume are rolled back. `None` while a write or a rollback is under way.
    #[doc(hidden)]
    pub fn known_sizes(&self) -> Option<Vec<(Gfid, u64)>> {
        self.striper.as_ref().map_or(Some(Vec::new()), |striper| striper.known_sizes())
    }

    /// Takes them over from an earlier process.
    #[doc(hidden)]
    pub fn note_sizes(&self, sizes: &[(Gfid, u64)]) {
        self.striper.iter().for_each(|striper| striper.note_sizes(sizes));
    }

    fn over(links: Arc<Router>) -> Volume {
        let timeout = links.first().options.timeout;
        let striper = links.map().stripes.map(|stripes| Striper::new(links.clone(), stripes, timeout));
        let on_locks_lost = Arc::<OnceLock<OnLocksLost>>::default();
        let (weak_striper, callback) =
            (striper.as_ref().map(Arc::downgrade).unwrap_or_default(), on_locks_lost.clone());
        links.set_on_locks_lost(Arc::new(move |objects: &[ObjectRef]| {
            weak_striper.upgrade().iter().for_each(|striper| striper.lose_locks(objects));
            callback.get().iter().for_each(|callback| callback(objects));
        }));
        Volume { links, striper, on_locks_lost }
    }

    /// The newest volume map.
    pub fn map(&self) -> Arc<VolumeMap> {
        self.links.map()
    }

    /// Where the nodes of the volume are reached by others.
    pub fn addresses(&self) -> Vec<String> {
        self.links.addresses()
    }

    /// The directory that is the root for this client: the volume's own, unless it was given another one.
    pub fn root(&self) -> ObjectRef {
        self.links.root()
    }

    pub(crate) fn has_file_handles(&self) -> bool {
        self.links.first().view.has_file_handles.load(Ordering::Relaxed)
    }

    /// Whether a node stands in for the only voter: what is read may be old, and changes are refused with EROFS. Writes
    /// and attributes are not, for a program may have been told long ago that they are done: who takes more asks here first.
    pub fn is_read_without_lease(&self) -> bool {
        self.links.first().view.stand_in().is_some()
    }

    /// How often an answer has shown that all copies of a set have lost power since its answer before.
    pub fn losses_count(&self) -> u64 {
        self.links.first().view.losses_count()
    }

    /// Whether there is a session with the primary of each set. One that has broken is counted by `session` only when the
    /// next one begins.
    pub fn reaches_all_sets(&self) -> bool {
        self.links.reach_all_sets()
    }

    /// Why each node that leads a set has no session with this client, or `None` during the first attempt to connect to it.
    #[doc(hidden)]
    pub fn unreached_primaries(&self) -> Vec<Option<String>> {
        let leads = self.links.first().view.leads();
        let leading = self.links.all().enumerate().filter(|(place, _)| leads.iter().any(|lead| lead.place == *place));
        leading.filter_map(|(_, link)| link.shared.check_open().err()).collect()
    }

    /// Counts the sessions: what was learned in an earlier one may have changed meanwhile.
    pub fn session(&self) -> u64 {
        self.links.all().map(|link| link.shared.session()).sum()
    }

    /// The session, if there is one with the node on this machine and this client's lease there is good for a while
    /// yet: until then what the brick has passed over it may be read without asking.
    pub fn session_with_lease(&self) -> Option<u64> {
        self.links.first().session_with_lease(clock::now()).map(|_| self.session())
    }

    /// For how long a set keeps the locks and open files of a client that it does not hear.
    pub fn lease(&self) -> Duration {
        self.links.first().lease()
    }

    /// Sends an operation to the set that it belongs to; never blocks. `done` runs on the thread that
    /// drives the session, or here if the call fails at once, and must not block either. The operation
    /// goes out when somebody drives: who submits and is not called by the session calls `drive` after it.
    ///
    /// A lookup or a link of a striped file whose parts do not answer has attributes for which `stripes::is_partial` holds.
    pub fn submit(&self, caller: Caller, fop: Fop, done: Done) {
        let done = traced(&fop, done);
        match &self.striper {
            Some(striper) => striper.submit(None, caller, fop, done),
            None => self.links.submit(caller, fop, done),
        }
    }

    /// Sends an operation to a set.
    pub fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        let done = traced(&fop, done);
        match &self.striper {
            Some(striper) => striper.submit(Some(set), caller, fop, done),
            None => self.links.submit_to(set, caller, fop, done),
        }
    }

    /// Sends a read or a listing that no program has asked for yet (`CallHeader::is_prefetch`). Servers before 0.3.0 treat it
    /// as an ordinary one. Striped files are listed without attributes, and reading one gives EREMOTE.
    pub fn prefetch(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        match &self.striper {
            Some(striper) => striper.prefetch(set, caller, fop, done),
            None => self.links.prefetch(set, caller, fop, done),
        }
    }

    /// Whether small operations share a set's session with bulk, so that writes to it should be sent in pieces of
    /// `write_behind::CROWDED_PIECE_BYTES`.
    pub fn is_crowded(&self, set: SetId) -> bool {
        self.links.is_crowded(set)
    }

    /// Bytes of writes to a file on this set that the network holds: the measured bandwidth-delay product, with headroom.
    /// For a striped volume, the paths to the other sets of the group are assumed to be like this one.
    pub fn path_bytes(&self, set: SetId) -> usize {
        let stripes = self.striper.as_ref().and_then(|_| self.map().stripes);
        self.links.path_bytes(set) * stripes.map_or(1, |stripes| usize::from(stripes.count))
    }

    /// An upper bound of the round-trip time to the node that the client connected to first, taken from the session
    /// handshake. `None` if that node is reached through its Unix socket.
    pub fn round_trip(&self) -> Option<Duration> {
        self.links.round_trip()
    }

    /// Whether a set's calls go by a ring and no further: a message costs so little that nothing should wait to share one.
    pub fn is_near(&self, set: SetId) -> bool {
        self.links.is_near(set)
    }

    /// How often calls went out a second time: while it stays the same, calls of a set run in the order in which they were
    /// submitted.
    pub fn asked_again(&self) -> u64 {
        self.links.asked_again()
    }

    /// Runs the sessions on this thread until no operation waits, each for a few milliseconds at most, unless
    /// another thread does. Not for what the session calls.
    pub fn drive(&self) {
        self.links.drive();
    }

    /// The same without sleeping, for as long as `polling` says and `is_called_away`, asked between two looks, does not.
    pub fn poll(&self, is_called_away: impl FnMut() -> bool) -> Polled {
        self.links.poll(is_called_away)
    }

    /// Sends an operation and waits for its reply. Not for what the session calls.
    pub fn call(&self, caller: Caller, fop: Fop) -> FopReply {
        let (sender, reply) = mpsc::channel();
        let done = move |reply| {
            sender.send(reply).ok();
        };
        self.submit(caller, fop, Box::new(done));
        self.drive();
        reply.recv().unwrap_or_else(|_| FopReply::failed(0, Errno::EIO))
    }

    /// Runs `on_tick` on the thread that drives the session several times a second, also while no server answers; it
    /// must not block. The first one stays.
    pub fn on_tick(&self, on_tick: impl Fn(Instant) + Send + Sync + 'static) {
        self.links.first().set_on_tick(Box::new(on_tick));
    }

    /// Runs `on_locks_lost` with the files of which the locks are lost because this client was away for longer than its
    /// lease: what was written or is to be written under them fails. It must not block. The first one stays.
    pub fn on_locks_lost(&self, on_locks_lost: impl Fn(&[ObjectRef]) + Send + Sync + 'static) {
        self.on_locks_lost.set(Arc::new(on_locks_lost)).ok();
    }

    /// Makes all later calls ask for cache leases. `on_event` runs on the thread that drives the session, in order with
    /// the set's replies, and must not block. A recall is acknowledged when it returns. The first callback stays.
    ///
    /// The client's own changes do not recall its leases on the objects and directories that they name.
    pub fn use_leases(&self, on_event: impl Fn(LeaseEvent) + Send + Sync + 'static) {
        self.links.first().view.leases.enable(Box::new(on_event));
    }

    /// The leases that came with a reply. They are available only inside its `done`.
    pub fn leases_of(&self, reply: &FopReply) -> Vec<Lease> {
        leases::granted_with(reply.request)
    }

    /// Makes the next calls ask for the extended attributes of the objects on which they get leases.
    #[doc(hidden)]
    pub fn expect_xattr_queries(&self) {
        self.links.first().view.leases.expect_xattr_queries();
    }

    /// Those attributes, once, inside a reply's `done`. They count only if `leases_of` has their lease.
    #[doc(hidden)]
    pub fn take_xattrs(&self, reply: &FopReply) -> Vec<(Lease, brickfs_common::leases::Xattrs)> {
        leases::take_xattrs(reply.request)
    }

    /// Asks a set for a new term; call `drive` afterwards. `done` runs after `LeaseEvent::Term`, or without it if the set
    /// refuses or is silent for about a term.
    pub fn renew_term(&self, set: SetId, done: Box<dyn FnOnce() + Send>) {
        leases::renew(self.links.of_set(set), set, done);
    }

    /// While this is set, no recall is acknowledged, so the servers wait for the end of the term.
    #[doc(hidden)]
    pub fn hold_acknowledgements(&self, holds: bool) {
        self.links.first().view.leases.holds_acknowledgements.store(holds, std::sync::atomic::Ordering::Release);
    }

    /// The node on this host, if the client has connected through its Unix socket.
    pub fn own_node(&self) -> Option<NodeId> {
        let first = self.links.first();
        first.node().filter(|_| !first.options.is_remote())
    }

    /// A position at which all leases that the client still has from a set were valid. `None` if backups serve no reads.
    #[doc(hidden)]
    pub fn lease_mark(&self, set: SetId) -> Option<Position> {
        leases::mark(self.links.of_set(set), set)
    }

    /// Sends the request of a `BackupRead` to a node. It fails unless that node's replica serves it in time.
    #[doc(hidden)]
    pub fn read_backup(
        &self,
        node: NodeId,
        caller: Caller,
        is_prefetch: bool,
        (fop, version): (Fop, FileVersion),
        done: Done,
    ) {
        let link = self.links.all().find(|link| link.shared.node() == Some(node));
        let Some((link, file)) = link.zip(fop.objects()[0]) else { return done(FopReply::failed(0, Errno::EIO)) };
        let limit = Limit { patience: Some(BACKUP_PATIENCE), version: Some(version), is_prefetch, ..Limit::NONE };
        let done = if is_prefetch { done } else { traced(&fop, done) };
        link.shared.submit_to_backup((file.home, limit), caller, fop, done);
    }

    /// Opens a file for reading without a request. The caller must have a usable lease on it, and hold the lock that its
    /// `on_event` takes. The server learns of the open when the lease ends.
    pub fn open_locally(&self, object: ObjectRef) {
        self.links.first().view.leases.local_opens().open(object);
    }

    /// Ends one `open_locally`. It submits a release if the server has learnt of the open.
    pub fn close_locally(&self, object: ObjectRef) {
        let was_reported = self.links.first().view.leases.local_opens().close(&object.gfid);
        if was_reported {
            self.submit(Caller::default(), Fop::Release { object }, Box::new(drop));
        }
    }

    /// Whether a write that ends at `end` is far from a full disk or quota. `bytes` counts it and all unanswered writes.
    #[doc(hidden)]
    pub fn has_room(&self, file: ObjectRef, end: u64, bytes: u64) -> bool {
        let stripes = self.striper.as_ref().and_then(|_| self.map().stripes).filter(|it| end > it.block_bytes);
        self.links.first().view.headrooms.has_room(file.gfid, bytes, stripes, clock::now())
    }

    /// How long a call waits for its servers. `None` for ever.
    #[doc(hidden)]
    pub fn timeout(&self) -> Option<Duration> {
        self.links.first().options.timeout
    }

    /// Sends a change from the queue of a mount with `-o writeback`. It must not concern a striped file. It has no timeout
    /// unless a thread waits for it.
    #[doc(hidden)]
    pub fn submit_queued(&self, route: (SetId, Queued), caller: Caller, fop: Fop, done: Done) {
        let done = traced(&fop, done);
        self.links.submit_queued(route, caller, fop, done);
    }

    /// Sets the status of such a mount. The nodes learn it within a tick, or from `announce_status`.
    #[doc(hidden)]
    pub fn set_status(&self, status: Status) {
        self.links.first().view.writeback.set(status);
    }

    /// Tells all nodes the status. `done` gets their offer, unless one that has to know it does not answer.
    #[doc(hidden)]
    pub fn announce_status(&self, done: Box<dyn FnOnce(Option<Offer>) + Send>) {
        crate::permits::announce(&self.links, done);
    }

    /// Ends the session; calls that wait fail with EIO. After `use_leases`, the session's callbacks must not call this.
    pub fn shutdown(&self) {
        let (sent, answered) = mpsc::channel();
        self.links.all().for_each(|link| leases::give_up(&link.shared, &sent));
        drop(sent);
        if answered.try_recv() == Err(mpsc::TryRecvError::Empty) {
            self.drive();
            answered.recv_timeout(GIVE_UP_TIMEOUT).ok();
        }
        self.links.shut_down();
    }
}
