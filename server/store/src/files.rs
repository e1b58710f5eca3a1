//! The contents of files, as the volume reads and writes them: `FileStore` opens a file, and `DataFile` is the open file.

use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::Atime;
use brickfs_replication::pace::Pace;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// Work that makes something durable. It waits for the disk, so it runs outside all locks.
pub type Flush = Box<dyn FnOnce() -> Result<(), Errno> + Send>;

/// A sync of more objects than this flushes the whole file system.
pub const SYNC_OBJECTS_MAX: usize = 64;

/// An open file. It stays usable after the volume's lock has been released, and after the file has been deleted.
pub type OpenFile = Arc<dyn DataFile>;

/// A write that the disk did not take in full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShortWrite {
    /// The bytes that were written before the error.
    pub written: usize,
    /// The error.
    pub error: Errno,
}

impl From<Errno> for ShortWrite {
    fn from(error: Errno) -> ShortWrite {
        ShortWrite { written: 0, error }
    }
}

/// What fallocate(2) is asked to do with a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    /// To reserve it.
    Reserve {
        /// FALLOC_FL_KEEP_SIZE: the file does not grow.
        keeps_size: bool,
    },
    /// To make it a hole.
    Punch,
    /// To make it zeros that are reserved.
    Zero {
        /// FALLOC_FL_KEEP_SIZE: the file does not grow.
        keeps_size: bool,
    },
}

impl Allocation {
    /// Reads a mode of fallocate(2); EOPNOTSUPP for what moves bytes and for what nobody knows.
    pub fn of(mode: i32) -> Result<Allocation, Errno> {
        match mode {
            0 => Ok(Allocation::Reserve { keeps_size: false }),
            libc::FALLOC_FL_KEEP_SIZE => Ok(Allocation::Reserve { keeps_size: true }),
            _ if mode == libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE => Ok(Allocation::Punch),
            libc::FALLOC_FL_ZERO_RANGE => Ok(Allocation::Zero { keeps_size: false }),
            _ if mode == libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE => {
                Ok(Allocation::Zero { keeps_size: true })
            }
            _ => Err(Errno::EOPNOTSUPP),
        }
    }

    /// Whether room is needed for it.
    pub fn takes_space(self) -> bool {
        self != Allocation::Punch
    }
}

/// The space that fallocate(2) has reserved in a part of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reserved {
    /// The reserved ranges, in ascending order. They may include data that was written recently.
    pub ranges: Vec<Range<u64>>,
    /// Where the examined part ends.
    pub end: u64,
}

impl Reserved {
    /// Nothing is reserved before `end`.
    pub fn nothing(end: u64) -> Reserved {
        Reserved { ranges: Vec::new(), end }
    }

    /// The size of all ranges.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
}

/// What a write finds on the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Blocks {
    /// Blocks that are allocated and not yet written.
    Reserved,
    /// Blocks that are overwritten in place.
    Own,
    /// Blocks that the write replaces with new ones: shared ones on XFS, and all written ones on btrfs and ZFS.
    CopyOnWrite,
    /// A hole, or the end of the file.
    Missing,
}

/// The operations on an open file. Reads fail with `checksums::DAMAGED` if the data does not match its checksums.
pub trait DataFile: Send + Sync {
    /// The size in bytes.
    fn size(&self) -> Result<u64, Errno>;
    /// The blocks of a range. Where they differ, the kind that sorts last counts.
    fn blocks(&self, range: Range<u64>) -> Result<Blocks, Errno>;
    /// The modification time.
    fn mtime(&self) -> Result<Timestamp, Errno>;
    /// The first reservations in a range, which may reach beyond the end of the file. May wait for the disk.
    fn reserved(&self, range: Range<u64>) -> Result<Reserved, Errno> {
        Ok(Reserved::nothing(range.end))
    }
    /// Updates the access time after a read, if `policy` asks for that. `ctime` is the one in the file's metadata.
    /// Returns whether that was due.
    fn note_read(&self, policy: Atime, ctime: Timestamp) -> bool;
    /// Reads without waiting for the disk. `None` if the data is not in memory.
    fn read_cached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno>;

    /// As `read_cached`, for a caller that tries again after a `read`. It waits for the disk on a file system that cannot
    /// tell what is cached, because no later attempt would succeed there.
    fn read_unless_uncached(&self, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
        self.read_cached(offset, size)
    }
    /// Reads `size` bytes, or fewer at the end of the file. May wait for the disk.
    fn read(&self, offset: u64, size: usize) -> Result<Bytes, Errno>;
}

/// The part of a store that holds file data, link targets and extended attributes.
pub trait FileStore {
    /// Opens a regular file for reading and writing. Reads do not change its access time.
    fn open_file(&mut self, gfid: &Gfid) -> Result<OpenFile, Errno>;
    /// Work that makes one object durable with fsync(2) or fdatasync(2).
    fn fsyncer(&mut self, gfid: &Gfid, data_only: bool) -> Result<Flush, Errno>;

    /// lseek(2) with `SEEK_SET`, `SEEK_DATA` or `SEEK_HOLE`.
    fn seek_in(&mut self, gfid: &Gfid, offset: u64, whence: i32) -> Result<u64, Errno>;
    /// How many bytes from `offset` on one effect may allocate or punch without delaying other requests.
    fn allocation_step(&mut self, gfid: &Gfid, allocation: Allocation, offset: u64) -> Result<u64, Errno>;
    /// The next size on the way to truncating a large file to `target`. `None` if one step suffices.
    fn next_truncation(&mut self, gfid: &Gfid, target: u64) -> Result<Option<u64>, Errno>;

    /// Whether an fsync of one file also makes all earlier namespace changes on its file system durable.
    fn fsync_commits_all_names(&self) -> bool;
    /// Work that makes objects durable as they are now, with the effect log and all names and attributes of the brick.
    /// Concurrent syncs share their commits.
    fn syncer(&mut self, objects: &[Gfid]) -> Flush;
    /// The limit for writers, if the disk is behind with its writes.
    fn pace(&self) -> Option<Pace>;

    /// The target of a symbolic link.
    fn read_link(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno>;
    /// The value of an extended attribute.
    fn xattr(&mut self, gfid: &Gfid, name: &[u8]) -> Result<Vec<u8>, Errno>;
    /// The names of an object's extended attributes, each followed by a NUL. BrickFS's own are left out.
    fn xattr_names(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno>;

    /// Remembers a striped file if it is being widened or truncated.
    fn note_if_resizing(&mut self, gfid: Gfid);
    /// The remembered files that are still being widened or truncated.
    fn resizing(&mut self) -> Vec<Gfid>;
    /// The next parts that are still in `orphans`, in ascending order. None before cluster version 8.
    fn unfiled_parts(&self, after: Gfid, max: usize) -> Vec<Gfid>;
    /// Moves such a part among the handles, which changes nothing in the volume. False if it has not arrived yet.
    fn file_part(&mut self, gfid: &Gfid) -> Result<bool, Errno>;
    /// The striped files that have lost their last name.
    fn striped_orphans(&mut self) -> Vec<Gfid>;
}
