//! Bricks of a GlusterFS volume with sharding. The first shard of a file is in its place, and the others are in `.shard`.

use super::findings::Findings;
use super::tree::Object;
use std::path::Path;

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
pub fn note_leftovers(path: &Path, root: &Object<'_>, findings: &mut Findings) {
    if has_dir(root) && !is_empty(&path.join(DIR)) {
        findings
            .note("the files in .shard belong to no file, and become visible: delete them after verifying the data");
    }
}

/// Removes `.shard`, which mounts of GlusterFS hide, if it holds nothing.
pub fn remove_empty_dir(path: &Path, root: &Object<'_>) -> std::io::Result<()> {
    let dir = path.join(DIR);
    if has_dir(root) && is_empty(&dir) {
        if dir.join(REMOVALS_DIR).exists() {
            std::fs::remove_dir(dir.join(REMOVALS_DIR))?;
        }
        std::fs::remove_dir(dir)?;
    }
    Ok(())
}

fn has_dir(root: &Object<'_>) -> bool {
    let gfid = Object::at(root.dir, DIR.as_bytes(), None).and_then(|dir| dir.xattr("trusted.gfid"));
    gfid.is_ok_and(|gfid| gfid.is_some_and(|gfid| gfid == DIR_GFID))
}

fn is_empty(dir: &Path) -> bool {
    let has_no_entries = |dir: &Path| std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    let is_no_shard = |entry: std::fs::DirEntry| entry.file_name() == REMOVALS_DIR && has_no_entries(&entry.path());
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_no_shard)))
}
