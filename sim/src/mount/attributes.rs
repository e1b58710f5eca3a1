//! A model of the kernel's cache of attributes.
//!
//! The caller stores a reply when it wakes up, and the timeout starts then. The reply is discarded if the inode has been
//! updated or invalidated since the request was sent. A permission check then uses the stored attributes. The model
//! shows those to the program, but only after `Host::drop_attributes`, because no file system can keep two concurrent replies
//! from discarding each other.

use brickfs_common::attr::Attr;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Default)]
struct Inode {
    attr: Option<Attr>,
    valid_until: Option<Instant>,
    /// The version of its last update or invalidation, and of the last `drop_attributes`.
    changed: u64,
    revoked: u64,
}

/// The inodes that the kernel has.
#[derive(Default)]
pub struct Attributes {
    inodes: BTreeMap<u64, Inode>,
    version: u64,
}

impl Attributes {
    /// The version that a request notes when it is sent.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn cached(&self, ino: u64) -> Option<Attr> {
        self.inodes.get(&ino).filter(|inode| Some(Instant::now()) < inode.valid_until)?.attr.clone()
    }

    /// Takes the reply to a request that was sent at version `sent`. Returns what the program sees.
    pub fn store(&mut self, ino: u64, sent: u64, attr: Attr, timeout: Duration) -> Attr {
        let inode = self.inodes.entry(ino).or_default();
        if inode.changed > sent {
            return inode.attr.clone().filter(|_| inode.revoked > sent).unwrap_or(attr);
        }
        self.version += 1;
        (inode.attr, inode.valid_until, inode.changed) =
            (Some(attr.clone()), Some(Instant::now() + timeout), self.version);
        attr
    }

    /// The invalidation that comes with a drop of pages.
    pub fn invalidate(&mut self, ino: u64) {
        self.version += 1;
        let inode = self.inodes.entry(ino).or_default();
        (inode.valid_until, inode.changed) = (None, self.version);
    }

    /// See `Host::drop_attributes`.
    pub fn revoke(&mut self, ino: u64) -> bool {
        let Some(inode) = self.inodes.get_mut(&ino) else { return false };
        inode.revoked = self.version + 1;
        self.invalidate(ino);
        true
    }

    pub fn evict(&mut self, ino: u64) {
        self.inodes.remove(&ino);
    }
}
