//! The primary offers the digests of data and the states of names, and the replica keeps what is equal.
//!
//! The replica logs equal keys like healed ones. It may have lost the records of the effects that changed them, and as a
//! later primary it has to know what other replicas have missed (R9).

use super::super::heal::{self, HEAL_BYTES_MAX, Heal};
use super::super::set_aside;
use super::reads::Hashing;
use crate::SetEngine;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_records::effect::Note;
use brickfs_replication::key::{Key, KeySet, TO_END};
use brickfs_replication::message::{Message, Offer, ToMember, ToPrimary};
use brickfs_store::BrickStore;
use brickfs_store::limit::Limit;
use bytes::Bytes;
use std::slice::from_ref;

/// A state of this size is hardly larger than its digests. Most simulated files have only a few bytes.
const SMALL_BYTES: Limit<usize> = Limit { real: 128, small: 20 };

/// On the primary: sends the state of a key, or returns the work that offers it.
pub fn send_or_offer(engine: &mut SetEngine, heal: Heal, key: &Key) -> Option<Hashing> {
    let Heal { peer, stream, position } = heal;
    let (key, content) =
        heal::read(engine, heal, key).map_err(|error| heal::fail_read(engine, heal, key, error)).ok()?;
    let content = set_aside::explain(engine, peer, &key, content);
    let replica = engine.replica_mut()?;
    let offers = replica.member.offers_first((stream, peer), position, content.len() <= SMALL_BYTES.get());
    replica.member.heal_sent(replica.now_ms(), (stream, peer), position, Some(&key));
    replica.catch_up.jobs.count(peer, &key, content.len());
    if !offers {
        heal::tell(replica, heal, Message::ToMember(stream, ToMember::Heal { position, key, content }));
        return None;
    }
    Some(Box::new(move |reader| {
        let digests = reader.offer(&key, &content);
        Message::ToMember(stream, ToMember::Offer { position, offer: Offer::Data(key, digests) })
    }))
}

/// On the primary: sends the states of names. If one cannot be read, the step fails, because the replica would take
/// its own name out.
pub fn offer_names(engine: &mut SetEngine, heal: Heal, names: Vec<Key>) {
    let Heal { peer, stream, position } = heal;
    let mut failure = None;
    let mut state_of = |name: &Key| {
        let (_, state) = heal::read(engine, heal, name).map_err(|error| failure = Some((name.clone(), error))).ok()?;
        let Some((gfid, Kind::Directory)) = engine.store.object_in(&state) else { return Some(state) };
        // After a power loss, a heal in flight may have read a wrong place from the directory's handle.
        let plan = &heal::stream_of(engine, heal)?.plan;
        (!plan.lost_removals.on_primary || !plan.dirty().has_object(&gfid)).then_some(state)
    };
    let states: Vec<Option<Bytes>> = names.iter().map(&mut state_of).collect();
    if let Some((name, error)) = failure {
        return heal::fail_read(engine, heal, &name, error);
    }
    let Some(replica) = engine.replica_mut() else { return };
    names.iter().for_each(|name| replica.catch_up.jobs.count(peer, name, 0));
    let offer = Offer::Names(names.into_iter().zip(states).collect());
    replica.member.heal_sent(replica.now_ms(), (stream, peer), position, None);
    heal::tell(replica, heal, Message::ToMember(stream, ToMember::Offer { position, offer }));
}

fn is_repeated(engine: &SetEngine, heal: Heal) -> bool {
    engine.replica().is_some_and(|replica| replica.member.journal().has(heal.position))
}

fn log(engine: &mut SetEngine, heal: Heal, keys: &[Key]) -> Result<(), Errno> {
    engine.note(heal.position, Note::Healed(keys.to_vec()))?;
    engine.note_position(heal.position);
    engine.count_unflushed();
    Ok(())
}

