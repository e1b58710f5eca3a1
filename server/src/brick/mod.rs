//! The bricks of this node: format, store, effects, the engine of a volume, sessions with clients.

pub mod activity;
pub mod host;
pub mod images;
pub mod jobs;
pub mod lifecycle;
pub mod records;
pub mod session;
pub mod set;
#[cfg(any(test, feature = "simulated"))]
pub mod sim;
pub mod store;
pub mod volume;
