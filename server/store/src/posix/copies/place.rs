//! Directories of this brick that come, move and go while a key is taken over. Each move leads through the limbo, and
//! a directory's handle says where it goes before it goes there: a start finds what still lies in the limbo
//! (`heal_limbo`).

use super::object::{self, ObjectState};
use super::unreadable::rebuild;
use super::{GONE_XATTR, PosixStore, aside, check_place, keeping};
use crate::fs::{self, File};
use crate::posix::apply::{UTIME_OMIT, unless};
use crate::posix::dirs::{limbo_gfid, read_meta_of_dir};
use crate::posix::{ReadError, errno, handle_path, open_dir, own_names, proc_path};
use crate::{BrickStore as _, DEPTH_MAX};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Place;
use brickfs_records::meta::{META_XATTR, Meta, Position};
use rustix::fs::{AtFlags, Mode, RenameFlags, Timespec, Timestamps};
use rustix::io::Errno as Sys;
use std::sync::Arc;

/// A directory of this brick, a parked one too; `None` if it is not here.
pub(super) fn any_dir(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
    if let Some(name) = parked_name_of_dir(store, gfid)? {
        return open_dir(&store.parked, &name).map(|dir| Some(Arc::new(dir)));
    }
    match store.dir(gfid) {
        // The cached descriptor has outlived a directory that was deleted directly on the brick.
        Ok(dir) if *gfid != Gfid::ROOT && fs::fstat(&dir).is_ok_and(|stat| stat.st_nlink == 0) => {
            store.dirs.pop(gfid);
            store.metas.pop(gfid);
            Ok(None)
        }
        Ok(dir) => Ok(Some(dir)),
        Err(Errno::ENOENT) => dir_below_parked(store, gfid),
        Err(error) => Err(error),
    }
}

/// A heal can put a directory into one that is still parked here, because the parent's key may come later. Ordinary lookups
/// do not lead through a parked directory.
fn dir_below_parked(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
    let (mut top, mut way) = (*gfid, Vec::new());
    while !store.parked_dirs.contains(&top) {
        if store.parked_dirs.is_empty() || way.len() >= DEPTH_MAX {
            return Ok(None);
        }
        let Some(place) = place_of_dir(store, &top)? else { return Ok(None) };
        way.push((std::mem::replace(&mut top, place.parent()), place.name));
    }
    let Some(parked) = parked_name_of_dir(store, &top)? else { return Ok(None) };
    let mut dir = open_dir(&store.parked, &parked)?;
    for (expected, name) in way.into_iter().rev() {
        dir = match open_dir(&dir, &name) {
            Ok(next) if read_meta_of_dir(&next)?.gfid == expected => next,
            Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(None),
            Err(error) => return Err(error),
        };
    }
    let dir = Arc::new(dir);
    store.dirs.put(*gfid, dir.clone());
    Ok(Some(dir))
}

