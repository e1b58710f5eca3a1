//! The states that a primary sends for what it cannot read, and for its own stand-ins.
//!
//! The gfid of a name is in the unreadable inode. But a listing shows inode numbers without reading inodes, so the name and
//! the handle of a file can still be matched. A heal sends objects before names, so the handle is met first.

use super::super::entry::EntryState;
use super::super::object::{self, ObjectContent, ObjectState};
use super::super::{Content, PosixStore, data, lacks_object, place, read_key};
use super::{digest_xattr, gaps, gfid_for_name, has_stand_in, made_up_record, made_up_state, rebuild, register};
use crate::files::DataFile as _;
use crate::fs::{self, File};
use crate::posix::dirs::limbo_gfid;
use crate::posix::{ReadError, dir_handle_path, errno, open_beneath, open_dir, proc_path, tracked};
use crate::unreadable::{Gap, UnreadableStore as _, is_damage};
use crate::{BrickStore as _, DEPTH_MAX};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_records::meta::{META_XATTR, Meta};
use brickfs_replication::key::Key;
use bytes::Bytes;
use lru::LruCache;
use rustix::fs::{AtFlags, FileType, OFlags};
use std::num::NonZeroUsize;
use std::sync::Arc;

/// The names of further unreadable objects get stand-ins with other gfids.
const IDENTITIES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 18).expect("not zero");

/// The unreadable objects that heals have met.
pub(super) struct Identities {
    by_inode: LruCache<u64, Gfid>,
    by_name: LruCache<(Gfid, Vec<u8>), (Gfid, Kind)>,
}

impl Default for Identities {
    fn default() -> Identities {
        Identities { by_inode: LruCache::sparse(IDENTITIES_MAX), by_name: LruCache::sparse(IDENTITIES_MAX) }
    }
}

fn encode(key: &Key, state: ObjectState) -> Result<(Key, Bytes), Errno> {
    Ok((key.clone(), Content::Object(Box::new(ObjectContent { object: Some(state), tx: None })).encode()?))
}

/// See `UnreadableStore::read_for_heal`. The data of a stand-in is sent as its object.
pub(super) fn read(store: &mut PosixStore, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno> {
    if let Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } = key {
        if let Some(gap) = Gap::ALL.into_iter().find(|gap| gap.key() == Key::Object { gfid: *gfid })
            && store.gaps().contains(&gap)
        {
            return Ok((key.clone(), Content::UnknownObject(vec![gap]).encode()?));
        }
        if gaps::may_be_orphan(store, gfid) && lacks_object(store, gfid) {
            return Err(Errno::EIO);
        }
    }
    if let Key::Data { gfid, .. } = key
        && let Some((meta, _)) = object::record_here(store, gfid)?
        && meta.is_stand_in()
        && meta.kind == Kind::File
    {
        return encode(key, object::read_object(store, gfid)?.ok_or(Errno::ESTALE)?);
    }
    let read = read_key(store, key, max_bytes)?;
    let Key::Entry { parent, name } = key else { return Ok(read) };
    let exists = match Content::decode(&read.1)? {
        Content::Entry(EntryState { object: Some((gfid, _)), .. }) if Gfid(gfid) == gfid_for_name(parent, name) => true,
        Content::Entry(EntryState { object: None, claim: None, .. }) if has_stand_in(store, parent) => false,
        _ => return Ok(read),
    };
    Ok((read.0, Content::UnknownEntry { exists }.encode()?))
}

/// See `UnreadableStore::read_around_damage`.
pub(super) fn read_around_damage(
    store: &mut PosixStore,
    key: &Key,
    max_bytes: usize,
    unsent: &[Gfid],
) -> Result<(Key, Bytes), Errno> {
    let (Key::Entry { parent: gfid, .. } | Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. }) = key;
    // If this fails, the directory is sent as a stand-in.
    restore_dir_records(store, gfid).ok();
    store.unreadable.is_detouring = true;
    let again = read_by_detour(store, key, gfid, max_bytes);
    store.unreadable.is_detouring = false;
    if !again.as_ref().is_err_and(|error| is_damage(*error)) {
        return again;
    }
    match key {
        Key::Entry { parent, name } => Ok((key.clone(), entry_for(store, (parent, name), unsent).encode()?)),
        Key::Data { .. } if is_dir(store, gfid) => Ok((key.clone(), Content::Data(None).encode()?)),
        _ => match gaps::state_of(store, gfid) {
            Some(Content::Object(_)) if matches!(key, Key::Data { .. }) => {
                Ok((key.clone(), Content::Data(None).encode()?))
            }
            Some(state) => Ok((key.clone(), state.encode()?)),
            None => encode(key, stand_in_for(store, gfid)),
        },
    }
}

