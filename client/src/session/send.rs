//! Numbers calls, keeps them until they are answered, and gives them to the stream.

use super::state::{Owner, PENDING_MAX, Session, State};
use crate::calls::locks::LockCall;
use crate::calls::opens::OpenEffect;
use crate::calls::outgoing::Outgoing;
use crate::calls::pending::{Limit, PendingCall};
use crate::clock;
use crate::routing::placement::Lead;
use crate::routing::view::Placed;
use crate::types::{Caller, Done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop, FopReply};
use brickfs_common::ids::SetId;
use brickfs_proto::convert::fops::call_to_wire;
use brickfs_proto::v1::{self, Op};
use std::sync::MutexGuard;
use std::task::{Poll, Waker, ready};
use std::time::Duration;

/// A program may be waiting for the answer to a status.
const STATUS_PATIENCE: Duration = Duration::from_secs(2);

impl Session {
    /// The call that `take` takes to be sent. Its data may lie in memory that the node has lent, or are to come there.
    pub(super) fn next_call(
        &self,
        take: impl FnOnce(&mut Outgoing) -> Poll<Option<v1::Call>>,
    ) -> Poll<Option<v1::Call>> {
        let (mut call, slot) = {
            let mut state = self.lock();
            let Some(call) = ready!(take(&mut state.outgoing)) else { return Poll::Ready(None) };
            let length = match call.op() {
                Op::Write => call.data.len(),
                Op::Read => call.length as usize,
                _ => 0,
            };
            let slot = state.borrowed.as_mut().and_then(|borrowed| borrowed.take_slot(call.request, length));
            (call, slot.map(|slot| (slot, length as u32)))
        };
        if let Some((slot, length)) = slot {
            // A read has none yet.
            slot.fill(&std::mem::take(&mut call.data));
            (call.lent_offset, call.lent_length) = (slot.offset, length);
        }
        self.activity.message(call.data.len().max(call.lent_length as usize));
        Poll::Ready(Some(call))
    }

