//! Drives the permit of a mount with `-o writeback`, and keeps its predictions in line with the requests that it sends.

use super::{Answered, Effect, State};
use crate::changes::{Entry, Guard, Place};
use crate::promise::{Pending, promise};
use crate::tables::exclusive::Exclusive;
use crate::tables::object_of;
use crate::tables::permit::{Circumstances, Permit, Question, growth_of};
use crate::tables::private::{Private, PrivateTrees};
use brickfs_client::mistakes::Mistake;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind, SetAttr, SetTime};
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::leases::LeaseEvent;
use brickfs_common::name::Name;
use brickfs_common::writeback::{Offer, Status, Tag};
use std::collections::BTreeSet;
use std::time::Instant;

/// The state of the option.
#[derive(Default)]
pub struct Writeback {
    pub is_on: bool,
    /// The first handshakes with all nodes have ended, or have taken too long.
    pub has_reached_nodes: bool,
    pub permit: Permit,
    pub private: PrivateTrees,
    pub(super) exclusive: Exclusive,
    /// The shared directories whose attributes the cache predicts. Each tick ends those without queued removals.
    pub(super) predicted: BTreeSet<Gfid>,
    /// The bucket of new gfids, and how many more it takes.
    pub(super) bucket: (u16, usize),
}

impl State {
    fn circumstances(&self) -> Circumstances {
        Circumstances { session: self.backend.session(), slept: self.host.time_suspended() }
    }

    /// The tag of a permit under which changes may be queued, and predictions used, at this moment.
    pub fn valid_permit(&mut self) -> Option<Tag> {
        self.writeback.permit.held()?;
        if self.writeback.permit.has_lapsed(self.now(), self.circumstances()) || self.writeback.private.is_full() {
            self.end_permit();
        }
        self.writeback.permit.held()
    }

    /// Asks for a permit if there is none. Returns the wait for the answer, if that is worthwhile.
    pub fn ask_for_permit(&mut self) -> Option<Pending<()>> {
        if self.valid_permit().is_some() || self.changes.late_failures().first_error().is_some() {
            return None;
        }
        let (now, circumstances) = (self.now(), self.circumstances());
        let (question, is_awaited) = self.writeback.permit.ask(|| self.host.random(), now, circumstances)?;
        let answered = self.announce(Some(question));
        is_awaited.then_some(answered)
    }

    /// Tells all nodes the mount's status. Returns the wait for their answers.
    pub fn announce(&mut self, question: Option<Question>) -> Pending<()> {
        let (promise, answered) = promise();
        self.set_status();
        self.effects.push(Effect::Announce(question, promise));
        answered
    }

    /// Under the lock, so that an older status cannot replace a newer one.
    pub fn set_status(&self) {
        let is_withheld = Mistake::ReturnsPermitEarly.is_planted() && self.writeback.permit.is_draining();
        let tag = self.writeback.permit.tag().filter(|_| !is_withheld);
        let failures = self.changes.late_failures().summary().clone();
        self.backend.set_status(Status { tag, failures, exclusive: self.writeback.exclusive.wanted() });
    }

    /// Adds a directory to the status if its removals need that. Returns the permit under which the caller has to announce it.
    pub fn ask_for_directory(&mut self, directory: Gfid) -> Option<Tag> {
        let tag = self.valid_permit().filter(|tag| !tag.has_directory(directory))?;
        if Mistake::RemovesInSharedDirectory.is_planted()
            || !self.writeback.exclusive.ask(directory, |it| self.changes.is_queued(it))
        {
            return None;
        }
        self.set_status();
        Some(tag)
    }

    /// Takes the nodes' answer to that status.
    pub fn take_directory(&mut self, (directory, tag): (Gfid, Tag), offer: Option<Offer>) {
        if self.valid_permit() == Some(tag) {
            let is_granted = offer.is_some_and(|offer| offer.is_granted && offer.is_exclusive);
            self.writeback.exclusive.answered(directory, is_granted, self.host.now());
            if !is_granted {
                // Some nodes may have granted it.
                drop(self.announce(None));
            }
        }
    }

    pub fn take_offer(&mut self, question: Question, offer: Option<Offer>) {
        // An offer must not revive a permit that has lapsed meanwhile.
        self.valid_permit();
        if !self.writeback.permit.answered(question, offer, self.host.now()) {
            self.end_permit();
        }
    }

    /// Stops queueing and predicting. The permit is returned when the backlog is empty.
    pub fn end_permit(&mut self) {
        while let Some(file) = self.writeback.private.unsent_times.first().copied() {
            self.queue_times(file);
        }
        for Private { attr, real_ctime, .. } in std::mem::take(&mut self.writeback.private).directories() {
            if let Some(ino) = Some(self.tables.ino(&attr.gfid)).filter(|ino| self.tables.object(*ino).is_some()) {
                self.tables.shown_times.keep(ino, attr, *real_ctime);
            }
        }
        self.writeback.permit.end();
        if Mistake::ReturnsPermitEarly.is_planted() {
            drop(self.announce(None));
        }
    }

    /// Returns a permit that has ended, if its changes have arrived.
    pub(super) fn return_permit(&mut self) {
        if self.writeback.permit.is_draining() && self.changes.backlog_len() == 0 {
            self.writeback.permit.give_back();
            self.writeback.exclusive = Exclusive::default();
            drop(self.announce(None));
        }
    }

    pub(super) fn check_recall(&mut self, event: &LeaseEvent) {
        if let (LeaseEvent::Recalled { keys, .. }, Some(tag)) = (event, self.writeback.permit.tag())
            && keys.contains(&tag.recall_key())
        {
            self.end_permit();
        }
    }

