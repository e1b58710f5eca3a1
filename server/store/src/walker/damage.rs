//! Finds what a damaged directory block or handle bucket hides from a walk.

use crate::DEPTH_MAX;
use crate::format::DOT_DIR;
use crate::fs::{self, Entries, Entry, File};
use crate::posix::records::read_dir_handle;
use crate::posix::{dir_handle_path, errno, handle_path};
use crate::unreadable::is_damage;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::{META_LEN_MAX, META_XATTR, Meta};
use rustix::fs::{AtFlags, Dir, OFlags};
use std::collections::BTreeMap;
use std::path::Path;

/// About 100 MB. Further objects without a readable handle are healed as stand-ins.
const DETOURS_MAX: usize = 1 << 20;
const LIST: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOATIME);

/// A name of an object whose handle cannot be read or listed.
#[derive(Clone, Debug)]
pub struct Detour {
    /// The directory that has the name.
    pub parent: Gfid,
    /// The name.
    pub name: Vec<u8>,
    /// Whether the object is a directory.
    pub is_dir: bool,
}

/// The detours of a brick.
pub type Detours = BTreeMap<Gfid, Detour>;

fn unless_damaged<T>(result: rustix::io::Result<T>) -> Result<Option<T>, Errno> {
    match result.map_err(errno) {
        Err(error) if is_damage(error) || matches!(error.0, libc::ENOENT | libc::ERANGE) => Ok(None),
        result => result.map(Some),
    }
}

/// Lists a directory without its damaged blocks.
pub(super) fn list_readable(at: &File, path: &str) -> Result<Entries, Errno> {
    let is_kept = |entry: &rustix::io::Result<Entry>| !entry.as_ref().is_err_and(|error| is_damage(errno(*error)));
    let Some(dir) = unless_damaged(fs::open_beneath(at, path, LIST))? else { return Ok(Box::new(std::iter::empty())) };
    let Ok(fd) = dir.as_linux() else { return Ok(Box::new(fs::entries(dir).map_err(errno)?.filter(is_kept))) };
    let (mut dir, mut offset) = (Dir::read_from(fd).map_err(errno)?, 0);
    let entries = std::iter::from_fn(move || {
        loop {
            match dir.read()? {
                Ok(entry) => {
                    offset = entry.offset();
                    let name = entry.file_name().to_bytes().to_vec();
                    if name != b"." && name != b".." {
                        return Some(Ok(Entry { name, inode: entry.ino(), kind: entry.file_type() }));
                    }
                }
                Err(error) if is_damage(errno(error)) => {
                    offset = next_readable(offset, |at| dir.seek(at).is_err() || !matches!(dir.read(), Some(Err(_))))?;
                    if let Err(error) = dir.seek(offset) {
                        return Some(Err(error));
                    }
                }
                Err(error) => return Some(Err(error)),
            }
        }
    });
    Ok(Box::new(entries.fuse()))
}

/// The names of such a listing.
pub(crate) fn readable_names(at: &File, path: &str) -> Result<Vec<Vec<u8>>, Errno> {
    list_readable(at, path)?.map(|entry| entry.map(|it| it.name).map_err(errno)).collect()
}

/// The end of the damage at an offset. Each file system has its own scale of offsets, so this doubles and then bisects.
fn next_readable(mut bad: i64, mut is_readable: impl FnMut(i64) -> bool) -> Option<i64> {
    let mut good = (0..63).map(|bits| bad.saturating_add(1 << bits)).find(|at| *at > bad && is_readable(*at))?;
    while good - bad > 1 {
        let middle = bad + (good - bad) / 2;
        if is_readable(middle) { good = middle } else { bad = middle }
    }
    Some(good)
}

/// Fails if the handle of a directory, or of one of its ancestors, is damaged.
pub fn check_dir_handles(brick: &Path, mut dir: Gfid) -> Result<(), Errno> {
    for _ in 0..DEPTH_MAX {
        if dir == Gfid::ROOT {
            break;
        }
        match fs::readlink(brick.join(DOT_DIR).join("handles").join(dir_handle_path(&dir))).map_err(errno) {
            Ok(text) => dir = read_dir_handle(&text).map_or(Gfid::ROOT, |(parent, _)| parent),
            // The directory has gone, or something else has its handle's name. Neither hides objects from a walk.
            Err(Errno::ENOENT | Errno::EINVAL) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Walks a brick by its names, which reads every inode. `goes_on` is asked before each directory, and can end the walk.
pub fn find_detours(brick: &Path, goes_on: impl Fn() -> Result<(), Errno>) -> Result<Detours, Errno> {
    let (root, dot) = (File::open(brick)?, File::open(brick.join(DOT_DIR))?);
    let (mut detours, mut unlistable, mut record) = (Detours::new(), BTreeMap::new(), vec![0; META_LEN_MAX]);
    let mut open = vec![(Gfid::ROOT, list_readable(&root, ".")?, root)];
    while let Some((parent, entries, dir)) = open.last_mut().filter(|_| detours.len() < DETOURS_MAX) {
        let Some(Entry { name, .. }) = entries.next().transpose().map_err(errno)? else {
            open.pop();
            continue;
        };
        let length = unless_damaged(fs::getxattrat(dir, &name, META_XATTR, &mut record))?;
        let Some(Meta { gfid, kind, .. }) = length.and_then(|it| Meta::decode(&record[..it]).ok()) else { continue };
        let is_dir = kind == Kind::Directory;
        let handle = format!("handles/{}", if is_dir { dir_handle_path(&gfid) } else { handle_path(&gfid) });
        let mut is_hidden = match fs::statat(&dot, &handle, AtFlags::SYMLINK_NOFOLLOW).map_err(errno) {
            Ok(_) | Err(Errno::ENOENT) => false,
            Err(error) if is_damage(error) => true,
            Err(error) => return Err(error),
        };
        for (end, _) in handle.match_indices('/') {
            let fails = || super::names_in(&dot, &handle[..end]).is_err();
            is_hidden |= *unlistable.entry(handle[..end].to_owned()).or_insert_with(fails);
        }
        detours.extend(is_hidden.then(|| (gfid, Detour { parent: *parent, name: name.clone(), is_dir })));
        if is_dir && let Some(below) = unless_damaged(fs::open_beneath(dir, &name[..], LIST))? {
            goes_on()?;
            open.push((gfid, list_readable(&below, ".")?, below));
        }
    }
    Ok(detours)
}

#[cfg(test)]
mod tests {
    use super::next_readable;

    #[test]
    fn a_listing_continues_right_behind_the_damage() {
        for (start, end) in [(0, 1), (512, 1_024), (1 << 60, (1 << 61) + 7)] {
            assert_eq!(next_readable(start, |at| at >= end), Some(end));
        }
        assert_eq!(next_readable(5, |_| false), None);
    }
}
