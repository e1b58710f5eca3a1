//! Invalidates the kernel's attributes of an inode. fuser's notifier does not say whether the kernel had the inode.

use crate::device::{NOTIFY_INVAL_INODE, send};
use brickfs_host::host_facts::{is_older, kernel_release};
use brickfs_mount::NO_PAGES;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

/// A descriptor of the mount's connection, once it has one.
#[derive(Default)]
pub struct AttributeCache(OnceLock<OwnedFd>);

impl AttributeCache {
    /// Before Linux 5.8, a reply that crosses an invalidation undoes it. Such a kernel gets no timeouts.
    pub fn connect(&self, device: impl AsFd) -> io::Result<()> {
        if !is_older(&kernel_release(), (5, 8)) {
            self.0.set(device.as_fd().try_clone_to_owned()?).ok();
        }
        Ok(())
    }

    /// See `Host::can_drop_attributes`.
    pub fn is_connected(&self) -> bool {
        self.0.get().is_some()
    }

    /// See `Host::drop_attributes`. Without pages to drop, the kernel waits for no request.
    pub fn invalidate(&self, ino: u64) -> bool {
        let body = [ino, NO_PAGES.0, NO_PAGES.1].map(u64::to_ne_bytes);
        self.0.get().is_some_and(|device| send(device, 0, NOTIFY_INVAL_INODE, body.as_flattened()).is_ok())
    }
}
