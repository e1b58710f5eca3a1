//! Refuses a brick that was copied by a tool that drops extended attributes or hard links.
//!
//! Without the attributes no object has a gfid. Without the links a file's name and its handle are two files, so writes
//! through the handle never reach the name. Such a tool treats all files alike: the check ends at the first intact file,
//! and damage to single files is reported when they are accessed.

use super::{DOT_DIR, handle_path};
use crate::fs;
use anyhow::bail;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::{META_LEN_MAX, META_XATTR, Meta};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// Directory entries that one search reads at most.
const ENTRIES_MAX: usize = 16_384;
/// One or two handles without a record may be files whose creation was interrupted.
const BARE_HANDLES_MIN: usize = 3;

/// Checks a brick before it is opened. Changes nothing.
pub fn check_copy(brick: &Path) -> anyhow::Result<()> {
    let handles = brick.join(DOT_DIR).join("handles");
    let dropped = if lacks_record(brick) || are_all_bare(&handles) {
        "extended attributes"
    } else if are_all_unlinked(brick, &handles) {
        "hard links"
    } else {
        return Ok(());
    };
    bail!(
        "{} was copied without its {dropped}: copy it again as root with 'cp -a' or 'rsync -aHAX', or empty it and \
         refill it from another replica with 'brickctl volume reset-brick'",
        brick.display()
    )
}

fn lacks_record(path: &Path) -> bool {
    matches!(fs::lgetxattr(path, META_XATTR, &mut [0_u8; 0][..]), Err(Errno::NODATA | Errno::NOTSUP))
}

fn gfid_of(path: &Path) -> Option<Gfid> {
    let mut record = vec![0; META_LEN_MAX];
    let length = fs::lgetxattr(path, META_XATTR, &mut record[..]).ok()?;
    Some(Meta::decode(&record[..length]).ok()?.gfid)
}

fn are_all_bare(handles: &Path) -> bool {
    let bare = files_below(handles).try_fold(0, |count, handle| lacks_record(&handle).then_some(count + 1));
    bare.is_some_and(|count| count >= BARE_HANDLES_MIN)
}

fn are_all_unlinked(brick: &Path, handles: &Path) -> bool {
    let is_unlinked = |name: PathBuf| {
        let gfid = gfid_of(&name)?;
        let handle = handles.join(handle_path(&gfid));
        let inode = |path: &Path| fs::lstat(path).ok().map(|stat| stat.st_ino);
        let differs = inode(&name)? != inode(&handle)?;
        (gfid_of(&handle)? == gfid).then_some(differs)
    };
    let mut verdicts = files_below(brick).filter_map(is_unlinked).peekable();
    verdicts.peek().is_some() && verdicts.all(|is_unlinked| is_unlinked)
}

/// The regular files below a directory, without `.brickfs` and without what cannot be read.
fn files_below(top: &Path) -> impl Iterator<Item = PathBuf> {
    let own = top.join(DOT_DIR);
    let (mut unread, mut reading) = (Vec::new(), fs::read_dir(top.to_owned()).ok());
    let entries = std::iter::from_fn(move || {
        loop {
            let Some(Ok((path, kind))) = reading.as_mut().and_then(Iterator::next) else {
                reading = fs::read_dir(unread.pop()?).ok();
                continue;
            };
            if kind.is_dir() && path != own {
                unread.push(path.clone());
            }
            return Some(kind.is_file().then_some(path));
        }
    });
    entries.take(ENTRIES_MAX).flatten()
}
