//! Drops a gateway's cached pages when their file changes.
//!
//! A gateway opens every file with `FOPEN_DIRECT_IO`, but since Linux 6.5 `splice` and `sendfile` may read through the page
//! cache all the same. The kernel's NFS server reads that way, and keeps files open. A hit in the page cache sends no
//! request, so the pages are dropped:
//!
//! - before the kernel gets attributes of another version. An NFS client asks for them whenever it opens a file;
//! - before a write of this mount returns (see `pages`);
//! - when the file's lease is recalled, and after `TIMEOUT` in any case, for readers that ask for no attributes.
//!
//! `FUSE_AUTO_INVAL_DATA` would miss an overwrite that keeps the modification time.

use super::{ALL_PAGES, Order, Pages, TIMEOUT, lock};
use crate::tables::versions::{Hashes, is_same_version};
use brickfs_common::ids::Gfid;
use brickfs_common::leases::LeaseEvent;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

struct Filled {
    ino: u64,
    /// The version at the last drop. No page is older.
    version: Hashes,
    since: Instant,
}

/// The files that have pages: at most those that were read in the last `TIMEOUT`. The locks of `Pages` are taken under
/// this one, so that a file is either listed here or has a drop pending.
#[derive(Default)]
pub(super) struct GatewayPages(Mutex<HashMap<Gfid, Filled>>);

fn drop_all(pages: &Pages, ino: u64) {
    pages.drop_in_turn(ino, move |_, tell| tell(ino, Order::Drop(ALL_PAGES)), || ());
}

impl GatewayPages {
    /// The kernel is filling pages of a file.
    pub fn note_fill(&self, ino: u64, gfid: Gfid, now: Instant) {
        lock(&self.0).entry(gfid).or_insert(Filled { ino, version: Hashes::default(), since: now });
    }

    /// The kernel is about to get attributes of this version. They wait for the drop.
    pub fn revalidate(&self, pages: &Pages, gfid: Gfid, version: Hashes) {
        if let Some(file) = lock(&self.0).get_mut(&gfid).filter(|file| !is_same_version(file.version, version)) {
            file.version = version;
            drop_all(pages, file.ino);
        }
    }

    /// The file has changed.
    pub fn outdate(&self, pages: &Pages, gfid: Gfid) {
        let mut files = lock(&self.0);
        if let Some(file) = files.remove(&gfid) {
            drop_all(pages, file.ino);
        }
    }

    /// Applies a recall. Its acknowledgement cannot wait for the drop, which may wait for a read that waits for the recall.
    pub fn handle(&self, pages: &Pages, event: &LeaseEvent) {
        if let LeaseEvent::Recalled { keys, .. } = event {
            keys.iter().for_each(|key| self.outdate(pages, key.gfid()));
        }
    }

    /// Drops old pages.
    pub fn expire(&self, pages: &Pages, now: Instant) {
        let mut files = lock(&self.0);
        let old = files.extract_if(|_, file| file.since + TIMEOUT <= now && !pages.is_due(file.ino));
        old.for_each(|(_, file)| drop_all(pages, file.ino));
    }
}
