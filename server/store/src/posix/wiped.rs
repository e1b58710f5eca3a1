//! Whether a hand has emptied the brick (R7): with `.brickfs`, or without it, as `rm -rf brick/*` does. What such a brick lacks
//! says nothing. Single names that are removed show only in a compare.
//!
//! A brick was emptied if it has no name that `*` matches, and a file that only its handle keeps. No effect leaves that once it is
//! done; a loss of power may, and so does a heal until its end.

use super::{PosixStore, errno, handle_path, open_dir};
use crate::fs;
use crate::walker::{Area, Walker};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::AtFlags;

/// Files that are looked at of those whose handles begin with one byte, evenly spread: a brick that is whole may have millions
/// below names with a dot.
const LOOKED_AT_MAX: usize = 64;
/// The handles from which they are chosen.
const LISTED_MAX: usize = 1_024;

/// Whether the brick's own directories were removed or rolled back while it is open. Asks no disk.
pub fn is_wiped(store: &PosixStore) -> bool {
    store.rollback.has_happened()
        || [&*store.tmp, &store.handles].into_iter().any(|dir| fs::fstat(dir).is_ok_and(|stat| stat.st_nlink == 0))
}

/// Whether it was emptied a moment ago, at the price of one fstat(2) where it was not. An effect sets the mtime of the root
/// directory itself; who leaves that to the kernel, which makes it the ctime, is a hand.
pub fn was_emptied(store: &mut PosixStore) -> bool {
    let Ok(root) = fs::fstat(&store.root) else { return false };
    let ctime = (root.st_ctime, root.st_ctime_nsec);
    if ctime != (root.st_mtime, root.st_mtime_nsec) || ctime == store.empty_at || has_shown_names(store) != Ok(false) {
        return false;
    }
    store.empty_at = ctime;
    has_nameless_file(store) == Ok(true)
}

/// Whether its root has a name that does not begin with a dot.
pub fn has_shown_names(store: &PosixStore) -> Result<bool, Errno> {
    for entry in fs::entries(open_dir(&store.root, b".")?).map_err(errno)? {
        if !entry.map_err(errno)?.name.starts_with(b".") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether there is a file that only its handle keeps; of many files, one of a sample.
pub fn has_nameless_file(store: &PosixStore) -> Result<bool, Errno> {
    let (mut walker, mut count) = (Walker::new(&store.path, &[Area::Files], Walker::START), 0);
    while walker.position().is_some() {
        let files = walker.step(LISTED_MAX)?;
        for file in files.iter().step_by(files.len().div_ceil(LOOKED_AT_MAX).max(1)) {
            let stat = fs::statat(&store.handles, handle_path(&file.gfid), AtFlags::SYMLINK_NOFOLLOW);
            if stat.map_err(errno)?.st_nlink == 1 {
                return Ok(true);
            }
        }
        count += files.len();
        if let Some(last) = files.last().filter(|_| count >= LISTED_MAX) {
            let Some(byte) = last.gfid.0[0].checked_add(1) else { break };
            let next = Gfid((u128::from(byte) << 120).to_be_bytes());
            (walker, count) = (Walker::new(&store.path, &[Area::Files], next), 0);
        }
    }
    Ok(false)
}
