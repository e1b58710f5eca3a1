//! Ownership of the session's event loop (`event_loop`). One thread runs it at a time, and ownership changes under the
//! session's lock.

use super::state::{Owner, Session, State};
use std::cell::Cell;
use std::sync::PoisonError;
use std::task::Waker;
use std::time::{Duration, Instant};

/// While locks are waited for, the session's thread looks after an event loop that was free for so long.
const WATCH_AFTER: Duration = Duration::from_millis(2);

thread_local! {
    /// Such a thread drives only its own session, and not what it submits to others.
    static IS_SESSION_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks this thread as the one that looks after a session.
pub fn become_session_thread() {
    IS_SESSION_THREAD.set(true);
}

/// Whether an urgent message may arrive at any time: the grant of a lock, the recall of a cache lease, or the answer to
/// the first handshake, or to any after a restart.
fn needs_watching(state: &State) -> bool {
    state.pending.has_settled() || state.leases.expects_recalls() || state.is_resuming || state.opening_since.is_some()
}

impl Session {
    /// Takes the event loop for a thread that waits for calls, if there are any and nobody has it.
    pub(crate) fn take_loop(&self) -> bool {
        let mut state = self.lock();
        let is_free = !state.is_shut_down && state.pending.due_len() > 0 && state.owner == Owner::Nobody;
        if is_free {
            (state.owner, state.has_served) = (Owner::Thread, true);
        }
        is_free
    }

    /// The session's tasks always run from now on, on a runtime that the client does not drive.
    pub(crate) fn give_loop_away(&self) {
        self.lock().owner = Owner::Thread;
    }

    /// A call was queued: answers whom to wake to have it sent. Where nobody drives, who takes the event loop next wakes the
    /// stream; that is this session's thread where another one's has queued the call, for it drives its own alone.
    pub(super) fn set_going(&self, state: &mut State) -> Option<Waker> {
        match state.owner {
            Owner::Thread => return state.outgoing.take_waker(),
            Owner::Nobody if IS_SESSION_THREAD.get() => {
                state.owner = Owner::HandedOver;
                self.loop_handed_over.notify_one();
            }
            Owner::Nobody | Owner::HandedOver => {}
        }
        None
    }

    /// Whether calls are due that nobody drives.
    pub(crate) fn needs_driver(&self) -> bool {
        let state = self.lock();
        state.owner == Owner::Nobody && state.pending.due_len() > 0 && !state.is_shut_down
    }

    /// Leaves the event loop if no answer is due. While locks are waited for, who serves no calls keeps it: nobody else would
    /// hear that one is granted.
    pub(crate) fn release_loop_if_quiet(&self) -> bool {
        let mut state = self.lock();
        let watches = needs_watching(&state) && !state.has_served;
        let is_quiet = state.is_shut_down || (state.pending.due_len() == 0 && !watches);
        if is_quiet {
            state.owner = Owner::Nobody;
            state.free_since = Some(Instant::now());
        }
        is_quiet
    }

    /// Frees the event loop for any thread. If calls are still due, the caller has to take it again later.
    pub(crate) fn release_loop(&self) {
        let mut state = self.lock();
        (state.owner, state.free_since) = (Owner::Nobody, Some(Instant::now()));
    }

    /// Whether locks are waited for that may be granted soon.
    pub(crate) fn expects_locks(&self) -> bool {
        self.lock().pending.has_unsettled()
    }

    /// They were not granted soon.
    pub(crate) fn settle_locks(&self) {
        self.lock().pending.settle();
    }

    /// Leaves the event loop to the session's thread: what waits may wait for long.
    pub(crate) fn hand_loop_over(&self) {
        let mut state = self.lock();
        state.owner = Owner::HandedOver;
        state.pending.settle();
        drop(state);
        self.loop_handed_over.notify_one();
    }

    /// Waits until the event loop is left, or has been free for so long (while locks are waited for, `WATCH_AFTER`), and takes
    /// it; false on shutdown.
    pub(crate) fn wait_for_loop(&self, patience: Duration) -> bool {
        let mut state = self.lock();
        loop {
            let watches = needs_watching(&state);
            let patience = if watches { WATCH_AFTER } else { patience };
            let waits = |state: &mut State| {
                state.owner != Owner::HandedOver && !state.is_shut_down && (watches || !needs_watching(state))
            };
            let waited = self.loop_handed_over.wait_timeout_while(state, patience, waits);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if state.is_shut_down {
                return false;
            }
            let is_due = match state.owner {
                Owner::Thread => false,
                Owner::HandedOver => true,
                Owner::Nobody => {
                    !needs_watching(&state) || state.free_since.is_none_or(|since| since.elapsed() >= WATCH_AFTER)
                }
            };
            if is_due {
                (state.owner, state.has_served) = (Owner::Thread, false);
                return true;
            }
        }
    }
}
