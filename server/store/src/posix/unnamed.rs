//! Moves files without a name between `handles` and `orphans`. Both moves can be repeated after a crash.

use super::apply::unless;
use super::{PosixStore, handle_path};
use crate::BrickStore as _;
use crate::fs;
use crate::posix::parts;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Place, Stamp};
use brickfs_records::meta::IS_UNNAMED;
use rustix::io::Errno as Sys;

/// From now on only open descriptors keep the file.
pub(super) fn make_orphan(store: &mut PosixStore, gfid: Gfid) -> Result<(), Errno> {
    if parts::is_filed(store, &gfid) {
        return Ok(());
    }
    store.orphaned.insert(gfid);
    unless(fs::renameat(&store.handles, handle_path(&gfid), &store.orphans, gfid.hex()), Sys::NOENT)
}

/// Gives a file its first name. It leaves `orphans` before that, so a sweep never deletes the handle of a named file.
pub(super) fn link(store: &mut PosixStore, gfid: Gfid, place: &Place, at: &Stamp) -> Result<(), Errno> {
    let handle = handle_path(&gfid);
    store.make_bucket(&gfid)?;
    unless(fs::renameat(&store.orphans, gfid.hex(), &store.handles, handle.as_str()), Sys::NOENT)?;
    store.orphaned.remove(&gfid);
    if let Err(error) = store.link_handle(&handle, place, gfid) {
        // After a power loss the flag can be left on a file that has a name.
        if store.link_count(&gfid)? == 0 {
            make_orphan(store, gfid)?;
        }
        return Err(error);
    }
    store.rewrite_meta(&gfid, |meta| {
        (meta.ctime, meta.position) = (at.time, at.position);
        meta.flags &= !IS_UNNAMED;
    })
}
