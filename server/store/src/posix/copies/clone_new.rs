//! Creates the plain files and names that a clone lacks, which is nearly all of its work. The steps of a heal give the
//! same result, but spend most of their system calls on finding out what is there.

use super::entry::EntryState;
use super::{Content, PosixStore, object, place};
use crate::posix::{errno, handle_path, tracked};
use crate::{BrickStore as _, WritableFile as _, fs};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::{META_XATTR, Meta};
use rustix::fs::{Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use std::sync::Arc;

/// Whether new files start without attributes. They could inherit an ACL from above the brick.
pub(super) fn starts_bare(image: &PosixStore) -> bool {
    object::read_xattrs(&fs::proc_path(&image.handles, b".")).is_ok_and(|found| found.is_empty())
}

/// Creates a regular file that the clone lacks, without its data. False if it needs the steps of a heal.
pub(super) fn create_file(image: &mut PosixStore, gfid: &Gfid, content: &[u8]) -> Result<bool, Errno> {
    let Content::Object(content) = Content::decode(content)? else { return Ok(false) };
    let plain = content.object.filter(|it| !it.is_orphan && it.parked.is_empty() && it.xattrs.is_empty());
    let Some(state) = plain else { return Ok(false) };
    let (meta, mode) = (Meta::decode(&state.record).map_err(|_| Errno::EPROTO)?, Mode::from_raw_mode(state.perm));
    image.make_bucket(gfid)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOATIME | OFlags::CLOEXEC;
    let create =
        || fs::openat(&image.handles, handle_path(gfid), flags, mode & Mode::from_raw_mode(0o777)).map_err(errno);
    let file = Arc::new(image.checksums.create(gfid, create)?);
    fs::fsetxattr(&file, META_XATTR, &image.stored_meta(&meta)).map_err(errno)?;
    image.syncing.close(image.files.put(*gfid, file.clone()));
    image.metas.put(*gfid, meta);
    let stat = fs::fstat(&file).map_err(errno)?;
    if (stat.st_uid, stat.st_gid) != (state.uid, state.gid) {
        fs::fchown(&file, Some(Uid::from_raw(state.uid)), Some(Gid::from_raw(state.gid))).map_err(errno)?;
    }
    if state.size > 0 {
        tracked::open(image, gfid)?.truncate(state.size)?;
    }
    if stat.st_mode & 0o7777 != state.perm {
        fs::fchmod(&file, mode).map_err(errno)?;
    }
    let time = |it: Timestamp| Timespec { tv_sec: it.sec, tv_nsec: it.nsec as _ };
    let times = Timestamps { last_access: time(state.atime), last_modification: time(state.mtime) };
    fs::futimens(&file, &times).map(|()| true).map_err(errno)
}

/// Gives a file a name that is free. False if that needs the steps of a heal.
pub(super) fn link_file(image: &mut PosixStore, parent: &Gfid, name: &[u8], content: &[u8]) -> Result<bool, Errno> {
    let Content::Entry(EntryState { object: Some((gfid, Kind::File)), claim: None, .. }) = Content::decode(content)?
    else {
        return Ok(false);
    };
    let has_parent = image.meta(parent).is_ok_and(|meta| !meta.is_placeholder());
    let Some(dir) = image.dir(parent).ok().filter(|_| has_parent) else { return Ok(false) };
    image.seen.clear();
    place::keeping_times(image, &dir, |image| {
        Ok(fs::linkat(&image.handles, handle_path(&Gfid(gfid)), &dir, name).is_ok())
    })
}
