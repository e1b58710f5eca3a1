//! Lets a request that needs uncached metadata wait while another thread reads it. The request then runs as usual, and finds the
//! metadata in memory instead of waiting for the disk under the shard's lock.

use crate::request::Request;
use crate::{BoxFuture, PeerCall, State, Volume};
use brickfs_common::fop::Fop;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::replicate::position::Position;
use brickfs_replication::message::{Message, Stream};
use brickfs_set::replication::uncached::Needs;
use brickfs_store::Metadata;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The reads that one lane has in progress.
const THREADS_MAX: usize = 16;
/// Further requests read under the lock.
const WAITING_MAX: usize = 4_096;
/// The same for the size of the replication messages that wait.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// After this, a request reads under the lock. If the disk hangs, the shard then stalls and its sets fail over.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The same for a replication message, which has to be answered well before its replica counts as slow.
const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A queue of reads. The semaphores are never closed.
struct Lane {
    waiting: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

impl Default for Lane {
    fn default() -> Lane {
        Lane { waiting: Arc::new(Semaphore::new(WAITING_MAX)), threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }
}

type MessageId = (SetId, Stream, Position);

/// The reads of one shard. The lanes keep a walk over a cold tree from delaying replication, and cached listings.
#[derive(Default)]
pub struct Limits {
    requests: Lane,
    listings: Lane,
    messages: Lane,
    /// The size of each message that waits. It is locked last.
    held: Arc<Mutex<BTreeMap<MessageId, usize>>>,
}

/// What to do with a message from another replica.
pub enum Turn {
    Now,
    /// Handle it directly after this, without another wait.
    After(BoxFuture<()>),
    /// It repeats one that is waiting. Otherwise one of the two could run long after its step has ended.
    Never,
}

/// What a client's request has to wait for. Later requests overtake it, so changes never wait here (PROTOCOL 32).
pub fn for_request(request: &Request) -> Option<BoxFuture<()>> {
    let (object, name) = match &request.fop {
        Fop::Lookup { parent, name } | Fop::LookupOpen { parent, name, .. } => (parent.gfid, Some(name.as_bytes())),
        Fop::GetAttr { object }
        | Fop::ReadDir { directory: object, after: 0, .. }
        | Fop::Open { object, truncate: false, .. }
        | Fop::Read { object, .. }
        | Fop::ReadLink { object }
        | Fop::GetXattr { object, .. }
        | Fop::ListXattr { object } => (object.gfid, None),
        _ => return None,
    };
    start(&request.volume, request.set(), Metadata { object, names: name.as_slice() })
}

/// The same for the calls that another shard makes for a lookup.
pub fn for_peer_call(volume: &Volume, set: SetId, call: &PeerCall) -> Option<BoxFuture<()>> {
    let (object, name) = match call {
        PeerCall::Look { place } | PeerCall::Confirm { place, .. } => (place.parent(), Some(&place.name[..])),
        PeerCall::GetAttr { gfid } => (*gfid, None),
        _ => return None,
    };
    start(volume, set, Metadata { object, names: name.as_slice() })
}

/// A future that reads the metadata, unless that is in memory.
pub fn start(volume: &Volume, set: SetId, wanted: Metadata<'_>) -> Option<BoxFuture<()>> {
    let read = volume.lock().brick(set)?.store().prefetcher(wanted)?;
    volume.shared.prefetches.requests.run(volume, read, WAIT_MAX)
}

/// Decides whether another replica's message waits. Later messages then overtake it, as they may on the network: a backup
/// applies each effect after those that it depends on.
pub fn for_message(volume: &Volume, state: &mut State, set: SetId, message: &Message) -> Turn {
    let (Some(needs), Limits { messages, held, .. }) = (Needs::of(message), &volume.shared.prefetches) else {
        return Turn::Now;
    };
    let id = (set, needs.stream, needs.position);
    if lock(held).contains_key(&id) {
        return Turn::Never;
    }
    let read = state.brick(set).and_then(|engine| needs.prefetcher(engine.store()));
    let read = read.filter(|_| lock(held).values().sum::<usize>() + needs.bytes <= MESSAGE_BYTES_MAX);
    let Some(done) = read.and_then(|read| messages.run(volume, read, MESSAGE_WAIT_MAX)) else { return Turn::Now };
    lock(held).insert(id, needs.bytes);
    let held = held.clone();
    Turn::After(Box::pin(async move {
        done.await;
        lock(&held).remove(&id);
    }))
}

/// A future that reads a directory's names, if they take blocks of their own. Nothing shows whether those are in memory.
pub fn for_listing(volume: &Volume, set: SetId, directory: Gfid) -> Option<BoxFuture<()>> {
    let read = volume.lock().brick(set)?.store().listing_prefetcher(&directory)?;
    volume.shared.prefetches.listings.run(volume, read, WAIT_MAX)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Lane {
    fn run(&self, volume: &Volume, read: Box<dyn FnOnce() + Send>, patience: Duration) -> Option<BoxFuture<()>> {
        let place = self.waiting.clone().try_acquire_owned().ok()?;
        let (threads, world) = (self.threads.clone(), volume.shared.world.clone());
        let done = async move {
            let thread = threads.acquire_owned().await;
            let (sender, done) = oneshot::channel();
            world.run_blocking(Box::new(move || {
                read();
                drop((place, thread));
                sender.send(()).ok();
            }));
            done.await
        };
        Some(Box::pin(async move { _ = tokio::time::timeout(patience, done).await }))
    }
}
