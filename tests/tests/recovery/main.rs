//! Recovery of volumes without replicas from crashes, power loss and damaged bricks.

mod copied_bricks;
mod crashes;
mod damaged_bricks;
mod disk_errors;
mod log_tails;
mod node_power_loss;
mod power_loss;
mod renames;
mod restarts;
mod syncfs;
mod unsynced_renames;
mod volume_sync;
mod write_caches;
