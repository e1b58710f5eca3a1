//! The state of a session. Its lock is held for a few lines, and never while a reply is handed out. `VolumeView` may be read
//! under it.

use super::rings::Rings;
use crate::calls::locks::HeldLocks;
use crate::calls::numbers::{Numbers, Row};
use crate::calls::opens::Opens;
use crate::calls::outgoing::Outgoing;
use crate::calls::pending::{PendingCall, PendingTable};
use crate::clock;
use crate::lent::Borrowed;
use crate::options::ConnectOptions;
use crate::polling::{Activity, CLIENT_QUIET_MAX};
use crate::routing::leases::Leases;
use crate::routing::view::VolumeView;
use crate::types::{Caller, Done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FENCE_NO_LOCKS, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_common::leases::{LeaseRequest, Report, Terms};
use brickfs_proto::map_patches::KnownPieces;
use brickfs_proto::v1;
use bytes::Bytes;
use futures::future::AbortHandle;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Most calls that wait for answers, or to be sent; above it a call fails at once.
pub(super) const PENDING_MAX: usize = 65536;
/// A thread that has waited this long is looked after: it may have been sent a signal.
pub(super) const PATIENCE: Duration = Duration::from_millis(200);

/// The thread that runs the session's tasks (`event_loop`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Owner {
    /// Nobody does.
    #[default]
    Nobody,
    /// Somebody does.
    Thread,
    /// Nobody does, and calls wait: the session's thread has to.
    HandedOver,
}

/// Called when a renewal has ended, with or without a term.
pub type Renewed = Box<dyn FnOnce() + Send>;

/// The part of one session.
#[derive(Default)]
pub(super) struct SessionLeases {
    pub terms: Terms,
    /// The renewals in flight, each with the time of its sending.
    pub renewals: BTreeMap<SetId, (Instant, Vec<Renewed>)>,
    /// Goes with the next call that is numbered.
    pub report: Option<Report>,
}

impl SessionLeases {
    /// Whether a recall may arrive at any moment.
    pub fn expects_recalls(&self) -> bool {
        self.terms.sets().next().is_some()
    }

    /// What a new call carries.
    pub fn next_request(&mut self, all: &Leases) -> Option<v1::LeaseRequest> {
        let (last_abandoned, report) = (all.last_abandoned.load(Ordering::Acquire), self.report.take());
        all.is_enabled().then(|| LeaseRequest { last_abandoned, report, wants_xattrs: all.take_xattr_call() }.into())
    }
}

#[derive(Default)]
pub(super) struct State {
    pub pending: PendingTable,
    pub opens: Opens,
    pub locks: HeldLocks,
    pub leases: SessionLeases,
    pub outgoing: Outgoing,
    /// Why there is no session.
    pub trouble: String,
    /// Since when.
    pub lost_since: Option<Instant>,
    /// Since then the node has said that this client was removed: no call waits for a session.
    pub is_removed: bool,
    pub last_sent: Option<Instant>,
    /// When the last handshake was sent.
    pub greeted: Option<Instant>,
    /// How long the answer to it took.
    pub handshake_time: Duration,
    /// When the newest call was sent that has succeeded: the lease runs from then on at least. An error does not say so: a
    /// node that leads no more, or whose set takes no changes, refuses before it looks at the lease.
    pub confirmed: Option<Instant>,
    /// When the newest call was sent that the node has answered, in whatever way.
    pub answered: Option<Instant>,
    /// Files whose locks did not come along from a former primary, where the lease was over. Reported with the next welcome.
    pub expired: Vec<ObjectRef>,
    /// When the lease was last renewed by a call of its own.
    pub renewed: Option<Instant>,
    /// The node was last told that this client may have locks.
    pub has_told_locks: bool,
    /// The version of the write-back status that the node was last told.
    pub told_status: u64,
    pub lease: Duration,
    /// What the node has passed over this session is not to be read any more.
    pub are_files_void: bool,
    /// Memory of the node for data on its way, in this session.
    pub borrowed: Option<Borrowed>,
    pub rings: Option<Arc<Rings>>,
    pub owner: Owner,
    /// Calls that a set could not run because it could not ask another one: sent again at the next tick.
    pub later: BTreeSet<u64>,
    /// Calls wait for longer than they should.
    pub is_troubled: bool,
    /// Since when the event loop has been free.
    pub free_since: Option<Instant>,
    /// Calls were answered since the event loop was taken.
    pub has_served: bool,
    /// The session has ended, whatever comes of it still, and the node is to be greeted anew, see `failover`.
    pub needs_handshake: bool,
    /// What reads the session's replies.
    pub serving: Option<AbortHandle>,
    /// The node offers reads without a lease: the epochs of the sets as it knows them.
    pub offered_in: Option<Vec<u64>>,
    pub is_shut_down: bool,
    /// It continues the session of an earlier process, and has not completed a handshake yet.
    pub is_resuming: bool,
    /// The start of its first attempt to connect in the background, until that attempt has ended.
    pub opening_since: Option<Instant>,
    /// Whether the node has refused the last attempt that failed. `None` if none has failed.
    pub was_refused: Option<bool>,
}

