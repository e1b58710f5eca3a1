//! The periodic work of a session: it fails calls that have timed out or whose threads are killed, and renews the lease.

use super::send::NewCall;
use super::state::{PATIENCE, Session, State, answer_all};
use super::{leases, stand_in};
use crate::calls::pending::PendingCall;
use crate::calls::retry::retry_reply;
use crate::types::Caller;
use crate::{clock, signals};
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::ids::SetId;
use brickfs_proto::v1::Call;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Instant;

/// Threads looked at in one tick: each costs two reads of /proc, some 50 us together.
const LOOKS_MAX: usize = 512;

impl Session {
    /// Looks after the calls that have waited long, keeps the lease, and lets the volume's user do the same.
    pub(crate) fn tick(self: &Arc<Self>, now: Instant) {
        self.expire(now);
        self.interrupt(now);
        self.give_up_late(true);
        self.send_later();
        self.note_trouble(now);
        stand_in::review_offer(self, now);
        if let Some(peers) = self.peers().filter(|_| self.place == 0) {
            peers.look_at_locks(now);
        }
        leases::tick(self, now);
        self.renew(now);
        self.update_status();
        self.save();
        if let Some(on_tick) = self.on_tick.get() {
            on_tick(now);
        }
    }

    /// Where calls wait for long, their set may have got another primary: the other sessions are looked after more often,
    /// for one of them will tell (`event_loop`).
    fn note_trouble(&self, now: Instant) {
        let mut state = self.lock();
        let is_long = |since: Instant| now.saturating_duration_since(since) > PATIENCE;
        let is_troubled = state.pending.waits_since().is_some_and(is_long);
        if is_troubled != state.is_troubled {
            state.is_troubled = is_troubled;
            self.view.note_trouble(is_troubled);
        }
    }

    /// Fails the calls that have waited too long, or in vain.
    fn expire(&self, now: Instant) {
        let (expired, trouble) = {
            let mut state = self.lock();
            let mut expired = state.pending.take_expired(now);
            if !state.outgoing.is_open() {
                expired.extend(state.pending.take_backup_reads());
            }
            let is_long_lost = |since: &Instant| self.options.timeout.is_some_and(|t| *since + t <= now);
            if state.is_removed {
                expired.extend(state.pending.take_all_but_releases());
            } else if state.lost_since.as_ref().is_some_and(is_long_lost) {
                expired.extend(state.pending.take_waiting_for_locks());
            }
            let trouble = state.trouble.clone();
            self.abandon(state, &expired);
            (expired, trouble)
        };
        let reason = if trouble.is_empty() { "connected, but no answer came in time" } else { &trouble };
        for (set, calls) in count_operations(expired.iter().map(|pending| &pending.call)) {
            tracing::warn!(volume = %self.options.volume, set, calls, "operations failed with EIO: {reason}");
        }
        answer_all(expired, Errno::EIO);
    }

    /// Fails the calls that are about to be sent again and must not be any more: those that a set has put off, or all.
    pub(crate) fn give_up_late(&self, are_put_off: bool) {
        let mut state = self.lock();
        if are_put_off && state.later.is_empty() {
            return;
        }
        let State { pending, later, .. } = &mut *state;
        let late = pending.take_too_late(clock::now(), |request| !are_put_off || later.contains(&request));
        self.abandon(state, &late);
        answer_all(late, Errno::ETIMEDOUT);
    }

    /// Gives up the calls that a signal ends (see `signals`). Such a call may have run, or run later.
    fn interrupt(&self, now: Instant) {
        let Some(before) = now.checked_sub(PATIENCE) else { return };
        let waiting: Vec<u32> = self.lock().pending.waiting_pids(before).into_iter().collect();
        if waiting.is_empty() {
            return;
        }
        let turn = self.ticks.fetch_add(1, Ordering::Relaxed) as usize * LOOKS_MAX % waiting.len();
        let looked_at = waiting.iter().cycle().skip(turn).take(waiting.len().min(LOOKS_MAX));
        let interrupted: Vec<u32> = looked_at.copied().filter(|pid| signals::is_interrupted(*pid)).collect();
        let lock_waits = signals::InterruptedLockWait::threads();
        if interrupted.is_empty() && lock_waits.is_empty() {
            return;
        }
        let taken = {
            let mut state = self.lock();
            let mut taken = state.pending.take_of(&interrupted, before);
            taken.extend(state.pending.take_lock_waits_of(&lock_waits, before));
            self.abandon(state, &taken);
            taken
        };
        answer_all(taken, Errno::EINTR);
    }

    pub(super) fn abandon(&self, mut state: MutexGuard<'_, State>, given_up: &[PendingCall]) {
        let mut to_ask = Vec::new();
        for pending in given_up {
            if pending.call.writeback.is_some() {
                state.told_status = 0;
            }
            let request = pending.call.request;
            let was_sent = !state.outgoing.take_back(request);
            if was_sent {
                state.opens.abandon(request, pending.open_effect);
            }
            if let Some(call) = &pending.lock {
                to_ask.extend(state.locks.abandon(request, call, was_sent));
                if state.later.remove(&request) {
                    // Its answer has come already.
                    to_ask.extend(state.locks.answered_late(&retry_reply(request)));
                }
            }
        }
        if state.pending.due_len() == 0 {
            self.quiet.notify_one();
        }
        self.ask_for_locks(state, to_ask);
        leases::abandon(self, given_up);
    }

    /// Tells the node of a write-back status that it may have missed.
    fn update_status(&self) {
        let told = self.lock().told_status;
        if told < self.view.writeback.version() {
            self.tell_status(Box::new(drop));
        }
    }

    /// Whether this session holds a lock or asks for one.
    pub(crate) fn has_locks(&self) -> bool {
        !self.lock().locks.is_empty()
    }

    /// Any message keeps the client's lease, and any success says so; a client that lacks either sends one. So does a client
    /// whose use of locks has begun or ended, if the volume has replicas.
    pub(crate) fn renew(self: &Arc<Self>, now: Instant) {
        let mut state = self.lock();
        let is_old = |at: Instant| now.saturating_duration_since(at) > state.lease / 3;
        let is_due = state.last_sent.is_none_or(is_old) || state.confirmed.max(state.renewed).is_some_and(is_old);
        let has_locks = self.view.lock_use.has_locks();
        let has_news = has_locks != state.has_told_locks && self.view.leads().iter().any(|lead| !lead.is_alone);
        if (is_due || has_news) && state.outgoing.is_open() {
            (state.renewed, state.has_told_locks) = (Some(now), has_locks);
            // For the node, whether or not it leads any set.
            let (set, caller) = (SetId(0), Caller::default());
            let new = NewCall { set, placed: self.view.place(set), caller, fop: Fop::Renew };
            self.send(state, new, Box::new(|_| ()));
        }
    }
}

/// The number of failed calls to each set, without prefetches, statuses and reads for backups: no program sees their failure.
fn count_operations<'a>(failed: impl Iterator<Item = &'a Call>) -> BTreeMap<u32, usize> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for call in failed.filter(|call| !call.is_prefetch && call.version.is_none() && call.writeback.is_none()) {
        *counts.entry(call.set).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetches_that_time_out_do_not_count_as_failed_operations() {
        let call = |set, is_prefetch| Call { set, is_prefetch, ..Call::default() };
        let failed = [call(0, false), call(0, true), call(1, true)];
        assert_eq!(count_operations(failed.iter()), BTreeMap::from([(0, 1)]));
    }
}
