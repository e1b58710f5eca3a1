//! What the tables keep about open files.

use super::Tables;
use super::handles::OpenFile;
use super::readers::Readers;
use crate::cache::Cache;
use std::time::Instant;

impl Tables {
    fn told_size(&self, file: OpenFile) -> u64 {
        self.kernel_size(&file.object.gfid).map_or(0, |size| size.told)
    }

    /// A descriptor is opened or restored.
    pub fn count_descriptor(&mut self, file: OpenFile, now: Instant) {
        self.readers.opened(file, self.told_size(file), now);
    }

    /// It is released.
    pub fn uncount_descriptor(&mut self, handle: u64, file: OpenFile) {
        self.readers.closed(file, self.told_size(file));
        self.databases.closed(handle);
    }

    /// A short read tells the kernel where a file ends.
    pub fn ends_at(&mut self, ino: u64, end: u64) {
        self.inodes.get_mut(ino).into_iter().for_each(|inode| inode.size.tell(end));
    }

    /// The open files, and the cache that has their leases.
    pub fn readers_and_cache(&mut self) -> (&mut Readers, &Cache) {
        (&mut self.readers, &self.cache)
    }
}
