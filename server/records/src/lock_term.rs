//! The record on the root of a replicated set's bricks that names the last primary term in which a lock was granted.
//! It belongs to the set and not to the directory, so storing it leaves the root's change time and position alone.

use super::effect::Step;
use brickfs_common::ids::Gfid;

/// Name of the extended attribute. Its value is the term's first epoch, as 8 little-endian bytes.
pub const LOCK_TERM_XATTR: &[u8] = b"trusted.brickfs.lock-term";

/// The step that stores the record. It needs cluster version 7.
pub fn step(epoch: u64) -> Step {
    Step::Xattr { gfid: Gfid::ROOT.0, name: LOCK_TERM_XATTR.to_vec(), value: Some(epoch.to_le_bytes().to_vec()) }
}
