//! The bricks of this node: their shards, their statistics and the sessions with clients.

pub mod activity;
pub mod history;
pub mod host;
pub mod session;
