//! When this node last heard from each mount of a volume. `manager::client_paths` compares the nodes' answers.

use super::clients::Clients;
use brickfs_common::ids::{ClientId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Most mounts that one answer lists, so that it fits into a message between nodes.
const MOUNTS_MAX: usize = 4_096;

/// The mounts that have a lease on a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Contacts {
    /// For how long the node has served the volume.
    pub served_ms: u64,
    /// The mounts.
    pub mounts: Vec<Contact>,
}

/// One of them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Contact {
    /// Its ID.
    pub mount: ClientId,
    /// Its remote client; none for a mount on a node.
    pub owner: Option<NodeId>,
    /// The time since the handshake that began its lease.
    pub leased_ms: u64,
    /// The time since its last message.
    pub silent_ms: u64,
}

impl Contacts {
    /// `None` if there are too many mounts: in a partial list, the others would seem to be disconnected.
    pub fn of(clients: &Clients) -> Option<Contacts> {
        let ms_since = |then: Instant| then.elapsed().as_millis() as u64;
        let mounts = clients.by_id.iter().filter(|(_, client)| client.session > 0).filter_map(|(id, client)| {
            let (leased_ms, silent_ms) = (ms_since(client.leased_since?), ms_since(client.last_seen?));
            Some(Contact { mount: *id, owner: client.owner, leased_ms, silent_ms })
        });
        let mounts: Vec<Contact> = mounts.take(MOUNTS_MAX + 1).collect();
        (mounts.len() <= MOUNTS_MAX).then(|| Contacts { served_ms: ms_since(clients.served_since), mounts })
    }
}
