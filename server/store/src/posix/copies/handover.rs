//! The steps of a handover on a POSIX brick. In each, the change of the home in the object's record comes last, so a
//! step that a crash interrupts is applied again in full.

use super::data::read_extents;
use super::object::{self, ObjectState, read_xattrs};
use crate::BrickStore as _;
use crate::WritableStore as _;
use crate::checksums::DAMAGED;
use crate::coded::CodedStore as _;
use crate::fs;
use crate::posix::apply::{UTIME_OMIT, unless};
use crate::posix::parts;
use crate::posix::{PosixStore, errno, handle_path, proc_path};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_records::effect::{Place, Rest, Stamp};
use brickfs_records::handover::{HandoverStep, Image, Piece, PieceReader};
use brickfs_records::meta::{META_XATTR, Meta, Position};
use brickfs_records::stripe_record::STRIPE_XATTR;
use rustix::fs::{AtFlags, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno as Sys;

pub(in crate::posix) fn apply_handover(store: &mut PosixStore, step: &HandoverStep, at: &Stamp) -> Result<(), Errno> {
    match step {
        HandoverStep::Stage { gfid, kind, from, target } => stage_file(store, *gfid, (*kind, *from), target, at),
        HandoverStep::Settle { gfid, image } => settle(store, gfid, image, at),
        HandoverStep::Arrive { gfid, places } => arrive(store, gfid, places, at),
        HandoverStep::Depart { gfid, places } => depart(store, gfid, places, at),
        HandoverStep::AddNames { gfid, places } => add_names(store, gfid, places).map(drop),
        HandoverStep::DropNames { gfid, places } => drop_names(store, gfid, places),
        HandoverStep::AddXattrs { gfid, xattrs } => {
            let reached = object::reach(store, gfid)?.ok_or(Errno::ESTALE)?;
            let set = |(name, value): &(Vec<u8>, Vec<u8>)| fs::lsetxattr(&reached.path, name, value);
            xattrs.iter().try_for_each(set).map_err(errno)
        }
        // The position is the old home's, and means nothing to the new one.
        HandoverStep::Redirect { gfid, home } if store.has_dir(gfid)? => store.rewrite_meta(gfid, |meta| {
            (meta.home, meta.position, meta.spread) = (*home, Position::default(), Vec::new());
        }),
        HandoverStep::Restore { gfid, mtime, subdirs } if store.has_dir(gfid)? => {
            store.changes.count(gfid);
            subdirs.map_or(Ok(()), |subdirs| store.rewrite_meta(gfid, |meta| meta.subdirs = subdirs))?;
            mtime.map_or(Ok(()), |mtime| set_dir_mtime(store, gfid, mtime))
        }
        HandoverStep::Redirect { .. } | HandoverStep::Restore { .. } => Ok(()),
    }
}

fn set_dir_mtime(store: &mut PosixStore, gfid: &Gfid, mtime: Timestamp) -> Result<(), Errno> {
    let last_modification = Timespec { tv_sec: mtime.sec, tv_nsec: mtime.nsec.into() };
    let times = Timestamps { last_access: UTIME_OMIT, last_modification };
    fs::futimens(&*store.dir(gfid)?, &times).map_err(errno)
}

/// Runs a change of physical entries that is no change of the directories for programs, such as the making of a copy.
pub(in crate::posix) fn keeping_mtimes(
    store: &mut PosixStore,
    dirs: &[Gfid],
    change: impl FnOnce(&mut PosixStore) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let mtime = |dir: &Gfid| Some((*dir, store.attr(dir).ok()?.mtime));
    let before: Vec<(Gfid, Timestamp)> = dirs.iter().filter_map(mtime).collect();
    change(store)?;
    before.iter().try_for_each(|(dir, mtime)| set_dir_mtime(store, dir, *mtime))
}

/// The file is made in `tmp`, which a start empties, so that no orphan is ever without its record.
fn stage_file(
    store: &mut PosixStore,
    gfid: Gfid,
    (kind, home): (Kind, SetId),
    target: &[u8],
    at: &Stamp,
) -> Result<(), Errno> {
    let name = gfid.hex();
    unless(fs::unlinkat(&store.tmp, name.as_str(), AtFlags::empty()), Sys::NOENT)?;
    if kind == Kind::Symlink {
        fs::symlinkat(&store.tmp, name.as_str(), target).map_err(errno)?;
    } else {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        fs::openat(&store.tmp, name.as_str(), flags, Mode::RUSR | Mode::WUSR).map_err(errno)?;
    }
    let (btime, ctime, position, spread) = (at.time, at.time, at.position, Vec::new());
    let meta = Meta { gfid, kind, flags: 0, project: 0, btime, ctime, position, home, rdev: 0, subdirs: 0, spread };
    let path = proc_path(&store.tmp, name.as_bytes());
    fs::lsetxattr(path, META_XATTR, &store.stored_meta(&meta)).map_err(errno)?;
    // A crash in the middle of an earlier departure or heal can leave a handle without a name.
    let unlink = || unless(fs::unlinkat(&store.handles, handle_path(&gfid), AtFlags::empty()), Sys::NOENT);
    store.checksums.delete(&gfid, unlink)?;
    store.files.pop(&gfid);
    parts::unfile(store, &gfid)?;
    store.orphaned.insert(gfid);
    store
        .checksums
        .create(&gfid, || fs::renameat(&store.tmp, name.as_str(), &store.orphans, name.as_str()).map_err(errno))?;
    store.metas.put(gfid, meta);
    parts::file_new(store, &gfid)
}

fn settle(store: &mut PosixStore, gfid: &Gfid, image: &Image, at: &Stamp) -> Result<(), Errno> {
    let (own, reached) = object::record_here(store, gfid)?.ok_or(Errno::ESTALE)?;
    let mut meta = Meta::decode(&image.record).map_err(|_| Errno::EPROTO)?;
    if (meta.gfid, meta.kind) != (own.gfid, own.kind) {
        return Err(Errno::EPROTO);
    }
    // The position of a directory's copy is its home's.
    let position = if own.kind == Kind::Directory { own.position } else { at.position };
    (meta.home, meta.subdirs, meta.position) = (own.home, own.subdirs, position);
    meta.set_spread(store.set, 0);
    let reserved = read_xattrs(&reached.path)?.into_iter().filter(|(name, _)| is_reserved(name));
    let Image { perm, uid, gid, size, atime, mtime, .. } = *image;
    let xattrs = image.xattrs.iter().cloned().chain(reserved).collect();
    let (record, target, parked) = Default::default();
    let state = ObjectState {
        record,
        perm,
        uid,
        gid,
        size,
        atime,
        mtime,
        target,
        xattrs,
        is_orphan: false,
        place: None,
        parked,
    };
    object::settle_attributes(store, &meta, &state)
}

/// Returns whether the object is still staged.
fn add_names(store: &mut PosixStore, gfid: &Gfid, places: &[Place]) -> Result<bool, Errno> {
    let meta = match store.meta(gfid) {
        Ok(meta) if meta.home != store.set => meta,
        // It has arrived, and may have been renamed or removed since.
        Ok(_) | Err(Errno::ESTALE) => return Ok(false),
        Err(error) => return Err(error),
    };
    if meta.kind != Kind::Directory && !places.is_empty() {
        let handle = handle_path(gfid);
        store.make_bucket(gfid)?;
        unless(fs::renameat(&store.orphans, gfid.hex(), &store.handles, handle.as_str()), Sys::NOENT)?;
        store.orphaned.remove(gfid);
        places.iter().try_for_each(|place| store.link_handle(&handle, place, *gfid))?;
    }
    Ok(true)
}

fn arrive(store: &mut PosixStore, gfid: &Gfid, places: &[Place], at: &Stamp) -> Result<(), Errno> {
    if !add_names(store, gfid, places)? {
        return Ok(());
    }
    let home = store.set;
    store.rewrite_meta(gfid, |meta| (meta.home, meta.position) = (home, at.position))?;
    parts::file_new(store, gfid)
}

fn drop_names(store: &mut PosixStore, gfid: &Gfid, places: &[Place]) -> Result<(), Errno> {
    for place in places {
        if store.bears(gfid, &place.parent(), &place.name)? {
            let parent = store.dir(&place.parent())?;
            store.seen.clear();
            unless(fs::unlinkat(&parent, &place.name[..], AtFlags::empty()), Sys::NOENT)?;
        }
    }
    Ok(())
}

fn depart(store: &mut PosixStore, gfid: &Gfid, places: &[Place], at: &Stamp) -> Result<(), Errno> {
    drop_names(store, gfid, places)?;
    store.settle_rest(gfid, Rest::Gone, at)?;
    store.delete_orphan(gfid)
}

pub(in crate::posix) fn read_image(store: &mut PosixStore, gfid: &Gfid) -> Result<Image, Errno> {
    let state = object::read_object(store, gfid)?.ok_or(Errno::ESTALE)?;
    let ObjectState { record, perm, uid, gid, size, atime, mtime, target, mut xattrs, .. } = state;
    xattrs.retain(|(name, _)| !is_reserved(name));
    let size = store.checksums.size_of(gfid, size);
    Ok(Image { record, perm, uid, gid, size, atime, mtime, target, xattrs })
}

pub(in crate::posix) fn piece_reader(store: &mut PosixStore, gfid: &Gfid) -> Result<PieceReader, Errno> {
    let (file, disk, checksums, gfid) = (store.file(gfid)?, store.disk, store.checksums.clone(), *gfid);
    // A move must not take coded rows for holes.
    let (map, guard) = (store.row_map(&gfid)?, store.guard_plain(&gfid, 0..0)?);
    Ok(Box::new(move |start, end| {
        if map.as_ref().is_some_and(|map| map.overlaps(start..end)) {
            return Err(crate::coded::CODED);
        }
        guard.check()?;
        let (end, extents) = loop {
            let repairs = checksums.repaired_pieces();
            let (end, extents) = read_extents(disk, &file, (start, end), PIECE_BYTES)?;
            if !checksums.verify(&gfid, start..end)?.is_empty() {
                return Err(DAMAGED);
            }
            // Otherwise the data may have been read before a repair and verified after it.
            if checksums.repaired_pieces() == repairs {
                break (end, extents);
            }
        };
        guard.check()?;
        let extents = extents.into_iter().map(|extent| (extent.offset, extent.bytes.into())).collect();
        Ok(Piece { start, end, extents })
    }))
}

/// Whether an extended attribute stays on its brick. The stripe record moves with its file.
fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(RESERVED_XATTR_PREFIX) && name != STRIPE_XATTR
}
