//! The calls of one session for one shard. The event loop fills the queue, and a task on the shard's worker runs the calls
//! in order and sends their replies.

use super::caller::Caller;
use super::replies::{Replies, Room};
use crate::brick::host::{Served, Shard};
use brickfs_common::attr::StatFs;
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::queried_inode;
use brickfs_common::fop::{Answer, CallHeader, Fop, FopReply, Hello};
use brickfs_common::ids::NodeId;
use brickfs_common::leases::LeaseRequest;
use brickfs_common::snapshot::queries::is_damage_query;
use brickfs_common::writeback::Offer;
use brickfs_set::Stop;
use brickfs_volume::BoxFuture;
use brickfs_volume::data::headroom::Gauge;
use brickfs_volume::request::Outcome;
use brickfs_volume::sessions::leases::Applicant;
use futures::executor::block_on;
use std::sync::{Arc, Mutex, Once, PoisonError};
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
    /// Present if the client uses cache leases.
    pub lease: Option<LeaseRequest>,
    pub reply_to: ReplyTo,
}

/// Where the reply to a call goes.
pub(super) struct ReplyTo {
    replies: Arc<Replies>,
    room: Room,
    /// If several shards answer the call: what they have said so far, or `None` once the client has been answered.
    parts: Option<Arc<Mutex<Option<Parts>>>>,
    applicant: Option<Box<Applicant>>,
    gauge: Option<Gauge>,
}

/// How the replies of several shards become one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Combine {
    /// The first one counts.
    First,
    /// Their free space is added up, or their offers are combined, unless one fails.
    Sum,
}

struct Parts {
    left: usize,
    space: StatFs,
    offer: Option<Offer>,
    room: Room,
}

impl ReplyTo {
    pub fn new(replies: &Arc<Replies>, room: Room) -> ReplyTo {
        ReplyTo { replies: replies.clone(), room, parts: None, applicant: None, gauge: None }
    }

    /// One for each of `count` shards.
    pub fn split(self, count: usize, combine: Combine) -> Vec<ReplyTo> {
        let left = if combine == Combine::Sum { count } else { 1 };
        let parts = Arc::new(Mutex::new(Some(Parts { left, space: StatFs::default(), offer: None, room: self.room })));
        (0..count).map(|_| ReplyTo { parts: Some(parts.clone()), ..ReplyTo::new(&self.replies, None) }).collect()
    }

    async fn send(self, reply: FopReply) {
        let whole = match self.parts {
            None => Some((reply, self.room)),
            Some(parts) => add_part(&mut parts.lock().unwrap_or_else(PoisonError::into_inner), reply),
        };
        if let Some((reply, room)) = whole {
            let grants = match self.applicant {
                Some(applicant) => applicant.grants(&reply).await,
                None => Vec::new(),
            };
            let headroom = self.gauge.and_then(|gauge| gauge.read(&reply));
            self.replies.send_reply(reply, grants, headroom, room).await.ok();
        }
    }
}

/// Returns the reply for the client if this part completes it.
fn add_part(pending: &mut Option<Parts>, mut reply: FopReply) -> Option<(FopReply, Room)> {
    let parts = pending.as_mut()?;
    if let Ok(Answer::Space(space)) = &mut reply.result {
        let sum = |of: fn(&StatFs) -> u64| of(&parts.space).saturating_add(of(space));
        *space = StatFs {
            total_bytes: sum(|it| it.total_bytes),
            free_bytes: sum(|it| it.free_bytes),
            available_bytes: sum(|it| it.available_bytes),
            total_inodes: sum(|it| it.total_inodes),
            free_inodes: sum(|it| it.free_inodes),
        };
        parts.space = *space;
    }
    if let Ok(Answer::Data(data)) = &mut reply.result {
        parts.offer = Offer::decode(data).into_iter().chain(parts.offer).reduce(Offer::and);
        parts.offer.iter().for_each(|offer| *data = offer.encode());
    }
    parts.left -= 1;
    pending.take_if(|parts| parts.left == 0 || reply.result.is_err()).map(|parts| (reply, parts.room))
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
    served: Arc<Served>,
    index: usize,
    shard: Arc<Shard>,
    /// Never closed.
    file_jobs: Arc<Semaphore>,
    ender: Ender,
    /// Runs at the first call that asks for leases.
    subscribe: Once,
}

