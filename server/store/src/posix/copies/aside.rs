//! What a hand has put into a brick, or robbed of its record, out of the way of a heal: kept in `.brickfs/aside`, never deleted.

use super::PosixStore;
use super::unreadable::rebuild;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::apply::unless;
use crate::posix::{ReadError, errno, handle_path, open_dir, proc_path};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::Mode;
use rustix::io::Errno as Sys;

/// Longest part of a name that is kept behind the number.
const NAME_PART_MAX: usize = 200;

/// Moves an entry of a directory away.
pub(super) fn put_aside(store: &mut PosixStore, dir: &File, name: &[u8], problem: &str) -> Result<(), Errno> {
    if rebuild::is_stub(dir, name) {
        return rebuild::discard(store, dir, name);
    }
    let path = format!("{DOT_DIR}/aside");
    unless(fs::mkdirat(&store.root, path.as_str(), Mode::RWXU), Sys::EXIST)?;
    let aside = open_dir(&store.root, path.as_bytes())?;
    let shown = name.escape_ascii().to_string();
    let mut kept = format!("{:016x}-", fs::random(dir) as u64).into_bytes();
    kept.extend_from_slice(&name[..name.len().min(NAME_PART_MAX)]);
    store.seen.clear();
    fs::renameat(dir, name, &aside, &kept[..]).map_err(errno)?;
    let (brick, kept) = (store.path.display(), kept.escape_ascii().to_string());
    tracing::warn!(%brick, problem, "'{shown}' blocked a heal and was moved to {path}/{kept}");
    Ok(())
}

/// The same of a file whose record is damaged: it is made anew.
pub(super) fn put_damaged_aside(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let path = handle_path(gfid);
    match store.read_meta_at(&proc_path(&store.handles, path.as_bytes())) {
        Err(ReadError::Damaged(problem)) if !store.drop_unfinished_file(gfid)? => {
            store.files.pop(gfid);
            store.metas.pop(gfid);
            let (bucket, name) = path.rsplit_once('/').ok_or(Errno::EIO)?;
            let bucket = open_dir(&store.handles, bucket.as_bytes())?;
            store.checksums.clone().delete(gfid, || put_aside(store, &bucket, name.as_bytes(), &problem))
        }
        _ => Ok(()),
    }
}
