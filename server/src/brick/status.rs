//! What a node reports of each of its bricks.

use crate::brick::volume::Slot;
use crate::brick::volume::recovery::pending_scan;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, NodeId, SetId};
use serde::{Deserialize, Serialize};

/// One brick as `volume status` shows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickStatus {
    /// The brick.
    pub brick: BrickId,
    /// Its set.
    pub set: SetId,
    /// Its directory.
    pub path: String,
    /// Whether it is served.
    pub online: bool,
    /// Why not.
    pub error: Option<String>,
    /// Size of its file system in bytes.
    pub total_bytes: u64,
    /// Free bytes of its file system.
    pub free_bytes: u64,
    /// Its file system has reached the reserve.
    #[serde(default)]
    pub is_full: bool,
    /// The free space below which it refuses new data.
    #[serde(default)]
    pub reserve_bytes: u64,
    /// What was found damaged.
    pub damage: Vec<String>,
    /// It is being looked through for what a loss of power left.
    pub is_mending: bool,
    /// What it has sent to other members to heal them, since it was opened.
    #[serde(default)]
    pub heal_sent_bytes: u64,
    /// Members that this one brings in sync, with how many keys are left of each.
    #[serde(default)]
    pub left: Vec<(BrickId, u64)>,
    /// Only for an open replica, and since release 0.3.0.
    #[serde(default)]
    pub readiness: Option<Readiness>,
}

/// What a planned stop needs to know of a replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Readiness {
    /// It is the primary, and admits requests.
    pub serves: bool,
    /// If the primary handed over now, it could serve without waiting for a lease to expire.
    pub can_take_over: bool,
    /// Its node is about to exit.
    pub is_stopping: bool,
}

/// How a node's brick of a set is; `None` if it has none.
pub(super) fn brick_status(node: NodeId, set: &SetMap, slot: &Slot, reserve_percent: u8) -> Option<BrickStatus> {
    let member = set.member_on(node)?;
    let store = match slot {
        Slot::Open(engine) => Ok(&engine.store),
        Slot::Failed(reason) => Err(reason.clone()),
        Slot::Elsewhere => return None,
    };
    let failed = match slot {
        Slot::Open(engine) => {
            engine.failed.clone().or_else(|| engine.replica.as_ref().and_then(|replica| replica.describe_older()))
        }
        Slot::Failed(_) | Slot::Elsewhere => None,
    };
    let space = store.as_ref().ok().and_then(|store| store.space().ok()).unwrap_or_default();
    let replica = match slot {
        Slot::Open(engine) => engine.replica.as_ref(),
        Slot::Failed(_) | Slot::Elsewhere => None,
    };
    let left = replica.and_then(|replica| replica.member.primary()).map(|primary| {
        let count = |(brick, count): (BrickId, usize)| (brick, count as u64);
        primary.left().map(count).collect()
    });
    Some(BrickStatus {
        left: left.unwrap_or_default(),
        readiness: replica.map(|replica| Readiness {
            serves: replica.leads && replica.admit(&[], false).is_ok(),
            can_take_over: replica.member.lease().is_bound_only_to_primary(replica.now_ms()),
            is_stopping: replica.is_stopping,
        }),
        brick: member.brick,
        set: set.id,
        path: member.path.clone(),
        online: store.is_ok(),
        total_bytes: space.total_bytes,
        free_bytes: space.available_bytes,
        is_full: space.is_full(reserve_percent, replica.is_some()),
        reserve_bytes: space.free(reserve_percent, replica.is_some()).reserve_bytes,
        damage: store.as_ref().map(|store| store.damage().to_vec()).unwrap_or_default(),
        is_mending: matches!(slot, Slot::Open(engine) if engine.store.lost_power() || pending_scan::is_to_be_looked_through(engine)),
        heal_sent_bytes: replica.map_or(0, |replica| replica.compares.healed_bytes),
        error: store.err().or(failed),
    })
}
