//! Tracks whether the kernel is known to have stored an inode's current attributes.
//!
//! An invalidation makes the kernel discard the replies that cross it, and use the attributes that it has stored. That is
//! harmless only if those are current. A reply is stored by its caller, who may wake up late, so only that thread's next
//! request shows that it has happened.

use crate::cache::LeaseId;
use brickfs_common::attr::Attr;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The state of one inode.
#[derive(Clone, Copy, Default)]
pub struct Settled {
    /// A hash of the lease and the attributes in the last reply, or 0.
    version: u64,
    /// The thread that got that reply.
    thread: u32,
    /// How many more requests of that thread are needed.
    requests_left: u8,
    /// An invalidation may cross the first reply with a new version, so that reply does not count.
    had_timeout: bool,
}

fn version_of(lease: LeaseId, attr: &Attr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (lease, attr.perm, attr.uid, attr.gid, attr.nlink, attr.size, attr.blocks).hash(&mut hasher);
    [attr.atime, attr.mtime, attr.ctime].hash(&mut hasher);
    hasher.finish() | 1
}

impl Settled {
    /// Notes a reply to a thread. Returns whether the kernel had these attributes before, so that it may get a timeout.
    pub fn repeats(&mut self, thread: u32, lease: LeaseId, attr: &Attr) -> bool {
        let version = version_of(lease, attr);
        if version == self.version && self.requests_left == 0 {
            self.had_timeout = true;
            return true;
        }
        // All threads outside the mount's PID namespace have the number 0.
        if (version, thread) == (self.version, self.thread) && thread != 0 {
            self.requests_left -= 1;
        } else {
            *self = Settled { version, thread, requests_left: 1 + u8::from(self.had_timeout), ..*self };
        }
        false
    }

    /// The kernel may have other attributes now.
    pub fn forget(&mut self) {
        self.version = 0;
    }
}
