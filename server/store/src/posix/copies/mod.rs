//! What a brick has of a key, as bytes that another member of the set takes over (PROTOCOL 17).
//!
//! ```text
//!   objects (made without a name; gone: what is in them comes out) ─▶ names out ─▶ names in ─▶ data
//! ```
//!
//! - `object`: an object without its data and entries;
//! - `entry`: what is at a place: an object's name, the copy of a directory, a claim;
//! - `place`: directories that move, by way of the limbo: from there a start finds them whatever a crash has cut;
//! - `data`: bytes of a file; what is a hole stays one;
//! - `offer`: the digests that spare a heal equal data;
//! - `transfer`: copies the image of a snapshot to another brick;
//! - `aside`: what a hand has put in the way;
//! - `keeping`: files whose deletion the primary cannot prove;
//! - `unreadable`: objects and names that one of the bricks cannot read;
//! - `walk`: all keys, those that changed after a time, space;
//! - `digest`, `look`: what members are compared by, key by key and portion by portion.
//!
//! Everything here is done again after a crash and comes to the same end. What is taken over is absolute: no step looks
//! at what the member had before. Nothing is deleted that the key does not say is gone: a file that loses its name stays
//! by its handle, a directory in the limbo.
//!
//! Not the same on all members: access times, modification times that the kernel set (a plain write),
//! and where the copy of a directory lies that is in the way of something (PROTOCOL 26).

mod aside;
pub mod clone;
mod clone_data;
mod clone_new;
mod damage;
mod data;
pub(super) mod digest;
mod entry;
pub(super) mod handover;
pub(super) mod keeping;
pub(crate) mod look;
mod object;
pub(super) mod offer;
mod place;
pub mod transfer;
pub(super) mod unreadable;
pub mod walk;

#[cfg(test)]
mod tests;

use super::{PosixStore, ReadError, proc_path};
use crate::coded::CodedStore as _;
use crate::files::DataFile as _;
use crate::unreadable::Gap;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_records::meta::Meta;
use brickfs_replication::key::{Key, TO_END};
use bytes::Bytes;
use damage::Damage;
use data::DataState;
pub(super) use data::repair_data;
use entry::EntryState;
use object::ObjectContent;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most bytes of data in one piece.
pub const PIECE_MAX_BYTES: usize = 1 << 20;
/// Version of the form; a member that gets another one refuses.
const VERSION: u8 = 1;
/// On a file whose handle went because it is gone elsewhere: its last name takes it along.
pub(super) const GONE_XATTR: &str = "trusted.brickfs.gone";
/// The capabilities of a file while its data are healed: the kernel drops them with each write.
const KEPT_CAPABILITY: &str = "trusted.brickfs.capability";

/// What is here of a key. Steps and fields are added at the end, with a higher version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Content {
    Object(Box<ObjectContent>),
    Entry(EntryState),
    /// `None`: no file is here.
    Data(Option<DataState>),
    /// From cluster version 9: the source cannot tell what a name leads to. Without `exists`, it may be absent too.
    UnknownEntry {
        exists: bool,
    },
    /// From cluster version 9: the source has nothing under this gfid, except perhaps in these gaps.
    UnknownObject(Vec<Gap>),
}

impl Content {
    fn encode(&self) -> Result<Bytes, Errno> {
        postcard::to_vec(&(VERSION, self)).map(Bytes::from).map_err(|_| Errno::EIO)
    }

    /// Appends the reserved and the damaged ranges of a file. Older releases ignore what follows the content.
    fn encode_with(&self, reserved: &Reservations, damage: &[Damage]) -> Result<Bytes, Errno> {
        let encoded = match damage {
            [] => postcard::to_vec(&(VERSION, self, reserved)),
            _ => {
                postcard::to_vec(&(VERSION, self, reserved, damage, Vec::from_iter(damage.iter().map(|it| it.details))))
            }
        };
        encoded.map(Bytes::from).map_err(|_| Errno::EIO)
    }

    fn decode(bytes: &[u8]) -> Result<Content, Errno> {
        Content::decode_with(bytes).map(|(content, ..)| content)
    }

