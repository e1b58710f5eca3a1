//! Fills the cache from replies, and applies the mount's own changes to it.

use super::directories::{self, Created, Names, Share};
use super::objects::{Held, Object, Seen};
use super::own_changes::Subject;
use super::{Cache, LeaseId};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, Making};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::{Lease, LeaseKey, Xattrs};
use brickfs_common::name::Name;
use brickfs_common::stripes::is_partial;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Instant;

/// The largest file whose data is cached, in bytes.
pub const FILE_BYTES_MAX: usize = 256 << 10;

/// A request between `Cache::begin` and `Cache::finish`.
#[must_use = "what a change may alter stays uncached until it is finished"]
pub struct Ticket {
    set: Option<SetId>,
    fop: Fop,
    /// When it was sent, by the logical clock and by the real one.
    clock: u64,
    sent: Instant,
    session: u64,
    subjects: Vec<Subject>,
    keeps_data: bool,
}

impl Ticket {
    /// The reply's data goes straight to the kernel, and is not worth a copy.
    pub fn without_data(self) -> Ticket {
        Ticket { keeps_data: false, ..self }
    }
}

/// A reply that is being stored.
struct Arrival<'a> {
    ticket: &'a Ticket,
    reply: &'a FopReply,
    grants: BTreeMap<LeaseKey, SetId>,
    /// The subjects of the request itself, if it is a change, and whether it was their only change.
    changed: Vec<(Subject, bool)>,
}

/// The names that a request adds or removes.
pub fn changed_names(fop: &Fop) -> Vec<(Gfid, &Name)> {
    match fop {
        Fop::Make { making: Making::UnnamedFile, .. } => Vec::new(),
        Fop::Make { parent, name, .. }
        | Fop::Unlink { parent, name }
        | Fop::Rmdir { parent, name }
        | Fop::Link { new_parent: parent, new_name: name, .. } => vec![(parent.gfid, name)],
        Fop::Rename { parent, name, new_parent, new_name, .. } => {
            vec![(parent.gfid, name), (new_parent.gfid, new_name)]
        }
        _ => Vec::new(),
    }
}

fn attr_in(reply: &FopReply, gfid: Gfid) -> Option<&Attr> {
    [&reply.new_parent, &reply.parent, &reply.attr].into_iter().flatten().find(|attr| attr.gfid == gfid)
}

impl Cache {
    /// A request is about to be sent. `set` matters only for a listing.
    pub fn begin(&mut self, set: Option<SetId>, fop: &Fop, now: Instant) -> Ticket {
        let mut subjects = if fop.is_mutation() { self.begin_change(fop, now) } else { Vec::new() };
        subjects.sort_unstable();
        subjects.dedup();
        subjects.iter().for_each(|subject| self.changes.begin(*subject));
        let (clock, session) = (self.changes.tick(), self.session);
        Ticket { set, fop: fop.clone(), clock, sent: now, session, subjects, keeps_data: true }
    }

    /// Drops the objects that a change alters, and returns its subjects. A parent's attributes stay as recent ones, because
    /// the kernel asks for them on behalf of every other thread that works in the directory.
    fn begin_change(&mut self, fop: &Fop, now: Instant) -> Vec<Subject> {
        let mut subjects = match fop {
            Fop::Unlink { .. } => vec![Subject::UnnamedFiles],
            Fop::Rmdir { .. } => vec![Subject::UnnamedDirectories],
            Fop::Rename { .. } => vec![Subject::UnnamedFiles, Subject::UnnamedDirectories],
            Fop::Make { parent, name, making: Making::File { truncate: true, exclusive: false, .. }, .. }
                if self.sets_that_deny(parent.gfid, name, now).is_none() =>
            {
                vec![Subject::UnnamedFiles]
            }
            _ => Vec::new(),
        };
        for (parent, name) in changed_names(fop) {
            subjects.extend([Subject::Object(parent), Subject::name(parent, name)]);
            if let Some(gfid) = self.objects.find(parent, name) {
                self.objects.remove(gfid);
                subjects.push(Subject::Object(gfid));
            }
        }
        if let Some(object) = fop.objects()[0].filter(|_| fop.goes_to_home()) {
            subjects.push(Subject::Object(object.gfid));
            self.objects.update(object.gfid, |object| {
                object.clear();
                object.lacks_capability &= !matches!(fop, Fop::SetXattr { .. });
            });
        }
        subjects
    }

