//! The replica's side of a heal that meets unreadable metadata on either brick.

use super::super::entry::{self, EntryState};
use super::super::object::{self, ObjectContent, ObjectState};
use super::super::{Content, PosixStore, check_place, object_in, peek_name, place};
use super::gaps::is_local;
use super::{DIGEST_XATTR, MADE_UP, digest_xattr, gfid_for_name, has_stand_in, made_up_record, made_up_state};
use super::{rebuild, register, source};
use crate::BrickStore as _;
use crate::posix::{handle_path, open_dir, own_names, parts};
use crate::unreadable::{UnreadableStore as _, is_damage};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Place;
use brickfs_records::meta::{HAS_ROW_MAP, IS_STAND_IN, Meta};
use brickfs_records::stripe_record::IS_STRIPED;
use brickfs_replication::key::Key;

fn put(store: &mut PosixStore, gfid: &Gfid, state: ObjectState) -> Result<(), Errno> {
    register::add(store, gfid)?;
    object::take_object(store, gfid, &ObjectContent { object: Some(state), tx: None })
}

fn put_empty_file(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    put(store, gfid, made_up_state(store, &made_up_record(store, *gfid, Kind::File)))
}

/// Takes over a stand-in. This brick's own copy keeps its contents. But it may have missed changes, so it is flagged unless
/// its checksums are those of the lost file.
pub(in super::super) fn take_stand_in(store: &mut PosixStore, gfid: &Gfid, sent: ObjectState) -> Result<(), Errno> {
    let Some(mut own) = object::read_object(store, gfid)? else { return put(store, gfid, sent) };
    let decode = |state: &ObjectState| Meta::decode(&state.record).map_err(|_| Errno::EPROTO);
    let (mut meta, sent_meta) = (decode(&own)?, decode(&sent)?);
    let is_made_up = sent_meta.btime == MADE_UP || sent_meta.is_placeholder();
    match meta.kind {
        Kind::Directory if sent_meta.kind == meta.kind && (meta.is_placeholder() || !is_made_up) => {
            return put(store, gfid, sent);
        }
        Kind::Directory => own.place = sent.place.or(own.place),
        Kind::File => {
            // The size of a striped file is not in its checksums, and neither are coded rows.
            if meta.flags & (IS_STRIPED | HAS_ROW_MAP | IS_STAND_IN) == 0
                && digest_xattr(store, gfid).is_some_and(|digest| sent.xattrs.contains(&digest))
            {
                store.unreadable.news.may_differ = true;
                return Ok(());
            }
            own.xattrs.extend(sent.xattrs.into_iter().filter(|(name, _)| name == DIGEST_XATTR));
            own.is_orphan = sent.is_orphan;
        }
        // Links and special files never change their contents.
        _ => return Ok(()),
    }
    meta.flags |= IS_STAND_IN;
    put(store, gfid, ObjectState { record: meta.encode(), parked: sent.parked, ..own })
}

/// The primary does not know what a name leads to. It stays as it is here, unless its object has been deleted.
pub(in super::super) fn take_unknown_entry(
    store: &mut PosixStore,
    (parent, name): (&Gfid, &[u8]),
    exists: bool,
) -> Result<(), Errno> {
    check_place(parent, name)?;
    let key = Key::Entry { parent: *parent, name: name.to_vec() };
    let is_kept = match peek_name(store, parent, name) {
        Ok(Some(gfid)) => object::reach(store, &gfid)?.is_some(),
        Ok(None) => store.claim(parent, name)?.is_some(),
        Err(Errno::EPROTO) => !exists && store.is_foreign(&key),
        Err(error) => return Err(error),
    };
    if is_kept {
        return Ok(());
    }
    let gfid = gfid_for_name(parent, name);
    if exists {
        place::ensure_parent(store, parent)?;
        put_empty_file(store, &gfid)?;
    }
    let state = EntryState { object: exists.then_some((gfid.0, Kind::File)), ..EntryState::default() };
    entry::take_entry(store, parent, name, &state)
}

/// Runs a step of a heal. If this brick's own damage is in its way, it clears that and runs the step again.
pub(in crate::posix) fn past_damage(
    store: &mut PosixStore,
    (key, content): (&Key, &[u8]),
    step: impl Fn(&mut PosixStore) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let mut result = store.heal_step(&step);
    if result.is_err_and(|error| is_local(store, error)) {
        result = store.heal_step(|store| if clear(store, key, content)? { step(store) } else { result });
    }
    if result.is_err_and(|error| is_local(store, error)) && store.is_unreadable(key) {
        let is_name = matches!(key, Key::Entry { .. });
        if !is_name || object_in(content).is_some() {
            store.note_needs_fsck();
        }
        // The name stays unreadable, so it cannot give a wrong answer.
        result = if is_name { Ok(()) } else { result };
    }
    result.map(|()| register::note_healed(store, key))
}

