//! The client rights `--shared` and `--manage`. They are part of the client's ID.
//!
//! A client's rights never change, and its ID is in each of its certificates. A TLS listener and the client itself therefore
//! know these rights without the cluster state. The last seven bytes of such an ID are a marker and the flags. A random ID has
//! that marker with a probability of 2^-48.

use crate::cluster::state::CLIENT_CERTIFICATES_MAX;
use crate::ids::NodeId;
use std::net::IpAddr;

const MARKER: [u8; 6] = *b"\xf1\xee\x7f\x1a\x65\x00";
const MARKER_AT: usize = 9;
const FLAGS_AT: usize = 15;
const SHARED: u8 = 1;
const MANAGE: u8 = 2;

/// How many bundles a shared client can have. They last as long as the CA, so none makes room by expiring.
const SHARED_CERTIFICATES_MAX: usize = 64;
/// A shared client may have this many times `max_client_mounts` at each address, because hosts behind NAT have one address.
const SHARED_MOUNTS_FACTOR: usize = 4;

/// What a client may do beyond mounting from one host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FleetRights {
    /// Many hosts use its bundle, which is never renewed.
    pub shared: bool,
    /// It may manage the quotas and snapshots of its volume.
    pub manage: bool,
}

impl FleetRights {
    /// The rights of the client with this ID.
    pub fn of(NodeId(id): NodeId) -> FleetRights {
        let flags = if id[MARKER_AT..FLAGS_AT] == MARKER { id[FLAGS_AT] } else { 0 };
        FleetRights { shared: flags & SHARED != 0, manage: flags & MANAGE != 0 }
    }

    /// The ID of a new client with these rights, from random bytes.
    pub fn id_from(self, mut random: [u8; 16]) -> NodeId {
        if self != FleetRights::of(NodeId(random)) {
            random[MARKER_AT..FLAGS_AT].copy_from_slice(&MARKER);
            random[FLAGS_AT] = (u8::from(self.shared) * SHARED) | (u8::from(self.manage) * MANAGE);
        }
        NodeId(random)
    }

    /// How many unexpired certificates such a client may have.
    pub fn certificates_max(self) -> usize {
        if self.shared { SHARED_CERTIFICATES_MAX } else { CLIENT_CERTIFICATES_MAX }
    }
}

/// What a node's limits on connections, sessions and memory apply to: a client, or a shared client at one address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Tenant {
    client: NodeId,
    address: Option<IpAddr>,
}

impl Tenant {
    /// The tenant of a connection.
    pub fn new(client: NodeId, address: IpAddr) -> Tenant {
        Tenant { client, address: FleetRights::of(client).shared.then_some(address) }
    }

    /// The client's ID.
    pub fn client(self) -> NodeId {
        self.client
    }

    /// How many mounts it may have on a node with this setting.
    pub fn mounts_max(self, max_client_mounts: usize) -> usize {
        max_client_mounts * if self.address.is_some() { SHARED_MOUNTS_FACTOR } else { 1 }
    }

    /// Refuses another connection if it has `count`, and names the limit.
    pub fn check_room(self, count: usize, max_client_mounts: usize) -> Result<(), String> {
        match self.address {
            _ if count < self.mounts_max(max_client_mounts) => Ok(()),
            Some(address) => Err(format!(
                "this client has {count} connections to this node from {address}, which is the limit: raise \
                 max_client_mounts in brickd.toml"
            )),
            None => Err(format!(
                "this client has {count} connections to this node, which is the limit: raise max_client_mounts in \
                 brickd.toml, or use 'brickctl client add --shared' for a bundle that several hosts use"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_the_rights_that_it_was_made_with_whatever_the_random_bytes() {
        let all = [(false, false), (false, true), (true, false), (true, true)]
            .map(|(shared, manage)| FleetRights { shared, manage });
        for rights in all {
            for random in [[0; 16], [0xff; 16], all[3].id_from([7; 16]).0] {
                assert_eq!(FleetRights::of(rights.id_from(random)), rights);
            }
        }
    }

    #[test]
    fn only_a_shared_client_is_counted_for_each_address() {
        let [first, second] = [[127, 0, 0, 1], [127, 0, 0, 2]].map(IpAddr::from);
        let (ordinary, shared) = (NodeId([1; 16]), FleetRights { shared: true, manage: false }.id_from([1; 16]));
        assert_eq!(Tenant::new(ordinary, first), Tenant::new(ordinary, second));
        assert_ne!(Tenant::new(shared, first), Tenant::new(shared, second));
        assert_eq!(Tenant::new(shared, first).check_room(63, 16), Ok(()));
        assert!(Tenant::new(shared, first).check_room(64, 16).unwrap_err().contains("from 127.0.0.1"));
    }

    #[test]
    fn the_stored_form_stays_the_same() {
        let id = FleetRights { shared: true, manage: false }.id_from([0x11; 16]);
        assert_eq!(id.0[8..], [0x11, 0xf1, 0xee, 0x7f, 0x1a, 0x65, 0, 1]);
        assert_eq!(FleetRights::default().id_from([0xff; 16]), NodeId([0xff; 16]));
    }
}