    fn decode_with(bytes: &[u8]) -> Result<(Content, Option<Reservations>, Vec<Damage>), Errno> {
        let Some((&VERSION, mut rest)) = bytes.split_first() else { return Err(Errno::EPROTO) };
        let content = take_field(&mut rest)?.ok_or(Errno::EPROTO)?;
        let (reserved, mut damage): (_, Vec<Damage>) =
            (take_field(&mut rest)?, take_field(&mut rest)?.unwrap_or_default());
        let details: Vec<_> = take_field(&mut rest)?.unwrap_or_default();
        damage.iter_mut().zip(details).for_each(|(damage, details)| damage.details = details);
        Ok((content, reserved, damage))
    }
}

/// Decodes the next field of a payload, unless it ends here.
fn take_field<T: serde::de::DeserializeOwned>(bytes: &mut &[u8]) -> Result<Option<T>, Errno> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (field, rest) = postcard::take_from_bytes(bytes).map_err(|_| Errno::EPROTO)?;
    *bytes = rest;
    Ok(Some(field))
}

/// Ranges of a file that fallocate(2) has reserved.
type Reservations = Vec<Range<u64>>;

/// A name that a key may hold: what no client may use is nobody's to heal.
fn check_place(parent: &Gfid, name: &[u8]) -> Result<(), Errno> {
    let name = Name::new(name.to_vec())?;
    if *parent == Gfid::ROOT && name.is_reserved_in_root() { Err(Errno::EPERM) } else { Ok(()) }
}