    /// A request has ended, with a server's reply or with a local error. `leases` are the grants that no recall has
    /// overtaken. Returns the lease that covers `reply.attr`.
    pub fn finish_with_xattrs(
        &mut self,
        ticket: Ticket,
        reply: &FopReply,
        leases: &[Lease],
        xattrs: Vec<(Lease, Xattrs)>,
    ) -> Option<LeaseId> {
        let grants = leases.iter().map(|(set, key)| (*key, *set)).collect();
        let mut arrival = Arrival { ticket: &ticket, reply, grants, changed: Vec::new() };
        if ticket.fop.is_mutation() {
            self.end_change(&mut arrival);
        }
        let lease = match (&ticket.fop, &reply.result) {
            (fop, Err(Errno::ESTALE)) => {
                fop.objects().into_iter().flatten().for_each(|object| self.forget(object.gfid));
                None
            }
            (fop, Err(_)) if fop.is_mutation() => None,
            _ => self.store(&arrival),
        };
        xattrs.into_iter().for_each(|(lease, xattrs)| self.store_xattrs(&arrival, lease, xattrs));
        // The object's old names stay only if its new name and link count have been stored beside them.
        if let (Fop::Link { object, .. }, None) = (&ticket.fop, lease) {
            self.objects.remove(object.gfid);
        }
        self.objects.trim();
        while let Some(gfid) = self.directories.victim(directories::BYTES_MAX) {
            self.directories.remove(gfid);
        }
        lease
    }

    #[cfg(test)]
    pub fn finish(&mut self, ticket: Ticket, reply: &FopReply, leases: &[Lease]) -> Option<LeaseId> {
        self.finish_with_xattrs(ticket, reply, leases, Vec::new())
    }

    fn end_change(&mut self, arrival: &mut Arrival<'_>) {
        let Arrival { ticket, reply, .. } = *arrival;
        // A change by name may have hit an object that the cache did not know under that name.
        if let Some(attr) = reply.attr.as_ref().filter(|attr| !ticket.subjects.contains(&Subject::Object(attr.gfid))) {
            let subject = Subject::Object(attr.gfid);
            arrival.changed.push((subject, self.changes.is_quiet_since(subject, ticket.clock)));
            self.changes.touch(subject);
            self.objects.remove(attr.gfid);
        }
        for subject in &ticket.subjects {
            if let Subject::Object(gfid) = *subject {
                self.objects.update(gfid, Object::clear);
                // A failed change may have been applied in part, or may still be applied.
                if reply.result.as_ref().is_err_and(|errno| !matches!(*errno, Errno::ENODATA | Errno::ENOTEMPTY)) {
                    self.objects.remove(gfid);
                    self.directories.remove(gfid);
                }
            }
            arrival.changed.push((*subject, self.changes.end(*subject, ticket.clock)));
        }
        if reply.result.is_ok() {
            self.apply_names(arrival);
        }
    }

    /// Updates the directories after a successful change of names.
    fn apply_names(&mut self, arrival: &Arrival<'_>) {
        let Arrival { ticket, reply, .. } = *arrival;
        let object = reply.attr.as_ref();
        // What each name leads to now. A rename between two links of one file leaves both.
        let outcomes = match &ticket.fop {
            Fop::Unlink { .. } | Fop::Rmdir { .. } => Some([None, None]),
            Fop::Rename { flags, .. } => object
                .filter(|attr| !flags.exchange && !flags.whiteout && (attr.kind == Kind::Directory || attr.nlink == 1))
                .map(|attr| [None, Some(attr)]),
            _ => object.map(|attr| [Some(attr), None]),
        };
        let mut names = changed_names(&ticket.fop);
        for (index, (parent, name)) in names.iter().enumerate() {
            match outcomes.filter(|_| self.is_certain(arrival, Subject::name(*parent, name))) {
                Some(outcomes) => _ = self.directories.update(*parent, |it| it.set_name(name, outcomes[index])),
                None => _ = self.directories.remove(*parent),
            }
        }
        names.dedup_by_key(|(parent, _)| *parent);
        for (parent, _) in names {
            let change = attr_in(reply, parent).map(|attr| attr.change);
            self.directories.update(parent, |directory| directory.check_counter(change, 1, ticket.sent));
        }
        if let (Fop::Rmdir { .. }, Some(attr)) = (&ticket.fop, object) {
            self.directories.remove(attr.gfid);
        }
    }

    /// Whether a reply shows a subject as it is after all the mount's changes.
    fn is_certain(&self, arrival: &Arrival<'_>, subject: Subject) -> bool {
        match arrival.changed.iter().find(|(changed, _)| *changed == subject) {
            Some((_, was_alone)) => *was_alone,
            None => self.changes.is_quiet_since(subject, arrival.ticket.clock),
        }
    }

