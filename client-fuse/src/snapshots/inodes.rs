//! The inodes that the kernel has of `.snapshots` and of everything in it.
//!
//! Their numbers come from the live volume's table, so they never collide with a live one and fit `enable-ino32`. Each
//! object is entered there under an *alias*: a hash of its gfid, its snapshot and a random salt. No server has an object with
//! that gfid. So after a crash, which loses this table and the salt, the old numbers stay reserved and lead nowhere.

use brickfs_common::attr::Attr;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId, VolumeId};
use brickfs_common::snapshot::derive_id;
use brickfs_mount::Fs;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// What an inode shows.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Place {
    /// `.snapshots` itself.
    Top,
    /// A snapshot that lacks the mounted directory.
    Empty(VolumeId),
    /// An object in a snapshot.
    In(VolumeId, ObjectRef),
}

/// An inode. Nothing in it changes while its snapshot exists.
#[derive(Clone, Serialize, Deserialize)]
pub struct Node {
    pub(super) ino: u64,
    pub(super) parent: u64,
    pub(super) place: Place,
    /// With the alias as its gfid.
    pub(super) attr: Attr,
    /// It is known to have no extended attributes.
    pub(super) has_no_xattrs: bool,
}

/// All that another process needs to serve the same inodes, besides the live volume's inode table.
#[derive(Clone, Serialize, Deserialize)]
pub struct Saved {
    salt: u64,
    /// The kernel's lookup counts. An entry that was only listed without attributes has no node.
    inodes: HashMap<u64, (u64, Option<Arc<Node>>)>,
}

/// See the module. It has as many entries as the kernel caches.
pub struct Inodes {
    fs: Arc<Fs>,
    /// A set that answers for aliases after a crash.
    home: SetId,
    /// Never held during a call to `fs`.
    table: Mutex<Saved>,
}

impl Inodes {
    pub fn new(fs: Arc<Fs>, home: SetId) -> Inodes {
        // Each serving process is a fork of the main one, and inherits the keys of its `RandomState`.
        let salt = RandomState::new().hash_one((std::process::id(), Instant::now()));
        Inodes { fs, home, table: Mutex::new(Saved { salt, inodes: HashMap::new() }) }
    }

    pub fn table(&self) -> MutexGuard<'_, Saved> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, ino: u64) -> Option<Arc<Node>> {
        self.table().inodes.get(&ino)?.1.clone()
    }

    /// The alias of an object in a snapshot.
    pub fn alias(&self, snapshot: VolumeId, gfid: Gfid) -> Gfid {
        let id = u128::from_be_bytes(derive_id(snapshot.0, self.table().salt));
        Gfid(derive_id(gfid.0, id as u64))
    }

    /// Counts a lookup, and returns the inode number.
    pub fn count(&self, alias: Gfid) -> u64 {
        let ino = self.fs.count_lookup(ObjectRef { gfid: alias, home: self.home });
        self.table().inodes.entry(ino).or_default().0 += 1;
        ino
    }

    /// Describes an inode whose lookup has been counted.
    pub fn describe(&self, node: Node) -> Arc<Node> {
        let node = Arc::new(node);
        self.table().inodes.entry(node.ino).and_modify(|(_, known)| *known = Some(node.clone()));
        node
    }

    /// Takes back lookups of any inode, also of a live one.
    pub fn forget(&self, ino: u64, count: u64) {
        let mut table = self.table();
        if let Some((lookups, _)) = table.inodes.get_mut(&ino) {
            *lookups = lookups.saturating_sub(count);
            if *lookups == 0 {
                table.inodes.remove(&ino);
                let room = 4 * table.inodes.len();
                table.inodes.shrink_to(room);
            }
        }
        drop(table);
        self.fs.forget(ino, count);
    }
}
