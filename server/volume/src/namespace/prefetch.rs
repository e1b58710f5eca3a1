//! Lets a request that needs uncached metadata wait while another thread reads it. The request then runs as usual, and finds the
//! metadata in memory instead of waiting for the disk under the shard's lock.

use crate::request::Request;
use crate::{BoxFuture, PeerCall, Volume};
use brickfs_common::fop::Fop;
use brickfs_common::ids::SetId;
use brickfs_store::Metadata;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The reads that a shard has in progress.
const THREADS_MAX: usize = 16;
/// Further requests read under the lock.
const WAITING_MAX: usize = 4_096;
/// After this, a request reads under the lock. If the disk hangs, the shard then stalls and its sets fail over.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The limits of one shard. The semaphores are never closed.
pub struct Limits {
    waiting: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { waiting: Arc::new(Semaphore::new(WAITING_MAX)), threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }
}

/// What a client's request has to wait for. Later requests overtake it, so changes never wait here (PROTOCOL 32).
pub fn for_request(request: &Request) -> Option<BoxFuture<()>> {
    let (object, name) = match &request.fop {
        Fop::Lookup { parent, name } | Fop::LookupOpen { parent, name, .. } => (parent.gfid, Some(name.as_bytes())),
        Fop::GetAttr { object } | Fop::ReadDir { directory: object, after: 0, .. } => (object.gfid, None),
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
    let read = volume.lock().set(set).ok()?.store().prefetcher(wanted)?;
    let place = volume.shared.prefetches.waiting.clone().try_acquire_owned().ok()?;
    let (threads, world) = (volume.shared.prefetches.threads.clone(), volume.shared.world.clone());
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
    Some(Box::pin(async { _ = tokio::time::timeout(WAIT_MAX, done).await }))
}
