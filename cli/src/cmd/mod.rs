//! The commands, one file a group.

pub mod all_volumes;
pub mod backup;
pub mod bricks;
pub mod client;
pub mod cluster;
pub mod heal;
mod locate;
pub mod peer;
pub mod replicas;
pub mod resize;
pub mod volume;
pub mod volume_sync;