/// What is here of a key. Of data a piece of at most `max_bytes` from the start of the range, and the key of that
/// piece: up to the end of the range where the file ends before it.
pub fn read_key(store: &mut PosixStore, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno> {
    let content = match key {
        Key::Entry { parent, name } => Content::Entry(entry::read_entry(store, parent, name)?),
        Key::Object { gfid } | Key::Touch { gfid } => {
            let mut content = object::read_object_content(store, gfid)?;
            if let Some(object) = &mut content.object {
                object.size = store.checksums.size_of(gfid, object.size);
            }
            let content = Content::Object(Box::new(content));
            // Nothing else would tell a replica that an empty file has something to heal.
            if let Some(reserved) = reservations_if_empty(store, gfid, &content)? {
                return Ok((key.clone(), content.encode_with(&reserved, &[])?));
            }
            content
        }
        Key::Data { gfid, start, end } => {
            let (reserved, state, damage) =
                damage::read_piece(store, gfid, (*start, *end), max_bytes.min(PIECE_MAX_BYTES))?;
            let piece = Key::Data { gfid: *gfid, start: *start, end: reserved.end };
            return Ok((piece, Content::Data(state).encode_with(&reserved.ranges, &damage)?));
        }
    };
    Ok((key.clone(), content.encode()?))
}

/// The first reservations of a file of size 0, if it has any.
fn reservations_if_empty(
    store: &mut PosixStore,
    gfid: &Gfid,
    content: &Content,
) -> Result<Option<Reservations>, Errno> {
    let Content::Object(content) = content else { return Ok(None) };
    let empty = content.object.as_ref().filter(|object| object.size == 0);
    if !empty.is_some_and(|object| Meta::decode(&object.record).is_ok_and(|meta| meta.kind == Kind::File)) {
        return Ok(None);
    }
    Ok(Some(store.file(gfid)?.reserved(0..TO_END)?.ranges).filter(|ranges| !ranges.is_empty()))
}

/// Whether a content says that there is no such object.
pub fn is_gone(content: &[u8]) -> bool {
    match Content::decode(content) {
        Ok(Content::Object(content)) => content.object.is_none(),
        Ok(Content::UnknownObject(gaps)) => !unreadable::gaps::hide_object(&gaps),
        _ => false,
    }
}

/// See `HealStore::says_parked`.
pub fn is_parked(content: &[u8]) -> bool {
    let Ok(Content::Object(content)) = Content::decode(content) else { return false };
    content.object.is_some_and(|object| !object.parked.is_empty())
}

/// See `HealStore::object_in`.
pub fn object_in(content: &[u8]) -> Option<(Gfid, Kind)> {
    match Content::decode(content).ok()? {
        Content::Entry(entry) => entry.object.map(|(gfid, kind)| (Gfid(gfid), kind)),
        Content::Object(content) => Meta::decode(&content.object?.record).ok().map(|meta| (meta.gfid, meta.kind)),
        Content::Data(_) | Content::UnknownEntry { .. } | Content::UnknownObject(_) => None,
    }
}

/// See `HealStore::peek_name`.
pub fn peek_name(store: &mut PosixStore, parent: &Gfid, name: &[u8]) -> Result<Option<Gfid>, Errno> {
    check_place(parent, name)?;
    let Some(dir) = place::any_dir(store, parent)? else { return Ok(None) };
    match store.read_meta_at(&proc_path(&dir, name)) {
        Ok(meta) => Ok(meta.map(|meta| meta.gfid)),
        Err(ReadError::Errno(error)) => Err(error),
        Err(ReadError::Damaged(_)) => Err(Errno::EPROTO),
    }
}

/// See `HealStore::has_object`.
pub fn has_object(store: &mut PosixStore, gfid: &Gfid) -> bool {
    *gfid == Gfid::ROOT || matches!(object::record_here(store, gfid), Ok(Some((meta, _))) if !meta.is_placeholder())
}

/// See `HealStore::lacks_object`.
pub fn lacks_object(store: &mut PosixStore, gfid: &Gfid) -> bool {
    object::record_here(store, gfid).is_ok_and(|here| here.is_none_or(|(meta, _)| meta.is_placeholder()))
}

/// Whether a content is that of a file with a size or with reserved space, of which not one byte is here. A coded
/// row counts as data.
pub fn lacks_data(store: &mut PosixStore, gfid: &Gfid, content: &[u8]) -> bool {
    let Ok((Content::Object(content), reserved, _)) = Content::decode_with(content) else { return false };
    content.object.is_some_and(|object| (object.size > 0 || reserved.is_some()) && !unreadable::is_stand_in(&object))
        && (!has_data(store, gfid) || unreadable::has_stand_in(store, gfid))
}

/// False after an error, so that the heal brings all data.
fn has_data(store: &mut PosixStore, gfid: &Gfid) -> bool {
    let Ok((_, Some(data))) = data::read_data(store, gfid, (0, TO_END), 1) else { return false };
    !data.extents.is_empty()
        || matches!(store.row_map(gfid), Ok(Some(map))
            if store.file(gfid).and_then(|file| file.size()).is_ok_and(|size| map.overlaps(0..size)))
}

/// Makes this brick the same as the one that `content` was read from. EPROTO for what nobody writes.
pub fn take_over(store: &mut PosixStore, key: &Key, content: &[u8]) -> Result<(), Errno> {
    let (content, reserved, damage) = Content::decode_with(content)?;
    match (key, content) {
        (Key::Entry { parent, name }, Content::Entry(state)) => entry::take_entry(store, parent, name, &state),
        (Key::Entry { parent, name }, Content::UnknownEntry { exists }) => {
            unreadable::target::take_unknown_entry(store, (parent, name), exists)
        }
        (Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. }, Content::Object(content))
            if content.object.as_ref().is_some_and(unreadable::is_stand_in) =>
        {
            unreadable::target::take_stand_in(store, gfid, content.object.ok_or(Errno::EPROTO)?)
        }
        // Only the heal of an object's own key removes it.
        (Key::Data { .. }, Content::UnknownObject(gaps)) if !unreadable::gaps::hide_object(&gaps) => Ok(()),
        (Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. }, Content::UnknownObject(gaps)) => {
            unreadable::gaps::take(store, gfid, &gaps)
        }
        // The heal that replaces a stand-in asks for all its data.
        (Key::Data { gfid, .. }, Content::Data(_)) if unreadable::has_stand_in(store, gfid) => Ok(()),
        (Key::Object { gfid } | Key::Touch { gfid }, Content::Object(content)) => {
            object::take_object(store, gfid, &content)
        }
        (Key::Data { gfid, start, end }, Content::Data(state)) => {
            data::take_data(store, gfid, (*start, *end), state, reserved.as_deref(), damage)
        }
        _ => Err(Errno::EPROTO),
    }
}

/// Takes names out of the way before others are put in: files stay by their handles, directories in the limbo.
pub fn take_out(store: &mut PosixStore, keys: &[Key]) -> Result<(), Errno> {
    for key in keys {
        if let Key::Entry { parent, name } = key {
            entry::take_entry(store, parent, name, &EntryState::default())?;
        }
    }
    Ok(())
}
