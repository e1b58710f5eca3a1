//! The times that the mount has predicted for its private directories. The servers' times are later by the delay of the
//! queue. tar would take the step from one to the other for a change, so the mount goes on showing its own, until the
//! directory really changes or the kernel forgets it.

use brickfs_common::attr::{Attr, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Serialize, Deserialize)]
struct Shown {
    mtime: Timestamp,
    ctime: Timestamp,
    /// The latest ctime that the queued changes have caused on the servers.
    real_ctime: Timestamp,
}

/// By inode.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ShownTimes(BTreeMap<u64, Shown>);

impl ShownTimes {
    /// A directory that the kernel knows is no longer predicted.
    pub fn keep(&mut self, ino: u64, predicted: &Attr, real_ctime: Timestamp) {
        self.0.insert(ino, Shown { mtime: predicted.mtime, ctime: predicted.ctime, real_ctime });
    }

    /// Takes the ctime in the reply to a change that was queued while the directory was private.
    pub fn arrived(&mut self, ino: u64, ctime: Timestamp) {
        self.0.entry(ino).and_modify(|shown| shown.real_ctime = shown.real_ctime.max(ctime));
    }

    /// The attributes for the kernel.
    pub fn show(&self, ino: u64, attr: Attr) -> Attr {
        match self.0.get(&ino).filter(|shown| attr.ctime <= shown.real_ctime) {
            Some(&Shown { mtime, ctime, .. }) => Attr { mtime, ctime, ..attr },
            None => attr,
        }
    }

    pub fn forget(&mut self, ino: u64) {
        self.0.remove(&ino);
    }
}
