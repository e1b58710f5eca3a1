//! Scripted tests of the namespace protocol, of recovery and of resizing.

mod disks;
mod failover;
mod fencing;
mod parking;
mod replica_crashes;
