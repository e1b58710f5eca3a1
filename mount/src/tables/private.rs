//! The directories that this mount has made under its permit, and what it has made in them. No other client can use them
//! without a recall, so the mount knows all their names and can predict their attributes. No I/O.
//!
//! Forgetting an object is always safe: requests for it then wait for its queued changes and go to the servers.

use super::xattr_names::{ACCESS_ACL, DEFAULT_ACL};
use crate::cache::{self, reply_from_attr};
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, Making};
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap};

/// Most names. With its object, one takes about 500 bytes.
const NAMES_MAX: usize = 1 << 17;

/// One object.
pub struct Private {
    pub attr: Attr,
    /// Its name, if that is in a private directory. Otherwise other mounts can see its attributes without a recall.
    pub name: Option<(Gfid, Name)>,
    /// The target of a symbolic link, or the default ACL of a directory.
    pub data: Option<Bytes>,
    pub has_xattrs: bool,
    /// See `shown_times`.
    pub real_ctime: Timestamp,
    /// The number of a directory's names, including the unknown ones.
    entries: usize,
}

impl Private {
    pub fn new(attr: Attr, name: Option<(Gfid, Name)>, data: Option<Bytes>) -> Private {
        Private { has_xattrs: attr.has_acl, real_ctime: Timestamp::default(), attr, name, data, entries: 0 }
    }

    pub fn is_empty_directory(&self) -> bool {
        self.attr.kind == Kind::Directory && self.entries == 0
    }
}

/// See the module.
#[derive(Default)]
pub struct PrivateTrees {
    objects: HashMap<Gfid, Private>,
    /// All names in private directories, and the names of those directories. `None` if the servers have to be asked.
    names: HashMap<(Gfid, Name), Option<Gfid>>,
    /// The files whose predicted times have not been queued. A brick gives a file its own time at a create and a write.
    pub unsent_times: BTreeSet<Gfid>,
}

fn changed_names(fop: &Fop) -> Vec<(Gfid, Name)> {
    cache::changed_names(fop).into_iter().map(|(parent, name)| (parent, name.clone())).collect()
}

impl PrivateTrees {
    pub fn get(&self, gfid: Gfid) -> Option<&Private> {
        self.objects.get(&gfid)
    }

    pub fn get_mut(&mut self, gfid: Gfid) -> Option<&mut Private> {
        self.objects.get_mut(&gfid)
    }

    pub fn directories(&self) -> impl Iterator<Item = &Private> {
        self.objects.values().filter(|object| object.attr.kind == Kind::Directory)
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.names.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.names.len().max(self.objects.len()) >= NAMES_MAX
    }

    /// Whether a name is certainly free.
    pub fn lacks(&self, parent: Gfid, name: &Name) -> bool {
        self.objects.contains_key(&parent) && !self.names.contains_key(&(parent, name.clone()))
    }

    pub fn find(&self, parent: Gfid, name: &Name) -> Option<&Private> {
        self.objects.get(self.names.get(&(parent, name.clone()))?.as_ref()?)
    }

    /// The reply to a request that changes nothing.
    pub fn answer(&self, fop: &Fop) -> Option<FopReply> {
        let (gfid, data) =
            (fop.objects()[0]?.gfid, |data| FopReply { result: Ok(Answer::Data(data)), ..FopReply::done(0) });
        match fop {
            Fop::Lookup { name, .. } if self.lacks(gfid, name) => Some(FopReply::failed(0, Errno::ENOENT)),
            Fop::Lookup { name, .. } => reply_from_attr(&self.find(gfid, name)?.attr, fop),
            Fop::ReadLink { .. } => self.get(gfid).filter(|it| it.attr.kind == Kind::Symlink)?.data.clone().map(data),
            Fop::ListXattr { .. } => self.get(gfid).filter(|it| !it.has_xattrs).map(|_| data(Bytes::new())),
            _ => reply_from_attr(&self.get(gfid)?.attr, fop),
        }
    }

    pub fn add(&mut self, name: (Gfid, Name), object: Private) {
        self.set_name(name, Some(object.attr.gfid));
        self.objects.insert(object.attr.gfid, object);
    }

    fn set_name(&mut self, name: (Gfid, Name), object: Option<Gfid>) {
        let parent = name.0;
        if self.names.insert(name, object).is_none() {
            self.objects.entry(parent).and_modify(|parent| parent.entries += 1);
        }
    }

    /// Removes a name, and forgets its object.
    pub fn remove(&mut self, name: &(Gfid, Name)) {
        if let Some(object) = self.names.remove(name) {
            self.objects.entry(name.0).and_modify(|parent| parent.entries -= 1);
            object.into_iter().for_each(|object| self.forget(object));
        }
    }

