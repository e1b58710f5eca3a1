//! Who has the wheel, see `driving`: taken, left, and waited for under the lock of what callers and session share.

use super::{Shared, State};
use crate::driving::is_session_thread;
use std::sync::PoisonError;
use std::task::Waker;
use std::time::{Duration, Instant};

/// While locks are waited for, the session's thread looks after a wheel that was free for so long.
const WATCH_AFTER: Duration = Duration::from_millis(2);

/// Who runs the session's tasks, see `driving`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Wheel {
    /// Nobody does.
    #[default]
    Free,
    /// Somebody does.
    Taken,
    /// Nobody does, and calls wait: the session's thread has to.
    Left,
}

/// Whether an urgent message may arrive at any time: the grant of a lock, or the recall of a cache lease.
fn needs_watching(state: &State) -> bool {
    state.pending.has_settled() || state.leases.expects_recalls()
}

impl Shared {
    /// Takes the wheel for a thread that waits for calls, if there are any and nobody has it.
    pub(crate) fn take_wheel(&self) -> bool {
        let mut state = self.lock();
        let is_free = !state.is_shut_down && state.pending.due_len() > 0 && state.wheel == Wheel::Free;
        if is_free {
            (state.wheel, state.has_served) = (Wheel::Taken, true);
        }
        is_free
    }

    /// A call was queued: answers whom to wake to have it sent. Where nobody drives, who takes the wheel next wakes the
    /// stream; that is this session's thread where another one's has queued the call, for it drives its own alone.
    pub(super) fn set_going(&self, state: &mut State) -> Option<Waker> {
        match state.wheel {
            Wheel::Taken => return state.outgoing.take_waker(),
            Wheel::Free if is_session_thread() => {
                state.wheel = Wheel::Left;
                self.wheel_left.notify_one();
            }
            Wheel::Free | Wheel::Left => {}
        }
        None
    }

    /// Whether calls are due that nobody drives.
    pub(crate) fn needs_driver(&self) -> bool {
        let state = self.lock();
        state.wheel == Wheel::Free && state.pending.due_len() > 0 && !state.is_shut_down
    }

    /// Leaves the wheel if no answer is due. While locks are waited for, who serves no calls keeps it: nobody else would
    /// hear that one is granted.
    pub(crate) fn leave_wheel_when_quiet(&self) -> bool {
        let mut state = self.lock();
        let watches = needs_watching(&state) && !state.has_served;
        let is_quiet = state.is_shut_down || (state.pending.due_len() == 0 && !watches);
        if is_quiet {
            state.wheel = Wheel::Free;
            state.free_since = Some(Instant::now());
        }
        is_quiet
    }

    /// Leaves the wheel to whoever comes; who does so while calls are due comes back.
    pub(crate) fn free_wheel(&self) {
        let mut state = self.lock();
        (state.wheel, state.free_since) = (Wheel::Free, Some(Instant::now()));
    }

    /// Whether locks are waited for that may be granted soon.
    pub(crate) fn expects_locks(&self) -> bool {
        self.lock().pending.has_unsettled()
    }

    /// They were not granted soon.
    pub(crate) fn settle_locks(&self) {
        self.lock().pending.settle();
    }

    /// Leaves the wheel to the session's thread: what waits may wait for long.
    pub(crate) fn leave_wheel(&self) {
        let mut state = self.lock();
        state.wheel = Wheel::Left;
        state.pending.settle();
        drop(state);
        self.wheel_left.notify_one();
    }

    /// Waits until the wheel is left, or has been free for so long (while locks are waited for, `WATCH_AFTER`), and takes
    /// it; false on shutdown.
    pub(crate) fn wait_for_wheel(&self, patience: Duration) -> bool {
        let mut state = self.lock();
        loop {
            let watches = needs_watching(&state);
            let patience = if watches { WATCH_AFTER } else { patience };
            let waits = |state: &mut State| {
                state.wheel != Wheel::Left && !state.is_shut_down && (watches || !needs_watching(state))
            };
            let waited = self.wheel_left.wait_timeout_while(state, patience, waits);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if state.is_shut_down {
                return false;
            }
            let is_due = match state.wheel {
                Wheel::Taken => false,
                Wheel::Left => true,
                Wheel::Free => {
                    !needs_watching(&state) || state.free_since.is_none_or(|since| since.elapsed() >= WATCH_AFTER)
                }
            };
            if is_due {
                (state.wheel, state.has_served) = (Wheel::Taken, false);
                return true;
            }
        }
    }
}
