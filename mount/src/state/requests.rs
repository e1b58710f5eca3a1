//! The life of a request: asking the cache, sending, and taking the reply.
//!
//! The session's callback passes each reply to `finish` before it takes the next message. So the cache and the queue of
//! changes see replies in order with recalls, whichever thread continues the operation afterwards.

use super::writes::Waiter;
use super::{Effect, State};
use crate::cache::{self, Cached, Hit};
use crate::changes::{self, Origin};
use crate::promise::{Pending, Promise, promise};
use crate::tables::appends::LastByte;
use crate::tables::permit::growth_of;
use crate::tables::{Asked, contents};
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::leases::{Lease, Xattrs};
use brickfs_common::quota::Usage;
use brickfs_common::writeback::Queued;
use bytes::Bytes;

/// A reply from a server or from the cache.
pub struct Answered {
    pub reply: FopReply,
    pub asked: Asked,
}

impl Answered {
    pub fn done(self) -> Result<(), Errno> {
        self.reply.result.map(drop)
    }

    pub fn data(self) -> Result<Bytes, Errno> {
        if let Answer::Data(data) = self.reply.result? { Ok(data) } else { Err(Errno::EIO) }
    }

    /// The attributes of the object that a name has led to.
    pub fn attr(&self) -> Result<&Attr, Errno> {
        self.reply.result.as_ref().map_err(|errno| *errno)?;
        self.reply.attr.as_ref().ok_or(Errno::ESTALE)
    }
}

/// Where a request goes first.
#[derive(Clone, Copy)]
pub enum Route {
    /// To this set, or to the one that the map names. If another set has to run it, the client follows the redirect.
    To(Option<SetId>),
    /// To this set, marked as a request that no program has made.
    Prefetch(SetId),
    /// To this set, as a change of a mount with `-o writeback`.
    Queued(SetId, Queued),
}

/// A request that an operation waits for.
pub struct Call {
    origin: Origin,
    route: Route,
    caller: Caller,
    fop: Fop,
    promise: Promise<Answered>,
}

/// A request to pass to the backend.
pub struct Submission {
    pub route: Route,
    pub caller: Caller,
    pub fop: Fop,
    /// Locally opened files that have to be opened on their servers first.
    pub opens: Vec<ObjectRef>,
    pub flight: Flight,
}

/// What `finish` needs to know of a request.
pub struct Flight {
    pub origin: Origin,
    cache: cache::Ticket,
    asked: Asked,
    /// Prefetches and the reads that move access times have none.
    change: Option<changes::Ticket>,
    pid: u32,
    outdates_contents: bool,
    /// The file and the data of an append.
    append: Option<(ObjectRef, Bytes)>,
    promise: Option<Promise<Answered>>,
    /// The most that it adds to a disk.
    growth: Usage,
    /// A change that may concern private directories, and has not come from the backlog.
    bypass: Option<Box<Fop>>,
}

impl Submission {
    /// Lets an operation wait for the reply.
    pub fn subscribe(&mut self) -> Pending<Answered> {
        let (promise, pending) = promise();
        self.flight.promise = Some(promise);
        pending
    }
}

impl State {
    /// The cache's reply, or else the sets whose terms have to be renewed for it.
    pub fn look_in_cache(&mut self, set: Option<SetId>, fop: &Fop) -> Result<Option<Answered>, Vec<SetId>> {
        if let Some(predicted) = self.writeback.is_on.then(|| self.predict(fop)).flatten() {
            return Ok(Some(predicted));
        }
        let (now, cache) = (self.now(), self.tables.cache());
        if matches!(fop, Fop::Lookup { .. } | Fop::ReadDir { .. }) {
            cache.follow(self.backend.session(), self.backend.set_count());
            cache.set_retired(self.backend.retired_sets());
        }
        cache.note_sleep(self.host.time_suspended(), now);
        match cache.answer(set, fop, now) {
            Cached::Hit(Hit { reply, as_of, is_current, is_predicted, lease, renew })
                if is_current || self.tables.accepts_recent(fop) =>
            {
                self.effects.extend(renew.into_iter().map(Effect::Renew));
                let asked = self.tables.asked(as_of).under(lease);
                let is_outdated = !is_predicted && self.predates_backlog(fop, &reply);
                Ok((!is_outdated)
                    .then(|| Answered { reply, asked: if is_predicted { asked.predicted() } else { asked } }))
            }
            Cached::Lapsed(sets) => Err(sets),
            Cached::Hit(_) | Cached::Miss => Ok(None),
        }
    }

    /// Whether a cached reply may lack a change in the backlog. The cache hears of one only when it is sent.
    fn predates_backlog(&self, fop: &Fop, reply: &FopReply) -> bool {
        self.changes.delays(fop, self.writeback.permit.tag())
            || reply.attr.as_ref().is_some_and(|attr| self.changes.is_queued(attr.gfid))
    }

    /// Sends a request to the set that the map names.
    pub fn call(&mut self, caller: Caller, fop: Fop) -> Pending<Answered> {
        self.call_from(Origin::Direct(None), None, caller, fop)
    }

    /// Sends a request, behind everything that was deferred.
    pub fn call_from(&mut self, origin: Origin, set: Option<SetId>, caller: Caller, fop: Fop) -> Pending<Answered> {
        self.call_by(origin, Route::To(set), caller, fop)
    }

