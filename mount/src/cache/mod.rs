//! A mount's cache of replies. `Cache` alone decides whether a request can be answered without the servers.
//!
//! ```text
//!  request ─▶ answer ─┬─ Hit ──────────────────────────────────────▶ reply
//!               ▲     ├─ Miss ───▶ begin ─▶ server ─▶ finish ──────▶ reply
//!               └─────┴─ Lapsed: renew the terms
//! ```
//!
//! Every request that is sent passes `begin` and `finish`, and every lease event passes `handle`.
//!
//! An entry is **current** if a lease covers it, the term of the lease's set is running, and no change of this mount that
//! could alter it is in flight. A current entry is as good as a reply, so it serves all mounts and exclusive creates too.
//!
//! Without a lease, a loose mount uses two kinds of **recent** entries until its timeout has passed since their
//! request: attributes, and the absence of names in a directory that it has created.
//!
//! The kernel may keep an answer for the same timeout, counted from when the answer was known to be true. Under a lease it
//! also keeps attributes (`state::timeouts`), but no names. Dropping a dentry would take the parent's lock, which a local
//! `unlink` holds while it waits for another mount's acknowledgement, so two mounts could wait for each other.

mod answers;
mod backup_reads;
mod bounded;
mod directories;
mod objects;
mod own_changes;
mod predictions;
mod replies;
#[cfg(test)]
mod tests;

pub use answers::reply_from_attr;
pub use replies::{FILE_BYTES_MAX, Ticket, changed_names};

use bounded::Bounded;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, NodeId, SetId};
use brickfs_common::leases::{Cause, LeaseEvent, LeaseKey, TERM};
use directories::Directory;
use objects::{Held, Object, Objects, Seen};
use own_changes::{OwnChanges, Subject};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Entries are fetched again after this time, because nothing recalls a lease when a file is changed directly on a brick.
const AGE_MAX: Duration = Duration::from_secs(3600);
/// A shorter suspend fits into the margin that the servers add to a term.
const SLEEP_MIN: Duration = Duration::from_millis(10);
/// Most files that are open under a lease alone. Each removal checks them all.
const LOCAL_OPENS_MAX: usize = 256;

/// Identifies a lease on an object. While it stays the same, no other mount has changed the object.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LeaseId(u64);

/// What the cache has for a request.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // it is never stored, and a box would cost an allocation for each hit
pub enum Cached {
    /// The reply.
    Hit(Hit),
    /// The reply, once the terms of these sets are renewed.
    Lapsed(Vec<SetId>),
    /// Nothing.
    Miss,
}

/// A reply from the cache.
#[derive(Debug)]
pub struct Hit {
    /// As a server would give it, but without `parent` and the counters.
    pub reply: FopReply,
    /// It was true at this time or later.
    pub as_of: Instant,
    /// It is current, and not merely recent.
    pub is_current: bool,
    /// It has attributes from `Cache::predict`.
    pub is_predicted: bool,
    /// The lease on the object that it describes.
    pub lease: Option<LeaseId>,
    /// Sets whose terms are half over, and should be renewed in the background. Each term is named once.
    pub renew: Vec<SetId>,
}

struct Term {
    until: Instant,
    is_renewing: bool,
}

/// A file that was opened without a request.
struct LocalOpen {
    home: SetId,
    descriptors: usize,
    /// The server learns of the open before anyone changes them.
    names: Vec<Subject>,
}

/// The cache of one mount. See the module.
pub struct Cache {
    root: Gfid,
    timeout: Duration,
    session: u64,
    set_count: usize,
    retired: Vec<SetId>,
    terms: BTreeMap<SetId, Term>,
    /// For how long the machine has been suspended since it booted.
    slept: Option<Duration>,
    /// A term that ends by this time may have begun before a suspend.
    distrusted_until: Option<Instant>,
    objects: Objects,
    directories: Bounded<Directory>,
    changes: OwnChanges,
    local_opens: BTreeMap<Gfid, LocalOpen>,
    /// Backups that have left a read unanswered, and until when they get no other.
    silent_backups: BTreeMap<(SetId, NodeId), Instant>,
}

impl Cache {
    /// An empty cache for a mount of `root` that may be out of date for `timeout`, which is zero unless it is loose.
    pub fn new(root: Gfid, timeout: Duration) -> Cache {
        Cache {
            root,
            timeout,
            session: 0,
            set_count: 0,
            retired: Vec::new(),
            terms: BTreeMap::new(),
            slept: None,
            distrusted_until: None,
            objects: Objects::default(),
            directories: Bounded::default(),
            changes: OwnChanges::new(),
            local_opens: BTreeMap::new(),
            silent_backups: BTreeMap::new(),
        }
    }