impl State {
    /// The `fence` of a renewal, which says whether the client has locks.
    pub(super) fn renewal_fence(&self) -> u64 {
        if self.has_told_locks { 0 } else { FENCE_NO_LOCKS }
    }

    pub(super) fn add_call(&mut self, pending: PendingCall) {
        if let Some(call) = &pending.lock {
            self.locks.comes(call);
        }
        self.pending.insert(pending);
    }

    /// Ends the session; the node is to be greeted anew. Answers what is to be stopped.
    pub(super) fn end_for_handshake(&mut self) -> Option<AbortHandle> {
        self.needs_handshake = true;
        self.close("reconnecting to the node: a set has a new primary".to_owned());
        if self.owner == Owner::Nobody {
            self.owner = Owner::HandedOver;
        }
        self.serving.take()
    }

    /// There is no session, and why.
    pub(super) fn close(&mut self, trouble: String) {
        self.outgoing.close();
        (self.borrowed, self.rings) = (None, None);
        self.trouble = trouble;
        self.lost_since.get_or_insert_with(clock::now);
    }
}

/// Called on the thread that drives the session several times a second; must not block.
pub type OnTick = Box<dyn Fn(Instant) + Send + Sync>;

/// Called with the files of which this client has lost its locks, before any further call is sent; must not block.
pub type OnLocksLost = Arc<dyn Fn(&[ObjectRef]) + Send + Sync>;

/// What all sessions of a client have in common.
#[derive(Clone)]
pub(crate) struct Client {
    pub id: ClientId,
    /// What the nodes have said of the volume.
    pub view: Arc<VolumeView>,
    pub numbers: Arc<Numbers>,
}

/// What a session needs from the `Router` above it, for everything that involves other sessions.
pub(crate) trait Peers: Send + Sync {
    /// The map may have changed: from now on calls go where it says.
    fn follow(self: Arc<Self>);
    /// Objects have got these homes. With `is_awaited` their new homes have said so, and wait for this client.
    fn relocate(&self, objects: &[ObjectRef], is_awaited: bool);
    /// Checks whether another session has to take all reads, or none any more.
    fn look_at_stand_in(self: Arc<Self>, now: Instant);
    /// Checks whether the client still has locks.
    fn look_at_locks(&self, now: Instant);
    /// Sends an operation to a set.
    fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done);
    /// Sends a call that did not run to another set.
    fn adopt(&self, pending: PendingCall, set: SetId);
}

/// The session with one node. It outlives its streams.
pub struct Session {
    pub(crate) options: ConnectOptions,
    /// No call waits any more, or the volume is shut down.
    pub(crate) quiet: Notify,
    /// A replicated set has put off a recent call. The usual cause is a new epoch, which takes milliseconds.
    pub(crate) put_off: Notify,
    /// The event loop was handed over with calls waiting, or the volume is shut down.
    pub(super) loop_handed_over: Condvar,
    pub(crate) activity: Activity,
    pub(super) client: ClientId,
    pub(super) numbers: Arc<Numbers>,
    /// Its place among the client's sessions.
    pub(super) place: usize,
    /// The node that this is a session with, once it is known: no other one may answer.
    pub(super) node: OnceLock<NodeId>,
    /// What it and the others have said of the volume.
    pub(crate) view: Arc<VolumeView>,
    /// Takes calls that belong to sets of other nodes.
    peers: OnceLock<Weak<dyn Peers>>,
    state: Mutex<State>,
    /// No other lock is taken while this one is held.
    pub(super) map_pieces: Mutex<KnownPieces>,
    pub(super) session: AtomicU64,
    pub(super) ticks: AtomicU64,
    pub(super) on_tick: OnceLock<OnTick>,
    pub(super) on_locks_lost: OnceLock<OnLocksLost>,
}

