//! Answers requests from the cache.

use super::directories::Share;
use super::objects::{Held, Object};
use super::own_changes::Subject;
use super::{AGE_MAX, Cache, Cached, Hit, LeaseId};
use brickfs_common::attr::{Attr, Kind, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::{TERM, Xattrs};
use brickfs_common::name::Name;
use bytes::Bytes;
use std::time::Instant;

const CAPABILITY: &[u8] = b"security.capability";

/// A reply that is current if the terms of these sets are running.
struct Covered {
    reply: FopReply,
    sets: Vec<SetId>,
    lease: Option<LeaseId>,
    is_predicted: bool,
}

impl Covered {
    fn by(sets: Vec<SetId>, reply: FopReply) -> Covered {
        Covered { reply, sets, lease: None, is_predicted: false }
    }
}

fn with_attr(attr: &Attr) -> FopReply {
    FopReply { attr: Some(attr.clone()), ..FopReply::done(0) }
}

fn with_result(result: Result<Answer, Errno>) -> FopReply {
    FopReply { result, ..FopReply::done(0) }
}

/// Whether attributes show that their object lacks an extended attribute.
fn lacks_xattr(attr: &Attr, name: &[u8]) -> bool {
    match name {
        CAPABILITY => !attr.has_capability,
        b"system.posix_acl_access" | b"system.posix_acl_default" => !attr.has_acl,
        _ => false,
    }
}

/// The reply to a request that needs only an object's attributes.
pub fn reply_from_attr(attr: &Attr, fop: &Fop) -> Option<FopReply> {
    match fop {
        Fop::Lookup { .. } | Fop::GetAttr { .. } => Some(with_attr(attr)),
        Fop::GetXattr { name, .. } if lacks_xattr(attr, name) => Some(with_result(Err(Errno::ENODATA))),
        _ => None,
    }
}

fn reply_from(object: &Object, fop: &Fop) -> Option<FopReply> {
    match fop {
        Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::Open { truncate: false, writes: false, .. } => {
            object.leased_attr().map(with_attr)
        }
        Fop::GetXattr { name, .. } if object.leased_attr().is_some_and(|attr| lacks_xattr(attr, name)) => {
            Some(with_result(Err(Errno::ENODATA)))
        }
        // The kernel asks before each chown, which tar makes after overlapping changes have left no attributes here.
        Fop::GetXattr { name, .. } if object.lacks_capability && name == CAPABILITY => {
            Some(with_result(Err(Errno::ENODATA)))
        }
        Fop::Read { offset, size, .. } => {
            let data = object.data.as_ref()?;
            let [start, end] = [0, *size].map(|it| offset.saturating_add(it.into()).min(data.len() as u64) as usize);
            Some(FopReply { result: Ok(Answer::Data(data.slice(start..end))), ..with_attr(object.leased_attr()?) })
        }
        _ => object.reply_to(fop).or_else(|| result_from_xattrs(object.xattrs.as_ref()?, fop)).map(with_result),
    }
}

fn result_from_xattrs(xattrs: &Xattrs, fop: &Fop) -> Option<Result<Answer, Errno>> {
    match fop {
        Fop::GetXattr { name, .. } => Some(xattrs.get(name)?.map(|value| Answer::Data(Bytes::copy_from_slice(value)))),
        Fop::ListXattr { .. } => Some(Ok(Answer::Data(xattrs.names().into()))),
        _ => None,
    }
}

impl Cache {
    /// The reply to a request. `set` matters only for a listing. A hit for an `Open` opens nothing: see `open_locally`.
    pub fn answer(&mut self, set: Option<SetId>, fop: &Fop, now: Instant) -> Cached {
        let cached = self.peek(set, fop, now);
        if let Cached::Hit(hit) = &cached {
            for set in &hit.renew {
                self.terms.entry(*set).and_modify(|term| term.is_renewing = true);
            }
        }
        cached
    }

    /// Like `answer`, for a caller that renews no terms.
    pub fn peek(&self, set: Option<SetId>, fop: &Fop, now: Instant) -> Cached {
        let mut otherwise = Cached::Miss;
        if let Some(Covered { reply, mut sets, lease, is_predicted }) = self.covered(set, fop, now) {
            if sets.iter().all(|set| self.is_running(*set, now)) {
                sets.retain(|set| self.terms.get(set).is_some_and(|it| !it.is_renewing && it.until < now + TERM / 2));
                return Cached::Hit(Hit { reply, as_of: now, is_current: true, is_predicted, lease, renew: sets });
            }
            if sets.iter().all(|set| self.terms.contains_key(set)) {
                sets.retain(|set| !self.is_running(*set, now));
                otherwise = Cached::Lapsed(sets);
            }
        }
        match self.recent(fop).filter(|(_, as_of)| !self.kernel_timeout(*as_of, now).is_zero()) {
            Some((reply, as_of)) => Cached::Hit(Hit {
                reply,
                as_of,
                is_current: false,
                is_predicted: false,
                lease: None,
                renew: Vec::new(),
            }),
            None => otherwise,
        }
    }

    /// A leased object that the mount is not changing.
    pub(super) fn settled(&self, gfid: Gfid, now: Instant) -> Option<(&Object, Held)> {
        self.leased(gfid, now).filter(|_| !self.changes.is_in_flight(Subject::Object(gfid)))
    }

    pub(super) fn share(&self, directory: Gfid, set: SetId, now: Instant) -> Option<&Share> {
        let share = self.directories.get(directory)?.shares.get(&set)?;
        (now < share.lease.since + AGE_MAX).then_some(share)
    }

    fn covered(&self, set: Option<SetId>, fop: &Fop, now: Instant) -> Option<Covered> {
        let gfid = fop.objects()[0]?.gfid;
        let gfid = match fop {
            Fop::ReadDir { after, limit, plus, .. } => return self.page((gfid, set?), (*after, *limit, *plus), now),
            Fop::Lookup { name, .. } => match self.objects.find(gfid, name) {
                Some(child) => child,
                None => {
                    let sets = self.sets_that_deny(gfid, name, now)?;
                    return Some(Covered::by(sets, with_result(Err(Errno::ENOENT))));
                }
            },
            _ => gfid,
        };
        let (object, lease) = self.leased(gfid, now)?;
        if let Some(reply) = object.predicted.as_ref().and_then(|attr| reply_from_attr(attr, fop)) {
            return Some(Covered { is_predicted: true, ..Covered::by(vec![lease.set], reply) });
        }
        let reply = reply_from(object, fop).filter(|_| !self.changes.is_in_flight(Subject::Object(gfid)))?;
        Some(Covered { lease: Some(LeaseId(lease.received)), ..Covered::by(vec![lease.set], reply) })
    }

    /// The sets whose leases show that a name is absent: its dentry set, or all sets with their listings.
    pub(super) fn sets_that_deny(&self, parent: Gfid, name: &Name, now: Instant) -> Option<Vec<SetId>> {
        if self.changes.is_in_flight(Subject::name(parent, name)) {
            return None;
        }
        let mut leased = self.directories.get(parent)?.shares.keys();
        if let Some(set) = leased.find(|set| self.share(parent, **set, now).is_some_and(|it| it.is_absent(name))) {
            return Some(vec![*set]);
        }
        let denies = |set| self.share(parent, set, now)?.is_unlisted(name).then_some(set);
        let in_use = (0..self.set_count as u16).map(SetId).filter(|set| !self.retired.contains(set));
        in_use.map(denies).collect::<Option<Vec<_>>>().filter(|sets| !sets.is_empty())
    }

    /// A page with attributes needs them for every entry, since one request for the page replaces many lookups.
    fn page(&self, (directory, set): (Gfid, SetId), page: (u64, u32, bool), now: Instant) -> Option<Covered> {
        let (after, limit, plus) = page;
        if self.retired.contains(&set) {
            let reply = with_result(Ok(Answer::Entries { entries: Vec::new(), end: true }));
            return Some(Covered::by(Vec::new(), reply));
        }
        if self.changes.is_in_flight(Subject::Object(directory)) {
            return None;
        }
        let (mut entries, end) = self.share(directory, set, now)?.page(after, limit as usize)?;
        for entry in entries.iter_mut().filter(|_| plus) {
            let (object, _) = self.settled(entry.gfid, now).filter(|(_, lease)| lease.set == set)?;
            entry.attr = Some(object.leased_attr()?.clone());
        }
        Some(Covered::by(vec![set], with_result(Ok(Answer::Entries { entries, end }))))
    }

    /// A reply that no lease covers, and the time at which it was true.
    fn recent(&self, fop: &Fop) -> Option<(FopReply, Instant)> {
        let gfid = fop.objects()[0]?.gfid;
        if let Fop::Lookup { name, .. } = fop {
            let created = self.directories.get(gfid)?.created.as_ref().filter(|it| it.session == self.session)?;
            let may_exist = created.names.contains(name) || self.changes.is_in_flight(Subject::name(gfid, name));
            return (!may_exist).then(|| (with_result(Err(Errno::ENOENT)), created.as_of));
        }
        let seen = self.objects.get(gfid)?.seen.as_ref()?;
        // A hard link can be changed through another name, and another mount's write clears setuid.
        let is_plain =
            seen.attr.kind == Kind::Directory || seen.attr.nlink == 1 && without_suidgid(seen.attr.perm).is_none();
        let reply = match fop {
            Fop::GetAttr { .. } if seen.answers_stat && is_plain => with_attr(&seen.attr),
            Fop::GetXattr { name, .. } if lacks_xattr(&seen.attr, name) => with_result(Err(Errno::ENODATA)),
            _ => return None,
        };
        Some((reply, seen.as_of))
    }
}