/// Returns whether it has found something to clear.
fn clear(store: &mut PosixStore, key: &Key, content: &[u8]) -> Result<bool, Errno> {
    let has_cleared = match key {
        Key::Entry { parent, name } => {
            source::restore_dir_records(store, parent)?;
            let dir = place::any_dir(store, parent)?;
            let is_stuck = dir.is_some_and(|dir| rebuild::is_stuck(&dir, name));
            if is_stuck {
                rebuild::rebuild_dir(store, parent)?;
            }
            let named = object_in(content).filter(|(_, kind)| *kind == Kind::File);
            named.map_or(Ok(false), |(gfid, _)| replace_file(store, &gfid))? || is_stuck || has_stand_in(store, parent)
        }
        Key::Data { gfid, .. } => replace_file(store, gfid)? || clear_dir(store, gfid)?,
        Key::Object { gfid } | Key::Touch { gfid } => {
            let Content::Object(content) = Content::decode(content)? else { return Ok(false) };
            let has_cleared = clear_file(store, gfid)? || clear_dir(store, gfid)?;
            match content.object {
                Some(ObjectState { place: Some(place), parked, .. }) if parked.is_empty() => {
                    clear_dir(store, &place.parent())? | clear_place(store, place)? | has_cleared
                }
                Some(state) if state.parked.is_empty() => has_cleared,
                _ => clear_contents(store, gfid)? || has_cleared,
            }
        }
    };
    if has_cleared {
        store.doubt_usage();
        store.unreadable.news.may_differ = true;
    }
    Ok(has_cleared)
}

/// The step does not bring the whole file, so a stand-in takes its place until a comparison does.
fn replace_file(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    Ok(clear_file(store, gfid)? && put_empty_file(store, gfid).map(|()| true)?)
}

/// Takes the handle of an unreadable file away.
fn clear_file(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    let is_dir = *gfid == Gfid::ROOT || store.dir_place(gfid)?.is_some();
    if is_dir || !store.is_unreadable(&Key::Object { gfid: *gfid }) {
        return Ok(false);
    }
    if store.orphaned.contains(gfid) {
        return Err(Errno::EIO);
    }
    let path = if parts::is_filed(store, gfid) { parts::part_path(gfid) } else { handle_path(gfid) };
    if rebuild::is_stuck(&store.handles, path.as_bytes()) {
        rebuild::rebuild_bucket(store, gfid)?;
    }
    store.files.pop(gfid);
    store.metas.pop(gfid);
    store.checksums.delete(gfid, || rebuild::discard(store, &store.handles, path.as_bytes())).map(|()| true)
}

/// Makes an unreachable directory reachable, or else replaces it with a placeholder for the heal to fill. That is flagged,
/// because this heal may bring only a directory below it.
fn clear_dir(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    let key = Key::Object { gfid: *gfid };
    if *gfid == Gfid::ROOT || !store.is_unreadable(&key) {
        return Ok(false);
    }
    source::restore_dir_records(store, gfid)?;
    if store.dir(gfid).is_err_and(is_damage) {
        register::add(store, gfid)?;
        store.forget_dir(gfid)?;
        place::ensure_parent(store, gfid)?;
        store.rewrite_meta(gfid, |meta| meta.flags |= IS_STAND_IN)?;
    }
    Ok(true)
}

/// Frees an unreadable name for a directory. Where that is impossible, the directory stays in the limbo.
fn clear_place(store: &mut PosixStore, place: Place) -> Result<bool, Errno> {
    let (parent, name) = (place.parent(), place.name);
    let Ok(dir) = store.dir(&parent) else { return Ok(false) };
    if rebuild::is_stuck(&dir, &name) && parent != Gfid::ROOT && own_names(&dir).is_ok() {
        rebuild::rebuild_dir(store, &parent)?;
    }
    let dir = store.dir(&parent)?;
    let is_stub = rebuild::is_stub(&dir, &name);
    if is_stub {
        rebuild::discard(store, &dir, &name)?;
    }
    register::forget(store, &Key::Entry { parent, name });
    Ok(is_stub)
}

/// Lets a directory be removed that has unreadable entries or blocks.
fn clear_contents(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    let Some((parent, name)) = store.dir_place(gfid)? else { return Ok(false) };
    let above = store.physical_dir(&parent)?;
    let dir = open_dir(&above, &name)?;
    match own_names(&dir) {
        Ok(names) if names.iter().any(|name| rebuild::is_stuck(&dir, name)) => rebuild::rebuild_dir(store, gfid)?,
        Err(error) if is_damage(error) && store.bears(gfid, &parent, &name)? => {
            store.seen.clear();
            rebuild::discard(store, &above, &name)?;
            store.forget_dir(gfid)?;
        }
        other => return other.map(|_| false),
    }
    Ok(true)
}
