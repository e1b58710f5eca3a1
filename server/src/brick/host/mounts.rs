//! What an administrator can see of the mounts that this node serves, and the eviction of one.
//!
//! An eviction refuses a mount until its lease has expired, which to the mount is a network partition. Ending the lease
//! early would not be safe: the mount relies on its length when it reclaims locks after a failover, and when it resends
//! writes to the parts of a striped file.

use super::{Host, SessionHandle, lock};
use crate::brick::activity::{Activity, Source};
use crate::brick::volume::sessions::clients::CLIENT_LEASE;
use anyhow::{Context as _, bail};
use brickfs_common::fop::Hello;
use brickfs_common::ids::{ClientId, VolumeId};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an eviction is waited for. A stall of this node extends the lease.
pub const EVICTION_TIMEOUT: Duration = CLIENT_LEASE.saturating_mul(2);
const EVICTION_POLL: Duration = Duration::from_millis(100);

impl Host {
    /// The counters of a served volume. This never waits for a disk.
    pub fn activity(&self, id: VolumeId) -> Option<Arc<Activity>> {
        lock(&self.activities).get(&id).cloned()
    }

    /// Stops renewing a mount's lease. A restart of this node forgets that.
    pub fn begin_eviction(&self, id: VolumeId, mount: ClientId) -> anyhow::Result<()> {
        let volume = self.volume(id).context("it does not serve the volume yet")?;
        let mut state = volume.lock();
        let has_lease = state.clients.has_lease(&mount);
        match state.clients.by_id.get_mut(&mount).filter(|client| client.session > 0) {
            Some(client) => client.is_evicted = true,
            None if has_lease => bail!("it is waiting for the mount to reconnect after a restart or failover"),
            None => return Ok(()),
        }
        tracing::warn!(client = %mount, "evicting a mount");
        Ok(())
    }

    /// Blocks until the lease of an evicted mount has expired and its locks are released.
    pub fn await_eviction(&self, id: VolumeId, mount: ClientId) -> anyhow::Result<()> {
        let (Some(volume), started) = (self.volume(id), Instant::now()) else { return Ok(()) };
        let is_pending = || {
            let clients = &volume.lock().clients;
            clients.by_id.get(&mount).is_some_and(|client| client.is_evicted) || clients.ended.contains(&mount)
        };
        while is_pending() {
            if started.elapsed() > EVICTION_TIMEOUT {
                bail!("the lease has not expired yet");
            }
            std::thread::sleep(EVICTION_POLL);
        }
        Ok(())
    }
}

impl SessionHandle {
    /// Records where the session comes from.
    pub fn note_source(&self, hello: &Hello, source: Source) {
        self.activity.connected(hello, source);
    }
}