    /// Takes the number of the mount's newest session, and the number of sets that a listing asks. Call it before `answer`.
    pub fn follow(&mut self, session: u64, set_count: usize) {
        (self.session, self.set_count) = (session, set_count);
    }

    /// Takes the sets that have been removed from the volume. They grant no leases, and stay empty.
    pub fn set_retired(&mut self, sets: Vec<SetId>) {
        self.retired = sets;
    }

    /// How long the kernel may keep an answer that was true at `as_of`. For a server's reply that is the time of the request.
    pub fn kernel_timeout(&self, as_of: Instant, now: Instant) -> Duration {
        self.timeout.saturating_sub(now.saturating_duration_since(as_of))
    }

    /// Applies an event of a session. A recall may be acknowledged as soon as this returns.
    pub fn handle(&mut self, event: &LeaseEvent) {
        match event {
            LeaseEvent::Term(set, until) => {
                if self.terms.get(set).map(|term| term.until).max(self.distrusted_until) < Some(*until) {
                    self.terms.insert(*set, Term { until: *until, is_renewing: false });
                }
            }
            LeaseEvent::Recalled { set, keys, cause } => keys.iter().for_each(|key| self.recall(*set, *key, *cause)),
            LeaseEvent::Voided(set) => {
                self.end_term(*set);
                let objects = self.objects.leased_from(*set).into_iter().map(LeaseKey::Object);
                let directories = self.directories.keys_where(|directory| directory.shares.contains_key(set));
                for key in objects.chain(directories.into_iter().map(LeaseKey::Names)) {
                    self.recall(*set, key, Cause::Change);
                }
            }
        }
    }

    fn recall(&mut self, set: SetId, key: LeaseKey, cause: Cause) {
        if cause == Cause::Change {
            self.directories.update(key.gfid(), |directory| directory.created = None);
        }
        match key {
            LeaseKey::Names(gfid) => drop(self.directories.update(gfid, |directory| directory.shares.remove(&set))),
            LeaseKey::Object(gfid) => {
                let seen = self.objects.remove(gfid).and_then(|object| object.seen);
                if let Some(seen) = seen.filter(|_| cause != Cause::Change && !self.timeout.is_zero()) {
                    self.objects.put_attr(Seen { is_leased: false, ..seen });
                }
            }
        }
    }

    /// A set has not renewed its term. Requests go straight to it until it grants another one.
    pub fn end_term(&mut self, set: SetId) {
        self.terms.remove(&set);
    }

    /// Takes the total time for which the machine has been suspended. `Instant` does not count it, so a suspend ends all terms.
    pub fn note_sleep(&mut self, slept: Duration, now: Instant) {
        if slept > *self.slept.get_or_insert(slept) + SLEEP_MIN {
            (self.slept, self.distrusted_until) = (Some(slept), Some(now + TERM));
            self.terms.clear();
        }
    }

    /// Whether any set has granted a term.
    pub fn has_terms(&self) -> bool {
        !self.terms.is_empty()
    }

    /// Drops an object's attributes and contents, also from the replies that are on their way. For changes that `begin`
    /// has not seen, such as a write that is still queued.
    pub fn outdate(&mut self, gfid: Gfid) {
        self.changes.touch(Subject::Object(gfid));
        self.objects.update(gfid, Object::clear);
    }

    /// Drops everything about an object, and about its children.
    pub fn forget(&mut self, gfid: Gfid) {
        self.directories.remove(gfid);
        for gfid in self.objects.children(gfid).into_iter().chain([gfid]) {
            self.objects.remove(gfid);
        }
    }

    /// Drops a directory's listing and its absent names.
    pub fn forget_names(&mut self, directory: Gfid) {
        self.directories.remove(directory);
    }

    /// Frees a file's data, which the kernel has now.
    pub fn drop_data(&mut self, gfid: Gfid) {
        self.objects.update(gfid, |object| object.data = None);
    }

    /// Whether a server has to see a read of a leased file, to update its access time. True once for the cached attributes.
    pub fn take_access(&mut self, gfid: Gfid, is_due: impl FnOnce(&Attr) -> bool) -> bool {
        let take = |seen: &mut Seen| {
            seen.is_leased && is_due(&seen.attr) && !std::mem::replace(&mut seen.is_access_sent, true)
        };
        self.objects.update(gfid, |object| object.seen.as_mut().is_some_and(take)) == Some(true)
    }