impl Queue {
    /// Starts the task for a session whose handshake the shard has answered. It ends after the last queued call.
    pub fn start(served: &Arc<Served>, index: usize, hello: &Hello, owner: Option<NodeId>, ender: Ender) -> Queue {
        let (shard, (calls, mut queued)) = (&served.shards()[index], mpsc::unbounded_channel());
        let queue = Queue { calls, room: Arc::new(Semaphore::new(QUEUE_BYTES)) };
        let runner = Arc::new(Runner {
            caller: Caller::new(&shard.volume, &served.activity, hello),
            served: served.clone(),
            index,
            shard: shard.clone(),
            file_jobs: shard.share_of_file_jobs(owner),
            ender,
            subscribe: Once::new(),
        });
        shard.worker.spawn(Box::pin(async move {
            let (_end, mut worked) = (EndOnDrop(runner.ender.clone()), Duration::ZERO);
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

/// Ends the session with its queue's task. If the session is still open then, calls have been dropped or have panicked.
struct EndOnDrop(Ender);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end("requests were dropped: reconnect");
    }
}

impl Runner {
    /// Returns when the next call may be decided.
    async fn run(self: &Arc<Self>, Request { mut header, fop, admitted, lease, mut reply_to }: Request) {
        let mut refusal = admitted.err().map(Stop::from);
        if let Some(access) = &reply_to.replies.access {
            if !access.allows_file_handles() && (queried_inode(&fop).is_some() || is_damage_query(&fop)) {
                refusal = Some(Errno::EPERM.into());
            }
            refusal = refusal.or_else(|| self.caller.check_opens(&fop));
            if refusal.is_none() && access.is_enciphered() {
                refusal = self.caller.place(&mut header, &fop);
            }
        }
        reply_to.applicant = lease.and_then(|lease| self.apply(&reply_to.replies, &header, &fop, lease)).map(Box::new);
        reply_to.gauge = Gauge::of(&self.shard.volume, &fop);
        let has_stored_open = fop.opens() && fop.is_mutation();
        let outcome = match refusal {
            Some(refusal) => self.caller.refuse(&header, fop, refusal),
            None if admitted == Ok(true) => {
                let this = self.clone();
                let mut judged: BoxFuture<_> = Box::pin(async move { this.caller.call_judged(&header, fop).await });
                // If this shard can judge it alone, it is decided before the next call.
                let polled = judged.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                let Poll::Ready(outcome) = polled else {
                    let this = self.clone();
                    return self
                        .shard
                        .worker
                        .spawn(Box::pin(async move { this.answer(judged.await, reply_to, has_stored_open).await }));
                };
                outcome
            }
            None => self.caller.call(&header, fop),
        };
        self.answer(outcome, reply_to, has_stored_open).await;
    }

    /// Lets a call apply for cache leases.
    fn apply(&self, replies: &Arc<Replies>, header: &CallHeader, fop: &Fop, lease: LeaseRequest) -> Option<Applicant> {
        let lease = if let Some(access) = &replies.access { access.admit_leases(lease)? } else { lease };
        self.subscribe.call_once(|| {
            if let Some(recalls) = self.caller.subscribe() {
                self.shard.worker.spawn(Box::pin(Replies::send_recalls(Arc::downgrade(replies), recalls)));
            }
        });
        self.caller.apply(header, fop, lease, replies.access.is_some())
    }

    /// Sends a reply. A retry of an open that `has_stored_open` is counted here even if the file has moved to another
    /// shard. The client cannot notice that within one node, so it is made to announce its open files again.
    async fn send(&self, reply: FopReply, reply_to: ReplyTo, has_stored_open: bool) {
        let home = reply.attr.as_ref().filter(|_| has_stored_open && reply.result.is_ok()).map(|attr| attr.home);
        reply_to.send(reply).await;
        if home.is_some_and(|home| self.served.index_of(home) != self.index) {
            self.ender.end("an open file has moved: reconnect");
        }
    }

    async fn answer(self: &Arc<Self>, outcome: Outcome, reply_to: ReplyTo, has_stored_open: bool) {
        match outcome {
            Outcome::Reply(reply) => self.send(reply, reply_to, has_stored_open).await,
            Outcome::Waiting(reply) => {
                let this = self.clone();
                let send = async move { this.send(reply.await, reply_to, has_stored_open).await };
                self.shard.worker.spawn(Box::pin(send));
            }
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
