//! Asks all in-sync replicas for the state of some keys at one position in the order of effects, and answers that query on
//! a backup (`brickfs_replication::compare`). Comparisons, moves, `read-check` and repairs all use it.

use super::Replicas as _;
use super::driver;
use super::shard::{Shard, ShardState as _};
use crate::replication::compare::Compared;
use crate::{SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::volume_spec::REPLICA_MAX;
use brickfs_replication::compare::Topic;
use brickfs_replication::heal::verdict::KeyState;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, Stream, ToPrimary};
use brickfs_store::BrickStore;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// The aspect that counts a file's names. Only a `Key::Touch` has it, and replicas of release 0.2 leave it out.
pub const LINKS: &str = "links";
/// How long the first attempt waits for answers. Later attempts add the time that has passed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Each in-sync replica with its state of each key. The primary comes first.
pub type Answers = Vec<(BrickId, Vec<KeyState>)>;

/// A query that has been sent, with answers of type `T`. It must be ended with `finish` or `wait`.
pub(super) struct Query<T> {
    number: u64,
    missing: BTreeSet<BrickId>,
    answers: Vec<(BrickId, T)>,
}

/// The two ends of the answers' way to a task: for `Query::send` and for `Query::wait`.
pub(super) fn mailbox() -> (impl Fn(Compared) + Send + 'static, mpsc::Receiver<Compared>) {
    let (sender, receiver) = mpsc::channel(usize::from(REPLICA_MAX));
    (move |answer| drop(sender.try_send(answer)), receiver)
}

impl<T: DeserializeOwned> Query<T> {
    /// Sends a query, and takes the primary's `own` answer before the next effect is decided. `receive` gets the other
    /// answers. `None` if it cannot be sent now.
    pub(super) fn send(
        engine: &mut SetEngine,
        (keys, topic): (&[Key], &Topic),
        own: impl FnOnce(&mut SetEngine) -> T,
        receive: impl Fn(Compared) + Send + 'static,
    ) -> Option<Query<T>> {
        // The backups have not got the bytes of a write that a crash interrupted here.
        let replica = engine.replica_mut().filter(|replica| replica.interrupted_write.is_none())?;
        let number = replica.compares.begin(*topic == Topic::Read, receive)?;
        let Some(asked) = replica.member.compare(number, keys, topic) else {
            replica.compares.end(number);
            return None;
        };
        replica.pump();
        Some(Query { number, missing: asked.into_iter().collect(), answers: vec![(replica.me, own(engine))] })
    }

    /// Whether all replicas have answered.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Records an answer. False if the query has to be repeated.
    pub fn take(&mut self, (from, content): Compared) -> bool {
        let Some(answer) = content.and_then(|content| postcard::from_bytes(&content).ok()) else { return false };
        if self.missing.remove(&from) {
            self.answers.push((from, answer));
        }
        true
    }

    /// Stops waiting. Returns the answers if they are complete, the primary's first.
    pub fn finish(self, shard: &impl Shard, set: SetId) -> Option<Vec<(BrickId, T)>> {
        shard.lock().replica(set).into_iter().for_each(|replica| replica.compares.end(self.number));
        self.is_complete().then_some(self.answers)
    }

    /// Waits for the answers for a second and `extra`, and finishes.
    pub async fn wait(
        mut self,
        shard: &impl Shard,
        set: SetId,
        mut answers: mpsc::Receiver<Compared>,
        extra: Duration,
    ) -> Option<Vec<(BrickId, T)>> {
        driver::drive(shard, &mut shard.lock(), set);
        let hear =
            async { while !self.is_complete() && answers.recv().await.is_some_and(|answer| self.take(answer)) {} };
        timeout(ANSWER_TIMEOUT + extra, hear).await.ok();
        self.finish(shard, set)
    }
}

/// Sends a query for the states of keys.
pub(super) fn send_for_states(
    shard: &impl Shard,
    set: SetId,
    keys: &[Key],
    receive: impl Fn(Compared) + Send + 'static,
) -> Option<Query<Vec<KeyState>>> {
    let mut state = shard.lock();
    let engine = state.brick(set)?;
    let mut query = Query::send(engine, (keys, &Topic::States), |engine| describe(engine.store(), keys), receive);
    if let Some(void) = query.take_if(|query| leaves_for_dead_disk(engine, &query.answers[0].1)) {
        engine.replica_mut().into_iter().for_each(|replica| replica.compares.end(void.number));
    }
    driver::drive(shard, &mut state, set);
    query
}

