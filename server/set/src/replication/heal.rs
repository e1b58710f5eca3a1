//! Performs the steps of a heal on the brick: the primary reads a key, and the replica takes it over or takes names out.
//! `brickfs_replication::lost_removals` explains the additional keys that they exchange after a power loss.

use super::{Replica, set_aside, unreadable};
use crate::{Repair, SetEngine};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::Note;
use brickfs_replication::absence::Absence;
use brickfs_replication::key::{Key, TO_END};
use brickfs_replication::message::{MemberOutcome, Message, Offer, Stream, ToMember, ToPrimary};
use brickfs_replication::stream::MemberStream;
use brickfs_store::BrickStore;
use brickfs_store::unreadable::is_damage;
use bytes::Bytes;

/// Most bytes of data that are healed at once.
pub const HEAL_BYTES_MAX: usize = 1 << 20;
/// Most names of one directory in a replica's answer. Even the longest fit into one frame.
pub(super) const ANSWERED_NAMES_MAX: usize = 1 << 19;

/// One step of a heal.
#[derive(Clone, Copy)]
pub struct Heal {
    /// The brick at the other end.
    pub peer: BrickId,
    pub stream: Stream,
    pub position: Position,
}

fn all_data(gfid: Gfid) -> Key {
    Key::Data { gfid, start: 0, end: TO_END }
}

/// The names and claims that this brick has in a directory.
pub(super) fn names_in(store: &mut dyn BrickStore, parent: Gfid) -> Result<Vec<Key>, Errno> {
    let names = store.scan_names(&parent)?.into_iter().chain(store.claimed_names(&parent)?);
    Ok(names.map(|name| Key::Entry { parent, name }).collect())
}

/// The same on a replica that is about to heal the directory. Damage is no error if that step removes or replaces the
/// directory, because a comparison then follows.
pub(super) fn names_before_heal(store: &mut dyn BrickStore, gfid: Gfid, is_removed: bool) -> Result<Vec<Key>, Errno> {
    names_in(store, gfid).or_else(|error| {
        let is_cleared =
            is_damage(error) && store.has_cluster_9() && (is_removed || store.is_unreadable(&Key::Object { gfid }));
        if is_cleared { Ok(Vec::new()) } else { Err(error) }
    })
}

/// The objects that bear these names here. A damaged name is left out, because the heal replaces it anyway.
pub fn objects_at(store: &mut dyn BrickStore, names: &[Key]) -> Vec<Key> {
    let object_at = |key: &Key| match key {
        Key::Entry { parent, name } => store.peek_name(parent, name).ok()?.map(|gfid| Key::Object { gfid }),
        _ => None,
    };
    names.iter().filter_map(object_at).collect()
}

/// The primary's stream, unless it has ended.
pub(super) fn stream_of(engine: &mut SetEngine, heal: Heal) -> Option<&mut MemberStream> {
    engine.replica_mut()?.member.stream_to(heal.peer, heal.stream)
}

/// Whether this replica has lost power or is an older copy.
pub fn has_lost_power(engine: &SetEngine) -> bool {
    engine.replica().is_some_and(|replica| replica.is_to_be_made_good())
}

/// Sends a message of a heal, and counts the states and digests in it.
pub fn tell(replica: &mut Replica, heal: Heal, message: Message) {
    replica.compares.healed_bytes += match &message {
        Message::ToMember(
            _,
            ToMember::Heal { content, .. } | ToMember::Offer { offer: Offer::Data(_, content), .. },
        ) => content.len(),
        Message::ToMember(_, ToMember::Offer { offer: Offer::Names(names), .. }) => {
            names.iter().flat_map(|(_, state)| state).map(Bytes::len).sum()
        }
        _ => 0,
    } as u64;
    replica.tell(heal.peer, message);
}

/// The primary cannot read a key. Another replica may have it. Without one, the primary tries again later.
pub fn fail_read(engine: &mut SetEngine, heal: Heal, key: &Key, error: Errno) {
    if error != unreadable::LATER {
        note_failure(engine, format!("cannot read the data that another replica needs: {error} ({key:?})"));
        engine.disk_failed("a read", error);
    }
    if let Some(replica) = engine.replica_mut() {
        replica.member.heal_failed(replica.now_ms(), heal.peer, heal.stream, heal.position);
    }
}

/// The stand-in for a directory whose handle is damaged has no place.
fn no_place_if_damaged(error: Errno) -> Result<Option<(Gfid, Vec<u8>)>, Errno> {
    if is_damage(error) { Ok(None) } else { Err(error) }
}

