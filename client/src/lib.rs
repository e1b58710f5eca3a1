//! Access to a BrickFS volume without a mount: placement of names, one session with a node, retries that
//! run once, the write-behind queues. The mount (`client-fuse`) is a thin adapter over it.

pub mod away;
pub mod config_file;
pub mod descriptors;
mod driving;
pub mod host_facts;
pub mod lent;
mod links;
mod lock_use;
mod locks;
pub mod log_filter;
mod mapping;
mod numbers;
pub mod open_files;
mod opens;
mod outgoing;
pub mod page_cache;
mod pending;
mod placing;
pub mod polling;
pub mod probe;
pub mod quiet_socket;
pub mod ring;
pub mod security;
mod session;
mod shared;
pub mod signals;
mod stripes;
mod told;
pub mod volume;
pub mod write_behind;
