//! A checksum of all names in a tree. It shows whether a program has changed a directory behind the conversion, which
//! would leave a file without a record that no heal copies. Only directories are read for it.

use super::Mark;
use super::check::DEPTH_MAX;
use super::tree::{Object, entries};
use brickfs_common::attr::Kind;
use rustix::fs::FileType;
use rustix::io::{Errno, Result};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What one name adds to the sum, which wraps.
pub fn term(dir: &Object<'_>, name: &[u8], inode: u64) -> u64 {
    xxh3_64_with_seed(&inode.to_le_bytes(), xxh3_64_with_seed(name, dir.stat.stx_ino))
}

/// The sum of all names below a directory.
pub fn sum_of_tree(object: &Object<'_>, mark: Mark, depth: usize) -> Result<u64> {
    if depth >= DEPTH_MAX {
        return Err(Errno::LOOP);
    }
    let (dir, mut sum) = (object.open()?, 0_u64);
    for entry in entries(&dir)? {
        let entry = entry?;
        if depth == 0 && mark.is_internal(&entry.name) {
            continue;
        }
        sum = sum.wrapping_add(term(object, &entry.name, entry.inode));
        if matches!(entry.kind, FileType::Directory | FileType::Unknown) {
            let child = Object::at(&dir, &entry.name, Some(object))?;
            if child.kind() == Kind::Directory {
                sum = sum.wrapping_add(sum_of_tree(&child, mark, depth + 1)?);
            }
        }
    }
    Ok(sum)
}
