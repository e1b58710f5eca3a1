//! What an administrator can see of the mounts that this node serves, and the eviction of one.

use super::{Host, SessionHandle, forget_ended, lock};
use crate::brick::activity::{Activity, Source};
use brickfs_common::fop::{Hello, ObjectRef};
use brickfs_common::ids::{ClientId, SetId, VolumeId};
use std::sync::Arc;

impl Host {
    /// The counters of a served volume. This never waits for a disk.
    pub fn activity(&self, id: VolumeId) -> Option<Arc<Activity>> {
        lock(&self.activities).get(&id).cloned()
    }

    /// Ends a mount's lease as if it had expired, and closes its session so that it notices at once. Its locks are
    /// released and its files count as closed. The results of its requests are kept, so a retry still runs only once.
    pub fn evict(&self, id: VolumeId, mount: ClientId) {
        let Some(volume) = self.volume(id) else { return };
        let session = {
            let mut state = volume.lock();
            let session = state.clients.by_id.get(&mount).map_or(0, |client| client.session);
            let led_elsewhere: Vec<SetId> = state.bricks().filter(|set| !set.leads()).map(|set| set.id).collect();
            for (gfid, home) in state.clients.evict(mount, &led_elsewhere) {
                state.delete_if_orphan(ObjectRef { gfid, home });
            }
            // Under the same lock, because the mount may reconnect at any time.
            forget_ended(&mut state);
            session
        };
        tracing::warn!(client = %mount, "a mount was evicted");
        if let Some(served) = lock(&self.volumes).get(&id) {
            served.changes.send_modify(|changes| changes.evicted = Some((mount, session)));
        }
    }
}

impl SessionHandle {
    /// Records where the session comes from.
    pub fn note_source(&self, hello: &Hello, source: Source) {
        self.activity.connected(hello, source);
    }

    /// Whether this is the session that was evicted last.
    pub fn is_evicted(&self) -> bool {
        self.changes.borrow().evicted == Some((self.client, self.session))
    }
}