    /// Numbers, keeps and sends a call to a set. Gives it back if that set's primary is another session's.
    ///
    /// The order of numbers is the order on the stream for calls on one object, see `outgoing`.
    pub(crate) fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done) -> Option<(Fop, Done)> {
        self.submit_within((set, Limit::NONE), caller, fop, done)
    }

    /// The same with a limit.
    pub(crate) fn submit_within(
        &self,
        (set, limit): (SetId, Limit),
        caller: Caller,
        mut fop: Fop,
        done: Done,
    ) -> Option<(Fop, Done)> {
        let state = self.lock();
        let set = self.view.route(set, &mut fop);
        // With the lock held: a call that is here when the set moves moves with it.
        let placed = self.view.place(set);
        if placed.session_of(&fop) != self.place {
            return Some((fop, done));
        }
        if let Some(errno) = placed.refusal_of(&fop) {
            drop(state);
            done(FopReply::failed(0, errno));
            return None;
        }
        self.send_within(state, NewCall { set, placed, caller, fop }, limit, done);
        None
    }

    /// Sends a read to this node's backup of a set. It fails at once if there is no session.
    pub(crate) fn submit_to_backup(&self, (set, limit): (SetId, Limit), caller: Caller, fop: Fop, done: Done) {
        let state = self.lock();
        if !state.outgoing.is_open() {
            drop(state);
            return done(FopReply::failed(0, Errno::EIO));
        }
        self.send_within(state, NewCall { set, placed: self.view.place(set), caller, fop }, limit, done);
    }

    /// Tells the node the status of a mount with `-o writeback`. It waits for the first attempt to connect, if that has
    /// just begun. Otherwise it fails at once if there is no session, whose handshake will carry the status.
    pub(crate) fn tell_status(&self, done: Done) {
        let state = self.lock();
        let patience = match state.opening_since {
            _ if state.outgoing.is_open() => STATUS_PATIENCE,
            Some(since) => STATUS_PATIENCE.saturating_sub(clock::since(since)),
            None => Duration::ZERO,
        };
        if patience.is_zero() {
            drop(state);
            return done(FopReply::failed(0, Errno::EIO));
        }
        let (set, caller) = (SetId(0), Caller::default());
        let limit = Limit { patience: Some(patience), has_status: true, ..Limit::NONE };
        self.send_within(state, NewCall { set, placed: self.view.place(set), caller, fop: Fop::Renew }, limit, done);
    }

    pub(super) fn send(&self, state: MutexGuard<'_, State>, new: NewCall, done: Done) {
        self.send_within(state, new, Limit::NONE, done);
    }

    fn send_within(&self, mut state: MutexGuard<'_, State>, new: NewCall, limit: Limit, done: Done) {
        let lock = LockCall::of(&new.fop);
        // A release has no timeout, because the object would stay open on the server if it were given up. A request for
        // a lock waits as long as there is a server.
        let is_patient = matches!(new.fop, Fop::Release { .. }) || lock.is_some_and(|call| call.waits);
        // Giving up a change whose program has been answered would lose it.
        let is_patient = is_patient || limit.queued.is_some() && new.caller.pid == 0;
        let timeout = self.options.timeout.into_iter().chain(limit.patience).min().filter(|_| !is_patient);
        if state.is_shut_down || state.pending.len().max(state.outgoing.len()) >= PENDING_MAX {
            drop(state);
            return done(FopReply::failed(0, Errno::EIO));
        }
        let waker = self.push(&mut state, new, Limit { patience: timeout, ..limit }, done);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Calls about locks that follow from an answer; nothing may come between.
    pub(super) fn ask_for_locks(&self, mut state: MutexGuard<'_, State>, fops: Vec<Fop>) {
        let mut waker = None;
        for fop in fops {
            let (Fop::Lock { object, .. } | Fop::CancelLock { object, .. }) = &fop else { continue };
            let set = object.home;
            let placed = self.view.place(set);
            let new = NewCall { set, placed, caller: Caller::default(), fop };
            waker = self.push(&mut state, new, Limit::NONE, Box::new(|_| ())).or(waker);
        }
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Files are passed within a machine alone, and of sets with one member.
    fn without_descriptor(&self, mut fop: Fop, lead: Lead) -> Fop {
        if let Fop::Open { wants_descriptor, .. } | Fop::Read { wants_descriptor, .. } = &mut fop {
            *wants_descriptor &= lead.is_alone && !self.options.is_remote();
        }
        fop
    }

    /// Numbers and keeps a call; answers whom to wake to have it sent.
    pub(super) fn push(&self, state: &mut State, new: NewCall, limit: Limit, done: Done) -> Option<Waker> {
        let NewCall { set, placed: Placed { generation, epoch, lead, .. }, caller, fop } = new;
        let Limit { patience: timeout, resend_until, fence, is_prefetch, version, queued, has_status } = limit;
        let (open_effect, lock) = (OpenEffect::of(&fop), LockCall::of(&fop));
        let since = clock::now();
        let (request, lowest_unanswered) = state.pending.next_numbers();
        let header = CallHeader {
            request,
            lowest_unanswered,
            set: set.0,
            generation,
            epoch,
            deadline_ms: timeout.map_or(0, |t| t.as_millis() as u32),
            uid: caller.uid,
            gid: caller.gid,
            is_prefetch,
            version,
            queued,
            writeback: has_status.then(|| self.view.writeback.tell(&mut state.told_status)).flatten().map(Box::new),
            fence: if matches!(fop, Fop::Renew) { state.renewal_fence() } else { fence },
        };
        let mut call = call_to_wire(&header, self.without_descriptor(fop, lead));
        call.lease = state.leases.next_request(&self.view.leases);
        state.outgoing.push(call.clone());
        state.last_sent = Some(since);
        let deadline = timeout.map(|t| since + t);
        if let Some(call) = &lock {
            state.locks.asked(call);
        }
        if lock.as_ref().is_some_and(|call| call.waits) && state.owner == Owner::Thread {
            self.quiet.notify_one(); // the session's thread looks when it has waited long enough
        }
        let lock = lock.map(Box::new);
        state.pending.insert(PendingCall {
            call,
            done,
            since,
            deadline,
            resend_until,
            pid: caller.pid,
            open_effect,
            lock,
            hops: 0,
        });
        self.set_going(state)
    }
}

/// A call to be numbered.
pub(super) struct NewCall {
    pub set: SetId,
    pub placed: Placed,
    pub caller: Caller,
    pub fop: Fop,
}