fn parked_name_of_dir(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Vec<u8>>, Errno> {
    if !store.parked_dirs.contains(gfid) {
        return Ok(None);
    }
    Ok(parked_names_of(store, gfid)?.into_iter().next())
}

/// The names of an object below `parked`, in order.
pub(super) fn parked_names_of(store: &mut PosixStore, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
    if !store.parked_dirs.contains(gfid) && !store.parked_links.contains_key(gfid) {
        return Ok(Vec::new());
    }
    let mut names = Vec::new();
    for name in own_names(&store.parked)? {
        match store.read_meta_at(&proc_path(&store.parked, &name)) {
            Ok(Some(meta)) if meta.gfid == *gfid => names.push(name),
            Ok(_) | Err(ReadError::Damaged(_)) => {}
            Err(ReadError::Errno(error)) => return Err(error),
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Where a directory lies, if not in the limbo.
pub(super) fn place_of_dir(store: &PosixStore, gfid: &Gfid) -> Result<Option<Place>, Errno> {
    let place = store.dir_place(gfid)?.filter(|(parent, _)| *parent != limbo_gfid());
    Ok(place.map(|(parent, name)| Place { parent: parent.0, name }))
}

/// Changes entries of a directory whose times are those of its object.
pub(super) fn keeping_times<R>(
    store: &mut PosixStore,
    dir: &File,
    change: impl FnOnce(&mut PosixStore) -> Result<R, Errno>,
) -> Result<R, Errno> {
    let stat = fs::fstat(dir).map_err(errno)?;
    let result = change(store);
    let mtime = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ };
    let times = Timestamps { last_access: UTIME_OMIT, last_modification: mtime };
    fs::futimens(dir, &times).map_err(errno)?;
    result
}

/// The directory is here, and where it is to be unless something is in the way.
pub(super) fn put_dir(store: &mut PosixStore, meta: &Meta, state: &ObjectState) -> Result<(), Errno> {
    let gfid = &meta.gfid;
    if *gfid == Gfid::ROOT {
        return Ok(());
    }
    if let Some(place) = &state.place {
        check_place(&place.parent(), &place.name)?;
    }
    if any_dir(store, gfid)?.is_none() {
        make_dir_in_limbo(store, meta)?;
    }
    let parked = parked_name_of_dir(store, gfid)?;
    match (state.parked.first(), &parked) {
        (Some(wanted), Some(here)) if wanted == here => {}
        (Some(wanted), _) => {
            unpark_dir(store, gfid)?;
            park_healed_dir(store, gfid, wanted)?;
        }
        (None, Some(_)) => unpark_dir(store, gfid)?,
        (None, None) => {}
    }
    match &state.place {
        // The handle of what is parked says where it is given back.
        Some(place) if !state.parked.is_empty() => store.put_dir_handle(gfid, &place.parent(), &place.name),
        place if state.parked.is_empty() => settle_place(store, meta, place.as_ref()),
        _ => Ok(()),
    }
}

/// In `tmp`, which a start empties, until it is whole.
fn make_dir_in_limbo(store: &mut PosixStore, meta: &Meta) -> Result<(), Errno> {
    let name = meta.gfid.hex();
    unless(fs::mkdirat(&store.tmp, name.as_str(), Mode::RWXU), Sys::EXIST)?;
    let fd = open_dir(&store.tmp, name.as_bytes())?;
    fs::fsetxattr(&fd, META_XATTR, &store.stored_meta(meta)).map_err(errno)?;
    store.put_dir_handle(&meta.gfid, &limbo_gfid(), name.as_bytes())?;
    fs::renameat(&store.tmp, name.as_str(), &store.limbo, name.as_str()).map_err(errno)?;
    store.dirs.put(meta.gfid, Arc::new(fd));
    Ok(())
}

/// The parent of a directory may come later than the directory: its own key makes it whole.
pub(super) fn ensure_parent(store: &mut PosixStore, gfid: &Gfid) -> Result<Arc<File>, Errno> {
    replace_lost_records(store, gfid)?;
    if let Some(dir) = any_dir(store, gfid)? {
        return Ok(dir);
    }
    make_dir_in_limbo(store, &placeholder(store, gfid))?;
    any_dir(store, gfid)?.ok_or(Errno::EIO)
}

/// Gives placeholder records to a directory and its ancestors where a repair of the file system has dropped theirs. No heal
/// could reach them otherwise. Their own keys complete them, or else a comparison, because they may not be dirty.
pub(super) fn replace_lost_records(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let (mut at, mut way) = (*gfid, Vec::new());
    while way.len() < DEPTH_MAX
        && matches!(store.dir(&at), Err(Errno::ENODATA))
        && let Some((parent, name)) = store.dir_place(&at)?
    {
        way.push((std::mem::replace(&mut at, parent), parent, name));
    }
    for (gfid, parent, name) in way.into_iter().rev() {
        if matches!(store.dir(&gfid), Err(Errno::ENODATA)) {
            let dir = open_dir(&*store.physical_dir(&parent)?, &name)?;
            fs::fsetxattr(&dir, META_XATTR, &store.stored_meta(&placeholder(store, &gfid))).map_err(errno)?;
            store.unreadable.request_comparison();
        }
    }
    Ok(())
}

fn placeholder(store: &PosixStore, gfid: &Gfid) -> Meta {
    let time = Timestamp::default();
    Meta {
        gfid: *gfid,
        kind: Kind::Directory,
        flags: 0,
        project: 0,
        btime: time,
        ctime: time,
        position: Position::default(),
        rdev: 0,
        home: store.set,
        subdirs: 0,
        spread: Vec::new(),
    }
}

fn unpark_dir(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let Some(name) = parked_name_of_dir(store, gfid)? else { return Ok(()) };
    store.seen.clear();
    fs::renameat(&store.parked, &name[..], &store.limbo, gfid.hex()).map_err(errno)?;
    store.put_dir_handle(gfid, &limbo_gfid(), gfid.hex().as_bytes())?;
    store.parked_dirs.remove(gfid);
    Ok(())
}

/// What is parked is empty: what is in it here comes out.
fn park_healed_dir(store: &mut PosixStore, gfid: &Gfid, name: &[u8]) -> Result<(), Errno> {
    empty_out(store, gfid)?;
    dir_to_limbo(store, gfid)?;
    fs::renameat(&store.limbo, gfid.hex(), &store.parked, name).map_err(errno)?;
    store.dirs.pop(gfid);
    store.metas.pop(gfid);
    store.parked_dirs.insert(*gfid);
    Ok(())
}

/// A directory that is healed lies in its place or in the limbo: left in an old one, it could lie above what it is to be
/// below. The copy of another set's directory follows its home without a name's key (PROTOCOL 26).
fn settle_place(store: &mut PosixStore, meta: &Meta, wanted: Option<&Place>) -> Result<(), Errno> {
    let here = place_of_dir(store, &meta.gfid)?;
    if here.as_ref() == wanted {
        return Ok(());
    }
    dir_to_limbo(store, &meta.gfid)?;
    let Some(place) = wanted else { return Ok(()) };
    ensure_parent(store, &place.parent())?;
    // What is in the way has a key of its own, which puts both right.
    put_dir_at(store, &meta.gfid, place).map(drop)
}

/// Moves a directory from the limbo to its place; false if something is in the way.
pub(super) fn put_dir_at(store: &mut PosixStore, gfid: &Gfid, place: &Place) -> Result<bool, Errno> {
    let parent = any_dir(store, &place.parent())?.ok_or(Errno::EIO)?;
    store.put_dir_handle(gfid, &place.parent(), &place.name)?;
    store.seen.clear();
    let name = gfid.hex();
    let moved = keeping_times(store, &parent, |store| {
        let new = RenameFlags::NOREPLACE;
        Ok(fs::renameat_with(&store.limbo, name.as_str(), &parent, &place.name[..], new))
    })?;
    if moved.is_ok() {
        return Ok(true);
    }
    store.put_dir_handle(gfid, &limbo_gfid(), name.as_bytes())?;
    match moved {
        Err(Sys::EXIST | Sys::NOTEMPTY | Sys::INVAL) => Ok(false),
        Err(_) if rebuild::is_stuck(&parent, &place.name) => Ok(false),
        other => other.map(|()| true).map_err(errno),
    }
}

/// A directory leaves its place, if it has one.
pub(super) fn dir_to_limbo(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let Some(place) = place_of_dir(store, gfid)? else { return Ok(()) };
    let parent = any_dir(store, &place.parent())?.ok_or(Errno::EIO)?;
    keeping_times(store, &parent, |store| move_out(store, gfid, &parent, &place.name))
}

fn move_out(store: &mut PosixStore, gfid: &Gfid, parent: &File, physical: &[u8]) -> Result<(), Errno> {
    keeping::note_name(store, gfid, parent, physical);
    let name = gfid.hex();
    store.seen.clear();
    fs::renameat(parent, physical, &store.limbo, name.as_str()).map_err(errno)?;
    store.put_dir_handle(gfid, &limbo_gfid(), name.as_bytes())
}

/// Takes out whatever has a physical name. The file of a name that a damage has taken the handle from gets it back,
/// so that nothing is deleted here that no key says is gone.
pub(super) fn take_out_physical(store: &mut PosixStore, dir: &File, name: &[u8]) -> Result<(), Errno> {
    let path = proc_path(dir, name);
    let meta = match store.read_meta_at(&path) {
        Ok(Some(meta)) => meta,
        Ok(None) => return Ok(()),
        Err(ReadError::Errno(error)) => return Err(error),
        Err(ReadError::Damaged(problem)) => return aside::put_aside(store, dir, name, &problem),
    };
    if meta.kind == Kind::Directory {
        return move_out(store, &meta.gfid, dir, name);
    }
    let mut no_bytes: [u8; 0] = [];
    if object::file_is_orphan(store, &meta.gfid)?.is_none()
        && fs::lgetxattr(&path[..], GONE_XATTR, &mut no_bytes[..]).is_err()
    {
        store.make_bucket(&meta.gfid)?;
        let link = || fs::linkat(dir, name, &store.handles, handle_path(&meta.gfid));
        store.checksums.relink(&meta.gfid, link).map_err(errno)?;
        if let Some((doubt, room)) = store.removed_without_handle.pop(&meta.gfid) {
            keeping::keep(store, &meta.gfid, doubt, room)?;
        }
    }
    store.seen.clear();
    keeping::note_name(store, &meta.gfid, dir, name);
    unless(fs::unlinkat(dir, name, AtFlags::empty()), Sys::NOENT)?;
    keeping::restore_path(store, &meta.gfid);
    Ok(())
}

/// Everything that is in a directory which has no entry where its state counts.
fn empty_out(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let Some(dir) = any_dir(store, gfid)? else { return Ok(()) };
    for name in own_names(&dir)? {
        take_out_physical(store, &dir, &name)?;
    }
    Ok(())
}

/// The directory is gone where its state counts, with the claims of names in it or without them.
pub(super) fn drop_dir(store: &mut PosixStore, gfid: &Gfid, keeps_claims: bool) -> Result<(), Errno> {
    if !keeps_claims {
        store.claims.clear(gfid)?;
    }
    if any_dir(store, gfid)?.is_some() {
        empty_out(store, gfid)?;
        unpark_dir(store, gfid)?;
        dir_to_limbo(store, gfid)?;
        unless(fs::unlinkat(&store.limbo, gfid.hex(), AtFlags::REMOVEDIR), Sys::NOENT)?;
    }
    store.forget_dir(gfid)
}
