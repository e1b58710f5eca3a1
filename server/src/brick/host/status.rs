//! What a node reports of each of its bricks.

use brickfs_common::cluster::map::SetMap;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::NodeId;
use brickfs_common::jobs::JobStatus;
use brickfs_set::quotas::lost;
use brickfs_set::replication::status::describe;
use brickfs_volume::Slot;

pub use brickfs_common::health::{BrickStatus, Readiness};

/// How a node's brick of a set is; `None` if it has none.
pub(super) fn brick_status(node: NodeId, set: &SetMap, slot: &Slot) -> Option<BrickStatus> {
    let member = set.member_on(node)?;
    let mut status = BrickStatus::new(set.id, member);
    match slot {
        Slot::Open(engine) => {
            status = describe(engine, status);
            status.coding = brickfs_set::coding::describe(engine);
            status.jobs = engine.jobs().list();
            status.faults.extend(status.jobs.iter().filter_map(JobStatus::fault));
            status.set_faults.extend(lost::faults(engine));
        }
        Slot::Failed(reason) if slot.is_released() => status.take_offline(Fault::new(Cause::DiskFailed, reason)),
        Slot::Failed(reason) => status.take_offline(Fault::new(Cause::NotServed, reason)),
        Slot::Elsewhere => return None,
    }
    Some(status)
}
