//! Runs the steps of a heal that read the disk on a few other threads. Each step first reads its keys into the kernel's cache,
//! then takes the lock to read their exact state, and computes digests after it has released the lock.

use super::super::heal::{self, Heal};
use super::super::shard::{Shard, ShardState};
use super::super::{Replica, driver};
use super::{Origin, offers};
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, Offer};
use brickfs_store::heal::HealReader;
use std::collections::VecDeque;

/// The reads that one brick has in progress. Several keep the disks of a RAID busy.
const THREADS_MAX: usize = 4;

/// The part of a step that follows the lock. It returns the message for the peer.
pub type Hashing = Box<dyn FnOnce(&dyn HealReader) -> Message>;

/// A step that reads the disk.
pub enum Read {
    /// The primary sends or offers a key.
    Key(Key),
    /// The primary offers names.
    Names(Vec<Key>),
    /// The replica answers an offer.
    Match(Offer),
}

/// The steps that wait for a thread. Each stream has a limited number in flight.
#[derive(Default)]
pub struct Queue {
    waiting: VecDeque<(Heal, Read)>,
    threads: usize,
}

/// Queues a step, unless it is waiting already.
pub fn start(shard: &impl Shard, engine: &mut SetEngine, heal: Heal, read: Read) {
    let Some(replica) = &mut engine.replication.replica else { return };
    let (origin, queue) = (Origin::of(replica), &mut replica.catch_up.reads);
    let is_replaced = |old: &Heal| old.peer == heal.peer && (old.stream < heal.stream || old.position == heal.position);
    queue.waiting.retain(|(old, _)| !is_replaced(old));
    queue.waiting.push_back((heal, read));
    if queue.threads < THREADS_MAX.min(queue.waiting.len() + 1) {
        queue.threads += 1;
        let reader = engine.store.heal_reader();
        shard.run_blocking(move |shard| while run_next(shard, origin, &*reader).is_some() {});
    }
}

/// The next step, and the keys that it will read. With `None` the thread ends.
fn take(engine: &mut SetEngine) -> Option<(Heal, Read, Vec<Key>)> {
    let queue = &mut engine.replica_mut()?.catch_up.reads;
    queue.threads -= usize::from(queue.waiting.is_empty());
    let (heal, read) = queue.waiting.pop_front()?;
    let keys = match &read {
        Read::Key(key) | Read::Match(Offer::Data(key, _)) => vec![key.clone()],
        Read::Names(names) => names.clone(),
        Read::Match(Offer::Names(names)) => {
            let objects = names.iter().filter_map(|(_, state)| engine.store.object_in(state.as_ref()?));
            names.iter().map(|(name, _)| name.clone()).chain(objects.map(|(gfid, _)| Key::Object { gfid })).collect()
        }
    };
    Some((heal, read, keys))
}

fn run_next(shard: &impl Shard, origin: Origin, reader: &dyn HealReader) -> Option<()> {
    let (heal, read, keys) = take(origin.engine(&mut *shard.lock())?)?;
    reader.warm(&keys);
    let mut state = shard.lock();
    state.make_log_room(origin.set);
    let engine = origin.engine(&mut *state)?;
    let hashing = perform(engine, heal, read).unwrap_or_else(|error| {
        engine.leave("the replica's log", error);
        None
    });
    driver::drive(shard, &mut state, origin.set);
    drop(state);
    if let Some(message) = hashing.map(|hashing| hashing(reader)) {
        heal::tell(origin.replica(&mut *shard.lock())?, heal, message);
    }
    Some(())
}

/// Does nothing if the step or its stream has ended meanwhile (R2).
fn perform(engine: &mut SetEngine, heal: Heal, read: Read) -> Result<Option<Hashing>, Errno> {
    let is_current = |it: &Replica| it.member.stream() == heal.stream && it.member.map().epoch == heal.stream.epoch;
    let is_wanted = match read {
        Read::Match(_) => !engine.has_failed() && engine.replica().is_some_and(is_current),
        _ => heal::stream_of(engine, heal).is_some_and(|stream| stream.heals.contains_key(&heal.position)),
    };
    match read {
        _ if !is_wanted => {}
        Read::Key(key) => return Ok(offers::send_or_offer(engine, heal, &key)),
        Read::Names(names) => offers::offer_names(engine, heal, names),
        Read::Match(Offer::Data(key, digests)) => return offers::match_data(engine, heal, key, digests).map(Some),
        Read::Match(Offer::Names(names)) => offers::match_names(engine, heal, &names)?,
    }
    Ok(None)
}
