//! Stores objects: their attributes, and under a lease also their names, small replies and data.

use super::bounded::{Bounded, Weigh};
use super::own_changes::Subject;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::Xattrs;
use brickfs_common::name::Name;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

/// Memory for objects without their data. One with a short name takes about 700 bytes.
pub const BYTES_MAX: usize = 96 << 20;
/// Memory for the data of files.
pub const DATA_BYTES_MAX: usize = 32 << 20;
/// The data of a file counts as at least so many bytes.
const DATA_BYTES_MIN: usize = 1024;
/// Most objects that never had a lease. They are useful for a second only.
const UNLEASED_MAX: usize = 16_384;
/// Most names, and most replies, of one object.
const DETAILS_MAX: usize = 32;
/// The memory of a name or a reply, without its text.
const DETAIL_BYTES: usize = 256;

/// A lease that the mount holds.
#[derive(Clone, Copy)]
pub struct Held {
    pub set: SetId,
    /// The logical time at which the request was sent that got it.
    pub requested: u64,
    /// The logical time at which it arrived, which also identifies it.
    pub received: u64,
    pub since: Instant,
}

/// Attributes from a reply.
pub struct Seen {
    pub attr: Attr,
    /// They were current at this time or later.
    pub as_of: Instant,
    /// They are current for as long as the object's lease is usable.
    pub is_leased: bool,
    /// They may answer `GetAttr` without a lease. Those of a lookup do not: the kernel has got them, so it asks only if it
    /// wants newer ones.
    pub answers_stat: bool,
    /// A read has been sent to update the access time.
    pub is_access_sent: bool,
}

/// What the cache has of one object.
#[derive(Default)]
pub struct Object {
    pub lease: Option<Held>,
    pub seen: Option<Seen>,
    /// See `Cache::predict`.
    pub predicted: Option<Box<Attr>>,
    /// Its kind and link count under this lease. The mount's removal of a name ends the lease.
    pub links: Option<(Kind, u32)>,
    /// It has had no `security.capability` under this lease, and the mount has set no extended attribute since. That
    /// outlasts its attributes, because no other change adds a capability.
    pub lacks_capability: bool,
    names: Vec<(Gfid, Name)>,
    replies: Vec<(Fop, Result<Answer, Errno>)>,
    /// All its extended attributes, if a grant has brought them.
    pub xattrs: Option<Xattrs>,
    /// The whole file.
    pub data: Option<Bytes>,
    /// A grant has followed the mount's last change of it, so the set's mark includes that change.
    pub is_below_mark: bool,
    /// When a backup last failed to serve it.
    pub refused_at: Option<Instant>,
}

impl Weigh for Object {
    fn heap_bytes(&self) -> usize {
        let names = self.names.iter().map(|(_, name)| name.as_bytes().len());
        let replies = self.replies.iter().map(|(_, result)| match result {
            Ok(Answer::Data(data)) => data.len(),
            _ => 0,
        });
        let xattrs = self.xattrs.as_ref().map_or(0, |xattrs| xattrs.as_bytes().len());
        xattrs + names.chain(replies).map(|bytes| bytes + DETAIL_BYTES).sum::<usize>()
    }
}

impl Object {
    /// The subjects through which the mount can change the object by a name that is not known here.
    pub fn unnamed_subjects(&self) -> &'static [Subject] {
        match self.links {
            None => &[Subject::UnnamedDirectories, Subject::UnnamedFiles],
            Some((Kind::Directory, _)) if self.names.is_empty() => &[Subject::UnnamedDirectories],
            Some((kind, count)) if kind != Kind::Directory && self.names.len() < count as usize => {
                &[Subject::UnnamedFiles]
            }
            Some(_) => &[],
        }
    }

    /// All its names, if they are known.
    pub fn all_names(&self) -> Option<Vec<Subject>> {
        let names = self.names.iter().map(|(parent, name)| Subject::name(*parent, name));
        self.unnamed_subjects().is_empty().then(|| names.collect())
    }

    pub fn leased_attr(&self) -> Option<&Attr> {
        self.seen.as_ref().filter(|seen| seen.is_leased).map(|seen| &seen.attr)
    }

    pub fn reply_to(&self, fop: &Fop) -> Option<Result<Answer, Errno>> {
        self.replies.iter().find(|(asked, _)| asked == fop).map(|(_, result)| result.clone())
    }

    pub fn add_reply(&mut self, fop: &Fop, result: Result<Answer, Errno>) {
        self.replies.retain(|(asked, _)| asked != fop);
        if self.replies.len() < DETAILS_MAX {
            self.replies.reserve_exact(1);
            self.replies.push((fop.clone(), result));
        }
    }

    /// Drops all but the lease, the names, the prediction and `lacks_capability`.
    pub fn clear(&mut self) {
        (self.seen, self.replies, self.xattrs, self.data) = (None, Vec::new(), None, None);
        self.is_below_mark = false;
    }
}

