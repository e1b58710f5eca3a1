//! The line over which this node asks the sets of another one. It lives on the event loop.
//! A question is a message in a queue, its answer is handed to who waits by the reader of the line. When the line
//! ends, all that waits fails as away, and who asks next begins another one.

use super::WIRE_MAX_BYTES;
use super::line::{self, Frame};
use super::sets::{decode_reply, encode_question};
use crate::brick::host::ANSWER_TIMEOUT;
use crate::security::accept::ToNode;
use crate::workers::{ConnectionTasks, Runtimes};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{NodeId, SetId, VolumeId};
use brickfs_set::Stop;
use brickfs_transport::same_host::polling::Activity;
use brickfs_volume::{PeerCall, PeerReply};
use std::collections::HashMap;
use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot};

/// How often questions are looked at that wait for long.
const LOOK: Duration = Duration::from_secs(1);
/// Most questions that wait for answers of one node.
const QUESTIONS_MAX: usize = 16_384;
/// The answer to a request that the other node's protocol version does not have.
const TOO_NEW: Errno = Errno::EOPNOTSUPP;

/// What asking takes: the runtime of the lines, and who polls there.
#[derive(Clone)]
pub struct Asking {
    /// Where the connections run.
    pub runtimes: Runtimes,
    /// Told of each message.
    pub activity: Arc<Activity>,
}

/// Who waits for an answer.
type Waiting = oneshot::Sender<Result<PeerReply, Stop>>;

/// See the file's head.
pub struct Questions {
    calls: mpsc::Sender<Frame>,
    last_number: AtomicU64,
    waiting: Mutex<Table>,
    /// The connection's protocol version; `u32::MAX` until it is negotiated. Read and written under the lock of `waiting`.
    version: AtomicU32,
    is_over: AtomicBool,
    /// Nobody is to ask over it any more.
    closing: Notify,
    activity: Arc<Activity>,
}

/// By number, with when it was asked and the protocol version that it needs.
type Table = HashMap<u64, (Instant, u32, Waiting)>;

impl Questions {
    /// A line over a connection that is being made.
    pub fn start(
        node: NodeId,
        connecting: impl Future<Output = io::Result<(ToNode, u32)>> + Send + 'static,
        asking: &Asking,
    ) -> Arc<Questions> {
        let (calls, queue) = line::queue(QUESTIONS_MAX);
        let questions = Arc::new(Questions {
            calls,
            last_number: AtomicU64::new(0),
            waiting: Mutex::default(),
            version: AtomicU32::new(u32::MAX),
            is_over: AtomicBool::new(false),
            closing: Notify::new(),
            activity: asking.activity.clone(),
        });
        // Made here: where the runtime has ended, the task is dropped before it begins.
        let over = Over(questions.clone());
        let tasks = asking.runtimes.connection().allow_moves();
        tasks.clone().spawn(Box::pin(async move {
            let over = over;
            tokio::select! {
                () = over.0.run(node, connecting, queue, &tasks) => {}
                () = over.0.closing.notified() => {}
                () = over.0.expire() => {}
            }
        }));
        questions
    }

    /// Whether nothing can be asked any more.
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Acquire)
    }

    /// Asks, on any thread. An error in the channel: the runtime has ended.
    pub fn ask(
        &self,
        volume: VolumeId,
        set: SetId,
        call: &PeerCall,
    ) -> Result<oneshot::Receiver<Result<PeerReply, Stop>>, Stop> {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let frame = encode_question(number, volume, set, call)?;
        let (sender, receiver) = oneshot::channel();
        let mut table = self.lock();
        if self.is_over() || table.len() >= QUESTIONS_MAX {
            return Err(Stop::UNAVAILABLE);
        }
        if frame.needs_version > self.version.load(Ordering::Relaxed) {
            return Err(TOO_NEW.into());
        }
        let room = self.calls.try_reserve().map_err(|_| Stop::UNAVAILABLE)?;
        table.insert(number, (Instant::now(), frame.needs_version, sender));
        drop(table);
        self.activity.message(frame.size());
        room.send(frame);
        Ok(receiver)
    }

    /// Ends the line: who waits is answered as by a node that is away.
    pub fn close(&self) {
        self.is_over.store(true, Ordering::Release);
        self.closing.notify_one();
    }

    /// Runs the line to its end.
    async fn run(
        &self,
        node: NodeId,
        connecting: impl Future<Output = io::Result<(ToNode, u32)>>,
        queue: line::Queue,
        tasks: &ConnectionTasks,
    ) {
        let take = |frame: Frame| {
            self.activity.message(frame.size());
            if let Some((number, reply)) = decode_reply(&frame.head)
                && let Some((_, _, waiting)) = self.lock().remove(&number)
            {
                // Nobody waits any more if it was given up.
                waiting.send(reply).ok();
            }
            ready(())
        };
        if let Some((connection, version)) = line::made(node, connecting).await {
            self.set_version(version);
            let error = line::run(tasks.follow(connection), version, queue, WIRE_MAX_BYTES, take).await;
            tracing::debug!(%node, %error, "the connection for requests to another node's sets closed");
        }
    }

    /// Notes the negotiated version, and fails the queued requests that are too new for it.
    fn set_version(&self, version: u32) {
        let mut table = self.lock();
        self.version.store(version, Ordering::Relaxed);
        for (_, (_, _, waiting)) in table.extract_if(|_, (_, needed, _)| *needed > version) {
            waiting.send(Err(TOO_NEW.into())).ok();
        }
    }

    /// Gives up the questions that have waited for too long. Never ends.
    async fn expire(&self) {
        loop {
            tokio::time::sleep(LOOK).await;
            self.lock().retain(|_, (asked, ..)| asked.elapsed() < ANSWER_TIMEOUT);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // Nothing in these sections can leave the table half changed.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fails who waits, also when the runtime drops the task of the line.
struct Over(Arc<Questions>);

impl Drop for Over {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Release);
        // After it nobody adds to them.
        let waiting = std::mem::take(&mut *self.0.lock());
        for (_, _, waiting) in waiting.into_values() {
            waiting.send(Err(Stop::UNAVAILABLE)).ok();
        }
    }
}
