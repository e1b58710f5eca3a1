//! Watches the disk of the state directory: reports it when it is full, and restarts the node inside its process when Raft has
//! stopped for a disk error and the disk works again.
//!
//! Neither openraft nor sled continues after a failed write. The restart also reopens the node's bricks, so it waits longer
//! each time.

use crate::manager::node::Node;
use crate::manager::recovery::DB_NAME;
use crate::manager::reserve;
use crate::manager::ticks::every;
use brickfs_common::cluster::host_facts::STATE_FULL_BYTES;
use rustix::fs::Advice;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Earlier restarts no longer count once the store has worked for this long.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);

/// It is static because a restart replaces everything else.
static RESTARTS: AtomicU32 = AtomicU32::new(0);

/// Tells the other nodes whether the disk is full. Asking it when they ask could keep them waiting for a disk that hangs.
pub(super) async fn watch_space(node: Arc<Node>) {
    let mut ticks = every(PAUSE_MIN);
    loop {
        ticks.tick().await;
        let dir = node.state_dir.clone();
        // A disk that fails is reported when Raft stops.
        if let Ok(Ok(space)) = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&dir)).await {
            let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
            node.is_store_full.send_replace(space.f_blocks > 0 && free_bytes < STATE_FULL_BYTES);
        }
    }
}

/// Runs until it has asked for the restart, or is dropped.
pub(super) async fn restart_when_writable(node: Arc<Node>) {
    let started = Instant::now();
    while !node.member.has_store_failed() {
        sleep(PAUSE_MIN).await;
    }
    let earlier = if started.elapsed() < FORGET_AFTER { RESTARTS.load(Ordering::Relaxed) } else { 0 };
    RESTARTS.store(earlier.saturating_add(1), Ordering::Relaxed);
    sleep(PAUSE_MIN.saturating_mul(2_u32.saturating_pow(earlier)).min(PAUSE_MAX)).await;
    loop {
        let dir = node.state_dir.clone();
        let prepare = move || reserve::test_disk(&dir).and_then(|()| drop_cache(&dir.join(DB_NAME)));
        if matches!(tokio::task::spawn_blocking(prepare).await, Ok(Ok(()))) {
            tracing::warn!("the disk of the state directory works again: reopening the cluster store and the bricks");
            return node.set_rejoined();
        }
        sleep(PAUSE_MIN).await;
    }
}

/// After a failed write-back, Linux caches pages that the disk lacks. Raft must not acknowledge entries from those (R8).
fn drop_cache(store: &Path) -> io::Result<()> {
    for entry in fs::read_dir(store)?.chain(fs::read_dir(store.join("blobs"))?) {
        let file = File::open(entry?.path())?;
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
