//! One volume on this node: the sets whose bricks are here, its clients, and the operations.
//!
//! An operation is decided under the volume's lock on the set that it concerns, becomes one effect there,
//! and never waits for another set while the lock is held. What concerns several sets is a transaction of
//! messages between them (`peer`, `transaction`). Sets of one node answer each other at once, so that an
//! operation is one uninterrupted call there; with a set elsewhere the same code waits for its answer.
//!
//! Where things are: `names` (find, lookup), `make`, `remove` (unlink, rmdir), `link`, `rename`, `attrs`,
//! `data`, `ranges`, `listing`: the operations; `clients`: who asks; `recover`: the start and the barriers; `compare`,
//! `read_check`: members compared; `stand_in`: reads without a lease.

mod acl_rights;
mod actions;
mod attrs;
mod changers;
pub mod clients;
pub mod compare;
pub mod contacts;
mod data;
mod directories;
mod disks;
pub mod dispatch;
pub mod elastic;
mod flushing;
pub mod handshake;
mod heirs;
mod link;
mod list;
mod listing;
mod lock_grace;
mod lock_table;
mod locks;
mod make;
pub mod members;
pub mod mend;
mod names;
mod nobody;
pub mod outbox;
mod peer;
mod peer_call;
mod periodic_flush;
mod ranges;
mod read_check;
mod recover;
mod remove;
mod rename;
pub mod replay;
mod rescue;
mod room;
mod shrinking;
#[cfg(test)]
pub mod sim;
pub mod stand_in;
mod streams;
pub mod stripes;
mod sync;
#[cfg(test)]
mod tests;
mod transaction;
mod turns;
mod unseen;
pub mod upkeep;
mod write_over;

use crate::brick::effect::{Effect, Outcome, Step};
use crate::brick::set::{Asker, SetEngine};
use crate::brick::slots::TO_OPEN;
use crate::brick::store::BrickStore;
use brickfs_common::attr::{Attr, Timestamp};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CallHeader, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::stripes::Stripes;
use brickfs_common::volume_spec::{self, Atime, ReadCheck};
use clients::Clients;
pub use elastic::departure::restore as restore_transit;
use elastic::overflow::Overflow;
use listing::Snapshots;
use lock_table::LockTable;
pub use peer_call::{PeerCall, PeerReply};
use room::Room;
use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use streams::Writeback;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A future that another set's answer or a background task is.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What a volume takes from around it: clock, randomness, other nodes, background work.
pub trait World: Send + Sync + 'static {
    /// The clock.
    fn now(&self) -> Timestamp;
    /// 128 random bits.
    fn random_id(&self) -> [u8; 16];
    /// Asks a set of another node.
    fn send(&self, to: SetId, call: PeerCall) -> BoxFuture<Result<PeerReply, Errno>>;
    /// Runs a task beside the caller.
    fn spawn(&self, task: BoxFuture<()>);
    /// Runs what sleeps on a disk beside the caller.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.spawn(Box::pin(async move { work() }));
    }
    /// Runs a long task that may wait for disks, on a thread of its own.
    fn run_apart(&self, _name: &str, task: BoxFuture<()>) {
        self.spawn(task);
    }
    /// What an answer of a set without other members waits for: nothing, but where a simulation plays their acknowledgement.
    fn acknowledgement(&self) -> Option<BoxFuture<()>> {
        None
    }
    /// Sets are asked where this map says from now on.
    fn follow(&self, _map: &VolumeMap) {}
}

/// Why an operation did not end here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// It failed.
    Errno(Errno),
    /// It never ran here: the set that coordinates it is on another node.
    GoTo(SetId),
}

impl From<Errno> for Stop {
    fn from(errno: Errno) -> Stop {
        Stop::Errno(errno)
    }
}

/// The result of an operation.
pub type Ran = Result<FopReply, Stop>;

