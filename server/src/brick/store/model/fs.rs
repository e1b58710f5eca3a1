//! The metadata of one model brick: inodes, names, handles and BrickFS's own records. A journal keeps its changes in order.

use crate::brick::records::effect::{Claim, Commitment, Item};
use crate::brick::records::meta::{Meta, Position};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use std::collections::{BTreeMap, BTreeSet};

/// The extended attribute that holds a directory's default ACL.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// An inode. A brick has at most one for each object.
#[derive(Clone, Debug)]
pub struct Inode {
    pub meta: Meta,
    pub perm: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Timestamp,
    pub size: u64,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Identifies the file's data. It changes when an object is created again under the same gfid.
    pub number: u64,
    /// The birth time and the ctime that the kernel keeps, unlike those in `meta`.
    pub born: Timestamp,
    pub changed: Timestamp,
    /// The handle was removed on purpose, so the last name takes the file along.
    pub is_gone: bool,
}

impl Inode {
    /// An empty object that belongs to root.
    pub fn new(meta: Meta, perm: u32) -> Inode {
        let (mtime, born, changed, xattrs) = (meta.btime, meta.btime, meta.btime, BTreeMap::new());
        Inode { meta, perm, uid: 0, gid: 0, mtime, size: 0, xattrs, number: 0, born, changed, is_gone: false }
    }

    /// The root directory of a new brick.
    pub fn root(set: SetId, root_home: SetId) -> Inode {
        let home = if set == root_home { set } else { SetId(u16::MAX) };
        Inode::new(blank_meta(Gfid::ROOT, Kind::Directory, home), 0o755)
    }

    /// Sets an extended attribute, or removes it.
    pub fn set_xattr(&mut self, name: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.xattrs.insert(name.to_vec(), value.to_vec()),
            None => self.xattrs.remove(name),
        };
    }
}

/// A record without times, position or flags.
pub fn blank_meta(gfid: Gfid, kind: Kind, home: SetId) -> Meta {
    let (btime, ctime, position, spread) = Default::default();
    Meta { gfid, kind, flags: 0, project: 0, btime, ctime, position, home, rdev: 0, subdirs: 0, spread }
}

/// A physical place: a directory inode and a name in it.
pub type Spot = (Gfid, Vec<u8>);

/// The file system of one brick.
#[derive(Clone, Debug, Default)]
pub struct Fs {
    pub inodes: BTreeMap<Gfid, Inode>,
    pub entries: BTreeMap<Spot, Gfid>,
    pub handles: BTreeSet<Gfid>,
    pub dir_handles: BTreeMap<Gfid, Spot>,
    /// In `tmp`: the next handles of directories that are being moved.
    pub next_handles: BTreeMap<Gfid, Spot>,
    pub orphans: BTreeSet<Gfid>,
    pub claims: BTreeMap<Spot, Claim>,
    pub pending: BTreeMap<(TxId, u16), (SetId, Vec<Item>, Position)>,
    /// Transactions whose first pending part is marked as finished.
    pub finished: BTreeSet<TxId>,
    pub commits: BTreeMap<TxId, (Commitment, bool)>,
    pub parked: BTreeMap<(TxId, usize), Gfid>,
    pub clients: BTreeSet<ClientId>,
    /// The kernel's ctimes of claims.
    pub claims_changed: BTreeMap<Spot, Timestamp>,
    /// The kernel's ctimes of the directories that hold the claims of each parent.
    pub claim_dirs_changed: BTreeMap<Gfid, Timestamp>,
    /// The time of the call in progress.
    pub(super) now: Timestamp,
    inodes_created: u64,
}

impl Fs {
    /// Adds an inode, replacing any other of its gfid.
    pub fn create(&mut self, inode: Inode) {
        self.inodes_created += 1;
        let inode = Inode { number: self.inodes_created, born: self.now, changed: self.now, ..inode };
        self.inodes.insert(inode.meta.gfid, inode);
    }

    /// Updates the kernel's ctime of an inode.
    pub fn touch(&mut self, gfid: &Gfid) {
        if let Some(inode) = self.inodes.get_mut(gfid) {
            inode.changed = self.now;
        }
    }

    /// Adds a name, or replaces what it leads to.
    pub fn put_entry(&mut self, spot: Spot, gfid: Gfid) {
        let (dir, replaced) = (spot.0, self.entries.insert(spot, gfid));
        [dir, gfid].iter().chain(&replaced).for_each(|gfid| self.touch(gfid));
    }

    /// Removes a name, and returns what it led to.
    pub fn take_entry(&mut self, spot: &Spot) -> Option<Gfid> {
        let gfid = self.entries.remove(spot)?;
        [spot.0, gfid].iter().for_each(|gfid| self.touch(gfid));
        Some(gfid)
    }

    /// `st_nlink` of a file.
    pub fn links(&self, gfid: &Gfid) -> u32 {
        let named = self.entries.values().chain(self.parked.values()).filter(|other| *other == gfid).count();
        named as u32 + u32::from(self.handles.contains(gfid)) + u32::from(self.orphans.contains(gfid))
    }

    /// Whether a file can be reached by its gfid.
    pub fn has_file(&self, gfid: &Gfid) -> bool {
        self.handles.contains(gfid) || self.orphans.contains(gfid)
    }

    /// Whether a directory has no entry.
    pub fn is_empty_dir(&self, gfid: &Gfid) -> bool {
        self.names(gfid).next().is_none()
    }

    /// Whether a directory is `above` or lies below it.
    pub fn is_within(&self, dir: &Gfid, above: &Gfid) -> bool {
        let mut at = *dir;
        while at != *above {
            let Some((spot, _)) = self.entries.iter().find(|(_, gfid)| **gfid == at) else { return false };
            at = spot.0;
        }
        true
    }

    /// Panics on what no file system allows: a name without an inode, or a directory with two names.
    pub(super) fn check(&self) {
        let mut dirs = BTreeSet::new();
        for gfid in self.entries.values().chain(self.parked.values()) {
            let Some(inode) = self.inodes.get(gfid) else { panic!("a name leads to {gfid}, which has no inode") };
            assert!(inode.meta.kind != Kind::Directory || dirs.insert(*gfid), "directory {gfid} has two names");
        }
    }

    /// The names in a directory.
    pub fn names(&self, gfid: &Gfid) -> impl Iterator<Item = &Vec<u8>> {
        let dir = *gfid;
        self.entries.range((dir, Vec::new())..).take_while(move |(spot, _)| spot.0 == dir).map(|(spot, _)| &spot.1)
    }

    /// Empties `tmp`, which holds directories that have no name yet.
    pub fn clear_tmp(&mut self) {
        self.next_handles.clear();
        let placed: BTreeSet<Gfid> = self.entries.values().chain(self.parked.values()).copied().collect();
        self.inodes
            .retain(|gfid, inode| inode.meta.kind != Kind::Directory || *gfid == Gfid::ROOT || placed.contains(gfid));
    }

    /// Frees a file that has lost its last link.
    pub fn drop_if_unlinked(&mut self, gfid: &Gfid) {
        if self.links(gfid) == 0 {
            self.inodes.remove(gfid);
        }
    }

    /// The same after its handle was removed. If a stale name is left, the file goes with that name.
    pub fn give_up(&mut self, gfid: &Gfid) {
        self.inodes.entry(*gfid).and_modify(|inode| inode.is_gone = true);
        self.drop_if_unlinked(gfid);
    }
}
