//! Where the parts of striped files are kept. From cluster version 8, a part is *filed* as `handles/XX/YY/<gfid>.p`, where
//! it costs no memory and no listing of `orphans`. A part that is moving here stays in `orphans` until it has arrived.
//!
//! Each replica files its parts by itself, with one rename. Both places are valid, so a crash can interrupt that anywhere.

use super::{PosixStore, errno, handle_path};
use crate::BrickStore as _;
use crate::condition::BrickCondition as _;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::piece_of;
use rustix::fs::AtFlags;
use std::ops::Bound::{Excluded, Unbounded};

/// The path of a filed part below `handles`.
pub fn part_path(gfid: &Gfid) -> String {
    format!("{}.p", handle_path(gfid))
}

/// The directory and the path that a file without a name has, if it exists.
pub(super) fn orphan_place<'a>(store: &'a PosixStore, gfid: &Gfid) -> (&'a File, String) {
    match piece_of(*gfid) == 0 || store.orphaned.contains(gfid) {
        true => (&store.orphans, gfid.hex()),
        false => (&store.handles, part_path(gfid)),
    }
}

/// The same as one path.
pub(super) fn orphan_path(store: &PosixStore, gfid: &Gfid) -> Vec<u8> {
    let (dir, path) = orphan_place(store, gfid);
    fs::proc_path(dir, path.as_bytes())
}

/// Whether this is a filed part. One that cannot be read counts, so that nobody takes it for deleted.
pub(super) fn is_filed(store: &PosixStore, gfid: &Gfid) -> bool {
    let stat = || fs::statat(&store.handles, part_path(gfid), AtFlags::SYMLINK_NOFOLLOW);
    store.is_striped && piece_of(*gfid) != 0 && !matches!(stat(), Err(rustix::io::Errno::NOENT))
}

/// See `FileStore::unfiled_parts`.
pub(super) fn unfiled(store: &PosixStore, after: Gfid, max: usize) -> Vec<Gfid> {
    let parts = store.orphaned.range((Excluded(after), Unbounded)).filter(|gfid| piece_of(**gfid) != 0);
    parts.copied().take(if store.is_striped && store.has_cluster_8() { max } else { 0 }).collect()
}

/// Files an orphan if it is one of this set's parts, and returns whether it did.
pub(super) fn file(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    let is_due = store.is_striped && store.has_cluster_8() && piece_of(*gfid) != 0 && store.orphaned.contains(gfid);
    if !is_due || !store.meta(gfid).is_ok_and(|meta| meta.home == store.set) {
        return Ok(false);
    }
    store.make_bucket(gfid)?;
    fs::renameat(&store.orphans, gfid.hex(), &store.handles, part_path(gfid)).map_err(errno)?;
    Ok(store.orphaned.remove(gfid))
}

/// The same for a part that has just been created, moved or healed. A full disk leaves it to the background job.
pub(super) fn file_new(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    match file(store, gfid) {
        Ok(_) | Err(Errno::ENOSPC | Errno::EDQUOT) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Moves a filed part back to `orphans`, before a staged file takes its place.
pub(super) fn unfile(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    if is_filed(store, gfid) {
        fs::renameat(&store.handles, part_path(gfid), &store.orphans, gfid.hex()).map_err(errno)?;
        store.orphaned.insert(*gfid);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::mount_record::tests::{open, scratch};
    use crate::usage::UsageStore as _;
    use brickfs_common::ids::Gfid;
    use brickfs_common::stripes::with_piece;

    #[test]
    fn quotas_do_not_take_an_unfiled_part_for_a_deleted_file() {
        let brick = scratch("unfiled-part");
        let mut store = open(&brick);
        let [file, part] = [0, 1].map(|piece| with_piece(Gfid([7; 16]), piece));
        store.orphaned.extend([file, part]);
        assert_eq!(store.some_orphans(9), [file, part]);
        store.is_striped = true;
        assert_eq!(store.some_orphans(9), [file]);
        std::fs::remove_dir_all(brick).unwrap();
    }
}
