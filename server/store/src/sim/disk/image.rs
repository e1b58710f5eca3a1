//! Reads a brick straight from its simulated disk, so that the oracle depends neither on the store nor on its caches.

use super::Disks;
use super::content::Content;
use super::tree::{Attrs, Number};
use crate::format::DOT_DIR;
use crate::log::parse_records;
use crate::posix::records::{read_claim, read_dir_handle};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Claim, Effect};
use brickfs_records::meta::{META_XATTR, Meta};
use brickfs_replication::absence::Doubt;
use std::collections::{BTreeMap, BTreeSet};

/// The parent gfid that stands for `.brickfs/limbo`.
pub const LIMBO: Gfid = Gfid([0xff; 16]);

/// A physical place: a directory and a name in it.
pub type Spot = (Gfid, Vec<u8>);

/// A file or directory of the volume.
#[derive(Clone, Debug)]
pub struct Object {
    pub meta: Meta,
    pub perm: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    pub number: Number,
}

/// What a brick holds.
#[derive(Clone, Debug, Default)]
pub struct Fs {
    pub inodes: BTreeMap<Gfid, Object>,
    pub entries: BTreeMap<Spot, Gfid>,
    pub handles: BTreeSet<Gfid>,
    pub dir_handles: BTreeMap<Gfid, Spot>,
    pub orphans: BTreeSet<Gfid>,
    pub claims: BTreeMap<Spot, Claim>,
    /// The names in these directories of `.brickfs`.
    pub pending: Vec<String>,
    pub commits: Vec<String>,
    pub parked: Vec<String>,
    /// Inodes without metadata, or with the gfid of another inode, and files that were set aside as lost.
    pub strays: Vec<String>,
}

impl Fs {
    /// Whether a file can be reached by its gfid.
    pub fn has_file(&self, gfid: &Gfid) -> bool {
        self.handles.contains(gfid) || self.orphans.contains(gfid)
    }
}

/// The condition of a brick.
pub struct Brick {
    /// It has not recovered from a power loss.
    pub lost_power: bool,
    /// It has the record of a pending recovery scan.
    pub is_unseen: bool,
    /// What any process has reported.
    pub damage: Vec<String>,
}

fn gfid_in(name: &[u8]) -> Gfid {
    String::from_utf8_lossy(&name[..32]).parse().expect("the name begins with a gfid")
}

impl Disks {
    pub(super) fn this_mount(&self, device: u64) -> String {
        format!("{} {device}\n", self.devices[&device].power_losses)
    }

    /// An inode below `.brickfs`.
    pub(super) fn own(&self, set: SetId, path: &str) -> Option<Number> {
        self.find(self.bricks[&set].root, format!("{DOT_DIR}/{path}").as_bytes()).ok()
    }

    pub fn content(&self, inode: Number) -> &Content {
        &self.inodes[inode].data.cached
    }

    pub fn brick(&self, set: SetId) -> Brick {
        let is_current = |text: Vec<u8>| {
            text.starts_with(b"clean") || text.starts_with(self.this_mount(self.device(set)).as_bytes())
        };
        let lost_power = self.own(set, "mounted").is_some_and(|file| !is_current(self.content(file).read(0, 100)));
        Brick { lost_power, is_unseen: self.own(set, "unseen").is_some(), damage: self.bricks[&set].damage.clone() }
    }

    /// The records of the effect log, oldest first.
    pub fn log(&self, set: SetId) -> Vec<Effect> {
        let segments = ["log/0", "log/1"].map(|name| self.content(self.own(set, name).unwrap()));
        let mut segments = segments.map(|it| it.read(0, it.next_hole(0).unwrap() as usize));
        segments.sort_by_key(|bytes| u64::from_le_bytes(bytes[8..16].try_into().unwrap()));
        let mut effects = Vec::new();
        segments.iter().for_each(|bytes| _ = parse_records(bytes, &mut effects));
        effects
    }

    /// The brick as it is now, without `tmp`, which the next start empties.
    pub fn fs(&self, set: SetId) -> Fs {
        self.read_brick(self.bricks[&set].root)
    }