    fn store(&mut self, arrival: &Arrival<'_>) -> Option<LeaseId> {
        let Arrival { ticket, reply, .. } = *arrival;
        let (fop, first) = (&ticket.fop, ticket.fop.objects()[0]?.gfid);
        for attr in [&reply.parent, &reply.new_parent].into_iter().flatten() {
            self.store_attr(arrival, attr, None);
        }
        let name = match fop {
            Fop::Lookup { name, .. } | Fop::LookupOpen { name, .. } => {
                self.store_lookup(arrival, first, name);
                Some((first, name))
            }
            Fop::Make { .. } | Fop::Link { .. } | Fop::Rename { .. } => changed_names(fop).pop(),
            _ => None,
        };
        let lease = reply.attr.as_ref().and_then(|attr| self.store_attr(arrival, attr, name));
        match (fop, &reply.result) {
            (Fop::Make { making: Making::Directory, .. }, Ok(_)) => self.store_created(arrival, reply.attr.as_ref()?),
            (Fop::ReadDir { after, .. }, Ok(Answer::Entries { entries, end })) => {
                for (entry, attr) in entries.iter().filter_map(|entry| Some((entry, entry.attr.as_ref()?))) {
                    self.store_attr(arrival, attr, Some((first, &entry.name)));
                }
                // A first page without a grant may lack names that the set could not read.
                let is_whole = *after != 0 || arrival.grants.contains_key(&LeaseKey::Names(first));
                // A create often follows the lookup that has started a listing. Whether or not the page shows such a change,
                // its names get no answers until it ends, and then it updates or drops the listing.
                if is_whole && self.changes.has_none_ended_since(Subject::Object(first), ticket.clock) {
                    let times = (ticket.clock, self.changes.tick());
                    self.update_share(arrival, (first, ticket.set), |it| it.add_page(*after, (entries, *end), times));
                }
            }
            (Fop::Read { offset: 0, .. } | Fop::Open { .. } | Fop::LookupOpen { .. }, Ok(Answer::Data(data))) => {
                self.store_data(arrival, reply.attr.as_ref().map_or(first, |attr| attr.gfid), data);
            }
            (
                Fop::GetXattr { .. } | Fop::ListXattr { .. } | Fop::ReadLink { .. } | Fop::Seek { .. },
                Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP),
            ) => self.store_result(arrival, first),
            _ => {}
        }
        lease
    }

    fn new_lease(&mut self, ticket: &Ticket, set: SetId) -> Held {
        Held { set, requested: ticket.clock, received: self.changes.tick(), since: ticket.sent }
    }

    /// The lease that covers what a reply says of an object: one that it grants, or one that is older than its request.
    fn cover(&mut self, arrival: &Arrival<'_>, gfid: Gfid) -> Option<LeaseId> {
        if !self.is_certain(arrival, Subject::Object(gfid)) {
            return None;
        }
        let held = self.leased(gfid, arrival.ticket.sent).map(|(_, lease)| lease);
        let lease = match (arrival.grants.get(&LeaseKey::Object(gfid)), held) {
            (Some(set), Some(held)) if held.set == *set => held,
            (Some(set), _) => {
                let lease = self.new_lease(arrival.ticket, *set);
                self.objects.start_lease(gfid, lease);
                lease
            }
            (None, held) => held.filter(|held| held.received < arrival.ticket.clock)?,
        };
        if arrival.grants.contains_key(&LeaseKey::Object(gfid)) {
            self.objects.update(gfid, |object| object.is_below_mark = true);
        }
        Some(LeaseId(lease.received))
    }

    /// Stores attributes, and the name that has led to them.
    fn store_attr(&mut self, arrival: &Arrival<'_>, attr: &Attr, name: Option<(Gfid, &Name)>) -> Option<LeaseId> {
        let is_renamed = name.is_some_and(|(parent, name)| !self.is_certain(arrival, Subject::name(parent, name)));
        if is_renamed || is_partial(attr) || !self.is_certain(arrival, Subject::Object(attr.gfid)) {
            return None;
        }
        let (lease, as_of) = (self.cover(arrival, attr.gfid), arrival.ticket.sent);
        // The kernel gets no attributes from a rename.
        let answers_stat = name.is_none() || matches!(arrival.ticket.fop, Fop::Rename { .. });
        let is_leased = lease.is_some();
        let mut seen = Seen { attr: attr.clone(), as_of, is_leased, answers_stat, is_access_sent: false };
        let version = |attr: &Attr| (attr.change, attr.ctime);
        match self.objects.get(attr.gfid).and_then(|object| object.seen.as_ref()) {
            // Only a read can have changed them, and its reply may have overtaken this one.
            Some(old) if old.is_leased && old.attr.ctime == attr.ctime && is_leased => {
                (seen.attr.atime, seen.is_access_sent) = (attr.atime.max(old.attr.atime), old.is_access_sent);
            }
            Some(old) if !is_leased && as_of < old.as_of + self.timeout && version(&old.attr) > version(attr) => {
                return None;
            }
            _ if !is_leased && self.timeout.is_zero() => return None,
            _ => {}
        }
        self.objects.put_attr(seen);
        if let Some(name) = name.filter(|_| is_leased) {
            self.objects.put_name(name, attr.gfid);
        }
        lease
    }

    fn store_data(&mut self, arrival: &Arrival<'_>, gfid: Gfid, data: &[u8]) {
        let is_whole = |attr: &Attr| attr.size == data.len() as u64 && data.len() <= FILE_BYTES_MAX;
        if arrival.ticket.keeps_data
            && self.cover(arrival, gfid).is_some()
            && self.objects.get(gfid).and_then(Object::leased_attr).is_some_and(is_whole)
        {
            self.objects.put_data(gfid, data);
        }
    }

    fn store_xattrs(&mut self, arrival: &Arrival<'_>, (set, key): Lease, xattrs: Xattrs) {
        let LeaseKey::Object(gfid) = key else { return };
        if arrival.grants.get(&key) == Some(&set) && self.is_certain(arrival, Subject::Object(gfid)) {
            self.objects.update(gfid, |object| {
                object.xattrs = object.lease.is_some_and(|lease| lease.set == set).then_some(xattrs);
            });
        }
    }

    fn store_result(&mut self, arrival: &Arrival<'_>, gfid: Gfid) {
        if self.cover(arrival, gfid).is_some() {
            let result = match &arrival.reply.result {
                Ok(Answer::Data(data)) => Ok(Answer::Data(Bytes::copy_from_slice(data))),
                other => other.clone(),
            };
            self.objects.update(gfid, |object| object.add_reply(&arrival.ticket.fop, result));
        }
    }

    /// Stores what a lookup shows of its directory.
    fn store_lookup(&mut self, arrival: &Arrival<'_>, parent: Gfid, name: &Name) {
        let Arrival { ticket, reply, .. } = *arrival;
        if let Some(attr) = reply.parent.as_ref().filter(|_| self.is_certain(arrival, Subject::Object(parent))) {
            self.directories.update(parent, |directory| directory.check_counter(Some(attr.change), 0, ticket.sent));
        }
        if reply.result.is_ok() {
            self.directories.update(parent, |it| it.created.take_if(|created| !created.names.contains(name)));
        } else if reply.result == Err(Errno::ENOENT) && self.is_certain(arrival, Subject::name(parent, name)) {
            self.objects.find(parent, name).and_then(|gfid| self.objects.remove(gfid));
            self.update_share(arrival, (parent, None), |share| share.add_absent(name));
        }
    }

    fn store_created(&mut self, arrival: &Arrival<'_>, attr: &Attr) {
        let Ticket { session, clock, sent, .. } = *arrival.ticket;
        // Another mount can add a name before the reply is made, for example if the request is sent again.
        if attr.ctime != attr.btime || !self.is_certain(arrival, Subject::Object(attr.gfid)) {
            return;
        }
        self.update_share(arrival, (attr.gfid, None), |share| share.add_page(0, (&[], true), (clock, clock)));
        if !self.timeout.is_zero() {
            let created = Created { names: Names::default(), change: attr.change, session, as_of: sent };
            self.directories.upsert(attr.gfid, |directory| directory.created = Some(created));
        }
    }

    /// Changes the share of the set that has granted a lease with this reply, or else an existing one of `set`.
    fn update_share(
        &mut self,
        arrival: &Arrival<'_>,
        (directory, set): (Gfid, Option<SetId>),
        change: impl FnOnce(&mut Share),
    ) {
        let granted = arrival.grants.get(&LeaseKey::Names(directory)).copied();
        let Some(set) = granted.or(set) else { return };
        if granted.is_some() && self.share(directory, set, arrival.ticket.sent).is_none() {
            let share = Box::new(Share::new(self.new_lease(arrival.ticket, set)));
            self.directories.upsert(directory, |it| drop(it.shares.insert(set, share)));
        }
        self.directories.update(directory, |it| {
            if let Some(share) = it.shares.get_mut(&set) {
                change(share);
            }
        });
    }
}
