//! What is at a place: an object's name, the copy of a directory, a claim of the name, nothing.

use super::{PosixStore, check_place, object, place};
use crate::BrickStore as _;
use crate::fs::{self, File};
use crate::posix::{errno, handle_path, proc_path};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Claim, Place};
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EntryState {
    /// What has the physical name, and what it is.
    pub object: Option<([u8; 16], Kind)>,
    /// It is a directory of another set.
    pub is_copy: bool,
    pub claim: Option<Claim>,
}

pub(super) fn read_entry(store: &mut PosixStore, parent: &Gfid, name: &[u8]) -> Result<EntryState, Errno> {
    check_place(parent, name)?;
    let meta = store.entry(parent, name)?;
    let is_copy = meta.as_ref().is_some_and(|meta| meta.kind == Kind::Directory && meta.home != store.set);
    let object = meta.map(|meta| (meta.gfid.0, meta.kind));
    Ok(EntryState { object, is_copy, claim: store.claim(parent, name)? })
}

pub(super) fn take_entry(store: &mut PosixStore, parent: &Gfid, name: &[u8], wanted: &EntryState) -> Result<(), Errno> {
    check_place(parent, name)?;
    let place = Place { parent: parent.0, name: name.to_vec() };
    match &wanted.claim {
        Some(_) if store.claim(parent, name).is_ok_and(|here| here == wanted.claim) => {}
        Some(claim) => store.claims.put(&place, claim)?,
        None => store.claims.remove(&place)?,
    }
    store.seen.clear();
    place::replace_lost_records(store, parent)?;
    let dir = place::any_dir(store, parent)?;
    match (wanted.object, dir) {
        (None, None) => {}
        (None, Some(dir)) => place::keeping_times(store, &dir, |store| place::take_out_physical(store, &dir, name))?,
        (Some((gfid, _)), None) => return refuse(store, &place, &Gfid(gfid), "its directory is missing here"),
        (Some((gfid, Kind::Directory)), Some(dir)) => put_dir_name(store, &Gfid(gfid), &place, &dir)?,
        (Some((gfid, _)), Some(dir)) => put_file_name(store, &Gfid(gfid), &place, &dir)?,
    }
    store.changes.count(parent);
    Ok(())
}

/// The objects come before the names: who finds one missing has lost it since.
fn refuse(store: &mut PosixStore, place: &Place, gfid: &Gfid, why: &str) -> Result<(), Errno> {
    let path = store.shown_path(&place.parent(), &place.name);
    store.report_damage(format!("{path}: cannot link it to object {gfid}, as on the primary: {why}"));
    Err(Errno::EIO)
}

/// A hard link of the handle: by its inode, since a damage may have left another file with this gfid.
fn put_file_name(store: &mut PosixStore, gfid: &Gfid, place: &Place, dir: &File) -> Result<(), Errno> {
    let (kept, source) = match object::file_is_orphan(store, gfid)? {
        Some(true) => (&store.orphans, gfid.hex()),
        Some(false) => (&store.handles, handle_path(gfid)),
        None => return refuse(store, place, gfid, "it is missing here"),
    };
    let inode = |dir, name: &[u8]| fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| stat.st_ino);
    let wanted = inode(kept, source.as_bytes()).map_err(errno)?;
    match inode(dir, &place.name) {
        Ok(here) if here == wanted => return Ok(()),
        Ok(_) | Err(Sys::NOENT) => {}
        Err(error) => return Err(errno(error)),
    }
    let is_orphan = object::file_is_orphan(store, gfid)? == Some(true);
    place::keeping_times(store, dir, |store| {
        place::take_out_physical(store, dir, &place.name)?;
        let kept = if is_orphan { &store.orphans } else { &store.handles };
        fs::linkat(kept, source.as_str(), dir, &place.name[..]).map_err(errno)
    })
}

fn put_dir_name(store: &mut PosixStore, gfid: &Gfid, place: &Place, dir: &File) -> Result<(), Errno> {
    let here = store.read_meta_at(&proc_path(dir, &place.name)).ok().flatten();
    if here.is_some_and(|meta| meta.gfid == *gfid) {
        let has_handle = place::place_of_dir(store, gfid).is_ok_and(|known| known.as_ref() == Some(place));
        return if has_handle { Ok(()) } else { store.put_dir_handle(gfid, &place.parent(), &place.name) };
    }
    if store.parked_dirs.contains(gfid) || place::any_dir(store, gfid)?.is_none() {
        return refuse(store, place, gfid, "it is missing here");
    }
    place::keeping_times(store, dir, |store| place::take_out_physical(store, dir, &place.name))?;
    place::dir_to_limbo(store, gfid)?;
    // A copy that lies above the place and below the directory goes to the limbo.
    if place::put_dir_at(store, gfid, place)?
        || (store.clear_way(gfid, &place.parent())? && place::put_dir_at(store, gfid, place)?)
    {
        return Ok(());
    }
    refuse(store, place, gfid, "another object has that name")
}
