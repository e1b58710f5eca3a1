//! Finds the shards of a GlusterFS file, and prepares a sharded volume for parallel changes.
//!
//! A write beyond the first shard leaves the file's times as they are. Shard N is the file `/.shard/GFID.N`, which a mount for
//! geo-replication shows. A shard that is missing or empty is a hole.
//!
//! Missing shards must not be read. GlusterFS creates them then, which fails on a read-only volume.

use crate::node::{Fault, Node, Stat};
use crate::xattrs;
use std::io::ErrorKind;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// The lowest value of `features.shard-block-size`. A file keeps the value with which it was created.
const BLOCK_SIZE_MIN: u64 = 4 << 20;
const BLOCK_SIZE: &[u8] = b"trusted.glusterfs.shard.block-size";
const FILE_SIZE: &[u8] = b"trusted.glusterfs.shard.file-size";
const PATHS: &[u8] = b"trusted.glusterfs.pathinfo";
const GFID: &[u8] = b"glusterfs.gfid.string";

/// The shards of a file that has more than one.
pub struct Shards {
    block_size: u64,
    gfid: String,
    /// GlusterFS creates it with the volume's first shard.
    directory: Option<Node>,
}

impl Shards {
    /// Looks the file at `path` up in `root`, the mount that shows shards. `size` is the size that it has or will get.
    pub fn of(root: &Node, path: &Path, inode: u64, size: u64) -> Result<Option<Shards>, Fault> {
        if size <= BLOCK_SIZE_MIN {
            return Ok(None);
        }
        let file = root.descend(path)?;
        if file.stat().inode != inode {
            return Err(Fault::Vanished);
        }
        // A file from before sharding was turned on lacks the attribute.
        let Some(value) = xattrs::get(&file, BLOCK_SIZE)? else { return Ok(None) };
        let block_size = first_number(&value).filter(|size| *size > 0).ok_or_else(|| unreadable("shard size"))?;
        if size <= block_size {
            return Ok(None);
        }
        let gfid = xattrs::get(&file, GFID)?.ok_or_else(|| unreadable("gfid"))?;
        let gfid = String::from_utf8_lossy(&gfid).trim_end_matches('\0').to_owned();
        // With a wrong gfid, all shards would seem to be holes.
        if !gfid.replace('-', "").ends_with(&format!("{inode:016x}")) {
            return Err(unreadable("gfid"));
        }
        Ok(Some(Shards { block_size, gfid, directory: root.child(".shard".as_ref())? }))
    }

    pub fn block_size(&self) -> u64 {
        self.block_size
    }

    fn find(&self, index: u64) -> Result<Option<Node>, Fault> {
        let Some(directory) = &self.directory else { return Ok(None) };
        // A dispersed volume shows no size while the writer still holds the shard's lock.
        let has_data = |shard: &Node| shard.stat().size > 0 || shard.stat().blocks > 0;
        Ok(directory.child(format!("{}.{index}", self.gfid).as_ref())?.filter(has_data))
    }

    /// The attributes of a shard after the first, unless it is a hole.
    pub fn stat(&self, index: u64) -> Result<Option<Stat>, Fault> {
        Ok(self.find(index)?.map(|shard| *shard.stat()))
    }

    /// The same with a hash of the bricks that hold it. GlusterFS can return zeros for a shard that a rebalance moves during
    /// the read, and the move changes none of its attributes.
    pub fn locate(&self, index: u64) -> Result<Option<(Stat, u64)>, Fault> {
        let Some(shard) = self.find(index)? else { return Ok(None) };
        let paths = match xattrs::get(&shard, PATHS) {
            // A dispersed volume cannot tell. Its shards then all have the same location.
            Err(Fault::Failed(_)) => Vec::new(),
            paths => paths?.unwrap_or_default(),
        };
        // The replicas are listed in the order of their replies.
        let words = paths.split(|byte| b"() \0".contains(byte));
        Ok(Some((*shard.stat(), words.map(xxh3_64).fold(0, u64::wrapping_add))))
    }
}

/// Makes GlusterFS create `/.shard` and `/.shard/.remove_me` in the target, by creating and removing an empty file. This must
/// precede all parallel changes. `shard_root` is the mount that shows shards. Returns whether `root` was written to.
///
/// GlusterFS creates the first directory when a shard is first written, and both when a file is first removed. A concurrent
/// call can find a directory before it has its layout. The client may then keep the incomplete layout, and fail writes and
/// removals with `EIO`.
pub fn create_directories(root: &Node, shard_root: &Node) -> Result<bool, Fault> {
    if let Some(shards) = shard_root.child(".shard".as_ref())?
        && shards.child(".remove_me".as_ref())?.is_some()
    {
        return Ok(false);
    }
    // If this run is killed in between, the next one removes the file like any other that only the target has.
    match tempfile::Builder::new().prefix(".brickfs-gluster-copy.").tempfile_in(root.path()) {
        // The copy must still be able to make room by its removals.
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(false),
        created => {
            let path = root.check("create a file in", created)?.into_temp_path();
            root.check("remove a file from", path.close()).map(|()| true)
        }
    }
}

/// Fails for a file that looks too short because sharding is off. Only then do its attributes include the real size.
pub fn check_whole(file: &Node, xattr_names: &[Vec<u8>]) -> Result<(), Fault> {
    if xattr_names.iter().any(|name| name == FILE_SIZE) {
        let size = xattrs::get(file, FILE_SIZE)?.as_deref().and_then(first_number);
        if size.is_some_and(|size| size > file.stat().size) {
            return Err(Fault::Failed("it looks too short because sharding is off: turn features.shard on".to_owned()));
        }
    }
    Ok(())
}

fn first_number(value: &[u8]) -> Option<u64> {
    value.first_chunk().copied().map(u64::from_be_bytes)
}

fn unreadable(what: &str) -> Fault {
    Fault::Failed(format!("GlusterFS reports no valid {what} for it: see 'gluster volume heal'"))
}