    pub fn forget(&mut self, gfid: Gfid) {
        self.objects.remove(&gfid);
        self.unsent_times.remove(&gfid);
    }

    /// The files and links whose attributes a request may alter, if it does not go through the backlog.
    pub fn altered_by(&self, fop: &Fop) -> Vec<Gfid> {
        if matches!(fop, Fop::GetAttr { .. } | Fop::GetXattr { .. } | Fop::ListXattr { .. } | Fop::Release { .. }) {
            return Vec::new();
        }
        let named = changed_names(fop).into_iter().filter_map(|name| *self.names.get(&name)?);
        let all = named.chain(fop.objects().into_iter().flatten().map(|object| object.gfid));
        all.filter(|gfid| self.get(*gfid).is_some_and(|it| it.attr.kind != Kind::Directory)).collect()
    }

    /// Such a change is about to be sent. Until `end_change`, its names are unknown.
    pub fn begin_change(&mut self, fop: &Fop) {
        for (index, name) in changed_names(fop).into_iter().enumerate() {
            let old = self.names.get(&name).copied().flatten();
            match (fop, old.and_then(|old| self.objects.get_mut(&old))) {
                (Fop::Rename { .. }, Some(moved)) if index == 0 => moved.name = None,
                (Fop::Make { .. } | Fop::Link { .. }, _) => {}
                _ => old.into_iter().for_each(|old| self.forget(old)),
            }
            match self.objects.contains_key(&name.0) {
                true => self.set_name(name, None),
                false => drop(self.names.remove(&name)),
            }
        }
    }

    /// It has its reply. The kernel has kept other changes out of its directories meanwhile.
    pub fn end_change(&mut self, fop: &Fop, reply: &FopReply) {
        let objects = fop.objects().into_iter().flatten().map(|object| object.gfid);
        match (&reply.result, fop) {
            (Err(Errno::EEXIST | Errno::ENOENT | Errno::ENOTEMPTY | Errno::ENODATA | Errno::EOPNOTSUPP), _) => {}
            // It may have been applied in part, or may still be applied.
            (Err(_), _) => objects.for_each(|gfid| self.forget(gfid)),
            (Ok(_), Fop::SetXattr { name, .. } | Fop::RemoveXattr { name, .. }) if name == DEFAULT_ACL => {
                objects.for_each(|gfid| self.forget(gfid));
            }
            (Ok(_), Fop::SetAttr { object, .. } | Fop::SetXattr { object, .. } | Fop::RemoveXattr { object, .. }) => {
                match self.objects.get_mut(&object.gfid).zip(reply.attr.as_ref()) {
                    Some((known, attr)) => {
                        known.attr = Attr { nlink: known.attr.nlink, ..attr.clone() };
                        known.has_xattrs |=
                            attr.has_acl || matches!(fop, Fop::SetXattr { name, .. } if name != ACCESS_ACL);
                    }
                    None => self.forget(object.gfid),
                }
            }
            (Ok(_), _) => self.apply_names(fop, reply),
        }
    }

    fn apply_names(&mut self, fop: &Fop, reply: &FopReply) {
        let (names, object) = (changed_names(fop), reply.attr.as_ref());
        let is_directory = object.is_some_and(|attr| attr.kind == Kind::Directory);
        let subdirs = match fop {
            Fop::Make { making: Making::Directory, .. } => Some(1),
            Fop::Rmdir { .. } => Some(-1),
            // The link counts depend on what was replaced.
            Fop::Rename { flags, .. } if is_directory || flags.exchange || object.is_none() => None,
            _ => Some(0),
        };
        for (name, attr) in names.iter().zip([&reply.parent, &reply.new_parent]) {
            match (self.objects.get_mut(&name.0), attr, subdirs) {
                (Some(Private { attr: known, .. }), Some(attr), Some(subdirs)) => {
                    known.nlink = known.nlink.saturating_add_signed(subdirs);
                    (known.mtime, known.ctime) = (attr.mtime, attr.ctime);
                }
                _ => self.forget(name.0),
            }
        }
        match (fop, object, &names[..]) {
            (Fop::Unlink { .. } | Fop::Rmdir { .. }, _, [name]) => self.remove(name),
            (Fop::Rename { flags, .. }, Some(attr), [old, new]) if !flags.exchange && !flags.whiteout => {
                // A rename between two links of one file leaves both.
                if old != new && (is_directory || attr.nlink == 1) {
                    self.remove(old);
                }
                if let Some(moved) = self.objects.get_mut(&attr.gfid) {
                    moved.attr.ctime = moved.attr.ctime.max(attr.ctime);
                    self.set_name(new.clone(), Some(attr.gfid));
                }
            }
            _ => {}
        }
    }

    pub fn len(&self) -> usize {
        self.objects.len()
    }
}
