//! Scripted tests of the namespace protocol, of recovery and of resizing.

mod checksums;
mod common_outages;
mod crashes;
mod directories;
mod disks;
mod edited_bricks;
mod failover;
mod fencing;
mod file_handles;
mod inheritance;
mod leases;
mod lost_transactions;
mod parking;
mod quotas;
mod races;
mod recovery_scan;
mod repairs;
mod replica_crashes;
mod resizing;
mod retried_writes;
mod sabotage;
mod scrubs;
mod snapshots;
mod support;
mod torn_changes;
mod transactions;
