//! The commands, one file a group.

mod activity;
mod adopt;
pub mod all_volumes;
pub mod backup;
pub mod bricks;
mod can_stop;
pub mod client;
pub mod cluster;
pub mod container;
pub mod csi;
mod evict;
pub mod heal;
pub mod image;
mod jobs;
mod locate;
pub mod mirror;
pub mod peer;
mod probe;
mod quota;
pub mod replicas;
pub mod resize;
mod rotate_ca;
mod scrub;
pub mod snapshot;
pub mod spare;
pub mod volume;
pub mod volume_sync;
