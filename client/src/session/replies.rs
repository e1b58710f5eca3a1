//! Hands a reply to its caller, unless the call has to be resent or redirected.

use super::homes;
use super::state::{PATIENCE, Session, State};
use crate::calls::opens::OpenEffect;
use crate::calls::retry::is_retry;
use crate::clock;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply};
use brickfs_common::headroom::Headroom;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_proto::v1::Op;
use std::sync::{Arc, MutexGuard};

/// How often a call may be sent on: what is where changes while it is on its way.
const HOPS_MAX: u8 = 16;

impl Session {
    /// Keeps the headroom that has come with a reply. Call it before `finish`.
    pub(crate) fn note_headroom(&self, reply: &FopReply, headroom: Headroom) {
        let file = match &reply.attr {
            Some(attr) => Some(attr.gfid),
            None => self.lock().pending.get_mut(reply.request).and_then(|it| Gfid::from_slice(&it.call.gfid)),
        };
        if let Some(file) = file {
            self.view.headrooms.note(file, headroom, clock::now());
        }
    }

    /// Hands a reply to who waits for it.
    pub(crate) fn finish(self: &Arc<Self>, reply: FopReply) {
        if reply.homes != [None; 2] {
            homes::follow_objects(self, &reply);
        }
        let mut state = self.lock();
        if state.needs_handshake {
            return; // what was asked is asked again, at the primary of its set
        }
        let is_done = reply.result.is_ok() && reply.go_to.is_none();
        let waker = state.outgoing.answered(reply.request, is_done, clock::now());
        if let Some(borrowed) = &mut state.borrowed {
            borrowed.give_back(reply.request);
        }
        self.hand_out(state, reply);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn hand_out(self: &Arc<Self>, mut state: MutexGuard<'_, State>, mut reply: FopReply) {
        // The map with a new set is on its way.
        let is_early = reply.go_to.is_some_and(|set| self.view.place(set).epoch == 0);
        if (is_early || is_retry(&reply))
            && let Some(pending) = state.pending.get_mut(reply.request)
            && !pending.is_for_backup()
        {
            let since = pending.since;
            if clock::since(since) < 2 * PATIENCE && !self.view.lead(SetId(pending.call.set as u16)).is_alone {
                self.put_off.notify_one();
            }
            state.answered = state.answered.max(Some(since));
            state.later.insert(reply.request);
            self.view.note_asked_again();
            return;
        }
        let taken = state.pending.take(reply.request);
        let since = taken.as_ref().map(|pending| pending.since);
        state.answered = state.answered.max(since);
        if reply.result.is_ok() {
            state.confirmed = state.confirmed.max(since);
        }
        if let Some(OpenEffect::Releases(object)) = taken.as_ref().map(|pending| pending.open_effect)
            && !state.opens.is_open(&object.gfid)
            && self.view.lead(object.home).place != self.place
        {
            // This node stands in, and the file was opened before that.
            reply.go_to = Some(object.home);
        }
        match taken {
            Some(pending) if reply.go_to.is_some() && pending.hops < HOPS_MAX => {
                state.has_served = true;
                if state.pending.due_len() == 0 {
                    self.quiet.notify_one();
                }
                drop(state);
                self.send_on(pending, reply);
            }
            Some(pending) => {
                // These two are answered by a node, whoever leads the set.
                let is_for_node = matches!(pending.call.op(), Op::Renew | Op::Statfs);
                if reply.result.is_ok() && !is_for_node && !pending.is_for_backup() {
                    self.view.note_loss(*reply.answered_by.insert(SetId(pending.call.set as u16)), reply.loss);
                }
                state.opens.answered(pending.open_effect, &reply);
                let to_ask = pending.lock.as_ref().map_or(Vec::new(), |call| state.locks.answered(call, &reply));
                if pending.lock.is_some() {
                    // The proof stays in `locks`.
                    reply.result = reply.result.map(|_| Answer::Done);
                }
                if let OpenEffect::Releases(object) = pending.open_effect
                    && !state.opens.is_open(&object.gfid)
                {
                    state.locks.forget_file(&object.gfid);
                }
                state.has_served = true;
                if state.pending.due_len() == 0 {
                    self.quiet.notify_one();
                }
                self.ask_for_locks(state, to_ask);
                homes::note_answer(self, &pending, &reply);
                if reply.descriptor.is_some() && !self.view.lead(SetId(pending.call.set as u16)).is_alone {
                    reply.descriptor = None; // it was asked for before the set had others, see `placement::Lead`
                }
                (pending.done)(reply);
            }
            None => {
                let opened = state.opens.answered_late(&reply);
                let to_ask = state.locks.answered_late(&reply);
                self.ask_for_locks(state, to_ask);
                if let Some(object) = opened {
                    self.submit_anywhere(object.home, Fop::Release { object });
                }
            }
        }
    }

    /// Fails all calls.
    pub(crate) fn fail_all(&self) {
        let all = self.lock().pending.take_all();
        for pending in all {
            let request = pending.call.request;
            (pending.done)(FopReply::failed(request, Errno::EIO));
        }
    }
}
