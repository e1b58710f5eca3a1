//! Resends the calls that a set did not run, because another set has to or because it could not reach one.

use super::state::{PENDING_MAX, Session, State};
use crate::calls::pending::PendingCall;
use crate::clock;
use crate::routing::view::Placed;
use crate::types::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply};
use brickfs_common::ids::SetId;
use std::sync::Arc;

impl Session {
    /// Sends a call that did not run here to the set that is to run it.
    pub(super) fn send_on(self: &Arc<Self>, pending: PendingCall, reply: FopReply) {
        match (reply.go_to, self.peers()) {
            (Some(set), Some(peers)) => peers.adopt(pending, set),
            (Some(set), None) => {
                if let Some(pending) = self.adopt(pending, set) {
                    (pending.done)(FopReply::failed(0, Errno::EIO)); // the volume is going away
                }
            }
            (None, _) => (pending.done)(reply),
        }
    }

    /// Sends a call that nobody waits for to a set, wherever that is led from.
    pub(super) fn submit_anywhere(&self, set: SetId, fop: Fop) {
        match self.peers() {
            Some(peers) => peers.submit_to(set, Caller::default(), fop, Box::new(|_| ())),
            None => drop(self.submit_to(set, Caller::default(), fop, Box::new(|_| ()))),
        }
    }

    /// Takes over a call that was a set's of another session, under a new number. Gives it back if that set's primary is
    /// not this session's.
    pub(crate) fn adopt(&self, mut pending: PendingCall, set: SetId) -> Option<PendingCall> {
        let mut state = self.lock();
        let Placed { generation, epoch, lead, .. } = self.view.place(set);
        if lead.place != self.place {
            return Some(pending);
        }
        if state.is_shut_down || state.pending.len() >= PENDING_MAX {
            drop(state);
            (pending.done)(FopReply::failed(0, Errno::EIO));
            return None;
        }
        let (request, lowest_unanswered) = state.pending.next_numbers();
        let call = &mut pending.call;
        (call.request, call.lowest_unanswered, call.set) = (request, lowest_unanswered, u32::from(set.0));
        (call.generation, call.epoch) = (generation, epoch);
        pending.hops += 1;
        self.view.note_asked_again();
        state.outgoing.push(pending.call.clone());
        state.last_sent = Some(clock::now());
        state.pending.insert(pending);
        let waker = self.set_going(&mut state);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        None
    }

    /// Sends again what a set could not run, under its old numbers.
    pub(crate) fn send_later(&self) {
        let mut state = self.lock();
        if state.later.is_empty() || !state.outgoing.is_open() {
            return;
        }
        self.view.note_asked_again();
        let State { later, pending, outgoing, .. } = &mut *state;
        for request in std::mem::take(later) {
            if let Some(PendingCall { call, .. }) = pending.get_mut(request) {
                let Placed { generation, epoch, .. } = self.view.place(SetId(call.set as u16));
                (call.generation, call.epoch) = (generation, epoch);
                outgoing.push_again(call.clone());
            }
        }
        let waker = state.outgoing.take_waker();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
