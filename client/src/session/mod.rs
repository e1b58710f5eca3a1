//! The session with one node, without its I/O: numbers calls, resends them, and hands out their replies.
//!
//! | Module | Job |
//! |---|---|
//! | `state` | the state and its lock |
//! | `ownership` | which thread runs the session's event loop |
//! | `saved` | what a successor needs to continue the session |
//! | `send` | numbers and queues calls |
//! | `redirects` | resends the calls that a set did not run |
//! | `leases` | grants, recalls and renewals of cache leases |
//! | `failover`, `homes` | moves calls, opens and locks to another session |
//! | `stand_in` | reads from a node that stands in for the only voter |
//! | `replies` | hands out replies |
//! | `upkeep` | timeouts, signals and the client's lease |
//! | `handshake` | begins and ends the session |
//!
//! Each uses only those above it.

mod failover;
mod handshake;
mod homes;
pub(crate) mod leases;
mod ownership;
mod redirects;
mod replies;
mod rings;
mod saved;
mod send;
#[cfg(test)]
mod sim_tests;
mod stand_in;
mod state;
#[cfg(test)]
mod tests;
mod upkeep;

pub(crate) use failover::Switch;
pub(crate) use homes::relocate;
pub(crate) use ownership::become_session_thread;
pub(crate) use rings::Rings;
pub(crate) use saved::SavedSession;
pub(crate) use stand_in::choose_stand_in;
pub(crate) use state::{Client, OnLocksLost, Peers, Session};