fn read_by_detour(store: &mut PosixStore, key: &Key, gfid: &Gfid, max_bytes: usize) -> Result<(Key, Bytes), Errno> {
    let Some(detour) = store.unreadable.detour(gfid).cloned() else { return read(store, key, max_bytes) };
    // A name that has gone does not show that its object has.
    let (meta, _) = object::record_here(store, gfid)?.ok_or(Errno::EIO)?;
    if meta.kind != Kind::File {
        return read(store, key, max_bytes);
    }
    let file = open_beneath(&*store.dir(&detour.parent)?, &detour.name[..], OFlags::RDWR | OFlags::NOATIME)?;
    store.syncing.close(store.files.put(*gfid, Arc::new(file)));
    let (&Key::Data { start, end, .. }, false) = (key, meta.is_stand_in()) else { return read(store, key, max_bytes) };
    // The usual verification opens the handle.
    let (reserved, mut state) = data::read_piece(store, gfid, (start, end), max_bytes)?;
    for extent in state.iter_mut().flat_map(|state| &mut state.extents) {
        let verified = tracked::open(store, gfid)?.read(extent.offset, extent.bytes.len());
        extent.bytes = verified.map_err(|_| Errno::EIO)?.to_vec();
    }
    Ok((Key::Data { gfid: *gfid, start, end: reserved.end }, Content::Data(state).encode_with(&reserved.ranges, &[])?))
}

/// Gives a directory and its ancestors the records of stand-ins where theirs are damaged, which makes their contents reachable.
/// Fails if one of their handles cannot be read.
pub(super) fn restore_dir_records(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let (mut at, mut way) = (*gfid, Vec::new());
    while at != Gfid::ROOT && at != limbo_gfid() && way.len() < DEPTH_MAX {
        let Some((parent, name)) = store.dir_place(&at)? else { return Ok(()) };
        way.push((std::mem::replace(&mut at, parent), parent, name));
    }
    for (gfid, parent, name) in way.into_iter().rev() {
        let Ok(dir) = store.physical_dir(&parent).and_then(|above| open_dir(&above, &name)) else { break };
        if let Err(ReadError::Damaged(_)) = store.read_meta_at(&proc_path(&dir, b".")) {
            register::add(store, &gfid)?;
            fs::fsetxattr(&dir, META_XATTR, &store.stored_meta(&dir_record(store, &gfid))).map_err(errno)?;
            store.metas.pop(&gfid);
            register::forget(store, &Key::Entry { parent, name });
        }
    }
    Ok(())
}

/// A directory's home is the set that its name hashes to, unless it has been renamed.
fn dir_record(store: &PosixStore, gfid: &Gfid) -> Meta {
    let home = || {
        let map = store.unreadable.map.as_ref()?;
        if *gfid == Gfid::ROOT {
            return Some(map.root_home);
        }
        let (parent, name) = store.dir_place(gfid).ok()??;
        let claim = store.claim(&parent, &name).ok().flatten().filter(|claim| claim.gfid == gfid.0);
        claim.map(|claim| claim.home).or(Some(map.layout.dentry_set(&parent, &Name::new(name).ok()?)))
    };
    Meta { home: home().unwrap_or(store.set), ..made_up_record(store, *gfid, Kind::Directory) }
}

/// The entries of a directory, as far as they can be read.
fn listing(at: &File, path: &[u8]) -> impl Iterator<Item = fs::Entry> + use<> {
    open_dir(at, path).ok().and_then(|dir| fs::entries(dir).ok()).into_iter().flatten().map_while(Result::ok)
}

