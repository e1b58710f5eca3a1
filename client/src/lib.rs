//! Access to a BrickFS volume without a mount: placement of names, one session with a node, retries that
//! run once, the write-behind queues. The mount (`client-fuse`) is a thin adapter over it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment"))]

pub mod away;
mod driving;
pub mod inode_search;
mod links;
mod lock_use;
mod locks;
mod numbers;
mod opens;
mod outgoing;
mod pending;
mod placing;
pub mod probe;
mod retry;
mod session;
mod shared;
pub mod signals;
mod stripes;
mod told;
pub mod volume;
pub mod write_behind;

// These paths are a released interface, which `tests/released_paths.rs` checks.
pub use brickfs_host::{
    config_file, host_facts, listener, log_filter, mount_table, open_files, page_cache, stderr_log,
};
pub use brickfs_transport::same_host::{
    descriptors, polling, ring, shared_buffer as lent, unix_socket as quiet_socket,
};

#[doc(hidden)]
pub use brickfs_host::client_lease::client_lease;

/// Certificates and TLS, from `brickfs-transport`.
pub mod security {
    pub use brickfs_transport::security::{
        accept, authority, bundle, connect, files, identity, installed, link, rate_limit as allowance, revocation,
        role, tls, token,
    };
}

/// An ioctl on any file of a mount, `_IO(0xBF, 1)`, that flushes the mount also where the kernel does not pass on syncfs(2).
/// Its result changes when servers lose power, so two equal results show that nothing written in between was lost.
#[doc(hidden)]
pub const FLUSH_IOCTL: u32 = 0xBF01;