/// Who asks for what, as each operation needs it.
#[derive(Clone, Copy)]
pub struct Ask {
    /// The client and its request number.
    pub asker: Asker,
    /// The set that the client addressed.
    pub set: SetId,
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// A set of the volume as this node has it.
pub enum Slot {
    /// Its brick is open.
    Open(Box<SetEngine>),
    /// Its brick is on this node and is not served.
    Failed(String),
    /// Its brick is on another node.
    Elsewhere,
}

/// What the volume's lock guards.
pub struct State {
    /// The map in force.
    pub map: Arc<VolumeMap>,
    /// How many commands have made the state that it is of.
    pub applied: u64,
    /// The sets, by number.
    pub sets: Vec<Slot>,
    /// The clients.
    pub clients: Clients,
    /// Their locks.
    pub locks: LockTable,
    /// It is served no more: its sessions fail.
    pub is_stopped: bool,
    /// When bricks are to be looked through once more after a loss of power.
    pub mend_at: Option<Instant>,
    /// How long was waited for that last.
    mend_pause: Duration,
    /// They are being looked through.
    pub is_mending: bool,
    world: Arc<dyn World>,
    /// Copied from the handle that holds the lock.
    is_without_lease: bool,
    /// Operations that wait for other sets, with who asked again meanwhile.
    running: HashMap<(ClientId, u64), Vec<oneshot::Sender<FopReply>>>,
    devices: Arc<[Option<u64>]>,
    /// Orphans that a process or a grace time has left are deleted, as far as nobody has them open.
    are_orphans_swept: bool,
    last_time: Timestamp,
    snapshots: Snapshots,
    periodic_flushes: periodic_flush::PeriodicFlushes,
    room: Room,
    disk_watch: disks::DiskWatch,
    overflow: Overflow,
    writeback: Writeback,
    read_only: bool,
    reserve_percent: u8,
    atime: Atime,
    read_check: ReadCheck,
}

/// A handle to a volume. Clones are cheap and share the state.
#[derive(Clone)]
pub struct Volume {
    shared: Arc<Shared>,
    /// The handle belongs to a request that reads without a lease (`stand_in`).
    is_without_lease: bool,
}

/// What all handles of a volume share.
struct Shared {
    state: Mutex<State>,
    world: Arc<dyn World>,
    /// Some set has several members.
    has_replicas: bool,
    /// `SetEngine::told_loss` of the sets with one member, by number: it stays while the brick is open.
    losses: Box<[u64]>,
    /// See `stand_in`.
    stands_in: AtomicBool,
    /// The threads that work on a layout change or a run.
    jobs: elastic::driver::Jobs,
    /// `VolumeMap::stripes`, which never changes.
    stripes: Option<Stripes>,
    stripe_turns: stripes::Turns,
}

impl Volume {
    /// A volume over opened bricks; `recover` before it is served.
    pub fn new(map: VolumeMap, sets: Vec<Slot>, world: Arc<dyn World>) -> Volume {
        let device = |slot: &Slot| match slot {
            // Who leads a set of several members may change: no two sets end together.
            Slot::Open(set) if set.replica.is_none() => Some(set.store.device()),
            Slot::Open(_) | Slot::Failed(_) | Slot::Elsewhere => None,
        };
        let has_replicas = map.sets.iter().any(|set| set.members.len() > 1);
        let devices = sets.iter().map(device).collect();
        let loss = |slot: &Slot| match slot {
            Slot::Open(set) if set.replica.is_none() => set.told_loss(),
            Slot::Open(_) | Slot::Failed(_) | Slot::Elsewhere => 0,
        };
        let losses = sets.iter().map(loss).collect();
        let (mut sets, stripes) = (sets, map.stripes);
        sync::expect_unflushed(&mut sets);
        let mut state = State {
            map: Arc::new(map),
            applied: 0,
            sets,
            clients: Clients::new(),
            locks: LockTable::default(),
            is_stopped: false,
            mend_at: None,
            mend_pause: Duration::ZERO,
            is_mending: false,
            world: world.clone(),
            is_without_lease: false,
            running: HashMap::new(),
            devices,
            are_orphans_swept: false,
            last_time: Timestamp::default(),
            snapshots: Snapshots::new(),
            periodic_flushes: Default::default(),
            room: Room::default(),
            disk_watch: disks::DiskWatch::default(),
            overflow: Overflow::default(),
            writeback: Writeback::default(),
            read_only: false,
            reserve_percent: 1,
            atime: Atime::Relatime,
            read_check: ReadCheck::Off,
        };
        state.read_options();
        state.hold_again();
        let shared = Shared {
            state: Mutex::new(state),
            world,
            has_replicas,
            losses,
            stands_in: AtomicBool::new(false),
            jobs: Default::default(),
            stripes,
            stripe_turns: Default::default(),
        };
        Volume { shared: Arc::new(shared), is_without_lease: false }
    }

