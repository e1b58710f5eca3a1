//! Bricks of a GlusterFS volume with sharding. The first shard of a file is in its place, and the others are in `.shard`.

use super::findings::Findings;
use super::tree::{Object, has_entry, is_empty_dir};
use crate::fs::{self, File};
use rustix::fs::AtFlags;
use rustix::io::Result;

const DIR: &str = ".shard";
/// The directory in which GlusterFS lists the files whose shards it still has to delete.
const REMOVALS_DIR: &str = ".remove_me";
/// GlusterFS gives `.shard` a fixed gfid.
const DIR_GFID: [u8; 16] = 0xbe31_8638_e8a0_4c6d_977d_7a93_7aa8_4806_u128.to_be_bytes();
const SHARD_SIZE_XATTR: &str = "trusted.glusterfs.shard.block-size";
/// Begins with the size that GlusterFS shows for the file. Both sizes have 8 bytes, big-endian.
const FILE_SIZE_XATTR: &str = "trusted.glusterfs.shard.file-size";

/// Whether the brick's file has all the data of a file with the attributes of sharding. `is_off` says that sharding has since
/// been turned off, so that writes no longer update those attributes.
pub fn is_whole(file: &Object<'_>, is_off: bool, is_resumed: bool) -> bool {
    let number = |name: &str| file.xattr(name).map(|value| Some(u64::from_be_bytes(*value?.first_chunk()?)));
    match (number(FILE_SIZE_XATTR), number(SHARD_SIZE_XATTR)) {
        (Ok(Some(size)), Ok(Some(shard_size))) => size <= shard_size && (is_off || size == file.stat.stx_size),
        // The interrupted adoption had accepted the file, and has removed one of the two.
        (Ok(_), Ok(_)) => is_resumed,
        _ => false,
    }
}

/// Reports shards that no file needs. They are kept, because only GlusterFS could tell whose they were.
pub fn note_leftovers(root: &Object<'_>, findings: &mut Findings) -> Result<()> {
    if let Some(dir) = open_dir(root)?
        && !is_empty(&dir)?
    {
        findings
            .note("the files in .shard belong to no file, and become visible: delete them after verifying the data");
    }
    Ok(())
}

/// Removes `.shard`, which mounts of GlusterFS hide, if it holds nothing.
pub fn remove_empty_dir(root: &Object<'_>) -> Result<()> {
    if let Some(dir) = open_dir(root)?
        && is_empty(&dir)?
    {
        if has_entry(&dir, REMOVALS_DIR)? {
            fs::unlinkat(&dir, REMOVALS_DIR, AtFlags::REMOVEDIR)?;
        }
        fs::unlinkat(root.dir, DIR, AtFlags::REMOVEDIR)?;
    }
    Ok(())
}

/// `None` unless GlusterFS has created `.shard`.
fn open_dir(root: &Object<'_>) -> Result<Option<File>> {
    if !has_entry(root.dir, DIR)? {
        return Ok(None);
    }
    let dir = Object::at(root.dir, DIR.as_bytes(), None)?;
    dir.xattr("trusted.gfid")?.filter(|gfid| *gfid == DIR_GFID).map(|_| dir.open()).transpose()
}

fn is_empty(dir: &File) -> Result<bool> {
    for entry in fs::entries(fs::dup(dir)?)? {
        let name = entry?.name;
        if name != REMOVALS_DIR.as_bytes() || !is_empty_dir(dir, &name)? {
            return Ok(false);
        }
    }
    Ok(true)
}
