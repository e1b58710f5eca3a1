//! What an effect demands of the other replicas' file systems: space, and sizes within their limits (PROTOCOL 22).

use brickfs_coding::map;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Effect, Step};
use brickfs_records::handover::{HandoverStep, Image};
use brickfs_records::meta::META_XATTR;
use brickfs_replication::space::{FsLimits, Growth};
use brickfs_store::BrickStore;
use brickfs_store::files::Allocation;

/// Even the smallest write or object may take a block.
const BLOCK_BYTES: u64 = 4096;
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// Most bytes of the names of one object's extended attributes. Linux lists 64 KiB, and BrickFS has attributes of its own.
const XATTR_NAMES_MAX_BYTES: usize = 63 << 10;
/// Most bytes of their values. Moves and heals read twice as much, which leaves room for any number of small values.
const XATTR_VALUES_MAX_BYTES: usize = 8 << 20;
/// Values up to this size are accepted without adding up the others.
const SMALL_VALUE_BYTES: usize = 512;
/// So many values of the largest size, 64 KiB, stay within the limit.
const FEW_XATTRS: usize = XATTR_VALUES_MAX_BYTES >> 16;

/// An estimate of the space that an effect takes.
pub fn growth_of(effect: &Effect) -> Growth {
    let mut growth = Growth::default();
    for step in &effect.steps {
        let (bytes, inodes) = match step {
            Step::Write { length, .. } => (u64::from(*length), 0),
            Step::Fallocate { mode, length, .. } if Allocation::of(*mode).is_ok_and(Allocation::takes_space) => {
                (*length, 0)
            }
            // A directory's handle is a second inode.
            Step::Make { .. } | Step::Copy { .. } => (0, 2),
            Step::Prepare { .. } | Step::Commit { .. } | Step::Handover(HandoverStep::Stage { .. }) => (0, 1),
            _ => continue,
        };
        growth.bytes += bytes + BLOCK_BYTES;
        growth.inodes += inodes;
    }
    growth
}

/// Refuses an effect that exceeds `limits`, with the error that the more limited file system would give.
pub fn check_limits(store: &mut dyn BrickStore, limits: FsLimits, effect: &Effect) -> Result<(), Errno> {
    for step in &effect.steps {
        let size = match step {
            Step::Write { offset, length, .. } => offset.saturating_add(u64::from(*length)),
            Step::Fallocate { offset, length, .. } => offset.saturating_add(*length),
            Step::SetAttr { size: Some(size), .. } => *size,
            Step::Make { object, .. } if object.target.len() as u64 > limits.symlink_bytes => {
                return Err(Errno::ENAMETOOLONG);
            }
            // The file's handle is a link too.
            Step::Link { gfid, .. } if u64::from(store.link_count(&Gfid(*gfid))?) + 1 >= limits.links => {
                return Err(Errno::EMLINK);
            }
            _ => continue,
        };
        if size > limits.file_bytes {
            return Err(Errno::EFBIG);
        }
    }
    Ok(())
}

/// Refuses to set an extended attribute if the object's attributes would then exceed `limits`.
pub fn check_xattr(
    store: &mut dyn BrickStore,
    limits: FsLimits,
    gfid: &Gfid,
    (name, value): (&[u8], &[u8]),
) -> Result<(), Errno> {
    if (name.len() + value.len()) as u64 > limits.xattr_bytes {
        return Err(Errno::ENOSPC);
    }
    if limits.xattrs_bytes == u64::MAX {
        return Ok(());
    }
    let own = stored_bytes(META_XATTR.as_bytes(), store.meta(gfid)?.encode().len());
    let mut total = own + stored_bytes(name, value.len());
    for other in store.xattr_names(gfid)?.split(|byte| *byte == 0).filter(|other| !other.is_empty() && *other != name) {
        total += stored_bytes(other, store.xattr(gfid, other)?.len());
    }
    // A new subdirectory inherits a default ACL twice: as its access ACL and as its default ACL.
    let inherited = if name == DEFAULT_ACL { own + 2 * stored_bytes(name, value.len()) } else { 0 };
    if total.max(inherited) > limits.xattrs_bytes { Err(Errno::ENOSPC) } else { Ok(()) }
}

/// Refuses an extended attribute with which its object could be neither moved nor healed.
pub fn check_xattr_total(store: &mut dyn BrickStore, gfid: &Gfid, (name, value): (&[u8], &[u8])) -> Result<(), Errno> {
    let names = store.xattr_names(gfid)?;
    let others: Vec<&[u8]> = names.split(|byte| *byte == 0).filter(|it| !it.is_empty() && *it != name).collect();
    let pages_bytes = store.row_map(gfid)?.and_then(|map| map.last_segment()).map_or(0, map::names_bytes);
    let names_bytes = pages_bytes + others.iter().chain([&name]).map(|name| name.len() + 1).sum::<usize>();
    let mut values_bytes = value.len();
    if value.len() > SMALL_VALUE_BYTES && others.len() >= FEW_XATTRS {
        for other in others {
            values_bytes += store.xattr(gfid, other)?.len();
        }
    }
    if names_bytes > XATTR_NAMES_MAX_BYTES || values_bytes > XATTR_VALUES_MAX_BYTES {
        Err(Errno::ENOSPC)
    } else {
        Ok(())
    }
}

/// Whether a file's attribute names leave room for the pages of a row map that reaches this segment.
pub fn has_room_for_map(store: &mut dyn BrickStore, gfid: &Gfid, segment: u32) -> Result<bool, Errno> {
    Ok(store.xattr_names(gfid)?.len() + map::names_bytes(segment) <= XATTR_NAMES_MAX_BYTES)
}

/// Whether a file system with these limits can store an object that has this many names.
pub fn can_store(limits: FsLimits, image: &Image, names: usize) -> bool {
    let stored = image.xattrs.iter().map(|(name, value)| stored_bytes(name, value.len()));
    image.size <= limits.file_bytes
        && image.target.len() as u64 <= limits.symlink_bytes
        && (names as u64) < limits.links
        && image.xattrs.iter().all(|(name, value)| (name.len() + value.len()) as u64 <= limits.xattr_bytes)
        && stored.sum::<u64>() <= limits.xattrs_bytes
}

/// The bytes that an attribute takes on ext4: an entry of 16, the name without its namespace, and the value.
fn stored_bytes(name: &[u8], value_bytes: usize) -> u64 {
    let name_bytes = name.splitn(2, |byte| *byte == b'.').last().map_or(0, <[u8]>::len);
    (16 + name_bytes.next_multiple_of(4) + value_bytes.next_multiple_of(4)) as u64
}
