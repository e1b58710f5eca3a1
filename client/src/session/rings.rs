//! A client's ends of the rings beside its session (`ring`). Only the owner of the event loop uses them.

use super::Session;
use crate::clock;
use crate::ring::{Inlet, Outlet, Spoiled};
use brickfs_proto::v1::{Call, Reply};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// While the rings carry everything, the session's tasks are run so often: they have the ticks.
const TASKS_EVERY: Duration = Duration::from_millis(10);

/// The ends, of one session.
pub(crate) struct Rings {
    session: u64,
    /// Guards itself alone, and is not held while a reply is handed out.
    ends: Mutex<Ends>,
}

struct Ends {
    calls: Outlet,
    replies: Inlet,
    /// The ring has not taken it: the stream's next call.
    declined: Option<Call>,
    tasks_run_at: Instant,
}

impl Rings {
    pub(super) fn new(session: u64, (calls, replies): (Outlet, Inlet)) -> Rings {
        Rings { session, ends: Mutex::new(Ends { calls, replies, declined: None, tasks_run_at: Instant::now() }) }
    }

    fn lock(&self) -> MutexGuard<'_, Ends> {
        self.ends.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says whether somebody will look for replies without being woken. Who stops takes those that are there.
    pub fn set_looking(&self, is_looking: bool) {
        self.lock().replies.set_looking(is_looking);
    }

    /// The next reply that is due.
    pub fn take_reply(&self) -> Result<Option<Reply>, Spoiled> {
        self.lock().replies.take()
    }

    /// See `Inlet::note_streamed`.
    pub fn note_streamed(&self) {
        self.lock().replies.note_streamed();
    }

    /// Whether the session's tasks have to be run now; the caller does.
    pub fn are_tasks_due(&self, now: Instant) -> bool {
        let mut ends = self.lock();
        let is_due =
            ends.calls.is_streaming() || ends.replies.expects_streamed() || now > ends.tasks_run_at + TASKS_EVERY;
        if is_due {
            ends.tasks_run_at = now;
        }
        is_due
    }
}

impl Session {
    /// Those of the session, if it has any.
    pub(crate) fn rings(&self) -> Option<Arc<Rings>> {
        self.lock().rings.clone()
    }

    /// Sends calls by the ring, up to the first one that has to take the stream.
    pub(crate) fn send_by_ring(&self, rings: &Rings) {
        while rings.lock().declined.is_none()
            && let Poll::Ready(Some(call)) =
                self.next_call(|outgoing| Poll::Ready(outgoing.take(rings.session, clock::now())))
        {
            let mut ends = rings.lock();
            if !ends.calls.offer(&call) {
                ends.declined = Some(call);
            }
        }
    }

    /// The next call for the stream of a session; those before it have gone by the ring.
    pub(crate) fn poll_outgoing(&self, session: u64, cx: &mut Context<'_>) -> Poll<Option<Call>> {
        let rings = self.rings().filter(|rings| rings.session == session);
        if let Some(call) = rings.as_ref().and_then(|rings| rings.lock().declined.take()) {
            return Poll::Ready(Some(call));
        }
        while let Some(call) = ready!(self.next_call(|outgoing| outgoing.poll_next(session, clock::now(), cx))) {
            if !rings.as_ref().is_some_and(|rings| rings.lock().calls.offer(&call)) {
                return Poll::Ready(Some(call));
            }
        }
        Poll::Ready(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event_loop::{drive, take_turn};
    use crate::lent::{Borrowed, Lender};
    use crate::session::Client;
    use crate::volume::{Caller, ConnectOptions, Target};
    use brickfs_common::fop::{Fop, FopReply};
    use brickfs_common::ids::{ClientId, SetId};

    #[test]
    fn replies_are_accepted_in_the_ring_after_a_poll_and_until_the_thread_sleeps() {
        let options =
            ConnectOptions { target: Target::Sockets(Vec::new()), volume: String::new(), timeout: None, poll: true };
        let client = Client { id: ClientId([1; 16]), view: Arc::default(), numbers: Arc::default() };
        let (shared, (server, memory)) = (Arc::new(Session::new(options, &client, 0)), Lender::lend(true).unwrap());
        shared.lock().rings = Some(Arc::new(Rings::new(0, Borrowed::map(memory).unwrap().ring_ends().unwrap())));
        shared.submit_to(SetId(0), Caller::default(), Fop::StatFs, Box::new(drop::<FopReply>));
        let (mut replies, reply) = (server.ring_ends().unwrap().0, Reply::default());
        assert!(!replies.offer(&reply));

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        take_turn(&shared, &runtime);
        assert!(replies.offer(&reply));
        drive(&shared, &runtime);
        assert!(!replies.offer(&reply));
    }
}
