//! Volumes that grow, shrink and change their replica count.

mod attributes;
mod backups;
mod census;
mod commands;
mod conformance;
mod crew;
mod differing_replicas;
mod difficult_files;
mod file_handles;
mod inodes;
mod many_bricks;
mod open_files;
mod page_cache;
mod playground;
mod pool;
mod progress;
mod quotas;
mod real_programs;
mod refusals;
mod released_volume;
mod replica_count;
mod reservations;
mod snapshots;
mod space;
mod striped_files;
mod unnamed_files;
