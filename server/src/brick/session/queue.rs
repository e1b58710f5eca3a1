//! The calls of one session for one shard. The event loop fills the queue, and a task on the shard's worker runs the calls
//! in order and sends their replies.

use super::caller::Caller;
use super::replies::{Replies, Room};
use crate::brick::host::{Served, Shard};
use crate::brick::volume::BoxFuture;
use crate::brick::volume::pipeline::Outcome;
use crate::brick::volume::pipeline::Stop;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop, FopReply, Hello};
use brickfs_proto::convert::fops::ServerMessage;
use futures::executor::block_on;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

/// The calls in a queue carry at most this much data.
const QUEUE_BYTES: usize = 4 << 20;
/// Each counts for at least this, so at most 256 wait.
const CALL_MIN_BYTES: usize = 16 << 10;
/// After this long, the other sessions and the replicas' messages have their turn.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// Reads and flushes of one session that wait for the shard's threads or run. A remote client gets fewer.
const FILE_JOBS_MAX: usize = 1_024;
const REMOTE_FILE_JOBS_MAX: usize = 64;

/// Ends a session with an error, after which its client repeats the handshake and resends its calls in order.
#[derive(Clone)]
pub(super) struct Ender(pub mpsc::Sender<Status>);

impl Ender {
    pub fn end(&self, reason: &str) {
        // The first reason is enough.
        self.0.try_send(Status::unavailable(reason)).ok();
    }
}

/// A decoded call.
pub(super) struct Request {
    pub header: CallHeader,
    pub fop: Fop,
    /// What a remote client's grant says: whether the server has to check permissions, or why it refuses.
    pub admitted: Result<bool, Errno>,
    pub reply_to: ReplyTo,
}

/// Where the reply to a call goes.
pub(super) struct ReplyTo {
    pub replies: Arc<Replies>,
    pub room: Room,
}

impl ReplyTo {
    async fn send(self, reply: FopReply) {
        self.replies.send(ServerMessage::Reply(reply), self.room).await.ok();
    }
}

/// The event loop's end of a queue.
pub(super) struct Queue {
    calls: mpsc::UnboundedSender<Box<(Request, OwnedSemaphorePermit)>>,
    /// Bounds `calls`. Never closed.
    room: Arc<Semaphore>,
}

/// The worker's end.
struct Runner {
    caller: Caller,
    shard: Arc<Shard>,
    /// Never closed.
    file_jobs: Arc<Semaphore>,
    ender: Ender,
}

impl Queue {
    /// Starts the task for a session whose handshake the shard has answered. It ends after the last queued call.
    pub fn start(served: &Arc<Served>, index: usize, hello: &Hello, is_remote: bool, ender: Ender) -> Queue {
        let (shard, (calls, mut queued)) = (&served.shards()[index], mpsc::unbounded_channel());
        let queue = Queue { calls, room: Arc::new(Semaphore::new(QUEUE_BYTES)) };
        let runner = Arc::new(Runner {
            caller: Caller::new(&shard.volume, &served.activity, hello),
            shard: shard.clone(),
            file_jobs: Arc::new(Semaphore::new(if is_remote { REMOTE_FILE_JOBS_MAX } else { FILE_JOBS_MAX })),
            ender,
        });
        shard.worker.spawn(Box::pin(async move {
            let mut worked = Duration::ZERO;
            while let Some(call) = queued.recv().await {
                let ((request, room), began) = (*call, Instant::now());
                runner.run(request).await;
                drop(room);
                worked = if queued.is_empty() { Duration::ZERO } else { worked + began.elapsed() };
                if worked >= TIME_SLICE {
                    worked = Duration::ZERO;
                    tokio::task::yield_now().await;
                }
            }
        }));
        queue
    }

    /// Adds a call that took `bytes` on the wire. Waits while the queue is full.
    pub async fn push(&self, request: Request, bytes: usize) {
        let room = self.room.clone().acquire_many_owned(bytes.clamp(CALL_MIN_BYTES, QUEUE_BYTES) as u32).await;
        if let Ok(room) = room {
            self.calls.send(Box::new((request, room))).ok();
        }
    }
}

impl Drop for Runner {
    /// A session that is still open has lost calls, to a panic or because its queue was closed.
    fn drop(&mut self) {
        self.ender.end("requests were dropped: reconnect");
    }
}

impl Runner {
    /// Returns when the next call may be decided.
    async fn run(self: &Arc<Self>, Request { mut header, fop, admitted, reply_to }: Request) {
        let mut refusal = admitted.err().map(Stop::from);
        if let Some(access) = &reply_to.replies.access {
            refusal = refusal.or_else(|| self.caller.check_opens(&fop));
            if refusal.is_none() && access.is_enciphered() {
                refusal = self.caller.place(&mut header, &fop);
            }
        }
        let outcome = match refusal {
            Some(refusal) => self.caller.refuse(&header, fop, refusal),
            None if admitted == Ok(true) => {
                let this = self.clone();
                let mut judged: BoxFuture<_> = Box::pin(async move { this.caller.call_judged(&header, fop).await });
                // If this shard can judge it alone, it is decided before the next call.
                let polled = judged.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                let Poll::Ready(outcome) = polled else {
                    let this = self.clone();
                    return self.shard.worker.spawn(Box::pin(async move { this.answer(judged.await, reply_to).await }));
                };
                outcome
            }
            None => self.caller.call(&header, fop),
        };
        self.answer(outcome, reply_to).await;
    }

    async fn answer(&self, outcome: Outcome, reply_to: ReplyTo) {
        match outcome {
            Outcome::Reply(reply) => reply_to.send(reply).await,
            Outcome::Waiting(reply) => self.shard.worker.spawn(Box::pin(async { reply_to.send(reply.await).await })),
            Outcome::Later(work) => {
                let place = self.file_jobs.clone().acquire_owned().await;
                let job = move || {
                    block_on(async { reply_to.send(work().await).await });
                    drop(place);
                };
                self.shard.queue_file_job(job).await;
            }
            Outcome::SessionOver => self.ender.end("the client's lease has expired: reconnect"),
        }
    }
}
