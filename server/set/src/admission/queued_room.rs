//! Keeps room for the changes that mounts with `-o writeback` have answered but not delivered, whatever others write.
//!
//! Such a change may *overdraw*: exceed a quota, or use half of a disk's reserve. That recalls its mount's permit, so only
//! one queue follows. A reserve can be smaller than the queues, so other changes also wait before they take the last space.

use super::rules::{Obstacle, Verdict};
use super::space::leaves_half_reserve;
use crate::SetEngine;
use crate::commit::Change;
use brickfs_common::quota::Usage;
use brickfs_replication::space::Growth;
use tokio::time::Instant;

/// What a full queue of 16 MiB and 1,024 changes takes of a disk, with its metadata and what follows until a recall arrives.
const QUEUE: Growth = Growth { bytes: 32 << 20, inodes: 4_096 };
/// How far all mounts together can overdraw a quota: 64 full queues. It limits a client that marks other changes as queued.
pub(crate) const QUOTA_OVERDRAFT: Usage = Usage { bytes: 1 << 30, inodes: 65_536 };

/// The disk space for the queues of so many mounts.
pub fn for_queues(count: u64) -> Growth {
    Growth { bytes: QUEUE.bytes * count, inodes: QUEUE.inodes * count }
}

/// Whether a change that has met a limit may overdraw. If so, its mount is told to stop queueing.
pub(crate) fn allow_overdraft(set: &SetEngine, change: &Change) -> bool {
    let Some(author) = change.author().filter(|_| change.queued.is_some_and(|it| it.is_answered)) else { return false };
    set.leases.with(|table| {
        let is_allowed = table.permits.needs_room(author.client);
        if is_allowed {
            drop(table.recall_permit(author.client, Instant::now()));
        }
        is_allowed
    })
}

/// Recalls all permits if growth would leave too little for their queues. The change waits for them, unless it is in one.
pub(super) fn leave_room(set: &SetEngine, change: &Change, growth: Growth) -> Verdict {
    let count = set.leases.with(|table| table.permits.queue_count());
    let queues = for_queues(count);
    let needed = Growth { bytes: queues.bytes.saturating_add(growth.bytes), inodes: queues.inodes + growth.inodes };
    if count == 0 || leaves_half_reserve(set, needed)? {
        return Ok(());
    }
    set.leases.with(|table| table.suspend_permits(Instant::now()));
    if change.queued.is_some() { Ok(()) } else { Err(Obstacle::Wait) }
}
