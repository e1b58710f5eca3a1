//! The free space that servers report beside their replies. Near a limit, a mount stops buffering writes.

use crate::ids::SetId;
use crate::quota::Project;

/// How far the files of one project can grow on one set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Headroom {
    /// The set that stores the reply's file.
    pub set: SetId,
    /// The file's innermost quota.
    pub project: Project,
    /// The least that the set's disks and the quotas leave. It is zero if the set does not know a quota's usage.
    pub bytes: u64,
}