/// The key and the state to send. It also tells the plan what the state implies.
pub fn read(engine: &mut SetEngine, heal: Heal, key: &Key) -> Result<(Key, Bytes), Errno> {
    let read = unreadable::read_key(engine, heal, key);
    let (key, content) = if engine.store.is_wiped() { Err(Errno::EIO) } else { read }?;
    if let Key::Entry { parent, .. } = &key
        && let Some(healing) = stream_of(engine, heal).and_then(|stream| stream.heals.get_mut(&heal.position))
    {
        healing.note_parent(*parent);
    }
    match &key {
        Key::Entry { parent, name } => match engine.store.object_in(&content) {
            Some((directory, Kind::Directory)) => {
                let healing = stream_of(engine, heal).and_then(|stream| stream.heals.get_mut(&heal.position));
                healing.into_iter().for_each(|healing| healing.lock_directory(directory));
            }
            // The replica may ask for the file, and the recovery scan restores lost handles only after the heal.
            // A primary that had lost a hard link may also have had the handle deleted here.
            Some((file, _)) if engine.store.lacks_object(&file) => {
                engine.repair(Repair::FileHandle(&file, parent, name))?
            }
            _ => {}
        },
        &Key::Object { gfid } => {
            let kind = engine.store.object_in(&content).map(|(_, kind)| kind);
            if kind == Some(Kind::Directory)
                && let Some((parent, _)) = engine.store.dir_place(&gfid).or_else(no_place_if_damaged)?
                && let Some(healing) = stream_of(engine, heal).and_then(|stream| stream.heals.get_mut(&heal.position))
            {
                healing.note_parent(parent);
            }
            if gfid == Gfid::ROOT {
                add_own_nameless(engine, heal)?;
            }
            if stream_of(engine, heal).is_some_and(|stream| stream.plan.needs_replicas_names(gfid, kind)) {
                return Ok((Key::Touch { gfid }, content));
            }
        }
        Key::Data { gfid, .. } => {
            add_own_names(engine, heal, *gfid).or_else(|error| unreadable::skip_names(engine, heal, *gfid, error))?
        }
        Key::Touch { .. } => {}
    }
    Ok((key, content))
}

/// Makes the primary's transactions, parked objects and orphans dirty, once, if the replica may lack some.
fn add_own_nameless(engine: &mut SetEngine, heal: Heal) -> Result<(), Errno> {
    let (store, Some(replica)) = (&mut *engine.store, &mut engine.replication.replica) else { return Ok(()) };
    let Some(MemberStream { plan, .. }) = replica.member.stream_to(heal.peer, heal.stream) else { return Ok(()) };
    if plan.needs_own_names() && !plan.lost_removals.has_added_nameless {
        plan.add(&store.nameless_keys()?);
        plan.lost_removals.has_added_nameless = true;
    }
    Ok(())
}

/// Makes the primary's names in a directory dirty, if the replica may lack some. A file has no names in it.
fn add_own_names(engine: &mut SetEngine, heal: Heal, directory: Gfid) -> Result<(), Errno> {
    let (store, Some(replica)) = (&mut *engine.store, &mut engine.replication.replica) else { return Ok(()) };
    let stream = replica.member.stream_to(heal.peer, heal.stream);
    let stream = stream.filter(|stream| stream.plan.needs_own_names() || stream.plan.lacks_names(&directory));
    let Some(MemberStream { plan, heals, .. }) = stream else { return Ok(()) };
    let Some(healing) = heals.get_mut(&heal.position).filter(|healing| !healing.has_listed) else { return Ok(()) };
    let mut names = names_in(store, directory)?;
    // A file that another program has put on the brick cannot be healed, and an attempt would count as a disk failure.
    let mut is_foreign =
        |key: &Key| matches!(key, Key::Entry { parent, name } if store.peek_name(parent, name) == Err(Errno::EPROTO));
    names.retain(|name| plan.is_new(name) && !is_foreign(name));
    plan.add_names(&directory, &names);
    healing.has_listed = true;
    Ok(())
}

/// On the replica: makes a key equal to the primary's state. `absence` says why the primary lacks an object.
pub fn take_over(
    engine: &mut SetEngine,
    heal: Heal,
    key: &Key,
    content: &[u8],
    absence: Option<Absence>,
) -> Result<(), Errno> {
    let Heal { peer, stream, position } = heal;
    if let Key::Entry { parent, .. } = key
        && let Some((named, _)) = engine.store.object_in(content)
        && let Some(gfid) = missing_object(engine.store(), named, *parent)
        && engine.replica_mut().is_some_and(|replica| replica.object_requests.may_ask(gfid))
    {
        // Nothing is logged, so a repeated message gets the same answer and the name does not count as healed.
        answer(engine, heal, ToPrimary::Healed { position, keys: vec![Key::Object { gfid }] });
        return Ok(());
    }
    let (changed, mut answered) = keys_of_heal(engine, key, content);
    engine.note(position, Note::Healed(changed))?;
    engine.note_position(position);
    if let (Key::Data { .. }, Some(replica)) = (key, engine.replica()) {
        engine.store.checksums().note_complete_to(replica.member.journal().mark());
    }
    let taken = requested_names(engine.store(), key, content).and_then(|names| {
        answered.extend(names);
        answered.extend(set_aside::before_removal(engine, key, absence)?);
        engine.store.take_over(key, content)
    });
    if let Err(error) = taken {
        refuse(engine, heal, error, format!("cannot apply healed data on this replica: {error} ({key:?})"));
        return Ok(());
    }
    engine.count_unflushed();
    if let Some(replica) = &mut engine.replication.replica {
        replica.member.healed((stream, peer), position, answered);
    }
    Ok(())
}

