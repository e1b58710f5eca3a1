//! Files that grow in one long stream. The kernel would keep all of it dirty until the fsync or the barrier behind it, and the disk
//! would begin when the client is done. Here it begins while the client still sends.

use super::World;
use brickfs_client::page_cache;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The disk is given what a file has each time that it has grown by so much.
const STRETCH_BYTES: u64 = 8 << 20;

/// See the file's head.
#[derive(Default)]
pub struct Streams {
    /// Shared with the work that is under way: there is one at a time, and a slow disk gets more with the next.
    working: Arc<()>,
}

impl Streams {
    /// So many bytes were written to a file.
    pub fn wrote(&self, world: &dyn World, file: &Arc<OwnedFd>, offset: u64, length: u64) {
        let end = offset + length;
        if offset / STRETCH_BYTES == end / STRETCH_BYTES || Arc::strong_count(&self.working) > 1 {
            return;
        }
        // What is written over may be so again before the kernel would have begun.
        if rustix::fs::fstat(&**file).is_ok_and(|stat| stat.st_size as u64 == end) {
            let (file, working) = (file.clone(), self.working.clone());
            world.run_blocking(Box::new(move || {
                page_cache::start_writeback(&file);
                drop(working);
            }));
        }
    }
}
