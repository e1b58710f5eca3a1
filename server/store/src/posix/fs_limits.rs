//! Finds the limits of a brick's file system, which the other replicas of its set must respect.

use crate::fs::{self, File};
use brickfs_replication::space::FsLimits;
use rustix::fs::{Mode, OFlags, SeekFrom};

const PROBE_XATTR: &str = "trusted.p";
/// XATTR_SIZE_MAX.
const VALUE_MAX: u64 = super::XATTR_VALUE_MAX as u64;
/// The header and the end mark of ext4's block of extended attributes.
const EXT4_BLOCK_OVERHEAD: u64 = 36;
/// Assumed where the probe cannot write: btrfs with its smallest nodes stores this much.
const VALUE_LEAST: u64 = 3900;

/// The limits of the file system that holds the directory `dir`. Leaves nothing in it.
pub(super) fn probe(dir: &File) -> rustix::io::Result<FsLimits> {
    let stat = fs::fstatfs(dir)?;
    let scratch = || {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        fs::openat(dir, c".", flags, Mode::RUSR | Mode::WUSR).ok()
    };
    let one_xattr = || scratch().as_ref().map_or(Some(0), xattr_limit).map_or(u64::MAX, |bytes| bytes.max(VALUE_LEAST));
    Ok(match stat.f_type {
        libc::TMPFS_MAGIC => FsLimits::NONE,
        libc::XFS_SUPER_MAGIC => FsLimits { symlink_bytes: 1023, ..FsLimits::NONE },
        libc::EXT4_SUPER_MAGIC => ext4_limits(stat.f_bsize as u64, scratch().as_ref()),
        libc::BTRFS_SUPER_MAGIC => FsLimits { xattr_bytes: one_xattr(), links: 65_535, ..FsLimits::NONE },
        _ => FsLimits { xattr_bytes: one_xattr(), ..FsLimits::NONE },
    })
}

fn ext4_limits(block_bytes: u64, scratch: Option<&File>) -> FsLimits {
    // All attributes of an inode share one block, unless the file system has the feature ea_inode.
    let has_large_values = scratch.is_some_and(|file| takes_xattr(file, (2 * block_bytes).min(VALUE_MAX)));
    // The largest size depends on the block size and on features, and lseek(2) enforces it.
    let largest_file = |file| largest(i64::MAX as u64, |size| fs::seek(file, SeekFrom::Start(size)).is_ok());
    FsLimits {
        xattr_bytes: u64::MAX,
        xattrs_bytes: if has_large_values { u64::MAX } else { block_bytes.saturating_sub(EXT4_BLOCK_OVERHEAD) },
        symlink_bytes: block_bytes.saturating_sub(1),
        links: 65_000,
        file_bytes: scratch.map_or(u64::MAX, largest_file),
    }
}

/// The longest value that the file takes; `None` if it takes all that Linux allows.
fn xattr_limit(file: &File) -> Option<u64> {
    (!takes_xattr(file, VALUE_MAX)).then(|| largest(VALUE_MAX, |length| takes_xattr(file, length)))
}

fn takes_xattr(file: &File, length: u64) -> bool {
    fs::fsetxattr(file, PROBE_XATTR, &vec![0; length as usize])
        .and_then(|()| fs::fremovexattr(file, PROBE_XATTR))
        .is_ok()
}

/// The largest number up to `high` that `fits`, by binary search; 0 if there is none.
fn largest(mut high: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut low = 0;
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if fits(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_the_exact_limit() {
        for limit in [0, 1, 4040, 65_535, 65_536] {
            assert_eq!(largest(65_536, |number| number <= limit), limit);
        }
    }
}