/// On the replica: reads its own data, and returns the work that compares it. What it cannot read differs.
pub fn match_data(engine: &mut SetEngine, heal: Heal, key: Key, digests: Bytes) -> Result<Hashing, Errno> {
    if !is_repeated(engine, heal) {
        log(engine, heal, from_ref(&key))?;
        engine.replica_mut().into_iter().for_each(|replica| replica.member.note_matched(heal.position, from_ref(&key)));
    }
    let own = engine.store.read_key(&key, HEAL_BYTES_MAX);
    Ok(Box::new(move |reader| {
        let equal = own.map(|(read, content)| reader.equal_ranges(&digests, &read, &content)).unwrap_or_default();
        let mut other = KeySet::from_iter([&key]);
        equal.iter().for_each(|range| other.remove(range));
        if let Key::Data { gfid, end, .. } = key
            && end != TO_END
            && !reader.has_data_from(&gfid, end)
        {
            other.insert(&Key::Data { gfid, start: end, end: TO_END });
        }
        let (equal, other) = (KeySet::from_iter(&equal).data().collect(), other.data().collect());
        Message::ToPrimary(heal.stream, ToPrimary::Matched { position: heal.position, equal, other })
    }))
}

/// What the replica does with an offered name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// It leads to the right object already.
    Keep,
    /// It is linked or removed now.
    Change,
    /// It has to wait for an object, or for the directories that may be in its way.
    TakeOut,
}

fn judge(store: &mut dyn BrickStore, key: &Key, state: Option<&Bytes>) -> Verdict {
    let (Key::Entry { parent, name }, Some(state)) = (key, state) else { return Verdict::TakeOut };
    let (wanted, here) = (store.object_in(state), store.peek_name(parent, name));
    match wanted {
        Some((gfid, _)) if !store.has_object(&gfid) || !store.has_object(parent) => Verdict::TakeOut,
        _ if here == Ok(wanted.map(|(gfid, _)| gfid)) => Verdict::Keep,
        Some((_, Kind::Directory)) => Verdict::TakeOut,
        _ => Verdict::Change,
    }
}

/// On the replica: makes names equal where it can, and takes the others out.
pub fn match_names(engine: &mut SetEngine, heal: Heal, names: &[(Key, Option<Bytes>)]) -> Result<(), Errno> {
    if is_repeated(engine, heal) {
        return Ok(());
    }
    let verdicts: Vec<Verdict> =
        names.iter().map(|(name, state)| judge(engine.store(), name, state.as_ref())).collect();
    let mut changed = Vec::new();
    if heal::has_lost_power(engine) {
        for ((name, state), verdict) in names.iter().zip(&verdicts) {
            // The state includes the claim.
            let is_equal = *verdict == Verdict::Keep && engine.store.read_key(name, 0).ok().map(|own| own.1) == *state;
            changed.extend((!is_equal).then(|| name.clone()));
        }
    }
    let other = heal::objects_at(engine.store(), &changed);
    let keys: Vec<Key> = names.iter().map(|(name, _)| name).chain(&other).cloned().collect();
    log(engine, heal, &keys)?;
    if !changed.is_empty() {
        // See `heal::take_out`.
        engine.store.log_flusher()()?;
    }
    let mut equal = Vec::new();
    for ((name, state), verdict) in names.iter().zip(verdicts) {
        // A name that is kept may still lack its claim, or lead to a former inode of its file.
        let done = match state.as_ref().filter(|_| verdict != Verdict::TakeOut) {
            Some(state) => engine.store.take_over(name, state).map(|()| equal.push(name.clone())),
            None => engine.store.take_out(from_ref(name)),
        };
        if let Err(error) = done {
            heal::refuse(engine, heal, error, format!("cannot heal a name on this replica: {error} ({name:?})"));
            return Ok(());
        }
    }
    engine.replica_mut().into_iter().for_each(|replica| replica.member.note_matched(heal.position, &keys));
    heal::answer(engine, heal, ToPrimary::Matched { position: heal.position, equal, other });
    Ok(())
}