    pub(super) fn tick_writeback(&mut self, now: Instant) {
        if let Some(question) = self.valid_permit().and_then(|_| self.writeback.permit.renew(now)) {
            self.writeback.exclusive.expire(now, |directory| self.changes.is_queued(directory));
            drop(self.announce(Some(question)));
        }
        let predicted = std::mem::take(&mut self.writeback.predicted).into_iter();
        let (queued, settled): (_, BTreeSet<Gfid>) =
            predicted.partition(|directory| self.changes.is_queued(*directory));
        settled.into_iter().for_each(|directory| self.tables.cache().end_prediction(directory));
        self.writeback.predicted = queued;
        if let Some(before) = self.backend.timeout().and_then(|timeout| now.checked_sub(timeout)) {
            self.changes.time_out(before);
        }
    }

    /// The reply to a request about a private object.
    pub(super) fn predict(&mut self, fop: &Fop) -> Option<Answered> {
        let reply = self.writeback.private.answer(fop)?;
        self.valid_permit()?;
        Some(Answered { reply, asked: self.tables.asked(self.now()).predicted() })
    }

    /// Gives up the predictions that a request may falsify which does not go through the backlog.
    pub(super) fn bypass_backlog(&mut self, fop: &Fop) {
        if let Fop::Open { object, truncate: true, .. } | Fop::SetAttr { object, set: SetAttr { size: Some(0), .. } } =
            fop
        {
            self.changes.emptied(object.gfid);
        }
        if !self.writeback.private.is_empty() {
            self.make_altered_ordinary(fop);
            self.writeback.private.begin_change(fop);
        }
        for object in fop.objects().into_iter().flatten().filter(|_| fop.is_mutation()) {
            if self.writeback.predicted.remove(&object.gfid) {
                self.tables.cache().end_prediction(object.gfid);
            }
        }
    }

    /// Stops predicting the private files that such a request may alter. No further change of them is queued.
    pub fn make_altered_ordinary(&mut self, fop: &Fop) {
        for file in self.writeback.private.altered_by(fop) {
            self.make_ordinary(file);
        }
    }

    /// Stops predicting a private file.
    pub fn make_ordinary(&mut self, file: Gfid) {
        self.queue_times(file);
        self.writeback.private.forget(file);
    }

    /// Gives a private file the times that programs have seen, unless it has them.
    pub fn queue_times(&mut self, file: Gfid) {
        if self.writeback.private.unsent_times.contains(&file) {
            self.queue_private_attributes(Caller::default(), file, SetAttr::default());
        }
    }

    /// Queues a change that the predicted attributes of a private object already show.
    pub(super) fn queue_private_attributes(&mut self, caller: Caller, gfid: Gfid, mut set: SetAttr) {
        let has_unsent_times = self.writeback.private.unsent_times.remove(&gfid);
        let Some(private) = self.writeback.private.get(gfid) else { return };
        let (attr, place) =
            (private.attr.clone(), private.name.as_ref().map(|(parent, name)| self.place(*parent, name)));
        set.atime = (has_unsent_times || set.atime.is_some()).then_some(SetTime::At(attr.atime));
        set.mtime = (has_unsent_times || set.mtime.is_some()).then_some(SetTime::At(attr.mtime));
        let (object, guard, place) = (object_of(&attr), self.guard_of(&attr), place.unwrap_or_default());
        let fop = Fop::SetAttr { object, set };
        self.queue(Entry { caller: caller.unattended(), fop, object, time: attr.ctime, guard, handle: None, place });
    }

    /// The guard for a change after which a private object has these attributes.
    pub(super) fn guard_of(&self, attr: &Attr) -> Guard {
        let private_until = self.writeback.permit.private_until(self.now());
        if attr.kind == Kind::File { Guard::Private { size: attr.size, private_until } } else { Guard::None }
    }

    pub(super) fn place(&self, parent: Gfid, name: &Name) -> Place {
        let (mut path, directories) = self.tables.path_of(parent);
        path.extend_from_slice(name.as_bytes());
        Place { path, directories }
    }

    pub(super) fn queue(&mut self, entry: Entry) {
        self.writeback.permit.charge(growth_of(&entry.fop));
        self.changes.queue(entry, self.host.now());
    }

    /// Ends one open on a file's server, behind the create that has opened it.
    pub(super) fn release_once(&mut self, object: ObjectRef) {
        if !self.changes.is_queued(object.gfid) {
            self.releases.push(object);
            return self.send_releases();
        }
        let (caller, time, place) = Default::default();
        self.queue(Entry {
            caller,
            fop: Fop::Release { object },
            object,
            time,
            guard: Guard::None,
            handle: None,
            place,
        });
    }

    /// Notes the times that a queued change has given its private directories on the servers.
    pub(super) fn note_real_times(&mut self, reply: &FopReply) {
        let is_private = |attr: &&Attr| self.writeback.permit.tag().is_some_and(|tag| tag.has_directory(attr.gfid));
        for attr in [&reply.parent, &reply.attr].into_iter().flatten().filter(is_private) {
            match self.writeback.private.get_mut(attr.gfid) {
                Some(directory) => directory.real_ctime = directory.real_ctime.max(attr.ctime),
                None => self.tables.shown_times.arrived(self.tables.ino(&attr.gfid), attr.ctime),
            }
        }
    }

    /// A queued change has failed. What the mount and the kernel have cached of its object is wrong.
    pub(super) fn take_failure(&mut self, entry: &Entry, is_first: bool) {
        self.end_permit();
        self.writeback.predicted.iter().for_each(|directory| self.tables.cache().end_prediction(*directory));
        if matches!(entry.fop, Fop::Make { .. } | Fop::Write { .. }) {
            self.forget_lost(Some(entry.object.gfid));
        }
        if is_first { drop(self.announce(None)) } else { self.set_status() }
    }
}
