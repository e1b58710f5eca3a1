//! The part of `umount.fuse.brickfs` that waits for a mount's queued changes. The kernel ends a FUSE mount without
//! asking its process, so umount(2) alone would return while they are still on their way.

use anyhow::bail;
use brickfs_mount::DRAIN_XATTR;
use rustix::io::Errno;
use std::path::Path;

/// The argument with which the helper starts this program, before the mount point.
pub const ARGUMENT: &str = "--finish-writeback";

/// Returns when the mount has delivered its queued changes, and fails if it has ever lost one.
pub fn finish_writeback(mountpoint: &Path) -> anyhow::Result<()> {
    let drain = || rustix::fs::getxattr(mountpoint, DRAIN_XATTR, &mut [0_u8; 0][..]);
    // The serving process may have died during the wait. The next one knows whether changes were lost.
    match drain().or_else(|error| if error == Errno::CONNABORTED { drain() } else { Err(error) }) {
        // The mount belongs to another user, or its process is gone.
        Ok(_) | Err(Errno::ACCESS | Errno::NOTCONN | Errno::CONNABORTED) => Ok(()),
        Err(Errno::TIMEDOUT) => {
            bail!(
                "{}: the servers do not answer, so queued changes may be lost; see the mount's log",
                mountpoint.display()
            )
        }
        Err(_) => {
            bail!("{}: queued changes have failed; see the mount's log", mountpoint.display())
        }
    }
}