    /// The volume's state. A panic in an operation has been reported; the log makes the bricks whole at
    /// the next start.
    pub fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.is_without_lease = self.is_without_lease;
        state
    }

    /// A handle for one request that reads without a lease.
    pub fn without_lease(&self) -> Volume {
        Volume { shared: self.shared.clone(), is_without_lease: true }
    }

    /// A handle for work that outlives the request that starts it. Such work always needs the lease.
    pub fn for_background(&self) -> Volume {
        Volume { shared: self.shared.clone(), is_without_lease: false }
    }

    fn world(&self) -> &dyn World {
        &*self.shared.world
    }

    fn has_replicas(&self) -> bool {
        self.shared.has_replicas
    }

    fn stripes(&self) -> Option<Stripes> {
        self.shared.stripes
    }

    /// Runs work that waits for a disk on another thread. `None` if it was dropped or has panicked.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.world().run_blocking(Box::new(move || drop(sender.send(work()))));
        receiver.await.ok()
    }

    fn is_here(&self, set: SetId) -> bool {
        self.lock().is_here(set)
    }

    /// Attributes of an object, as its home knows them; `None` if it is gone.
    async fn sure_attr_of(&self, object: ObjectRef) -> Result<Option<Attr>, Errno> {
        let attr = self.attr_on(object.home, object.gfid).await?;
        let is_home = attr.as_ref().is_some_and(|attr| attr.home == object.home || object.gfid == Gfid::ROOT);
        if is_home || !self.lock().map.has_moves() {
            return Ok(attr);
        }
        match Box::pin(elastic::locate::find(self, object.gfid, None)).await? {
            Some(home) => self.attr_on(home, object.gfid).await,
            None => Ok(None),
        }
    }

    async fn attr_on(&self, set: SetId, gfid: Gfid) -> Result<Option<Attr>, Errno> {
        match self.peer(set, PeerCall::GetAttr { gfid }).await? {
            PeerReply::Attr(attr) => Ok(attr.map(|attr| *attr)),
            _ => Err(Errno::EPROTO),
        }
    }

    /// The same, also `None` if it cannot be asked now.
    async fn attr_of(&self, object: ObjectRef) -> Option<Attr> {
        self.sure_attr_of(object).await.unwrap_or_default()
    }

    /// Runs an operation that may concern several sets.
    pub async fn run_names(&self, ask: Ask, fop: Fop) -> Ran {
        match fop {
            Fop::Lookup { parent, name } => self.lookup(ask, parent, &name).await,
            Fop::Make { parent, name, making, perm, umask } => {
                self.make(ask, parent, &name, making, (perm, umask)).await
            }
            Fop::Unlink { parent, name } => self.unlink(ask, parent, &name).await,
            Fop::Rmdir { parent, name } => self.rmdir(ask, parent, &name).await,
            Fop::Rename { parent, name, new_parent, new_name, flags } => {
                self.rename(ask, (parent, &name), (new_parent, &new_name), flags).await
            }
            Fop::SetAttr { object, set } => self.set_attr(ask, object, set).await,
            Fop::Link { object, new_parent, new_name } => self.link(ask, object, new_parent, &new_name).await,
            _ => Err(Errno::EOPNOTSUPP.into()),
        }
    }

    /// The reply to a change of names, with fresh attributes of all concerned; homes that were just told of the change
    /// have answered with theirs (`fresh`).
    async fn reply_names(
        &self,
        ask: &Ask,
        object: Option<ObjectRef>,
        parent: ObjectRef,
        new_parent: Option<ObjectRef>,
        fresh: &[Attr],
    ) -> FopReply {
        let mut reply = done(ask.asker.request);
        if let Some(object) = object {
            reply.attr = match self.sure_attr_of(object).await {
                Ok(attr) => attr,
                // The client cannot go on without them; it asks again and gets them with the kept result.
                Err(error) => return FopReply::failed(ask.asker.request, error),
            };
        }
        reply.parent = self.fresh_attr_of(parent, fresh).await;
        if let Some(new_parent) = new_parent {
            reply.new_parent = self.fresh_attr_of(new_parent, fresh).await;
        }
        reply
    }

    async fn fresh_attr_of(&self, object: ObjectRef, fresh: &[Attr]) -> Option<Attr> {
        match fresh.iter().rfind(|attr| attr.gfid == object.gfid) {
            Some(attr) => Some(attr.clone()),
            None => self.attr_of(object).await,
        }
    }

    /// Answers a request that ran before, from its kept result.
    pub async fn reply_again(&self, request: u64, outcome: &Outcome) -> FopReply {
        let object = |known: Option<([u8; 16], SetId)>| known.map(|(gfid, home)| ObjectRef { gfid: Gfid(gfid), home });
        let mut reply = done(request);
        if let Some((count, offset)) = outcome.written {
            reply.result = Ok(Answer::Written { count, offset });
        }
        for (known, attr) in [
            (outcome.object, &mut reply.attr),
            (outcome.parent, &mut reply.parent),
            (outcome.new_parent, &mut reply.new_parent),
        ] {
            let Some(object) = object(known) else { continue };
            *attr = match self.sure_attr_of(object).await {
                Ok(attr) => attr,
                Err(Errno::EHOSTDOWN) => return FopReply::failed(request, Errno::EHOSTDOWN),
                Err(_) => None,
            };
        }
        reply
    }
}

