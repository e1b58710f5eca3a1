//! What a node reports of each of its bricks.

use crate::brick::set::SetEngine;
use crate::brick::volume::Slot;
use crate::brick::volume::recovery::pending_scan;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::errno::Errno;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::{BrickId, NodeId};
use std::sync::{Arc, OnceLock};

pub use brickfs_common::health::{BrickStatus, Readiness};

/// The first disk error of a read. Clones share it.
#[derive(Clone, Default)]
pub struct ReadError(Arc<OnceLock<Errno>>);

impl ReadError {
    /// Keeps the error if it comes from the disk.
    pub fn note(&self, error: Errno) {
        if error.is_of_disk() && error != Errno::ENXIO {
            self.0.get_or_init(|| error);
        }
    }
}

/// How a node's brick of a set is; `None` if it has none.
pub(super) fn brick_status(node: NodeId, set: &SetMap, slot: &Slot, reserve_percent: u8) -> Option<BrickStatus> {
    let member = set.member_on(node)?;
    let mut status = BrickStatus::new(set.id, member);
    match slot {
        Slot::Open(engine) => status = open_status(status, engine, reserve_percent),
        Slot::Failed(reason) => status.take_offline(Fault::new(Cause::NotServed, reason)),
        Slot::Elsewhere => return None,
    }
    Some(status)
}

fn open_status(named: BrickStatus, engine: &SetEngine, reserve_percent: u8) -> BrickStatus {
    let (space, replica) = (engine.disk().space().unwrap_or_default(), engine.replica.as_ref());
    let older = replica.and_then(|replica| replica.describe_older());
    let read_error =
        engine.read_error.0.get().map(|error| Fault::new(Cause::ReadErrors, format!("a read failed ({error})")));
    let left = replica.and_then(|replica| replica.member.primary()).map(|primary| {
        let count = |(brick, count): (BrickId, usize)| (brick, count as u64);
        primary.left().map(count).collect()
    });
    let mut status = BrickStatus {
        left: left.unwrap_or_default(),
        readiness: replica.map(|replica| Readiness {
            serves: replica.leads && replica.admit(&[], false).is_ok(),
            can_take_over: replica.member.lease().is_bound_only_to_primary(replica.now_ms()),
            is_stopping: replica.is_stopping,
        }),
        total_bytes: space.total_bytes,
        free_bytes: space.available_bytes,
        is_full: space.is_full(reserve_percent, replica.is_some()),
        reserve_bytes: space.free(reserve_percent, replica.is_some()).reserve_bytes,
        damage: engine.disk().damage().to_vec(),
        is_mending: engine.disk().lost_power() || pending_scan::is_to_be_looked_through(engine),
        heal_sent_bytes: replica.map_or(0, |replica| replica.compares.healed_bytes),
        cause: older.is_some().then_some(Cause::OlderCopy),
        error: older,
        ..named
    };
    // Another replica serves the files of one that has left its set.
    let has_left = engine.failed.is_some() && replica.is_some_and(|replica| replica.has_successor());
    status.faults.extend(read_error.filter(|_| !has_left));
    if let Some(message) =
        engine.failed.clone().or_else(|| engine.log_error.map(|error| format!("its effect log failed ({error})")))
    {
        status.take_offline(Fault::new(Cause::DiskFailed, message));
    }
    status
}
