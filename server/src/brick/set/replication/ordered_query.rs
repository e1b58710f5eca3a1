//! Asks all in-sync replicas for the state of some keys at one position in the order of effects, and answers that query on
//! a backup (`common::replicate::compare`). `volume heal` and moves use it.

use super::Replicas as _;
use super::driver;
use super::shard::{Shard, ShardState as _};
use crate::brick::set::replication::compare::Compared;
use crate::brick::set::{SetEngine, Stop};
use crate::brick::store::BrickStore;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::heal::verdict::KeyState;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::replicate::key::Key;
use brickfs_common::replicate::message::{Message, Stream, ToPrimary};
use brickfs_common::volume_spec::REPLICA_MAX;
use bytes::Bytes;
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

/// A query that has been sent. It must be ended with `finish`.
pub struct Query {
    number: u64,
    missing: BTreeSet<BrickId>,
    answers: Answers,
}

impl Query {
    /// Sends the query; `receive` gets the answers. `None` if it cannot be sent now.
    pub fn send(
        shard: &impl Shard,
        set: SetId,
        keys: &[Key],
        receive: impl Fn(Compared) + Send + 'static,
    ) -> Option<Query> {
        let mut state = shard.lock();
        // The backups have not got the bytes of a write that a crash interrupted here.
        let engine = state.brick(set)?;
        let replica = engine.replica_mut().filter(|replica| replica.interrupted_write.is_none())?;
        let number = replica.compares.begin(false, receive)?;
        let Some(asked) = replica.member.compare(number, keys, false) else {
            replica.compares.end(number);
            return None;
        };
        // Read before the next effect is decided.
        let own = (replica.me, describe(engine.store(), keys));
        driver::drive(shard, &mut state, set);
        Some(Query { number, missing: asked.into_iter().collect(), answers: vec![own] })
    }

    /// Whether all replicas have answered.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Records an answer. False if the query has to be repeated.
    pub fn take(&mut self, (from, content): Compared) -> bool {
        let states = content.and_then(|content| postcard::from_bytes::<Vec<KeyState>>(&content).ok());
        let Some(states) = states.filter(|states| states.len() == self.answers[0].1.len()) else { return false };
        if self.missing.remove(&from) {
            self.answers.push((from, states));
        }
        true
    }

    /// Stops waiting. Returns the answers if they are complete.
    pub fn finish(self, shard: &impl Shard, set: SetId) -> Option<Answers> {
        shard.lock().replica(set).into_iter().for_each(|replica| replica.compares.end(self.number));
        self.is_complete().then_some(self.answers)
    }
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
        let (sender, mut answers) = mpsc::channel(usize::from(REPLICA_MAX));
        if let Some(mut query) = Query::send(shard, set, keys, move |answer| drop(sender.try_send(answer))) {
            let hear = async {
                while !query.is_complete() && answers.recv().await.is_some_and(|answer| query.take(answer)) {}
            };
            timeout(ANSWER_TIMEOUT + waited, hear).await.ok();
            if let Some(answers) = query.finish(shard, set) {
                return Ok(answers);
            }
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

/// Answers the primary. A piece that is not cached is first read without the shard's lock, and the primary asks again.
pub(super) fn answer(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, from): (Stream, BrickId),
    number: u64,
    keys: &[Key],
) {
    let reply = move |content| Message::ToPrimary(stream, ToPrimary::Compared { number, content });
    if let [key @ Key::Data { gfid, start, end }] = keys
        && let (start, size) = (*start, end.saturating_sub(*start).min(PIECE_BYTES as u64) as usize)
        && let Ok(Some((_, file))) = engine.store.inspect_file(gfid)
        && file.read_cached(start, size) == Ok(None)
        && let Some(replica) = &mut engine.replication.replica
        && replica.compares.begin_prefetch(key)
        && let Some(tell) = replica.teller(from)
    {
        return shard.run_blocking(move |_| {
            // The repeated query reports an error.
            file.read(start, size).ok();
            tell(reply(None));
        });
    }
    let states = describe(engine.store(), keys);
    if let Some(replica) = engine.replica() {
        replica.tell(from, reply(postcard::to_allocvec(&states).ok().map(Bytes::from)));
    }
}
