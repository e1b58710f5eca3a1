//! Who may do what: the table of rules in front of every service, and the audit log. Certificates and the connections
//! that show them are in `brickfs_transport::security`, for mounts have them too.
//!
//! ```text
//! rules.rs  RPC and caller in, verdict out     layer.rs  asks it for every call
//! audit.rs  the log of refusals and changes      grants.rs what each client may do
//! ```

pub mod audit;
pub mod grants;
pub mod layer;
pub mod rules;

pub use brickfs_transport::security::{
    accept, authority, connect, files, identity, rate_limit, revocation, role, tls, token,
};
