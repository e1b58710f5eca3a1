//! The state of the transactions that a replica set takes part in.

pub mod held;
