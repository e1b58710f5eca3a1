//! What a mount must remember beyond the death of its process, so that another process can continue with the same kernel.
//!
//! The kernel keeps using the inode numbers that it was given, for working directories and bind mounts among others. So the
//! mount copies its inode table to a `Ledger`, always before it answers. A crash in between leaves a count too high, which
//! only keeps a record for longer. Descriptors, locks and queued changes are not saved: they fail, or are reported as lost.

use brickfs_common::fop::ObjectRef;

/// Storage that outlives the mount's process. It is called under the mount's lock, so it must not block.
pub trait Ledger: Send {
    /// Adds or replaces the record of an inode.
    fn put(&mut self, record: InodeRecord);
    /// Removes the record of an inode.
    fn remove(&mut self, ino: u64);
    /// Stores `Inheritance::had_backlog`.
    fn set_backlog(&mut self, has_backlog: bool);
}

/// An inode that the kernel knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InodeRecord {
    /// Its number in this mount.
    pub ino: u64,
    /// Its object.
    pub object: ObjectRef,
    /// The lookups that the kernel has not forgotten.
    pub lookups: u64,
    /// The number of its open files, including those of earlier processes.
    pub opens: u32,
    /// Bits that say whether changes are queued or lost. Only the mount interprets them.
    pub marks: u8,
}

/// What a process finds in the ledger when it starts.
#[derive(Clone, Default)]
pub struct Inheritance {
    /// The number of processes that have served this mount before.
    pub generation: u64,
    /// Their inodes.
    pub inodes: Vec<InodeRecord>,
    /// With `-o writeback`: changes were queued, or some had failed.
    pub had_backlog: bool,
}

/// The bits of `InodeRecord::marks`.
pub(crate) mod marks {
    /// A program was told that a write has succeeded, and the servers may not have it yet.
    pub const QUEUED: u8 = 1;
    /// Such a write has died with its process, and no fsync has reported that.
    pub const LOST_WRITES: u8 = 2;
    /// A backlog has died, which may have had a change of this object or below it. No fsync has reported that.
    pub const LOST_BACKLOG: u8 = 4;
    /// The same for a rename or link, which could put an incomplete file or tree in the place of a good one.
    pub const MAYBE_INCOMPLETE: u8 = 8;
}
