//! Merges a session's gRPC stream and its request ring into one sequence, in the order in which the client sent the requests.

use crate::same_host::polling::{Activity, Watched};
use crate::same_host::ring::Inlet;
use brickfs_proto::v1::Call;
use futures::{Stream, StreamExt as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use tonic::Status;

/// Calls that are taken in a row before sockets and other sessions have their turn.
const TURN_CALLS: u32 = 16;

/// What a session gets next; none at the end of its stream.
type Next = Result<Option<Call>, Status>;

/// The requests of a session, from its stream and its ring.
pub struct Calls<S> {
    stream: S,
    ring: Option<Arc<WatchedRing>>,
    /// It has come over the stream, and waits for those of the ring that were sent before.
    streamed: Option<Next>,
}

struct WatchedRing(Mutex<Reading>);

struct Reading {
    inlet: Inlet,
    /// The session's task, while it waits.
    waker: Option<Waker>,
    /// Calls since the poller has looked.
    taken_count: u32,
}

impl WatchedRing {
    fn lock(&self) -> MutexGuard<'_, Reading> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watched for WatchedRing {
    fn look(&self, will_return: bool) {
        let mut reading = self.lock();
        reading.inlet.set_looking(will_return);
        let had_its_turn = std::mem::take(&mut reading.taken_count) >= TURN_CALLS;
        if (had_its_turn || !reading.inlet.is_empty())
            && let Some(waker) = reading.waker.take()
        {
            waker.wake();
        }
    }
}

impl<S: Stream<Item = Result<Call, Status>> + Unpin> Calls<S> {
    /// The requests that follow the handshake. The poller of `activity` watches the ring.
    pub(super) fn new(stream: S, inlet: Option<Inlet>, activity: &Activity) -> Calls<S> {
        let ring = inlet.map(|inlet| Arc::new(WatchedRing(Mutex::new(Reading { inlet, waker: None, taken_count: 0 }))));
        if let Some(ring) = &ring {
            activity.watch(Arc::<WatchedRing>::downgrade(ring));
        }
        Calls { stream, ring, streamed: None }
    }

    /// Returns the next request, or `None` at the end of the stream. Cancelling the future loses no request.
    pub async fn next(&mut self) -> Next {
        // A client may fill its ring for ever, also while nobody looks.
        tokio::task::coop::consume_budget().await;
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        let mut poll_stream = |cx: &mut Context<'_>| self.stream.poll_next_unpin(cx).map(Option::transpose);
        let Some(ring) = &self.ring else { return poll_stream(cx) };
        let mut reading = ring.lock();
        // Where nobody looks, nobody would wake this task again; but nothing more is put into the ring either.
        while reading.taken_count < TURN_CALLS || !reading.inlet.is_looking() {
            if let Some(call) = reading.inlet.take().map_err(|spoiled| Status::invalid_argument(spoiled.to_string()))? {
                reading.taken_count += 1;
                return Poll::Ready(Ok(Some(call)));
            }
            if let Some(next) = self.streamed.take() {
                reading.inlet.note_streamed();
                return Poll::Ready(next);
            }
            let Poll::Ready(next) = poll_stream(cx) else { break };
            self.streamed = Some(next);
        }
        reading.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::same_host::ring::Outlet;
    use crate::same_host::shared_buffer::{Borrowed, Lender};
    use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    struct Rig {
        calls: Calls<UnboundedReceiver<Result<Call, Status>>>,
        outlet: Outlet,
        stream: UnboundedSender<Result<Call, Status>>,
        woken: Arc<Woken>,
    }

    impl Rig {
        fn new() -> Rig {
            let ((lender, memory), (stream, streamed)) = (Lender::lend(true).unwrap(), unbounded());
            let calls = Calls::new(streamed, lender.ring_ends().map(|ends| ends.1), &Activity::default());
            Rig { calls, outlet: Borrowed::map(memory).unwrap().ring_ends().unwrap().0, stream, woken: Arc::default() }
        }

        /// Answers whether the call went by the ring.
        fn send(&mut self, request: u64) -> bool {
            let call = Call { request, ..Call::default() };
            self.outlet.offer(&call) || self.stream.unbounded_send(Ok(call)).is_err()
        }

        /// Answers whether the session's task was woken since it took calls.
        fn look(&self, will_return: bool) -> bool {
            self.calls.ring.as_ref().unwrap().look(will_return);
            self.woken.0.load(Ordering::Relaxed)
        }

        fn taken(&mut self) -> Vec<u64> {
            self.woken.0.store(false, Ordering::Relaxed);
            let (waker, mut requests) = (self.woken.clone().into(), Vec::new());
            while let Poll::Ready(Ok(Some(call))) = self.calls.poll_next(&mut Context::from_waker(&waker)) {
                requests.push(call.request);
            }
            requests
        }
    }

    #[test] // PROTOCOL 32
    fn calls_keep_their_order_over_both_ways_and_the_end_of_the_stream_comes_last() {
        let mut rig = Rig::new();
        for (request, looks) in (1..).zip([false, true, true, false, false, true]) {
            rig.look(looks);
            assert_eq!(rig.send(request), looks);
        }
        rig.stream.close_channel();
        assert_eq!(rig.taken(), [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn a_session_has_a_turn_for_each_look_and_the_last_look_leaves_nothing_behind() {
        let mut rig = Rig::new();
        assert!(rig.taken().is_empty() && !rig.look(true));
        (0..TURN_CALLS).for_each(|request| assert!(rig.send(request.into())));
        assert!(rig.look(true));
        assert_eq!(rig.taken().len(), TURN_CALLS as usize);
        assert!(rig.look(true), "the stream was not looked at");
        (0..3 * TURN_CALLS).for_each(|request| assert!(rig.send(request.into())));
        assert_eq!(rig.taken().len(), TURN_CALLS as usize);
        assert!(rig.look(false));
        assert_eq!(rig.taken().len(), 2 * TURN_CALLS as usize);
    }
}