impl State {
    /// Takes over a changed map: options may have changed.
    pub fn update_map(&mut self, map: VolumeMap) {
        while self.sets.len() < map.sets.len() {
            self.sets.push(Slot::Elsewhere);
        }
        self.map = Arc::new(map);
        self.read_options();
    }

    /// Serves the brick of a set that was opened after the volume.
    pub fn put_brick(&mut self, engine: SetEngine) {
        let (at, mut devices) = (usize::from(engine.id.0), self.devices.to_vec());
        devices.resize(self.sets.len(), None);
        devices[at] = engine.replica.is_none().then(|| engine.store.device());
        self.devices = devices.into();
        self.sets[at] = Slot::Open(Box::new(engine));
        self.show_map();
    }

    /// Once the volume has been resized, the sets judge calls by its map.
    fn show_map(&mut self) {
        let map = self.map.elastic.is_some().then(|| self.map.clone());
        self.bricks().for_each(|engine| engine.transit.map.clone_from(&map));
    }

    fn read_options(&mut self) {
        self.show_map();
        self.read_only = volume_spec::is_read_only(&self.map.options);
        self.reserve_percent = volume_spec::reserve_percent(&self.map.options);
        self.atime = volume_spec::atime_of(&self.map.options);
        let before = std::mem::replace(&mut self.read_check, volume_spec::read_check_of(&self.map.options));
        if before != self.read_check {
            self.clients.forget_compared();
            let replicas = self.bricks().filter_map(|engine| engine.replica.as_mut());
            replicas.for_each(|replica| replica.compares.differing.forget());
        }
    }

    /// Whether a set is asked on this node: its brick is here, and leads it.
    fn is_here(&self, set: SetId) -> bool {
        match self.sets.get(usize::from(set.0)) {
            Some(Slot::Open(engine)) => {
                engine.replica.as_ref().is_none_or(|replica| replica.is_primary()) || self.is_without_lease
            }
            Some(Slot::Failed(_)) => self.map.sets.get(usize::from(set.0)).is_none_or(|set| set.members.len() == 1),
            Some(Slot::Elsewhere) => false,
            None => true,
        }
    }

