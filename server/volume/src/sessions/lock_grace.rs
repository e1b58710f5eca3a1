//! Which clients a new primary waits for before it grants locks (PROTOCOL 16).
//!
//! A client tells every node whether it has any locks: in its handshake, and with a `Fop::Renew` whenever that changes. A new
//! primary does not wait for a client that has said it has none. The client does not wait for these notices to arrive, so the
//! node can be wrong if it has not heard the client since its first lock. Such a client may not reclaim its locks: it loses
//! them, as if its lease had expired.

use super::clients::{Clients, epoch_of};
use brickfs_common::fop::{CallHeader, FEATURE_NO_LOCKS, FENCE_NO_LOCKS, Hello};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use std::collections::HashSet;

impl Clients {
    /// Whether a client that may hold locks has yet to reclaim them.
    pub fn is_lock_grace(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Notes what a `Fop::Renew` says about its client's locks. Older releases say nothing, and so may always hold some.
    pub fn note_renewal(&mut self, id: ClientId, session: u64, header: &CallHeader) {
        if let Some(client) = self.by_id.get_mut(&id).filter(|client| client.session == session) {
            client.has_no_locks = header.fence == FENCE_NO_LOCKS;
        }
    }

    /// Notes the same of a handshake that is accepted.
    pub fn note_handshake(&mut self, hello: &Hello) {
        let client = self.client(hello.client);
        client.has_no_locks = hello.features & FEATURE_NO_LOCKS != 0;
        client.unawaited.retain(|set, since_epoch| epoch_of(&hello.epochs, *set) < *since_epoch);
    }

    /// A client asks a set of this node for a lock or an unlock. So it knows that the set is led here, and has nothing left
    /// to reclaim.
    pub fn note_lock_request(&mut self, id: ClientId, set: SetId) {
        self.client(id).unawaited.remove(&set);
    }

    /// Refuses a handshake that reclaims locks of a set that has not waited for them. The client's calls then fail until it
    /// has made another handshake, without the locks.
    pub fn refuses_reclaim(&mut self, hello: &Hello) -> bool {
        let Some(client) = self.by_id.get_mut(&hello.client) else { return false };
        let locked: HashSet<Gfid> = hello.locks.iter().map(|owned| owned.gfid).collect();
        let mut objects = hello.open_objects.iter().map(|(object, _)| object);
        let is_refused =
            objects.any(|object| locked.contains(&object.gfid) && client.unawaited.contains_key(&object.home));
        if is_refused {
            client.session = 0;
        }
        is_refused
    }
}