    /// The numbers of the brick's snapshot images, unfinished ones included.
    pub fn images(&self, set: SetId) -> BTreeSet<u64> {
        let dirs = ["snapshots", "snapshots/healing"].into_iter().filter_map(|dir| self.own(set, dir));
        let names = dirs.flat_map(|dir| self.inodes[dir].entries.keys()).filter(|name| *name != b"healing");
        names.map(|name| String::from_utf8_lossy(name).parse().expect("an image has a number")).collect()
    }

    /// One of them.
    pub fn image(&self, set: SetId, number: u64) -> Option<Fs> {
        self.own(set, &format!("snapshots/{number}")).map(|root| self.read_brick(root))
    }

    /// Damages a file in one of them.
    pub fn corrupt_image(
        &mut self,
        (set, number): (SetId, u64),
        gfid: Gfid,
        offset: u64,
        how: super::content::Corruption,
    ) {
        let inode = self.image(set, number).unwrap().inodes[&gfid].number;
        self.inodes[inode].data.corrupt(offset, how);
    }

    fn read_brick(&self, root: Number) -> Fs {
        let own = |name: &str| self.find(root, format!("{DOT_DIR}/{name}").as_bytes()).ok();
        let below = |(_, dir): (&Vec<u8>, &Number)| &self.inodes[*dir].entries;
        let list = |name| own(name).into_iter().flat_map(|dir| &self.inodes[dir].entries);
        let names = |dir| list(dir).map(|(name, _)| name.escape_ascii().to_string()).collect();
        let mut fs =
            Fs { pending: names("pending"), commits: names("commits"), parked: names("parked"), ..Fs::default() };
        self.read_object(&mut fs, None, (b"/", root));
        for (dir, parent) in [("limbo", Some(LIMBO)), ("parked", None), ("orphans", None), ("aside", None)] {
            // What a heal has set aside is no longer part of the volume.
            let is_kept = |name: &[u8]| Doubt::ALL.iter().any(|doubt| doubt.name().as_bytes() == name);
            list(dir)
                .filter(|(name, _)| !is_kept(name))
                .for_each(|(name, inode)| self.read_object(&mut fs, parent, (name, *inode)));
        }
        fs.strays.extend(own("aside/lost").map(|_| "a heal has reported lost files".to_owned()));
        fs.orphans.extend(list("orphans").map(|(name, _)| gfid_in(name)));
        for (name, inode) in list("handles").flat_map(below).flat_map(below) {
            if name.ends_with(b".d") {
                fs.dir_handles.insert(gfid_in(name), read_dir_handle(&self.inodes[*inode].target).unwrap());
            } else {
                let kept = if name.ends_with(b".p") { &mut fs.orphans } else { &mut fs.handles };
                kept.insert(gfid_in(name));
                self.read_object(&mut fs, None, (name, *inode));
            }
        }
        for dir in list("claims") {
            for (name, inode) in below(dir) {
                fs.claims.insert((gfid_in(dir.0), name.clone()), read_claim(&self.inodes[*inode].target).unwrap());
            }
        }
        fs
    }

    /// Adds an object with everything below it.
    fn read_object(&self, fs: &mut Fs, parent: Option<Gfid>, (name, number): (&[u8], Number)) {
        let inode = &self.inodes[number];
        let mut xattrs = inode.xattrs.clone();
        let Some(meta) = xattrs.remove(META_XATTR.as_bytes()).and_then(|bytes| Meta::decode(&bytes).ok()) else {
            return fs.strays.push(format!("{} has no metadata", name.escape_ascii()));
        };
        let (gfid, Attrs { mode, uid, gid, .. }) = (meta.gfid, inode.attrs);
        let object = Object { meta, perm: mode & 0o7777, uid, gid, size: inode.data.cached.size, xattrs, number };
        if fs.inodes.insert(gfid, object).is_some_and(|other| other.number != number) {
            fs.strays.push(format!("{gfid} has two inodes"));
        }
        fs.entries.extend(parent.map(|parent| ((parent, name.to_vec()), gfid)));
        for (name, child) in inode.entries.iter().filter(|(name, _)| *name != DOT_DIR.as_bytes()) {
            self.read_object(fs, Some(gfid), (name, *child));
        }
    }
}
