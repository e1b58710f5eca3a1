//! What each operation has to wait for (PROTOCOL 32). Operations that are not listed ignore the queued writes.
//! Every request also waits for the changes in the backlog that it conflicts with (`claims`).

use super::claims::{Access, Claims, Subject, of_object};
use crate::tables::Tables;
use crate::tables::private::PrivateTrees;
use crate::tables::xattr_names::{ACCESS_ACL, CAPABILITY};
use brickfs_client::mistakes::Mistake;
use brickfs_client::write_behind::Range;
use brickfs_common::ids::Gfid;
use brickfs_common::locks::LockKind;
use std::time::Instant;

/// An operation, or a step of one, with the inode that it concerns.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// Reads some bytes, also as the source of a copy or to find holes.
    Read(u64, Range),
    /// Asks the servers for attributes.
    Stat(u64),
    /// Gives the kernel attributes from the cache, or with a name.
    Lookup(u64),
    /// Fetches a page of a directory.
    List,
    /// Changes the mode, the owner or the times.
    SetAttr(u64),
    /// Truncates a file, allocates in it or copies into it.
    Resize(u64),
    GetXattr(u64, &'a [u8]),
    ListXattr(u64),
    /// Sets or removes an extended attribute.
    SetXattr(u64, &'a [u8]),
    Link(u64),
    /// Renames the first object over the second, as far as the mount knows them. The flag is set if the kernel may know more.
    Rename([Option<u64>; 2], bool),
    /// Any request of a lock owner.
    UseLockOwner(u64, u64),
    /// Sets a lock of this kind, or removes one.
    Lock(u64, Option<LockKind>),
    /// Sends an fsync.
    Fsync(u64),
    /// Reports the result of an fsync.
    EndFsync(u64),
    Close(u64),
    /// syncfs, `brickctl volume sync` and unmounting.
    FlushMount,
    /// Queues a write that does not go into the backlog.
    Write(u64),
    FsyncDir,
    /// Removes a file without the backlog.
    Unlink,
    /// Adds a change to the backlog.
    Queue,
    /// Waits for the oldest changes in the backlog.
    Drain,
}

/// The changes in the backlog that an operation waits for before it makes any request.
pub enum Backlogged {
    Conflicting(Claims),
    /// Those of these objects, and of everything below them.
    Trees([Option<Gfid>; 2]),
    All,
    /// The oldest, if there is no room.
    Overflow,
    Oldest,
}

/// A relation to the changes that are queued or unanswered when the operation begins.
pub enum Rule {
    Ignore,
    /// It is sent behind the inode's changes. A stream keeps its order, so that costs no round trip.
    Follow(u64),
    /// It waits for the replies to the inode's changes of these bytes.
    Wait(u64, Range),
    /// It waits for these inodes, and for all that may have names which the mount does not know.
    WaitForNames([Option<u64>; 2]),
    WaitForAll,
    /// It only makes the queue send the small writes that it holds back.
    SendAll,
    /// It waits for the background unlocks of this inode and owner.
    WaitForUnlocks((u64, u64)),
}

impl Operation<'_> {
    pub(super) fn rule(self, tables: &Tables, now: Instant) -> Rule {
        let wait = |ino| Rule::Wait(ino, Range::ALL);
        match self {
            Operation::Fsync(_) | Operation::EndFsync(_) if Mistake::FsyncSkipsWrites.is_planted() => Rule::Ignore,
            Operation::Read(ino, range) => Rule::Wait(ino, range),
            Operation::Stat(ino) | Operation::SetAttr(ino) | Operation::Fsync(ino) => Rule::Follow(ino),
            // Their answers or errors have to reflect the writes.
            Operation::Lookup(ino) | Operation::Link(ino) | Operation::EndFsync(ino) | Operation::Close(ino) => {
                wait(ino)
            }
            // A write that is resent must not land after it.
            Operation::Resize(ino) => wait(ino),
            // A write that is held back would be missing in the attributes.
            Operation::List => Rule::SendAll,
            // A queued change of the mode changes the ACL, and a write removes the capability.
            Operation::GetXattr(ino, ACCESS_ACL) => Rule::Follow(ino),
            Operation::GetXattr(ino, CAPABILITY) | Operation::ListXattr(ino) => wait(ino),
            Operation::GetXattr(..) => Rule::Ignore,
            // `cp -a` sets each file's mode through its ACL. A leased file has no stripes, so its changes share a stream.
            Operation::SetXattr(ino, ACCESS_ACL) if tables.is_leased(ino, now) => Rule::Follow(ino),
            Operation::SetXattr(ino, _) => wait(ino),
            // Nobody may find the new name without its data, and the replaced file's descriptors have to get its errors.
            Operation::Rename(known, _) => Rule::WaitForNames(known),
            // A brick refuses an unlock while the file moves, and it is resent later. The kernel reuses owner numbers, so
            // that unlock could remove a newer lock.
            Operation::UseLockOwner(ino, owner) => Rule::WaitForUnlocks((ino, owner)),
            Operation::Lock(_, Some(LockKind::Exclusive)) => Rule::Ignore,
            // An unlock or a downgrade lets others see the file.
            Operation::Lock(ino, _) => wait(ino),
            Operation::FlushMount => Rule::WaitForAll,
            Operation::Write(_) | Operation::FsyncDir | Operation::Unlink | Operation::Queue | Operation::Drain => {
                Rule::Ignore
            }
        }
    }

    pub(super) fn backlogged(self, tables: &Tables, private: &PrivateTrees) -> Option<Backlogged> {
        let ordinary = |ino| tables.object(ino).filter(|object| private.get(object.gfid).is_none());
        Some(match self {
            Operation::Queue => Backlogged::Overflow,
            Operation::Drain => Backlogged::Oldest,
            // It may remove the source of a queued copy.
            Operation::Unlink => Backlogged::Conflicting(vec![(Subject::Mount, Access::Remove)]),
            Operation::FsyncDir if Mistake::FsyncSkipsBacklog.is_planted() => return None,
            // These report the failures below a directory.
            Operation::FlushMount | Operation::FsyncDir | Operation::Rename(_, true) => Backlogged::All,
            // Nobody may find an incomplete file or tree under the new name. Replacing a file also counts as an `Unlink`.
            Operation::Rename(known, false) => Backlogged::Trees(known.map(|ino| Some(tables.object(ino?)?.gfid))),
            // The next holder of a lock relies on everything that was done under it.
            Operation::Lock(_, None | Some(LockKind::Shared)) => Backlogged::All,
            Operation::Close(ino) if tables.has_locks(ino) => Backlogged::All,
            Operation::Close(ino) | Operation::Write(ino) => Backlogged::Conflicting(of_object(ordinary(ino)?.gfid)),
            Operation::Link(ino) => Backlogged::Conflicting(of_object(tables.object(ino)?.gfid)),
            _ => return None,
        })
    }
}