/// Repeats a query until all replicas answer it. EAGAIN if they have not within `patience`. The work runs on the volume's
/// worker, because the threads that move files have no timers. A set with a single brick gives no answers.
pub async fn ask(shard: &impl Shard, set: SetId, keys: Vec<Key>, patience: Duration) -> Result<Answers, Stop> {
    if !super::can_fail_over(shard.lock().map(), set) {
        return Ok(Vec::new());
    }
    let slots = shard.lock().replica(set).ok_or(Stop::UNAVAILABLE)?.compares.move_slots.0.clone();
    let slot = slots.acquire_owned().await.map_err(|_| Stop::UNAVAILABLE)?;
    let ((sender, receiver), asking) = (oneshot::channel(), shard.clone());
    shard.spawn(async move {
        sender.send(repeat(&asking, set, &keys, patience).await).ok();
        drop(slot);
    });
    receiver.await.unwrap_or(Err(Stop::UNAVAILABLE))
}

async fn repeat(shard: &impl Shard, set: SetId, keys: &[Key], patience: Duration) -> Result<Answers, Stop> {
    let (begun, mut pause) = (Instant::now(), PAUSE_FIRST);
    loop {
        let waited = begun.elapsed();
        shard.lock().set(set)?;
        let (receive, answers) = mailbox();
        if let Some(query) = send_for_states(shard, set, keys, receive)
            && let Some(answers) = query.wait(shard, set, answers, waited).await
            && answers.iter().all(|(_, states)| states.len() == keys.len())
        {
            return Ok(answers);
        }
        if waited >= patience {
            return Err(Errno::EAGAIN.into());
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// The state of each key on one brick.
pub fn describe(store: &mut dyn BrickStore, keys: &[Key]) -> Vec<KeyState> {
    let describe_one = |key: &Key| {
        let mut state = store.describe(key);
        if let Key::Touch { gfid } = key
            && !state.is_damaged
            && store.meta(gfid).is_ok_and(|meta| meta.kind != Kind::Directory)
            && let Ok(links) = store.link_count(gfid)
        {
            state.aspects.push((LINKS.to_owned(), links.to_string()));
        }
        state
    };
    keys.iter().map(describe_one).collect()
}

/// Takes the replica out of its set if these states are damaged only because its whole disk has failed. They must not be
/// reported then, because they would count as differences until the brick is replaced.
fn leaves_for_dead_disk(engine: &mut SetEngine, states: &[KeyState]) -> bool {
    let is_dead = states.iter().any(|state| state.is_damaged)
        && engine.has_successor()
        && !engine.disk().checksums().is_disk_readable();
    if is_dead {
        engine.leave("the disk", Errno::EIO);
    }
    is_dead
}

/// Reads an uncached piece without the shard's lock, and then lets the primary ask again. False if that is not needed.
pub(super) fn prefetch(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, from): (Stream, BrickId),
    number: u64,
    keys: &[Key],
) -> bool {
    if let [key @ Key::Data { gfid, start, end }] = keys
        && let (start, size) = (*start, end.saturating_sub(*start).min(PIECE_BYTES as u64) as usize)
        && let Some(file) = engine.store.open_unverified(gfid)
        && file.read_cached(start, size) == Ok(None)
        && let Some(replica) = &mut engine.replication.replica
        && replica.compares.begin_prefetch(key)
        && let Some(tell) = replica.teller(from)
    {
        shard.run_blocking(move |_| {
            // The repeated query reports an error.
            file.read(start, size).ok();
            tell(Message::ToPrimary(stream, ToPrimary::Compared { number, content: None }));
        });
        return true;
    }
    false
}

/// Answers the primary.
pub(super) fn answer(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, from): (Stream, BrickId),
    number: u64,
    keys: &[Key],
) {
    let reply = |content| Message::ToPrimary(stream, ToPrimary::Compared { number, content });
    if prefetch(shard, engine, (stream, from), number, keys) {
        return;
    }
    let states = describe(engine.store(), keys);
    let content = postcard::to_vec(&states).ok().filter(|_| !leaves_for_dead_disk(engine, &states));
    if let Some(replica) = engine.replica() {
        replica.tell(from, reply(content.map(Bytes::from)));
    }
}
