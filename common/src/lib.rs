//! Domain types and pure decisions of BrickFS. Nothing here does I/O, reads a clock or draws a random
//! number: time and randomness come in as arguments, so that every decision can be tested and simulated.
//!
//! Start with `fop` (what a client can ask), `layout` (where a name lives), `cluster` (the configuration and its commands)
//! and `membership` (who leads a set, who is in sync, and for how long).

pub mod acl;
pub mod activity;
pub mod attr;
pub mod capacity;
pub mod cluster;
pub mod coding;
pub mod errno;
pub mod file_handles;
pub mod fop;
pub mod headroom;
pub mod health;
pub mod ids;
pub mod jobs;
pub mod layout;
pub mod leases;
pub mod lock_proofs;
pub mod locks;
pub mod membership;
pub mod mirror;
pub mod name;
pub mod open_files;
pub mod path_window;
pub mod quota;
pub mod replicate;
pub mod scrub;
#[cfg(any(test, feature = "simulated"))]
pub mod sim;
pub mod size_text;
pub mod snapshot;
pub mod spelling;
pub mod spliced;
pub mod stripes;
pub mod versions;
pub mod volume_spec;
pub mod writeback;
pub mod xattrs;
