//! The times of a new file or directory.

use super::errno;
use crate::fs::{self, File};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use rustix::fs::{Timespec, Timestamps};

/// Gives a new object the time of its effect. The time that each replica's kernel gives it differs between the replicas,
/// so it would change at a failover.
pub(super) fn set_initial(object: &File, time: Timestamp) -> Result<(), Errno> {
    let time = Timespec { tv_sec: time.sec, tv_nsec: time.nsec.into() };
    fs::futimens(object, &Timestamps { last_access: time, last_modification: time }).map_err(errno)
}