    /// The lease on an object, whether or not its term is running.
    pub fn lease_of(&self, gfid: Gfid, now: Instant) -> Option<LeaseId> {
        self.leased(gfid, now).map(|(_, lease)| LeaseId(lease.received))
    }

    /// Whether the mount has a lease on an object, and its term is running.
    pub fn has_usable_lease(&self, gfid: Gfid, now: Instant) -> bool {
        self.leased(gfid, now).is_some_and(|(_, lease)| self.is_running(lease.set, now))
    }

    /// An object with its lease, unless the mount may have changed it by a name that the cache does not know.
    fn leased(&self, gfid: Gfid, now: Instant) -> Option<(&Object, Held)> {
        let object = self.objects.get(gfid)?;
        let lease = object.lease.filter(|lease| now < lease.since + AGE_MAX)?;
        let is_quiet = |subject: &Subject| self.changes.is_quiet_since(*subject, lease.requested);
        (gfid == self.root || object.unnamed_subjects().iter().all(is_quiet)).then_some((object, lease))
    }

    /// The lease that covers exactly these attributes, and its set. The term may have lapsed.
    pub fn lease_on(&self, attr: &Attr, now: Instant) -> Option<(LeaseId, SetId)> {
        let (object, lease) = self.settled(attr.gfid, now)?;
        (object.predicted.is_none() && object.leased_attr()? == attr).then_some((LeaseId(lease.received), lease.set))
    }

    /// A number that changes whenever this mount queues, begins or finishes a change.
    pub fn last_own_change(&self) -> u64 {
        self.changes.last_change()
    }

    /// Whether a set's term is running at that time.
    pub fn is_running(&self, set: SetId, now: Instant) -> bool {
        self.terms.get(&set).is_some_and(|term| now < term.until)
    }

    /// Opens a file for reading without a request, if its attributes are current. The caller tells the session before the
    /// cache handles another event.
    ///
    /// All its names must be known. Otherwise every removal would have to open it first, even if its set is down.
    pub fn open_locally(&mut self, file: ObjectRef, now: Instant) -> bool {
        let is_openable = |attr: &Attr| attr.kind == Kind::File && attr.nlink > 0 && attr.home == file.home;
        let Some(names) = self.objects.get(file.gfid).and_then(Object::all_names) else { return false };
        let may_open = self.local_opens.len() < LOCAL_OPENS_MAX
            && self.is_running(file.home, now)
            && self.settled(file.gfid, now).and_then(|(object, _)| object.leased_attr()).is_some_and(is_openable);
        if may_open {
            let descriptors = self.local_opens.get(&file.gfid).map_or(1, |open| open.descriptors + 1);
            self.local_opens.insert(file.gfid, LocalOpen { home: file.home, descriptors, names });
        }
        may_open
    }

    /// Ends one `open_locally`.
    pub fn close_locally(&mut self, gfid: Gfid) {
        if let Some(open) = self.local_opens.remove(&gfid).filter(|open| open.descriptors > 1) {
            self.local_opens.insert(gfid, LocalOpen { descriptors: open.descriptors - 1, ..open });
        }
    }

    /// The locally opened files that have to be open on their servers before a request is sent, because it uses their locks
    /// or may change their names. Call it after `begin`, which stops further local opens of them.
    pub fn opens_needed(&self, fop: &Fop) -> Vec<ObjectRef> {
        let file = |(gfid, open): (&Gfid, &LocalOpen)| ObjectRef { gfid: *gfid, home: open.home };
        match fop {
            Fop::Unlink { .. } | Fop::Rename { .. } => {
                let names = replies::changed_names(fop).into_iter();
                let names: Vec<_> = names.map(|(parent, name)| Subject::name(parent, name)).collect();
                let opens = self.local_opens.iter();
                opens.filter(|(_, open)| open.names.iter().any(|name| names.contains(name))).map(file).collect()
            }
            Fop::Link { object, .. } | Fop::Lock { object, kind: Some(_), .. } | Fop::TestLock { object, .. } => {
                Vec::from_iter(self.local_opens.get_key_value(&object.gfid).map(file))
            }
            _ => Vec::new(),
        }
    }

    /// An estimate of the memory in use, without the data of files.
    pub fn bytes(&self) -> usize {
        self.objects.bytes() + self.directories.bytes()
    }
}