/// The object or the directory that a name needs, if a power loss or an edit has removed it from this brick.
fn missing_object(store: &mut dyn BrickStore, named: Gfid, parent: Gfid) -> Option<Gfid> {
    [named, parent].into_iter().find(|gfid| *gfid != Gfid::ROOT && store.lacks_object(gfid))
}

/// The keys that the heal of a key changes, and those that the primary is answered (`HealPlan::done`).
fn keys_of_heal(engine: &mut SetEngine, key: &Key, content: &[u8]) -> (Vec<Key>, Vec<Key>) {
    let (mut changed, mut answered) = (vec![key.clone()], vec![key.clone()]);
    let (&Key::Object { gfid } | &Key::Touch { gfid }) = key else { return (changed, answered) };
    let is_directory = matches!(engine.store.object_in(content), Some((_, Kind::Directory)));
    let lacks_contents = match is_directory {
        true => has_lost_power(engine) && engine.store.lacks_object(&gfid) || engine.store.may_have_lost_names(&gfid),
        false => engine.store.lacks_data(&gfid, content),
    };
    changed.extend((lacks_contents || engine.store.says_gone(content)).then(|| all_data(gfid)));
    answered.extend(lacks_contents.then(|| all_data(gfid)));
    // It marks the record as that of a directory, for `replay::healed_directories`.
    for keys in [&mut changed, &mut answered] {
        keys.extend(is_directory.then_some(Key::Touch { gfid }));
    }
    (changed, answered)
}

/// What a heal with a `Touch` key asks for: this replica's names in the directory. If the heal removes or parks the
/// directory, the names go with it, so their objects are reported too.
fn requested_names(store: &mut dyn BrickStore, key: &Key, content: &[u8]) -> Result<Vec<Key>, Errno> {
    let Key::Touch { gfid } = key else { return Ok(Vec::new()) };
    let is_removed = store.says_gone(content);
    let mut keys = names_before_heal(store, *gfid, is_removed)?;
    keys.truncate(ANSWERED_NAMES_MAX);
    if is_removed || store.says_parked(content) {
        let objects = objects_at(store, &keys);
        keys.extend(objects);
    }
    Ok(keys)
}

/// On the replica: removes names before others are put in their place.
pub fn take_out(engine: &mut SetEngine, heal: Heal, names: &[Key]) -> Result<(), Errno> {
    let Heal { peer, stream, position } = heal;
    let objects = if has_lost_power(engine) { objects_at(engine.store(), names) } else { Vec::new() };
    let keys = [names, &objects].concat();
    engine.note(position, Note::Healed(keys.clone()))?;
    engine.note_position(position);
    if has_lost_power(engine) {
        // Some of these names are dirty only because the scan after a power loss has found them. After another
        // power loss the scan would not find them, so the record has to be on the disk before they go.
        engine.store.log_flusher()()?;
    }
    if let Err(error) = engine.store.take_out(names) {
        refuse(engine, heal, error, format!("cannot remove stale names during a heal: {error}"));
        return Ok(());
    }
    engine.count_unflushed();
    if let Some(replica) = &mut engine.replication.replica {
        replica.member.healed((stream, peer), position, keys);
    }
    Ok(())
}

/// Answers the primary.
pub fn answer(engine: &mut SetEngine, heal: Heal, message: ToPrimary) {
    if let Some(replica) = &mut engine.replication.replica {
        replica.tell(heal.peer, Message::ToPrimary(heal.stream, message));
    }
}

fn note_failure(engine: &mut SetEngine, what: String) {
    if let Some(replica) = &mut engine.replication.replica {
        replica.note_heal_failure(what);
    }
}

/// A heal cannot be done here: this member leaves again, and comes back after a pause (R8).
pub fn refuse(engine: &mut SetEngine, heal: Heal, error: Errno, what: String) {
    note_failure(engine, what);
    let outcome = MemberOutcome::Refused(error);
    answer(engine, heal, ToPrimary::Answered { position: heal.position, outcome, free: None });
}