impl Session {
    pub(crate) fn new(options: ConnectOptions, client: &Client, place: usize) -> Session {
        let pending = PendingTable::new(Row::new(client.numbers.clone(), place));
        Session {
            options,
            quiet: Notify::new(),
            put_off: Notify::new(),
            loop_handed_over: Condvar::new(),
            activity: Activity::new(CLIENT_QUIET_MAX),
            client: client.id,
            numbers: client.numbers.clone(),
            place,
            node: OnceLock::new(),
            view: client.view.clone(),
            peers: OnceLock::new(),
            state: Mutex::new(State {
                pending,
                locks: HeldLocks::new(client.view.records.clone()),
                ..State::default()
            }),
            map_pieces: Mutex::default(),
            session: AtomicU64::new(0),
            ticks: AtomicU64::new(0),
            on_tick: OnceLock::new(),
            on_locks_lost: OnceLock::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The session's node. `None` before the first handshake, if any node will do.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node.get().copied()
    }

    /// Says which node this has to be a session with.
    pub(crate) fn expect(&self, node: NodeId) {
        self.node.set(node).ok();
    }

    /// Number of the newest session.
    pub(crate) fn session(&self) -> u64 {
        self.session.load(Ordering::Acquire)
    }

    pub(crate) fn set_on_tick(&self, on_tick: OnTick) {
        // A second one is not taken: the volume has one user.
        self.on_tick.set(on_tick).ok();
    }

    pub(crate) fn set_on_locks_lost(&self, on_locks_lost: OnLocksLost) {
        // As above.
        self.on_locks_lost.set(on_locks_lost).ok();
    }

    pub(crate) fn shut_down(&self) {
        self.lock().is_shut_down = true;
        self.quiet.notify_one();
        self.loop_handed_over.notify_all();
    }

    /// Whether the node has greeted, and the session has not ended since.
    pub(crate) fn is_open(&self) -> bool {
        self.lock().outgoing.is_open()
    }

    /// Whether small calls share the stream with bulk.
    pub(crate) fn is_crowded(&self) -> bool {
        self.lock().outgoing.is_crowded()
    }

    /// See `Outgoing::path_bytes`.
    pub(crate) fn path_bytes(&self) -> usize {
        self.lock().outgoing.path_bytes()
    }

    /// How long the node took to answer the last session handshake.
    pub(crate) fn handshake_time(&self) -> Duration {
        self.lock().handshake_time
    }

    /// What a call has read, if the node has put it into the memory that it has lent.
    pub(crate) fn take_lent(&self, request: u64, length: u32) -> Option<Bytes> {
        self.lock().borrowed.as_mut()?.take_data(request, length)
    }

    /// Lets the stream look for calls. Called by who drives, from within the runtime.
    pub(crate) fn wake_stream(&self) {
        let waker = self.lock().outgoing.take_waker();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether this session counts an object as open.
    pub(crate) fn has_open(&self, gfid: &Gfid) -> bool {
        self.lock().opens.is_open(gfid)
    }

    /// Ends a session that cannot be relied on; a new handshake follows.
    pub(crate) fn give_up_session(&self, why: &str) {
        tracing::error!(volume = %self.options.volume, "the session is abandoned: {why}");
        let serving = self.lock().end_for_handshake();
        serving.iter().for_each(AbortHandle::abort);
        self.wake_stream();
    }

    /// Whom to give calls that belong to sets of other nodes.
    pub(crate) fn set_peers(&self, peers: Weak<dyn Peers>) {
        // The first ones stay: a session belongs to one volume.
        self.peers.set(peers).ok();
    }

    pub(super) fn peers(&self) -> Option<Arc<dyn Peers>> {
        self.peers.get().and_then(Weak::upgrade)
    }
}

pub(super) fn answer_all(calls: Vec<PendingCall>, errno: Errno) {
    for pending in calls {
        let request = pending.call.request;
        (pending.done)(FopReply::failed(request, errno));
    }
}