    /// The same by any route. It waits for the changes in the backlog that it conflicts with.
    pub fn call_by(&mut self, origin: Origin, route: Route, caller: Caller, fop: Fop) -> Pending<Answered> {
        self.bypass_backlog(&fop);
        self.send_deferred();
        let ((promise, reply), tag) = (promise(), self.writeback.permit.tag());
        let call = Call { origin, route, caller, fop, promise };
        if self.changes.delays(&call.fop, tag) {
            let (fop, since) = (call.fop.clone(), (caller.pid, self.now()));
            self.changes.delay((&fop, tag), since, Waiter::Call(Box::new(call)));
        } else {
            self.resume(call, Ok(()));
        }
        reply
    }

    /// Sends a call that need not wait any longer, or fails it.
    pub(super) fn resume(&mut self, Call { origin, route, caller, fop, promise }: Call, waited: Result<(), Errno>) {
        if let Err(errno) = waited {
            let failed = Answered { reply: FopReply::failed(0, errno), asked: self.tables.asked(self.now()) };
            return self.effects.push(Effect::Wake(promise.bind(Ok(failed))));
        }
        let bypass = (fop.is_mutation() && !self.writeback.private.is_empty()).then(|| Box::new(fop.clone()));
        let mut submission = self.begin(origin, route, caller, fop);
        (submission.flight.promise, submission.flight.bypass) = (Some(promise), bypass);
        self.effects.push(Effect::Submit(submission));
    }

    /// Sends what only waits for another request to share a message with.
    pub fn send_deferred(&mut self) {
        self.send_accesses();
        self.changes.unplug();
        self.advance_changes();
    }

    /// A brick does not move the access time at an open. So one byte is read from it, which nobody waits for.
    pub(super) fn send_accesses(&mut self) {
        for (caller, object) in std::mem::take(&mut self.accesses) {
            let read = Fop::Read { object, offset: 0, size: 1, wants_descriptor: false };
            let submission = self.begin_read(Route::To(None), caller, read);
            self.effects.push(Effect::Submit(submission));
        }
    }

    /// Tells only the cache of a request.
    pub fn begin_read(&mut self, route: Route, caller: Caller, fop: Fop) -> Box<Submission> {
        let now = self.now();
        let ticket = match route {
            Route::Prefetch(set) | Route::Queued(set, _) => self.tables.cache().begin(Some(set), &fop, now),
            // Its data goes straight to the kernel.
            Route::To(set) if matches!(fop, Fop::Read { .. }) => {
                self.tables.cache().begin(set, &fop, now).without_data()
            }
            Route::To(set) => self.tables.cache().begin(set, &fop, now),
        };
        let flight = Flight {
            origin: Origin::Direct(None),
            cache: ticket,
            asked: self.tables.asked(now),
            change: None,
            pid: caller.pid,
            outdates_contents: contents::outdates(&fop),
            append: None,
            promise: None,
            growth: Usage::NONE,
            bypass: None,
        };
        Box::new(Submission { route, caller, fop, opens: Vec::new(), flight })
    }

    /// Tells everything that follows requests of one.
    pub(super) fn begin(&mut self, origin: Origin, route: Route, caller: Caller, fop: Fop) -> Box<Submission> {
        if let Fop::Fallocate { object, offset, length, .. } | Fop::CopyRange { object, offset, length, .. } = &fop {
            self.pages.change(object.gfid, false);
            self.tables.reaches(self.tables.ino(&object.gfid), offset.saturating_add(*length));
        }
        if fop.is_mutation() {
            self.copy_ups.observe(&fop);
        }
        let history = fop.is_mutation().then(|| self.history());
        let change = self.changes.sent(caller, &fop, origin, history);
        let mut submission = self.begin_read(route, caller, fop);
        let Submission { fop, opens, flight, .. } = &mut *submission;
        (flight.origin, flight.change, flight.growth) = (origin, Some(change), growth_of(fop));
        if !matches!(origin, Origin::Backlog { .. }) {
            self.writeback.permit.charge(flight.growth);
        }
        if let Fop::Write { object, data, flags, .. } = fop {
            flight.append = flags.append.then(|| (*object, data.clone()));
        }
        *opens = self.tables.cache().opens_needed(fop);
        opens.retain(|file| !self.holds.is_open_on_brick(&file.gfid));
        submission
    }

    /// Takes a reply. Returns the promise of the operation that waits for it, and the stamp of the reply.
    pub fn finish(
        &mut self,
        flight: Flight,
        reply: &FopReply,
        leases: &[Lease],
        xattrs: Vec<(Lease, Xattrs)>,
    ) -> Option<(Promise<Answered>, Asked)> {
        let asked = flight.asked.under(self.tables.cache().finish_with_xattrs(flight.cache, reply, leases, xattrs));
        if flight.outdates_contents {
            self.contents.forget_all(self.now());
        }
        if let (Some((file, data)), Ok(Answer::Written { count, offset })) = (&flight.append, &reply.result) {
            self.appends.appended(file.gfid, LastByte::of(data, *offset, *count));
        }
        if let Some(ticket) = flight.change {
            if reply.result == Err(Errno::ESTALE) {
                self.pins.note_stale(flight.pid, self.now());
            }
            let lost = self.changes.acknowledged(ticket, reply, || self.backend.losses_count());
            self.forget_lost(lost);
        }
        self.learn_from_queued(flight.origin, reply, asked);
        self.writeback.permit.settle(flight.growth);
        flight.bypass.into_iter().for_each(|fop| self.writeback.private.end_change(&fop, reply));
        flight.promise.map(|promise| (promise, asked))
    }
}
