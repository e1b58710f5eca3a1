//! What a replica needs from its store when inodes, directories or records cannot be read although the disk works.
//!
//! A heal copies such an object as a *stand-in*: an object with the same gfid and the flag `IS_STAND_IN`. It can be looked
//! up, renamed and deleted, but reading it gives EIO. `posix::copies::unreadable` does the work.

use crate::walker::Detours;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::with_piece;
use brickfs_replication::key::Key;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// Whether damaged metadata can cause this error. Only `BrickStore::check_disk` tells that from a failed disk.
pub fn is_damage(error: Errno) -> bool {
    // A directory without a record gives ENODATA, and a stub in a directory's place gives ENOTDIR.
    matches!(error.0, libc::EIO | libc::EUCLEAN | libc::EBADMSG | libc::ENODATA | libc::ENOTDIR)
}

/// The gfid that stands for a name whose object is unknown.
pub fn gfid_for_name(parent: &Gfid, name: &[u8]) -> Gfid {
    with_piece(Gfid(xxh3_128(&[&parent.0[..], name].concat()).to_be_bytes()), 0)
}

/// What a brick may lack because it, or the source of its heal, could not list a directory in `.brickfs`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Gap {
    /// Files in `orphans`.
    Orphans,
    /// Claims.
    Claims,
    /// Records in `pending` or `commits`.
    Transactions,
    /// Parts of striped files in a bucket of handles.
    Parts,
}

impl Gap {
    /// All kinds.
    pub const ALL: [Gap; 4] = [Gap::Orphans, Gap::Claims, Gap::Transactions, Gap::Parts];

    /// Its name on the brick and in the status.
    pub fn name(self) -> &'static str {
        match self {
            Gap::Orphans => "orphans",
            Gap::Claims => "claims",
            Gap::Transactions => "transactions",
            Gap::Parts => "stripe-parts",
        }
    }

    /// The key whose heal tells a replica of it. No object has that gfid.
    pub fn key(self) -> Key {
        Key::Object { gfid: Gfid((0x6761_7000 + self as u128).to_be_bytes()) }
    }
}

/// What has happened since the last `UnreadableStore::take_news`.
#[derive(Clone, Copy, Default, Debug)]
pub struct News {
    /// A request or a heal has met something unreadable.
    pub has_met_damage: bool,
    /// Another replica may have something that this brick has turned out to lack.
    pub may_differ: bool,
}

/// Some of the names and objects that a brick has failed to read. The node stores this across restarts.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KnownUnreadable {
    /// Each with its directory.
    pub names: Vec<(Gfid, Vec<u8>)>,
    /// Each with the path that the status shows.
    pub objects: Vec<(Gfid, String)>,
}

/// The part of a store that deals with unreadable objects and their stand-ins.
pub trait UnreadableStore {
    /// EIO if the object is a stand-in, or a directory that was lost with one above it.
    fn refuse_stand_in(&mut self, gfid: &Gfid) -> Result<(), Errno>;
    /// Whether the object or the name of a key gives an error of `is_damage`. Data is not read.
    fn is_unreadable(&mut self, key: &Key) -> bool;
    /// Whether a heal of a directory has to bring all its names, because damage may have taken it from this brick.
    fn may_have_lost_names(&mut self, dir: &Gfid) -> bool;
    /// Whether a key is the name of a file that BrickFS has not created.
    fn is_foreign(&mut self, key: &Key) -> bool;
    /// The names in a directory that may be directories, as far as it tells without their inodes.
    fn subdirectory_names(&mut self, dir: &Gfid) -> Result<Arc<BTreeSet<Vec<u8>>>, Errno>;
    /// Takes the error of a directory's listing.
    fn note_directory_error(&mut self, dir: &Gfid, error: Errno);
    /// Takes the error of a walk over the brick's handles, or of the listing of a directory that is open.
    fn note_listing_error(&mut self, error: Errno);
    /// As `HealStore::read_key`, except that what a stand-in lacks does not count as deleted.
    fn read_for_heal(&mut self, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno>;
    /// The best state that can be sent for an unreadable key. A name may lead to one of the `unsent` objects.
    fn read_around_damage(&mut self, key: &Key, max_bytes: usize, unsent: &[Gfid]) -> Result<(Key, Bytes), Errno>;
    /// Flags a directory that cannot be listed in full as a stand-in.
    fn mark_incomplete(&mut self, dir: &Gfid) -> Result<(), Errno>;
    /// Lets heals reach these objects by their names.
    fn set_detours(&mut self, detours: Arc<Detours>);
    /// Records a gap on the brick.
    fn note_gap(&mut self, gap: Gap) -> Result<(), Errno>;
    /// The recorded gaps.
    fn gaps(&self) -> Vec<Gap>;
    /// Whether this process has had to load its transactions without some records.
    fn hides_transactions(&self) -> bool;
    /// Sets the map by which the home of an unreadable directory is guessed.
    fn set_map(&mut self, map: &Arc<VolumeMap>);
    /// Records damage that only a repair of the file system removes.
    fn note_needs_fsck(&mut self);
    /// Whether this process has met such damage.
    fn needs_fsck(&self) -> bool;
    /// What this brick has failed to read, up to a limit.
    fn known_unreadable(&self) -> KnownUnreadable;
    /// Takes that over, unless all of it has become readable.
    fn recheck_unreadable(&mut self, known: &KnownUnreadable);
    /// Returns the news and clears them.
    fn take_news(&mut self) -> News;
    /// The paths of up to `max` stand-ins and unreadable names.
    fn unreadable_paths(&mut self, max: usize) -> Result<Vec<String>, Errno>;
}
