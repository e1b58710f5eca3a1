//! The logic of a mount. `brickfs` runs it between FUSE and a real volume, and the simulator runs it in virtual time.
//!
//! ```text
//! kernel ─▶ ops: one async fn for each request ─▶ fs: the lock, and the effects after it ─▶ Backend, Kernel
//!                                                   │
//!                                                 state ─▶ changes: order, durability, errors
//!                                                   └────▶ tables: inodes, open files, the cache
//! ```
//!
//! The library starts no thread, makes no system call and reads no clock: `Backend`, `Host` and `Kernel` do that. Its
//! futures need no runtime. `spawn` runs one on the thread that starts it, and then on each thread that wakes it.

mod backend;
mod cache;
mod changes;
mod consistency;
mod fs;
mod host;
mod kernel;
mod ledger;
mod lock_fence;
mod ops;
mod prefetch;
mod promise;
mod state;
mod tables;
#[cfg(test)]
mod tests;

pub use backend::Backend;
pub use brickfs_client::task::spawn;
pub use consistency::{Consistency, TIMEOUT};
pub use fs::Fs;
pub use host::Host;
pub use kernel::{
    ALL_PAGES, BACKGROUND_MAX, Creating, End, Item, Job, Kernel, Lane, Listing, Locking, NO_PAGES, Opened, Span, Told,
    UNKNOWN_ID, Writing,
};
pub use ledger::{Inheritance, InodeRecord, Ledger};
pub use ops::DRAIN_XATTR;
pub use state::{ATTRIBUTE_TIMEOUT, Handover, Obstacle};
