//! Takes a file out of the volume without deleting it, and finds its former path. `crate::aside` stores it.

use super::{PosixStore, object};
use crate::BrickStore as _;
use crate::aside::{PATH_DEPTH_MAX, Room};
use crate::fs::{self, File};
use crate::posix::dirs::{limbo_gfid, read_meta_of_dir};
use crate::posix::errno;
use crate::posix::freeing::unlink_last;
use crate::unreadable::UnreadableStore as _;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::piece_of;
use brickfs_replication::absence::{Doubt, LocalFile};
use brickfs_replication::key::Key;

/// See `HealStore::file_worth_keeping`.
pub fn worth_keeping(store: &mut PosixStore, gfid: &Gfid) -> Option<LocalFile> {
    judge(store, gfid).unwrap_or_else(|_| {
        // A file that stays unreadable cannot be moved. Its heal leaves it in `.brickfs/damaged` instead.
        let can_be_moved = !store.is_unreadable(&Key::Object { gfid: *gfid });
        can_be_moved.then_some(LocalFile { changed_at: None, is_blank: false, had_name: true })
    })
}

fn judge(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<LocalFile>, Errno> {
    let is_part = store.is_striped && piece_of(*gfid) != 0;
    if object::file_is_orphan(store, gfid)?.is_none_or(|is_orphan| is_orphan && !is_part) {
        return Ok(None);
    }
    let Some(at) = object::reach(store, gfid)? else { return Ok(None) };
    let (stat, meta) = (fs::lstat(&at.path[..]).map_err(errno)?, store.read_meta_at(&at.path).ok().flatten());
    let own_links = 1 + u64::from(store.parked_links.get(gfid).copied().unwrap_or(0));
    let had_name = stat.st_nlink > own_links || store.aside.former_name(gfid).is_some();
    let is_file = meta.as_ref().is_some_and(|meta| meta.kind == Kind::File);
    Ok((stat.st_size > 0 || (is_file && had_name)).then(|| LocalFile {
        changed_at: meta.as_ref().map(|meta| meta.position),
        is_blank: stat.st_size == 0 && meta.as_ref().is_some_and(|meta| meta.ctime == meta.btime),
        had_name,
    }))
}

/// See `WritableStore::set_aside`.
pub fn keep(store: &mut PosixStore, gfid: &Gfid, doubt: Doubt, room: Room) -> Result<(), Errno> {
    let Some(is_orphan) = object::file_is_orphan(store, gfid)? else {
        store.removed_without_handle.put(*gfid, (doubt, room));
        return Ok(());
    };
    let aside = store.aside.clone();
    object::drop_file(store, gfid, is_orphan, |dir, handle| {
        if aside.take((dir, handle), gfid, doubt, room)? { Ok(()) } else { unlink_last(dir, handle) }
    })?;
    restore_path(store, gfid);
    Ok(())
}

/// Remembers a name that a heal is about to remove.
pub(super) fn note_name(store: &PosixStore, gfid: &Gfid, dir: &File, name: &[u8]) {
    if let Ok(parent) = read_meta_of_dir(dir) {
        store.aside.note_name(*gfid, parent.gfid, name);
    }
}

/// Gives a file that is set aside its former path, once it has no name in the volume. After a failure it stays in `by-id`.
pub(super) fn restore_path(store: &PosixStore, gfid: &Gfid) {
    if let Some(shelf) = store.aside.find_unnamed(gfid).transpose()
        && let Some((parent, name)) = store.aside.former_name(gfid)
        && let Err(error) =
            shelf.and_then(|it| store.aside.give_path(gfid, it, &former_path(store, parent), &name)).map_err(errno)
    {
        tracing::warn!(%gfid, "'{}' is set aside without its path: {error}", name.escape_ascii());
    }
}

/// The components of a directory's path. Where the way up is unknown, it begins with a gfid.
fn former_path(store: &PosixStore, mut dir: Gfid) -> Vec<Vec<u8>> {
    let mut path = Vec::new();
    while dir != Gfid::ROOT {
        let place = store.dir_place(&dir).ok().flatten().filter(|(parent, _)| *parent != limbo_gfid());
        let place = place.or_else(|| store.aside.former_name(&dir)).filter(|_| path.len() + 1 < PATH_DEPTH_MAX);
        let (parent, name) = place.unwrap_or_else(|| (Gfid::ROOT, dir.hex().into_bytes()));
        path.insert(0, name);
        dir = parent;
    }
    path
}
