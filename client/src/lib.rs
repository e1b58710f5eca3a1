//! Access to a BrickFS volume without a mount: placement, sessions, retries that run once, and the write-behind queues.
//!
//! | Module | Job |
//! |---|---|
//! | `volume` | the public interface |
//! | `stripes` | splits the operations on striped files |
//! | `router` | owns the sessions, and gives each call to the right one |
//! | `event_loop` | runs a session's tasks on whichever thread waits for it |
//! | `reconnect` | those tasks: reads replies, and replaces a lost stream |
//! | `grpc`, `connection` | the connection to a node, and its interface |
//! | `session` | the state of the session with one node |
//! | `routing`, `calls` | what all sessions know together, and the tables of one |
//! | `records` | what a mount saves for the process that succeeds it |
//!
//! Each uses only those below it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment"))]

pub mod away;
mod calls;
mod clock;
#[doc(hidden)]
pub mod connection;
mod event_loop;
mod grpc;
pub mod inode_search;
#[doc(hidden)]
pub mod mistakes;
mod options;
mod permits;
pub mod probe;
mod reconnect;
#[doc(hidden)]
pub mod records;
mod router;
mod routing;
mod session;
pub mod signals;
mod stripes;
#[doc(hidden)]
pub mod task;
mod types;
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
