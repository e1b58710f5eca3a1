//! The extended attributes of the root that belong to a set and not to the directory.

use super::effect::Step;
use super::lock_term::LOCK_TERM_XATTR;

/// The extended attribute with the position of a sweep, a rebalance or the repair after `remove-brick force`.
pub const RESIZE_XATTR: &[u8] = b"trusted.brickfs.job.resize";
/// The extended attribute with the position of a recovery scan.
pub const SCAN_XATTR: &[u8] = b"trusted.brickfs.job.scan";

/// Whether an attribute of the root belongs to the set. Storing it is no change of the directory.
pub fn belongs_to_set(name: &[u8]) -> bool {
    [LOCK_TERM_XATTR, RESIZE_XATTR, SCAN_XATTR].contains(&name)
}

/// Whether a step stores or removes such an attribute.
pub fn is_stored_by(step: &Step) -> bool {
    matches!(step, Step::Xattr { name, .. } if belongs_to_set(name))
}
