//! A `Volume` with the worker and the threads that run it. Everything that decides about the shard's sets runs on its
//! worker, in the order of arrival. Nothing here waits for the volume's lock on the caller's thread.

use super::holders::Holder;
use super::placement::Placement;
use super::probes::Probes;
use super::stalls::{self, Health};
use super::{Served, Silence};
use crate::brick::host::world::{BrickTest, ThisNode};
use crate::workers::{Lane, Worker};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{NodeId, SetId, VolumeId};
use brickfs_lifecycle::open::open_volume;
use brickfs_lifecycle::slots;
use brickfs_lifecycle::ways::Ways;
use brickfs_set::Stop;
use brickfs_set::replication::MemberMessage;
use brickfs_volume::replication::driver;
use brickfs_volume::{AskNode, BoxFuture, PeerCall, PeerReply, Volume, stripes};
use futures::executor::block_on;
use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::timeout;

/// How long a set may take to answer another: it may wait for a transaction to end, or for its disk.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Messages and calls from other sets that wait for the worker take at most this much memory.
const INBOX_BYTES: usize = 256 << 20;
/// Each counts for at least this, so at most 32,768 wait.
const MESSAGE_MIN_BYTES: usize = 8 << 10;
/// Calls of other sets that wait for a transaction. As many others may wait for a disk or for replicas: these end
/// transactions, so the first kind must not crowd them out.
const WAITING_MAX: usize = 16_384;
/// Threads for the cold reads and flushes of clients, and how many of those may wait or run.
const FILE_THREADS: usize = 16;
const FILE_JOBS_MAX: usize = 4_096;
/// How many of them one session may have, and all sessions of a remote client together.
const SESSION_JOBS_MAX: usize = 1_024;
const REMOTE_JOBS_MAX: usize = 64;
/// Threads for the volume's own blocking work. Some of it waits for other nodes.
const BACKGROUND_THREADS: usize = 256;
/// Threads for the manager's questions.
const QUESTION_THREADS: usize = 4;

/// See the module.
pub struct Shard {
    /// Its lock may be held by a thread that hangs, so only this shard's threads may take it.
    pub volume: Volume,
    /// Decides all calls.
    pub worker: Arc<Worker>,
    /// Whether the worker responds.
    pub health: Arc<Health>,
    /// Whether its disks pass their tests.
    pub(super) probes: Probes,
    /// A recent copy of `slots::unopened`, for threads that must not take the volume's lock.
    pub(super) unopened: Mutex<Vec<SetId>>,
    /// Held while missing bricks are opened. A stop waits for it, because they are in use until then.
    pub(super) reopening: Mutex<()>,
    /// The ways from this shard to others.
    pub(super) ways: Ways,
    /// The replicas that it may have open.
    pub(super) holder: Arc<Holder>,
    /// Signals a new map during a layout change, or that there may be a brick to open.
    pub(super) map_changes: watch::Sender<()>,
    silence: Silence,
    files: Lane,
    background: Lane,
    questions: Lane,
    // The semaphores are never closed.
    inbox: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    deciding: Arc<Semaphore>,
    file_jobs: Arc<Semaphore>,
    /// The shares of `file_jobs` of the remote clients that have sessions or jobs.
    remote_shares: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
}

/// The way from a shard to other sets. Those of the node's other shards are called like those of another node, and are
/// away until the whole volume is open.
fn ask_from(served: &Arc<Served>, index: usize) -> AskNode {
    let (silence, host) = (served.silence.clone(), served.context.host.clone());
    let (own_node, remote, served) = (served.context.node, served.context.ways.ask.clone(), Arc::downgrade(served));
    Arc::new(move |node: NodeId, volume: VolumeId, set: SetId, call: PeerCall| {
        if silence.has_begun() {
            return Box::pin(ready(Err(Stop::UNAVAILABLE)));
        }
        if node != own_node {
            return remote(node, volume, set, call);
        }
        if matches!(call, PeerCall::Fragment(_)) {
            return super::ask_neighbour(&host, volume, set, call);
        }
        match served.upgrade().filter(|served| served.is_open() && served.index_of(set) != index) {
            // The call's data is counted in the caller's shard.
            Some(served) => served.shard_of(set).serve_peer(set, call, 0),
            None => Box::pin(ready(Err(Stop::UNAVAILABLE))),
        }
    })
}

impl Shard {
    /// Opens and recovers the bricks. This waits for disks.
    pub(super) fn open(
        served: &Arc<Served>,
        (placement, index): (Arc<Placement>, usize),
        applied: u64,
        map: &VolumeMap,
    ) -> Arc<Shard> {
        let (context, health) = (&served.context, Arc::new(Health::default()));
        let (worker, background) = (Worker::new(&context.scheduler), context.scheduler.lane(BACKGROUND_THREADS));
        let manager = stalls::unless_deaf(&context.ways.manager, &health);
        let ways = Ways { ask: ask_from(served, index), manager, ..context.ways.clone() };
        let serves: BrickTest = Box::new(move |set| placement.index_of_brick(set) == Some(index));
        let map_changes = watch::Sender::new(());
        let holder = Arc::new(Holder::new(&context.holders, context.node, map.id, map_changes.clone()));
        holder.take(map, &serves);
        let own = holder.clone();
        let tests: (BrickTest, BrickTest) = (serves, Box::new(move |set| own.may_open(set)));
        let world = ThisNode::new(map, &ways, tests, worker.clone(), background.clone(), Some(context.images.clone()));
        let volume = block_on(open_volume(applied, map.clone(), context.node, &ways, world));
        let limit = |count| Arc::new(Semaphore::new(count));
        Arc::new(Shard {
            unopened: Mutex::new(slots::unopened(&volume)),
            volume,
            worker,
            health,
            ways,
            reopening: Mutex::default(),
            probes: Probes::default(),
            holder,
            map_changes,
            silence: served.silence.clone(),
            files: context.scheduler.lane(FILE_THREADS),
            background,
            questions: context.scheduler.lane(QUESTION_THREADS),
            inbox: limit(INBOX_BYTES),
            waiting: limit(WAITING_MAX),
            deciding: limit(WAITING_MAX),
            file_jobs: limit(FILE_JOBS_MAX),
            remote_shares: Mutex::default(),
        })
    }

