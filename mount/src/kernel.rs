//! The mount's interface to the kernel: its requests, their answers, and notifications about its caches.

use crate::tables::handles::OpenFile;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::locks::{LockKind, LockRange};
use bytes::Bytes;
use std::time::Duration;

/// The UID and GID of a request whose caller the kernel does not name, on a mount with `-o idmap`.
pub const UNKNOWN_ID: u32 = u32::MAX;
/// Requests that the kernel may have in the background: readahead, writeback and asynchronous direct I/O.
pub const BACKGROUND_MAX: u16 = 128;

/// An offset and a length in a file. A length of 0 reaches to the end.
pub type Span = (u64, u64);
/// The kernel takes a negative offset as no pages, and drops only the attributes.
pub const NO_PAGES: Span = (u64::MAX, 0);
/// Every page.
pub const ALL_PAGES: Span = (0, 0);

/// Changes the kernel's caches. Each call may block until requests to this mount have been answered.
pub trait Kernel {
    /// Drops some pages of an inode, and its attributes.
    fn drop_pages(&self, ino: u64, span: Span);
    /// Stores a byte in the page cache, which extends the file to there.
    fn store(&self, ino: u64, offset: u64, byte: u8);
    /// Makes the kernel look a name up again before its next use.
    fn expire_entry(&self, parent: u64, name: &[u8]);
    /// Frees a dentry, if the thread `pid` is in a rename.
    fn drop_entry_for_rename(&self, pid: u32, parent: u64, name: &[u8]);
}

/// Work that notifies the kernel.
pub type Job = Box<dyn FnOnce(&dyn Kernel) + Send>;

/// A sequence of jobs. Each kind needs its own thread, because a job of one kind may wait for a job of another: an unlink
/// holds a directory's lock while it waits for a file's lock, which a write holds until its pages are dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lane {
    /// The pages of one inode. Writes, opens and attributes wait for these jobs.
    Pages(u64),
    /// The names and attributes beside a lock, and the pages of failed writes.
    Invalidations,
    /// The old dentries of moved directories.
    MovedDirs,
}

/// An object as the kernel gets it.
#[derive(Clone, PartialEq, Debug)]
pub struct Told {
    /// The inode number that this mount shows.
    pub ino: u64,
    /// Its attributes.
    pub attr: Attr,
    /// For how long the kernel may cache them, and the name that led to them. See also `Fs::attribute_timeout`.
    pub ttl: Duration,
}

/// An opened file as the kernel gets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The number of the descriptor.
    pub handle: u64,
    /// How it was opened.
    pub file: OpenFile,
    /// The kernel's cached pages of the file are still right.
    pub keeps_pages: bool,
    /// It is read-only, and this mount has the file open for appending (`tables::appends`).
    pub follows_appends: bool,
}

/// A file to create.
pub struct Creating {
    /// The directory.
    pub parent: u64,
    /// The permission bits.
    pub perm: u32,
    /// The process's umask.
    pub umask: u32,
    /// The flags of open(2).
    pub flags: i32,
}

/// A write.
pub struct Writing {
    /// The inode.
    pub ino: u64,
    /// The descriptor.
    pub handle: u64,
    /// The first byte. An append ignores it.
    pub offset: u64,
    /// The bytes.
    pub data: Bytes,
    /// The write clears setuid, setgid and capabilities.
    pub kill_priv: bool,
    /// The kernel is writing mapped pages back, and records an error itself.
    pub is_writeback: bool,
    /// O_APPEND as it is now, which fcntl(2) may have changed since the open. Never set for mapped pages.
    pub is_append: bool,
    /// RWF_DSYNC or `-o sync`. The kernel sends an fsync for them only if it writes through its page cache.
    pub is_sync: bool,
}

/// A request to set, remove or test a lock.
#[derive(Clone, Copy)]
pub struct Locking {
    /// The inode.
    pub ino: u64,
    /// The descriptor.
    pub handle: u64,
    /// The kernel's number for the process or the open file.
    pub owner: u64,
    /// The bytes.
    pub range: LockRange,
    /// `None` removes the lock.
    pub kind: Option<LockKind>,
    /// The process that F_GETLK shows.
    pub pid: u32,
    /// The request waits until the lock is free.
    pub waits: bool,
}

/// The source or the target of a copy.
#[derive(Clone, Copy)]
pub struct End {
    /// The inode.
    pub ino: u64,
    /// The descriptor.
    pub handle: u64,
    /// The first byte.
    pub offset: u64,
}

/// One entry of a listing.
pub struct Item<'a> {
    /// The inode number that this mount shows.
    pub ino: u64,
    /// Where the listing continues after it.
    pub offset: u64,
    /// The name.
    pub name: &'a [u8],
    /// The file type.
    pub kind: Kind,
    /// The attributes and their timeout. Without them the kernel has to look the name up.
    pub attr: Option<(&'a Attr, Duration)>,
}

/// The reply to a request for a listing.
pub trait Listing: Send {
    /// Adds an entry. Returns true if it did not fit. It runs under the mount's lock.
    fn add(&mut self, item: &Item<'_>) -> bool;
    /// Sends the reply.
    fn finish(self: Box<Self>, result: Result<(), Errno>);
}
