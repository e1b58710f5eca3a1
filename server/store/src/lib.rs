//! The interface between a replica set's engine and its brick. `BrickStore` has the namespace and the effect log, and
//! includes the traits for file data (`files`), healing (`heal`) and the brick's condition (`condition`). `posix` keeps
//! ordinary files in ordinary directories; it reaches them through `fs`, which the simulator implements too.
//!
//! A store looks things up and applies effects. It decides nothing, and one thread uses it at a time.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment"))]

pub mod adopt;
pub mod aside;
pub mod barrier_stamp;
pub mod checksums;
pub mod coded;
mod commit_stamp;
pub mod condition;
pub mod disk_test;
pub mod displacement;
#[cfg(test)]
mod errors_tests;
mod feed;
pub mod files;
pub mod format;
pub mod fragments;
pub mod fs;
mod gfids;
pub mod heal;
pub mod images;
pub mod limit;
pub mod log;
pub mod name_check;
pub mod notes;
pub mod posix;
pub mod references;
pub mod renew;
mod requirements;
#[cfg(any(test, feature = "simulated"))]
pub mod sim;
pub mod sled_db;
pub mod state_file;
mod tail;
pub mod unreadable;
pub mod usage;
pub mod walker;
mod write;

pub use brickfs_common::xattrs;

use brickfs_common::attr::{Attr, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, Commitment, Effect, Item};
use brickfs_records::handover::{Image, PieceReader};
use brickfs_records::meta::{Meta, Position};
use brickfs_replication::space::{FreeSpace, Growth};
use condition::BrickCondition;
use files::FileStore;
use heal::HealStore;
pub use write::{WritableFile, WritableStore};

#[cfg(test)]
crate::simulate_in_tests!();

/// Directories that a way up may lead through; a bound for damaged handles, not for users.
const DEPTH_MAX: usize = 100_000;

/// What a transaction still holds on a brick.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingPart {
    /// The transaction.
    pub tx: TxId,
    /// Number of this part among those of the same transaction here.
    pub part: u16,
    /// The set that decides it.
    pub coordinator: SetId,
    /// What it holds.
    pub items: Vec<Item>,
    /// It is done here: nothing is held any more, what it parked may still be given back.
    pub is_finished: bool,
    /// The effect that recorded it. Parts come in this order.
    pub since: Position,
}

/// Space of the file system that carries a brick.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Size in bytes.
    pub total_bytes: u64,
    /// Free bytes, those reserved for root included.
    pub free_bytes: u64,
    /// Bytes that everybody may use.
    pub available_bytes: u64,
    /// Inodes; 0 where the file system has no fixed number.
    pub total_inodes: u64,
    /// Free inodes.
    pub free_inodes: u64,
}

/// A replica keeps this much free whatever the `reserve` option says, or 1/32 of a small disk. The primary can only
/// estimate how many blocks a change takes on another file system, and a replica that runs out drops out of its set.
const REPLICA_RESERVE_BYTES: u64 = 16 << 20;
/// Every brick keeps this many inodes for claims and transaction records. Without them no file could leave it.
const RESERVE_INODES: u64 = 64;
/// A brick with less room than this above its reserve counts as full: it is about to refuse the next large write.
const FULL_BELOW_BYTES: u64 = 2 << 20;

impl Space {
    /// The free space and the reserves of a brick, for a `reserve` option of `percent`.
    pub fn free(&self, percent: u8, is_replica: bool) -> FreeSpace {
        let share = |total: u64| (u128::from(total) * u128::from(percent) / 100) as u64;
        let least = if is_replica { REPLICA_RESERVE_BYTES.min(self.total_bytes / 32) } else { 0 };
        FreeSpace {
            bytes: self.available_bytes,
            inodes: if self.total_inodes == 0 { u64::MAX } else { self.free_inodes },
            reserve_bytes: share(self.total_bytes).max(least),
            reserve_inodes: share(self.total_inodes).max(RESERVE_INODES),
        }
    }

