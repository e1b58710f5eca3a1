//! What a mount must remember beyond the death of its process, so that another process can continue with the same kernel.
//!
//! The kernel keeps using the inode numbers that it was given, for working directories and bind mounts among others. So the
//! mount copies its inode table to a `Ledger`, always before it answers. A crash in between leaves a count too high, which
//! only keeps a record for longer. There may be millions of inodes, so the ledger has records of a fixed size. Descriptors,
//! locks and unsynced changes go to the client's `Records`. Queued changes are not saved, and are reported as lost.

use brickfs_client::records::Records;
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
    /// Everything else.
    pub records: Records,
}

/// The bits of `InodeRecord::marks`.
pub(crate) mod marks {
    /// Failed descriptors could change its pages, so lookups give its object another inode.
    pub const RETIRED: u8 = 128;
    /// A program was told that a write has succeeded, and the servers may not have it yet.
    pub const QUEUED: u8 = 1;
    /// Such a write has died with its process, and no fsync has reported that.
    pub const LOST_WRITES: u8 = 2;
    /// A backlog has died, which may have had a change of this object or below it. No fsync has reported that.
    pub const LOST_BACKLOG: u8 = 4;
    /// The same for a rename or link, which could put an incomplete file or tree in the place of a good one.
    pub const MAYBE_INCOMPLETE: u8 = 8;
}
