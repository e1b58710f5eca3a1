//! Connects the replication state machines of `common::replicate` to the bricks of this node.
//!
//! | module | job |
//! |---|---|
//! | `driver` | feeds messages, maps and time to a replica, and starts its term as primary |
//! | `actions` | performs what a replica asks for: apply, heal, forget |
//! | `heal` | reads a key for another replica, and takes one over |
//! | `flush`, `overwrites` | barriers, syncs, and the log records that precede an overwrite |
//! | `key_listing`, `compare`, `read_check` | compare replicas for a heal, for `volume heal` and before a read |
//! | `ordered_query` | the state of keys on all in-sync replicas, at one position in the order of effects |
//! | `leaseless_reads` | reads while the only voter is unreachable |

pub mod actions;
pub mod compare;
pub mod driver;
pub mod flush;
mod heal;
pub mod key_listing;
pub mod leaseless_reads;
pub mod ordered_query;
pub mod overwrites;
pub mod read_check;