    /// A set of this node: EIO if its brick is not served here, and is the only one.
    pub fn set(&mut self, set: SetId) -> Result<&mut SetEngine, Errno> {
        // Whatever is going to be done with it finds room in its log.
        self.make_log_room(set);
        let has_others = !self.is_stopped && self.is_replicated(set);
        match self.sets.get_mut(usize::from(set.0)) {
            Some(Slot::Open(engine)) if engine.leads() || self.is_without_lease => Ok(engine),
            // Another member leads it, or this one not yet.
            Some(Slot::Open(_)) => Err(Errno::EHOSTDOWN),
            // It will be opened, or another member will lead.
            Some(Slot::Failed(_) | Slot::Elsewhere) if has_others => Err(Errno::EHOSTDOWN),
            Some(Slot::Failed(why)) if why == TO_OPEN => Err(Errno::EHOSTDOWN),
            // It was removed while the operation ran.
            Some(Slot::Elsewhere) if self.map.elastic.is_some() => Err(Errno::EHOSTDOWN),
            Some(Slot::Failed(_) | Slot::Elsewhere) => Err(Errno::EIO),
            None => Err(Errno::ESTALE),
        }
    }

    /// The sets that are decided about here.
    pub fn open_sets(&mut self) -> impl Iterator<Item = &mut SetEngine> {
        let is_without_lease = self.is_without_lease;
        self.bricks().filter(move |engine| engine.leads() || is_without_lease)
    }

    /// The sets of which a brick is open here.
    pub fn bricks(&mut self) -> impl Iterator<Item = &mut SetEngine> {
        self.sets.iter_mut().filter_map(|slot| match slot {
            Slot::Open(engine) => Some(&mut **engine),
            Slot::Failed(_) | Slot::Elsewhere => None,
        })
    }

    /// The numbers of all sets of the volume that have not been removed.
    fn set_ids(&self) -> impl Iterator<Item = SetId> + use<> {
        let map = self.map.clone();
        (0..map.sets.len() as u16).map(SetId).filter(move |set| !map.is_retired(*set))
    }

    /// The time of a decision: the clock, never before an earlier decision's.
    fn now(&mut self) -> Timestamp {
        self.last_time = self.last_time.max(self.world.now());
        self.last_time
    }

    fn dentry_set(&self, parent: &Gfid, name: &brickfs_common::name::Name) -> SetId {
        self.map.layout.dentry_set(parent, name)
    }

    /// Commits an effect on a set and keeps its result for retries.
    fn commit(
        &mut self,
        set: SetId,
        asker: Option<Asker>,
        time: Timestamp,
        steps: Vec<Step>,
        outcome: Outcome,
    ) -> Result<Effect, Errno> {
        self.check_reign(set, asker)?;
        let effect = self.set(set)?.commit(asker, time, steps, outcome)?;
        self.clients.remember(set, &effect);
        Ok(effect)
    }

    /// Turns the log of a set that is full; the results that clients may still ask for go with it.
    fn make_log_room(&mut self, set: SetId) {
        let Some(Slot::Open(engine)) = self.sets.get_mut(usize::from(set.0)) else { return };
        if !engine.store.log_is_full() {
            return;
        }
        let mut kept = engine.kept_records();
        kept.extend(self.clients.kept_results(set));
        if let Err(error) = engine.store.turn_log(&kept) {
            tracing::error!(%set, "cannot rotate the effect log: {error}");
        }
        if engine.replica.is_some()
            && let Some(flush) = engine.store.log_head_flusher()
        {
            self.world.run_blocking(flush);
        }
        self.log_untold(set);
    }
}

impl Ask {
    /// From a call's header.
    pub fn new(client: ClientId, header: &CallHeader) -> Ask {
        let asker = Asker { client, request: header.request };
        Ask { asker, set: SetId(header.set), uid: header.uid, gid: header.gid }
    }
}

/// A reply without attributes.
fn done(request: u64) -> FopReply {
    FopReply::done(request)
}

/// An object as outcomes carry it.
fn known(object: ObjectRef) -> Option<([u8; 16], SetId)> {
    Some((object.gfid.0, object.home))
}
