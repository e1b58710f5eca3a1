//! Mutually authenticated connections between nodes and clients: the cluster's certificate authority, certificates, TLS,
//! join tokens and client bundles. Both ends of a connection are implemented here. Authorisation is left to `brickd`.
//!
//! | Modules | Job |
//! |---|---|
//! | `role`, `authority`, `identity`, `revocation` | the contents of a certificate; signing, storing and revoking it |
//! | `tls`, `verify`, `trust` | TLS configuration and certificate verification |
//! | `accept`, `connect`, `resolver`, `link` | accepting, opening and closing connections |
//! | `connection_limits`, `rate_limit` | limits on connections and handshakes |
//! | `token`, `bundle`, `installed` | credentials that an operator copies to a new node or a client |
//! | `pem`, `files` | PEM encoding and private files |
//!
//! These modules do not depend on Raft or the cluster state. Callers pass in serial numbers, revocations and tokens.

pub mod accept;
pub mod authority;
pub mod bundle;
pub mod connect;
mod connection_limits;
pub mod files;
pub mod identity;
pub mod installed;
pub mod link;
mod pem;
pub mod rate_limit;
mod resolver;
pub mod revocation;
pub mod role;
pub mod tls;
pub mod token;
pub mod trust;
mod turn_away;
mod verify;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tls_tests;