    /// Whether the brick has reached its reserve. A file system without a size is never full.
    pub fn is_full(&self, percent: u8, is_replica: bool) -> bool {
        self.total_bytes > 0 && self.free(percent, is_replica).is_short(Growth { bytes: FULL_BELOW_BYTES, inodes: 1 })
    }
}

/// The result of `BrickStore::find_inode`.
pub enum InodeSearch {
    /// The gfids that have the number and a handle on this brick.
    Complete(Vec<Gfid>),
    /// The caller has to run this long scan outside of all locks, and ask again.
    NeedsScan(Box<dyn FnOnce() + Send>),
    /// That scan has not finished.
    Scanning,
}

/// The metadata that a request is about to read.
#[derive(Clone, Copy)]
pub struct Metadata<'a> {
    /// A file or a directory.
    pub object: Gfid,
    /// Names in that directory, with their objects.
    pub names: &'a [&'a [u8]],
}

/// Reads all names of a directory; may sleep.
pub type NameReader = Box<dyn FnOnce() -> Result<Vec<Vec<u8>>, Errno> + Send>;

/// The store of one brick without the means to change its contents, which are in `WritableStore`. Lookups take
/// `&mut self` because they fill caches.
pub trait BrickStore:
    FileStore + coded::CodedStore + HealStore + BrickCondition + usage::UsageStore + Send + 'static
{
    /// The device of the brick's file system: bricks of one device share journal and power loss.
    fn device(&self) -> u64;
    /// Free and total space of that file system.
    fn space(&self) -> Result<Space, Errno>;
    /// Work that reads metadata into memory, and has to run outside all locks. `None` if it seems to be there already.
    fn prefetcher(&mut self, wanted: Metadata<'_>) -> Option<Box<dyn FnOnce() + Send>>;
    /// The same for the names of a directory that is too small for `large_dir_reader`. `None` if its inode holds them.
    fn listing_prefetcher(&mut self, gfid: &Gfid) -> Option<Box<dyn FnOnce() + Send>>;

    /// Whether the disk takes and keeps anything at all; may sleep. Asked when it has failed something.
    fn check_disk(&self) -> Result<(), Errno> {
        Ok(())
    }

    /// Work that flushes everything applied so far to the disk; may sleep, so it runs outside of all locks.
    fn flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send>;

    /// What a write from an offset on does to the data of a file; `barrier` is when the last one began.
    fn overwriting(&mut self, gfid: &Gfid, offset: u64, barrier: Timestamp) -> Overwriting;
    /// Work that flushes the part of the effect log that is written now; may sleep.
    fn log_flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send>;

    /// Whether the effect log has no room for another record before it is turned.
    fn log_is_full(&self) -> bool;
    /// Work that flushes what the log begins with since it was turned, for sets of which that has to outlive a loss of power;
    /// may sleep. The next turn waits for it.
    fn log_head_flusher(&mut self) -> Option<Box<dyn FnOnce() + Send>> {
        None
    }
    /// The records of the log, oldest first.
    fn log_records(&self) -> Vec<Effect>;

    /// A gfid for a new object.
    fn choose_gfid(&mut self) -> Gfid;
    /// The record of the physical entry `name` of a directory; `None` if there is none.
    fn entry(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Meta>, Errno>;
    /// The record of an object, ESTALE if this brick has none of that gfid.
    fn meta(&mut self, gfid: &Gfid) -> Result<Meta, Errno>;
    /// Searches the handles for an inode number. Orphans are left out.
    fn find_inode(&mut self, ino: u64) -> Result<InodeSearch, Errno>;
    /// Attributes of an object.
    fn attr(&mut self, gfid: &Gfid) -> Result<Attr, Errno>;
    /// The claim of a name.
    fn claim(&self, parent: &Gfid, name: &[u8]) -> Result<Option<Claim>, Errno>;
    /// Whether claims are kept for names of a directory. What the home denies may be left of a power loss.
    fn has_claims(&self, dir: &Gfid) -> Result<bool, Errno>;
    /// Whether the directory is here, as home or as a copy.
    fn has_dir(&mut self, gfid: &Gfid) -> Result<bool, Errno>;
    /// The physical parent and name of a directory; `None` for the root and for what is not here.
    fn dir_place(&self, gfid: &Gfid) -> Result<Option<(Gfid, Vec<u8>)>, Errno>;
    /// Number of names of a file.
    fn link_count(&mut self, gfid: &Gfid) -> Result<u32, Errno>;
    /// The POSIX default ACL of a directory.
    fn default_acl(&mut self, gfid: &Gfid) -> Result<Option<Vec<u8>>, Errno>;
    /// All physical names in a directory; none if it is not here.
    fn names(&mut self, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno>;
    /// The first `count` of those names, or more. Fewer means that there are no others.
    fn first_names(&mut self, gfid: &Gfid, _count: usize) -> Result<Vec<Vec<u8>>, Errno> {
        self.names(gfid)
    }
    /// Work that reads those names, if the directory is too large to be read under the volume's lock.
    fn large_dir_reader(&mut self, _gfid: &Gfid) -> Result<Option<NameReader>, Errno> {
        Ok(None)
    }
    /// All physical names, for a scan that no program has asked for: the directory keeps its access time.
    fn scan_names(&mut self, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        self.names(gfid)
    }

    /// Everything about an object except its names and its data.
    fn image(&mut self, gfid: &Gfid) -> Result<Image, Errno>;
    /// Reads the data of a file, with its holes.
    fn reader(&mut self, gfid: &Gfid) -> Result<PieceReader, Errno>;
    /// The names in a directory for which claims are kept.
    fn claimed_names(&self, dir: &Gfid) -> Result<Vec<Vec<u8>>, Errno>;

    /// What transactions hold here.
    fn pending_parts(&mut self) -> Result<Vec<PendingPart>, Errno>;
    /// Transactions that were committed here and not yet forgotten, with what others have to do about them
    /// and whether it has all reached the disks.
    fn commits(&mut self) -> Result<Vec<(TxId, Commitment, bool)>, Errno>;

    /// The directories that claims of names in them are kept for.
    fn claim_parents(&self) -> Result<Vec<Gfid>, Errno>;

    /// Objects without a name that open handles keep.
    fn orphans(&self) -> Result<Vec<Gfid>, Errno>;
    /// Whether an object is one of them. Asked whenever a file is closed.
    fn is_orphan(&self, gfid: &Gfid) -> bool;
    /// An orphan is a striped file, whose parts have to be freed. A store without stripes ignores it.
    fn note_striped_orphan(&mut self, _gfid: Gfid) {}
    /// A name as a person finds it, for messages.
    fn shown_path(&mut self, parent: &Gfid, name: &[u8]) -> String {
        format!("'{}' of directory {parent}", name.escape_ascii())
    }
    /// Remembers that something of ours is damaged, for `volume status`.
    fn report_damage(&mut self, line: String);
    /// The same for damage that equal replicas do not disprove.
    fn report_lasting_damage(&mut self, line: String) {
        self.report_damage(line + condition::LASTING);
    }

    /// The copy that lies below a directory of the brick of `set` which is to be moved into `to`: it may still
    /// be where its directory was once (PROTOCOL 26). With where it lies.
    fn copy_in_way(&mut self, set: SetId, moved: &Gfid, to: &Gfid) -> Result<Option<(Gfid, Gfid, Vec<u8>)>, Errno> {
        let (mut at, mut copy) = (*to, None);
        for _ in 0..DEPTH_MAX {
            let Some((parent, name)) = self.dir_place(&at)? else { return Ok(None) };
            if self.meta(&at)?.home != set {
                copy = Some((at, parent, name));
            }
            if parent == *moved {
                return Ok(copy);
            }
            at = parent;
        }
        Ok(None)
    }

    /// Whether an object of this brick bears the name (PROTOCOL 6).
    fn bears(&mut self, gfid: &Gfid, parent: &Gfid, name: &[u8]) -> Result<bool, Errno> {
        Ok(self.entry(parent, name)?.is_some_and(|meta| meta.gfid == *gfid))
    }
}

/// What a write does to the data of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overwriting {
    /// There are none where it writes.
    Nothing,
    /// They are from after the last barrier, as the file is.
    Young,
    /// They may be on the disk as they were at the last barrier.
    Old,
}