pub(super) fn is_dir(store: &PosixStore, gfid: &Gfid) -> bool {
    let is_listed = |_| {
        let handle = dir_handle_path(gfid);
        listing(&store.handles, rebuild::bucket_of(gfid).as_bytes()).any(|it| handle.as_bytes().ends_with(&it.name))
    };
    *gfid == Gfid::ROOT || store.dir_place(gfid).map_or_else(is_listed, |place| place.is_some())
}

/// Makes up the state of an unreadable object, and remembers how to recognise its names.
fn stand_in_for(store: &mut PosixStore, gfid: &Gfid) -> ObjectState {
    store.unreadable.news.has_met_damage = true;
    if is_dir(store, gfid) {
        let place = place::place_of_dir(store, gfid).ok().flatten();
        if let Some(Place { parent, name }) = place.clone() {
            store.unreadable.identities.by_name.put((Gfid(parent), name), (*gfid, Kind::Directory));
        }
        return ObjectState { place, ..made_up_state(store, &dir_record(store, gfid)) };
    }
    let (bucket, name) = (rebuild::bucket_of(gfid), gfid.hex());
    if let Some(handle) = listing(&store.handles, bucket.as_bytes()).find(|entry| entry.name == name.as_bytes()) {
        store.unreadable.identities.by_inode.put(handle.inode, *gfid);
    }
    let xattrs = Vec::from_iter(digest_xattr(store, gfid));
    ObjectState { xattrs, ..made_up_state(store, &made_up_record(store, *gfid, Kind::File)) }
}

/// The object that an unreadable name leads to. One listing identifies all such names of a directory.
fn identify(store: &mut PosixStore, (parent, name): (&Gfid, &[u8]), unsent: &[Gfid]) -> Option<(Gfid, Kind)> {
    let place = (*parent, name.to_vec());
    if !store.unreadable.identities.by_name.contains(&place) {
        for gfid in unsent {
            if store.is_unreadable(&Key::Object { gfid: *gfid }) {
                stand_in_for(store, gfid);
            }
        }
        for entry in listing(&*store.dir(parent).ok()?, b".") {
            let Identities { by_inode, by_name } = &mut store.unreadable.identities;
            if let Some(gfid) = by_inode.get(&entry.inode) {
                by_name.put((*parent, entry.name), (*gfid, Kind::File));
            }
        }
    }
    let found = store.unreadable.identities.by_name.get(&place).copied();
    // The name or the inode number may have been reused.
    found.filter(|(gfid, _)| store.is_unreadable(&Key::Object { gfid: *gfid }))
}

fn entry_for(store: &mut PosixStore, (parent, name): (&Gfid, &[u8]), unsent: &[Gfid]) -> Content {
    // Only the claim is unreadable. It is not used while an object of this set bears the name.
    if let Ok(Some(meta)) = store.entry(parent, name) {
        return match meta.kind == Kind::Directory && meta.home != store.set {
            true => Content::UnknownEntry { exists: false },
            false => Content::Entry(EntryState { object: Some((meta.gfid.0, meta.kind)), ..EntryState::default() }),
        };
    }
    let is_reachable = store.dir(parent).is_ok();
    let exists = is_reachable && !is_foreign(store, parent, name);
    if exists {
        register::note_unreadable(store, parent, name);
    }
    match (identify(store, (parent, name), unsent), store.claim(parent, name)) {
        (Some((gfid, kind)), Ok(claim)) => {
            Content::Entry(EntryState { object: Some((gfid.0, kind)), is_copy: false, claim })
        }
        (None, Ok(claim @ Some(_))) => Content::Entry(EntryState { claim, ..EntryState::default() }),
        _ => Content::UnknownEntry { exists },
    }
}

/// A file without a record is ours if it has a second link, its handle. A directory of ours is found by its handle instead.
pub(super) fn is_foreign(store: &mut PosixStore, parent: &Gfid, name: &[u8]) -> bool {
    let Ok(dir) = store.dir(parent) else { return false };
    let Ok(stat) = fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) else { return false };
    matches!(store.read_meta_at(&proc_path(&dir, name)), Err(ReadError::Damaged(_)))
        && (stat.st_nlink == 1 || FileType::from_raw_mode(stat.st_mode).is_dir())
        && !rebuild::is_stub(&dir, name)
        // A restore brings along the stubs of its image (`images::stubs`).
        && (stat.st_mode, stat.st_size) != (libc::S_IFREG, 0)
}