/// The objects, with an index of their names.
#[derive(Default)]
pub struct Objects {
    objects: Bounded<Object>,
    /// Has exactly the names in `Object::names`, by directory.
    by_name: BTreeMap<Gfid, BTreeMap<Name, Gfid>>,
    /// Oldest first. Both queues may name objects that have been removed since.
    unleased: VecDeque<Gfid>,
    with_data: VecDeque<(Gfid, usize)>,
    data_bytes: usize,
}

impl Objects {
    pub fn get(&self, gfid: Gfid) -> Option<&Object> {
        self.objects.get(gfid)
    }

    pub fn update<T>(&mut self, gfid: Gfid, change: impl FnOnce(&mut Object) -> T) -> Option<T> {
        self.objects.update(gfid, change)
    }

    pub fn find(&self, parent: Gfid, name: &Name) -> Option<Gfid> {
        self.by_name.get(&parent)?.get(name).copied()
    }

    pub fn children(&self, parent: Gfid) -> Vec<Gfid> {
        self.by_name.get(&parent).into_iter().flat_map(BTreeMap::values).copied().collect()
    }

    pub fn leased_from(&self, set: SetId) -> Vec<Gfid> {
        self.objects.keys_where(|object| object.lease.is_some_and(|lease| lease.set == set))
    }

    /// Replaces an object by an empty one with this lease.
    pub fn start_lease(&mut self, gfid: Gfid, lease: Held) {
        self.remove(gfid);
        self.objects.upsert(gfid, |object| object.lease = Some(lease));
    }

    pub fn put_attr(&mut self, seen: Seen) {
        let gfid = seen.attr.gfid;
        if self.get(gfid).is_none() {
            self.unleased.push_back(gfid);
        }
        self.objects.upsert(gfid, |object| {
            object.links = seen.is_leased.then_some((seen.attr.kind, seen.attr.nlink)).or(object.links);
            object.lacks_capability = seen.is_leased && !seen.attr.has_capability;
            object.seen = Some(seen);
        });
    }

    pub fn put_name(&mut self, (parent, name): (Gfid, &Name), gfid: Gfid) {
        match self.find(parent, name) {
            Some(known) if known == gfid => return,
            Some(other) => drop(self.remove(other)),
            None => {}
        }
        if self.get(gfid).is_some_and(|object| object.names.len() < DETAILS_MAX) {
            let name = name.unshared();
            self.by_name.entry(parent).or_default().insert(name.clone(), gfid);
            self.update(gfid, |object| {
                object.names.reserve_exact(1);
                object.names.push((parent, name));
            });
        }
    }

    /// The data is copied, because it may be a small part of a message's buffer.
    pub fn put_data(&mut self, gfid: Gfid, data: &[u8]) {
        let bytes = data.len().max(DATA_BYTES_MIN);
        self.update(gfid, |object| object.data = Some(Bytes::copy_from_slice(data)));
        self.with_data.push_back((gfid, bytes));
        self.data_bytes += bytes;
    }

    pub fn remove(&mut self, gfid: Gfid) -> Option<Object> {
        let object = self.objects.remove(gfid)?;
        for (parent, name) in &object.names {
            if self.by_name.get_mut(parent).is_some_and(|names| names.remove(name).is_some() && names.is_empty()) {
                self.by_name.remove(parent);
            }
        }
        Some(object)
    }

    /// Evicts what exceeds the limits.
    pub fn trim(&mut self) {
        while let Some(gfid) = self.objects.victim(BYTES_MAX) {
            self.remove(gfid);
        }
        while self.unleased.len() > UNLEASED_MAX
            && let Some(gfid) = self.unleased.pop_front()
        {
            if self.get(gfid).is_some_and(|object| object.lease.is_none()) {
                self.remove(gfid);
            }
        }
        while self.data_bytes > DATA_BYTES_MAX
            && let Some((gfid, bytes)) = self.with_data.pop_front()
        {
            self.data_bytes -= bytes;
            self.update(gfid, |object| object.data = None);
        }
    }

    pub fn bytes(&self) -> usize {
        self.objects.bytes()
    }
}
