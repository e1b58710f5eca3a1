//! Says which metadata a backup will read for a message, so that it can be fetched before the shard is locked.

use super::payload::decode_payload;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Place, Step};
use brickfs_replication::forwarding::Forwarded;
use brickfs_replication::key::{Key, SHAPE_OF_TREE};
use brickfs_replication::message::{Message, Ordered, Stream, ToMember};
use brickfs_store::{BrickStore, Metadata};
use std::slice::from_ref;

/// What an effect or a step of a heal touches.
pub struct Needs<'a> {
    /// With `position`, it identifies the message among its repetitions.
    pub stream: Stream,
    /// See `stream`.
    pub position: Position,
    /// The size of its data.
    pub bytes: usize,
    keys: &'a [Key],
    effect: Option<&'a Ordered>,
}

impl Needs<'_> {
    /// `None` for a message that changes nothing on the brick.
    pub fn of(message: &Message) -> Option<Needs<'_>> {
        match *message {
            Message::ToMember(stream, ToMember::Apply { ref effect, is_dropped: false, .. })
            | Message::Forwarded(Forwarded { stream, ref effect, .. }) => {
                let (position, bytes) = (effect.position, effect.payload.len());
                Some(Needs { stream, position, bytes, keys: &effect.keys, effect: Some(effect) })
            }
            Message::ToMember(stream, ToMember::Heal { position, ref key, ref content }) => {
                Some(Needs { stream, position, bytes: content.len(), keys: from_ref(key), effect: None })
            }
            Message::ToMember(stream, ToMember::TakeOut { position, ref keys }) => {
                Some(Needs { stream, position, bytes: 0, keys, effect: None })
            }
            _ => None,
        }
    }

    /// Work that reads it. `None` if it all seems to be in memory. For a heal, that includes the names and objects that it
    /// creates, because no program waits for one of its steps.
    pub fn prefetcher(&self, store: &mut dyn BrickStore) -> Option<Box<dyn FnOnce() + Send>> {
        let new = self.effect.map(new_keys).unwrap_or_default();
        let old = self.keys.iter().filter(|key| **key != SHAPE_OF_TREE && !new.contains(key));
        let reads = Vec::from_iter(old.filter_map(|key| prefetch_key(store, key)));
        if reads.is_empty() { None } else { Some(Box::new(move || reads.into_iter().for_each(|read| read()))) }
    }
}

/// The names and objects that an effect creates. The kernel never has those in its cache, so every create would otherwise
/// wait for another thread, also on a fast disk.
fn new_keys(effect: &Ordered) -> Vec<Key> {
    if !effect.keys.iter().any(|key| matches!(key, Key::Entry { .. })) {
        return Vec::new();
    }
    // Applying the effect reports the error.
    let Ok((payload, _)) = decode_payload(&effect.payload.joined()) else { return Vec::new() };
    let (mut keys, entry) = (Vec::new(), |place: Place| Key::Entry { parent: place.parent(), name: place.name });
    for step in payload.effect.steps {
        match step {
            Step::Make { place, object } => keys.extend([entry(place), Key::Object { gfid: Gfid(object.gfid) }]),
            Step::Copy { place, copy } => keys.extend([entry(place), Key::Object { gfid: Gfid(copy.gfid) }]),
            Step::Link { place, .. } | Step::Move { to: place, replaced: None, .. } => keys.push(entry(place)),
            _ => {}
        }
    }
    keys
}

fn prefetch_key(store: &mut dyn BrickStore, key: &Key) -> Option<Box<dyn FnOnce() + Send>> {
    match key {
        Key::Entry { parent, name } => store.prefetcher(Metadata { object: *parent, names: &[name] }),
        Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => {
            store.prefetcher(Metadata { object: *gfid, names: &[] })
        }
    }
}
