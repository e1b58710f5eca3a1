//! Frees the names of unreadable inodes. The kernel can neither unlink nor replace them, so their directory is replaced.
//!
//! ```text
//! an empty twin in .brickfs/rebuilding ─▶ exchange the two ─▶ move the entries back ─▶ the rest to .brickfs/damaged
//! ```
//!
//! `finish` performs the last two steps, also after a crash. Before the exchange it finds nothing to move. An entry that
//! stays behind is replaced by a *stub*, a file without a record, so that it remains unreadable instead of looking deleted.

use super::super::{PosixStore, object, place};
use crate::BrickStore as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::apply::unless;
use crate::posix::{ReadError, errno, open_dir, own_names, proc_path, read_meta};
use crate::unreadable::is_damage;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::META_XATTR;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, RenameFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno as Sys;
use std::sync::Arc;

const REBUILDING: &str = "rebuilding";
/// Follows the gfid in the name of a twin if that is for the gfid's bucket, and not for its directory.
const BUCKET: &str = ".bucket";

/// The directory below `handles` that has an object's handle.
pub(super) fn bucket_of(gfid: &Gfid) -> String {
    format!("{:02x}/{:02x}", gfid.0[0], gfid.0[1])
}

/// Opens a directory in `.brickfs`, and creates it if necessary.
pub(super) fn own_dir(store: &PosixStore, name: &str) -> Result<File, Errno> {
    let path = format!("{DOT_DIR}/{name}");
    unless(fs::mkdirat(&store.root, path.as_str(), Mode::RWXU), Sys::EXIST)?;
    open_dir(&store.root, path.as_bytes())
}

/// Whether the inode or the record of an entry gives a read error.
pub(in crate::posix) fn is_stuck(dir: &File, name: &[u8]) -> bool {
    let record = read_meta(|bytes| fs::lgetxattr(proc_path(dir, name), META_XATTR, bytes));
    matches!(record, Err(ReadError::Errno(error)) if is_damage(error))
}

/// A stub has one byte, because an empty handle without a record counts as an interrupted creation.
pub(in crate::posix) fn is_stub(dir: &File, name: &[u8]) -> bool {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|it| (it.st_mode, it.st_size) == (libc::S_IFREG, 1))
        && fs::lgetxattr(proc_path(dir, name), META_XATTR, &mut [][..]) == Err(Sys::NODATA)
}

fn put_stub(store: &PosixStore, dir: &File, name: &[u8]) -> Result<(), Sys> {
    let stub = fs::openat(&store.tmp, "stub", OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    fs::ftruncate(&stub, 1)?;
    fs::renameat_with(&store.tmp, "stub", dir, name, RenameFlags::NOREPLACE)
}

/// Deletes a stub. Anything else goes to `.brickfs/damaged`, where a repair of the file system may bring it back.
pub(in crate::posix) fn discard(store: &PosixStore, dir: &File, name: &[u8]) -> Result<(), Errno> {
    if is_stub(dir, name) {
        return fs::unlinkat(dir, name, AtFlags::empty()).map_err(errno);
    }
    let kept = format!("{:016x}", fs::random(dir) as u64);
    fs::renameat(dir, name, &own_dir(store, "damaged")?, kept.as_str()).map_err(errno)?;
    tracing::warn!(brick = %store.path.display(), "unreadable files were moved to {DOT_DIR}/damaged/{kept}");
    Ok(())
}

/// Rebuilds a directory of the volume. EIO for the root, which cannot be replaced.
pub(super) fn rebuild_dir(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let (parent, name) = store.dir_place(gfid)?.filter(|_| *gfid != Gfid::ROOT).ok_or(Errno::EIO)?;
    let (above, old, meta) = (store.physical_dir(&parent)?, store.dir(gfid)?, store.meta(gfid)?);
    // Changing a directory with a damaged block could shut the file system down.
    own_names(&old)?;
    let (stat, twins) = (fs::fstat(&old).map_err(errno)?, own_dir(store, REBUILDING)?);
    fs::mkdirat(&twins, gfid.hex(), Mode::RWXU).map_err(errno)?;
    let twin = open_dir(&twins, gfid.hex().as_bytes())?;
    fs::fchown(&twin, Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid))).map_err(errno)?;
    fs::fsetxattr(&twin, META_XATTR, &store.stored_meta(&meta)).map_err(errno)?;
    for (name, value) in object::read_xattrs(&proc_path(&old, b"."))? {
        if !crate::xattrs::is_private(&name) {
            fs::fsetxattr(&twin, &name[..], &value).map_err(errno)?;
        }
    }
    fs::fchmod(&twin, Mode::from_raw_mode(stat.st_mode & 0o7777)).map_err(errno)?;
    let mtime = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ };
    fs::futimens(&twin, &Timestamps { last_access: mtime, last_modification: mtime }).map_err(errno)?;
    store.dirs.pop(gfid);
    store.seen.clear();
    place::keeping_times(store, &above, |_| {
        fs::renameat_with(&twins, gfid.hex(), &above, &name[..], RenameFlags::EXCHANGE).map_err(errno)
    })?;
    finish(store)
}

/// Rebuilds the bucket of an object. EIO if a directory's handle would stay behind, because that would look deleted.
pub(super) fn rebuild_bucket(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let old = open_dir(&store.handles, bucket_of(gfid).as_bytes())?;
    if own_names(&old)?.iter().any(|name| name.ends_with(b".d") && is_stuck(&old, name)) {
        return Err(Errno::EIO);
    }
    let (twins, twin) = (own_dir(store, REBUILDING)?, gfid.hex() + BUCKET);
    fs::mkdirat(&twins, twin.as_str(), Mode::RWXU).map_err(errno)?;
    fs::renameat_with(&twins, twin, &store.handles, bucket_of(gfid), RenameFlags::EXCHANGE).map_err(errno)?;
    finish(store)
}

/// Completes the rebuild that is under way, if there is one.
pub(in crate::posix) fn finish(store: &mut PosixStore) -> Result<(), Errno> {
    let twins = match open_dir(&store.root, format!("{DOT_DIR}/{REBUILDING}").as_bytes()) {
        Err(Errno::ENOENT) => return Ok(()),
        opened => opened?,
    };
    for twin in own_names(&twins)? {
        let Some(gfid) = super::super::walk::id_of(&twin) else { continue };
        if fs::unlinkat(&twins, &twin[..], AtFlags::REMOVEDIR).is_ok() {
            continue;
        }
        let new = match twin.ends_with(BUCKET.as_bytes()) {
            true => Some(Arc::new(open_dir(&store.handles, bucket_of(&gfid).as_bytes())?)),
            false => place::any_dir(store, &gfid)?,
        };
        if let Some(new) = new {
            place::keeping_times(store, &new, |store| move_entries(store, &open_dir(&twins, &twin)?, &new))?;
        }
        store.seen.clear();
        discard(store, &twins, &twin)?;
    }
    Ok(())
}

fn move_entries(store: &PosixStore, old: &File, new: &File) -> Result<(), Errno> {
    for name in own_names(old)? {
        let moved = match is_stuck(old, &name) {
            true => put_stub(store, new, &name),
            false => fs::renameat_with(old, &name[..], new, &name[..], RenameFlags::NOREPLACE),
        };
        unless(moved, Sys::EXIST)?;
    }
    Ok(())
}
