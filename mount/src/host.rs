//! What the mount needs from the machine that it runs on.

use crate::kernel::{Job, Lane};
use std::time::{Duration, Instant};

/// The clocks, the other processes and the threads. Only `is_killed`, `is_in_group` and `release_memory` are called
/// without the mount's lock, so the others must not block or call the mount.
pub trait Host: Send + Sync {
    /// The monotonic time, by the same clock as the volume's sessions.
    fn now(&self) -> Instant;
    /// Seconds since 1970.
    fn unix_time(&self) -> i64;
    /// For how long the machine has been suspended since it booted.
    fn time_suspended(&self) -> Duration;
    /// A random number.
    fn random(&self) -> u64;
    /// Runs a job later, on a thread that may block, and after the earlier jobs of its lane.
    fn schedule(&self, lane: Lane, job: Job);
    /// Whether the kernel supports `drop_attributes`.
    fn can_drop_attributes(&self) -> bool;
    /// Invalidates an inode's attributes and ACLs in the kernel, with the replies that are on their way there. False if the
    /// kernel does not have the inode.
    fn drop_attributes(&self, ino: u64) -> bool;
    /// Whether a thread has a fatal signal.
    fn is_killed(&self, pid: u32) -> bool;
    /// Whether a thread has this supplementary group.
    fn is_in_group(&self, pid: u32, gid: u32) -> bool;
    /// Returns free heap memory to the system.
    fn release_memory(&self);
}
