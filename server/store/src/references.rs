//! Finds the fragments that files outside the live volume refer to: those in images, in the contents from before a restore, and
//! those that a heal has set aside. It opens no store, and waits for the disk.

use crate::aside;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::{errno, handle_path};
use crate::unreadable::is_damage;
use brickfs_coding::FragmentKey;
use brickfs_coding::map::{self, RowMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::{META_XATTR, Meta};
use rustix::fs::{AtFlags, FileType, OFlags};
use rustix::path::Arg;
use std::collections::BTreeSet;
use std::path::Path;

/// The row map of the file at a path. It fails with EIO if the map is damaged.
pub(crate) fn map_at(path: impl Arg + Copy) -> Result<Option<RowMap>, Errno> {
    let names = fs::read_growing(|names| fs::llistxattr(path, names)).map_err(errno)?;
    let mut loaded: Option<RowMap> = None;
    for (name, page) in names.split(|byte| *byte == 0).filter_map(|name| Some((name, map::page_in(name)?))) {
        let value = fs::read_growing(|value| fs::lgetxattr(path, name, value)).map_err(errno)?;
        match &mut loaded {
            Some(map) => map.set_page(page, Some(&value)).map_err(|_| Errno::EIO)?,
            None => loaded = Some(RowMap::of_page(page, &value).map_err(|_| Errno::EIO)?),
        }
    }
    Ok(loaded)
}

/// The row map of a file in a tree that is laid out as a brick. It fails with EIO if the file may have lost its map.
pub(crate) fn map_in(tree: &Path, gfid: &Gfid) -> Result<Option<RowMap>, Errno> {
    for place in [format!("handles/{}", handle_path(gfid)), format!("orphans/{}", gfid.hex())] {
        let path = tree.join(DOT_DIR).join(place);
        let record = match fs::read_growing(|value| fs::lgetxattr(path.as_path(), META_XATTR, value)).map_err(errno) {
            Err(Errno::ENOENT) => continue,
            record => record?,
        };
        // A stand-in has none of the attributes of the file that could not be read.
        let is_intact = Meta::decode(&record).is_ok_and(|meta| !meta.is_stand_in());
        return if is_intact { map_at(path.as_path()) } else { Err(Errno::EIO) };
    }
    Ok(None)
}

fn is_named(map: Option<&RowMap>, key: &FragmentKey) -> bool {
    map.and_then(|map| map.segment(key.segment)).is_some_and(|segment| segment.id == key.id)
}

/// Those of some sorted keys that the files of a tree need, including the files that are set aside in it. A damaged file needs
/// all of its fragments, because a repair may bring its map back.
pub fn in_tree(tree: &Path, keys: &[FragmentKey]) -> Result<BTreeSet<FragmentKey>, Errno> {
    let mut needed = set_aside(tree, keys)?;
    for keys in keys.chunk_by(|one, next| one.gfid == next.gfid) {
        match map_in(tree, &keys[0].gfid) {
            Ok(map) => needed.extend(keys.iter().filter(|key| is_named(map.as_ref(), key))),
            Err(error) if is_damage(error) => needed.extend(keys),
            Err(error) => return Err(error),
        }
    }
    Ok(needed)
}

/// Those of some keys that the files need which a brick has set aside. If one of the files is damaged, that is all keys.
pub fn set_aside(brick: &Path, keys: &[FragmentKey]) -> Result<BTreeSet<FragmentKey>, Errno> {
    let mut needed = BTreeSet::new();
    let Some(dot) = if_present(File::open(brick.join(DOT_DIR)).map_err(Errno::from))? else { return Ok(needed) };
    let mut note = |map: RowMap| needed.extend(keys.iter().filter(|key| is_named(Some(&map), key)));
    match aside::coded_dirs().try_for_each(|dir| visit_maps(&dot, dir.as_bytes(), 0, &mut note)) {
        Err(error) if is_damage(error) => Ok(keys.iter().copied().collect()),
        visited => visited.map(|()| needed),
    }
}

/// Visits the maps of all files below a directory, which an operator may delete meanwhile. Their paths can be too long to open.
fn visit_maps(parent: &File, name: &[u8], depth: usize, visit: &mut impl FnMut(RowMap)) -> Result<(), Errno> {
    let open = |at, name: &[u8]| fs::open_beneath(at, name, OFlags::RDONLY | OFlags::DIRECTORY).map_err(errno);
    let Some(dir) = if_present(open(parent, name))? else { return Ok(()) };
    for entry in fs::entries(open(&dir, b".")?).map_err(errno)? {
        let name = entry.map_err(errno)?.name;
        match if_present(fs::statat(&dir, &name[..], AtFlags::SYMLINK_NOFOLLOW).map_err(errno))? {
            Some(stat) if !FileType::from_raw_mode(stat.st_mode).is_dir() => {
                if_present(map_at(&fs::proc_path(&dir, &name)[..]))?.flatten().into_iter().for_each(&mut *visit);
            }
            Some(_) if depth < aside::PATH_DEPTH_MAX => visit_maps(&dir, &name, depth + 1, visit)?,
            Some(_) => return Err(Errno::EIO),
            None => {}
        }
    }
    Ok(())
}

fn if_present<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::ENOENT) => Ok(None),
        result => result.map(Some),
    }
}
