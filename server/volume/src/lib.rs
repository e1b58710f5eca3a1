//! One volume on this node: the sets that have a brick here, the clients, and the operations.
//!
//! An operation is decided under the volume's lock and becomes one effect on one set. It never waits for another set
//! while it holds the lock. Sets ask each other through `peer`: a local set answers within the call, and a remote one
//! answers the same code later.
//!
//! `Volume` is only a handle, and `State` only gives access to the sets. Start reading at `pipeline`, which takes a
//! request to the functions in `namespace`, `data`, `sessions` and `stripes`. `lifecycle::upkeep` starts the background
//! work in `replication` and `recovery`, and `rebalance` moves objects between sets.

#![allow(missing_docs, reason = "only the server's other crates use these items")]

pub mod checkpoints;
pub mod coding;
pub mod data;
pub mod images;
pub mod namespace;
mod options;
mod peer;
mod peer_call;
pub mod pipeline;
pub mod quotas;
pub mod rebalance;
pub mod recovery;
pub mod replication;
pub mod request;
pub mod sessions;
pub mod snapshots;
mod state;
pub mod stripes;
mod world;

use brickfs_common::attr::Attr;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::stripes::Stripes;
use brickfs_records::effect::Outcome;
use brickfs_set::Stop;
use brickfs_set::leases::Leases;
pub use peer_call::{PeerCall, PeerReply};
pub use request::{Ask, Ran};
pub use state::{RELEASED, Slot, State, TO_OPEN};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
pub use world::{AskNode, BoxFuture, Propose, World};

#[cfg(test)]
brickfs_store::simulate_in_tests!();

/// A handle to a volume. Clones are cheap and share the state.
#[derive(Clone)]
pub struct Volume {
    shared: Arc<Shared>,
    /// The handle belongs to a request that reads without a lease (`replication::leaseless_reads`).
    is_without_lease: bool,
    /// The handle belongs to a change that this mount will apply to its own cache.
    author: Option<ClientId>,
}

/// What all handles of a volume share.
struct Shared {
    state: Mutex<State>,
    /// `Clients::leases`, for use without the lock.
    leases: Leases,
    world: Arc<dyn World>,
    /// See `replication::leaseless_reads`.
    stands_in: AtomicBool,
    /// The threads that work on a layout change or a run.
    jobs: rebalance::driver::Jobs,
    /// Whether `quotas::round` has a thread.
    is_tagging: AtomicBool,
    snapshots: snapshots::Jobs,
    /// `VolumeMap::stripes`, which never changes.
    stripes: Option<Stripes>,
    stripe_turns: stripes::Turns,
    unsynced_tails: stripes::UnsyncedTails,
    prefetches: namespace::prefetch::Limits,
}

impl Volume {
    /// A volume over opened bricks. It needs `recovery::transactions::recover` before it is served.
    pub fn new(map: VolumeMap, sets: Vec<Slot>, world: Arc<dyn World>) -> Volume {
        let (stripes, state) = (map.stripes, State::new(map, sets, world.clone()));
        let shared = Shared {
            leases: state.clients.leases.clone(),
            state: Mutex::new(state),
            world,

            stands_in: AtomicBool::new(false),
            jobs: Default::default(),
            is_tagging: AtomicBool::new(false),
            snapshots: Default::default(),
            stripes,
            stripe_turns: Default::default(),
            unsynced_tails: Default::default(),
            prefetches: Default::default(),
        };
        Volume { shared: Arc::new(shared), is_without_lease: false, author: None }
    }

    /// The volume's state. A panic in an operation has been reported; the log makes the bricks whole at
    /// the next start.
    pub fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.is_without_lease = self.is_without_lease;
        state.author = self.author;
        state
    }

    /// A handle for one request that reads without a lease.
    pub fn without_lease(&self) -> Volume {
        Volume { shared: self.shared.clone(), is_without_lease: true, author: None }
    }

    /// A handle for work that outlives the request that starts it. Such work always needs the lease.
    pub fn for_background(&self) -> Volume {
        Volume { shared: self.shared.clone(), is_without_lease: false, author: None }
    }

    pub fn world(&self) -> &dyn World {
        &*self.shared.world
    }

    fn leases(&self) -> &Leases {
        &self.shared.leases
    }

    fn stripes(&self) -> Option<Stripes> {
        self.shared.stripes
    }

    fn is_here(&self, set: SetId) -> bool {
        self.lock().is_here(set)
    }

    /// Attributes of an object, as its home knows them; `None` if it is gone.
    async fn sure_attr_of(&self, object: ObjectRef) -> Result<Option<Attr>, Stop> {
        let attr = self.attr_on(object.home, object.gfid).await?;
        let is_home = attr.as_ref().is_some_and(|attr| attr.home == object.home || object.gfid == Gfid::ROOT);
        if is_home || !self.lock().map.has_moves() {
            return Ok(attr);
        }
        match Box::pin(rebalance::locate::find(self, object.gfid, None)).await? {
            Some(home) => self.attr_on(home, object.gfid).await,
            None => Ok(None),
        }
    }

    async fn attr_on(&self, set: SetId, gfid: Gfid) -> Result<Option<Attr>, Stop> {
        match self.peer(set, PeerCall::GetAttr { gfid }).await? {
            PeerReply::Attr(attr) => Ok(attr.map(|attr| *attr)),
            _ => Err(Errno::EPROTO.into()),
        }
    }

    /// The same, also `None` if it cannot be asked now.
    async fn attr_of(&self, object: ObjectRef) -> Option<Attr> {
        self.sure_attr_of(object).await.unwrap_or_default()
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
                Err(error) => return error.reply(ask.asker.request),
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
                Err(Stop::Retry(_)) => return Stop::UNAVAILABLE.reply(request),
                Err(_) => None,
            };
        }
        reply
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