    fn room_in_inbox(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The largest message still fits beside some others.
        self.inbox.clone().try_acquire_many_owned(bytes.clamp(MESSAGE_MIN_BYTES, INBOX_BYTES / 2) as u32).ok()
    }

    /// Runs a task on the worker once the shard is not stalled, and returns its result, or `None` if it panics. The task
    /// is cancelled if the future is dropped.
    pub async fn run<F>(&self, task: impl FnOnce(Volume) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.health.responds().await;
        self.spawn_cancellable(task(self.volume.clone())).await.ok()
    }

    /// The task does not begin, or goes no further, once the receiver is dropped.
    pub(super) fn spawn_cancellable<F>(&self, task: F) -> oneshot::Receiver<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (mut sender, receiver) = oneshot::channel();
        self.worker.spawn(Box::pin(async move {
            let output = tokio::select! {
                biased;
                () = sender.closed() => return,
                output = task => output,
            };
            sender.send(output).ok();
        }));
        receiver
    }

    /// Queues a replication message. If the inbox is full it is dropped, and its sender repeats it.
    pub(super) fn on_member_message(&self, message: MemberMessage, bytes: usize) {
        let (volume, Some(room)) = (self.volume.clone(), self.room_in_inbox(bytes)) else { return };
        let spawn = if message.message.is_routine() { Worker::spawn_upkeep } else { Worker::spawn };
        spawn(
            &self.worker,
            Box::pin(async move {
                driver::on_member_message(&volume, message.set, message.from, message.to, message.message);
                drop(room);
            }),
        );
    }

    /// Queues the call of another set. `Retry` means, as for a node that is away, that the call may or may not have
    /// run. Dropping the future cancels the call: a caller that has given up must not get what it waited for.
    pub(super) fn serve_peer(
        self: &Arc<Self>,
        to: SetId,
        call: PeerCall,
        bytes: usize,
    ) -> BoxFuture<Result<PeerReply, Stop>> {
        let Some(room) = self.room_in_inbox(bytes).filter(|_| !self.health.is_stalled()) else {
            return Box::pin(ready(Err(Stop::UNAVAILABLE)));
        };
        let (shard, health) = (self.clone(), self.health.clone());
        let receiver = self.spawn_cancellable(async move {
            drop(room);
            let answer = shard.answer_peer(to, call).await;
            if shard.silence.has_begun() { Err(Stop::UNAVAILABLE) } else { answer }
        });
        Box::pin(async move {
            let answered = health.unless_stalled(receiver).await;
            answered.and_then(Result::ok).unwrap_or(Err(Stop::UNAVAILABLE))
        })
    }

    async fn answer_peer(&self, to: SetId, call: PeerCall) -> Result<PeerReply, Stop> {
        let places = if call.may_wait() { &self.waiting } else { &self.deciding };
        let take_place = || places.clone().try_acquire_owned().map_err(|_| Stop::UNAVAILABLE);
        let (is_slow, volume) = (call.is_slow(), self.volume.clone());
        let mut answer = Box::pin(async move {
            match call {
                PeerCall::Stripe(call) => stripes::pieces::serve(&volume, to, *call).await,
                call => volume.serve_peer(to, call).await,
            }
        });
        if is_slow {
            // The job keeps its place, because a timeout does not stop it.
            let place = take_place()?;
            let job = self.background.run(move || (block_on(answer), place).0);
            return timeout(ANSWER_TIMEOUT, job).await.ok().flatten().unwrap_or(Err(Stop::UNAVAILABLE));
        }
        if let Poll::Ready(reply) = std::future::poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await {
            return reply;
        }
        let _place = take_place()?;
        timeout(ANSWER_TIMEOUT, answer).await.unwrap_or(Err(Stop::UNAVAILABLE))
    }

    /// The places that a new session's file jobs have to take first. `owner` is its remote client.
    pub fn share_of_file_jobs(&self, owner: Option<NodeId>) -> Arc<Semaphore> {
        let Some(owner) = owner else { return Arc::new(Semaphore::new(SESSION_JOBS_MAX)) };
        let mut shares = super::lock(&self.remote_shares);
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        shares.entry(owner).or_insert_with(|| Arc::new(Semaphore::new(REMOTE_JOBS_MAX))).clone()
    }

    /// Queues a client's read or flush that may wait for the disk. Waits while too many others are queued.
    pub async fn queue_file_job(&self, job: impl FnOnce() + Send + 'static) {
        let room = self.file_jobs.clone().acquire_owned().await;
        self.files.spawn(Box::new(move || {
            job();
            drop(room);
        }));
    }

    /// Answers a short question about the volume. `None` if the shard does not respond.
    pub async fn ask<T: Send + 'static>(&self, question: impl FnOnce(&Volume) -> T + Send + 'static) -> Option<T> {
        if self.health.is_stalled() {
            return None;
        }
        let volume = self.volume.clone();
        self.health.unless_stalled(self.questions.run(move || question(&volume))).await.flatten()
    }
}
