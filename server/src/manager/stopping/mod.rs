//! Planned stops of a node.
//!
//! | Module | Job |
//! |---|---|
//! | `plan` | decides, without I/O, whether a set can spare the node, and the next step of leaving it |
//! | `handover` | takes those steps after SIGTERM, and passes on the Raft leadership |
//! | `check` | answers `peer can-stop` |

pub mod check;
pub mod handover;
mod plan;

use crate::brick::host::status::BrickStatus;
use crate::manager::{BrickOrder, Manager};
use brickfs_cluster::state::ClusterState;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::health::Cause;
use brickfs_common::ids::{NodeId, VolumeId};
use plan::{Condition, Conditions};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::time::Duration;

/// Shorter than the time after which a node that lags answers from an old state.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node waits for the test of its disks. The regular tests find a disk that hangs.
pub const DISK_TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Questions at once. They share their connections with Raft.
const QUESTIONS_MAX: usize = 32;

/// The sets of started volumes that have a brick on the node.
fn sets_on(state: &ClusterState, node: NodeId) -> impl Iterator<Item = (&VolumeMap, &SetMap)> {
    let maps = state.volumes.values().filter(|volume| volume.started).map(|volume| &volume.map);
    maps.flat_map(|map| map.live_sets().map(move |set| (map, set)))
        .filter(move |(_, set)| set.member_on(node).is_some())
}

/// Gives an order about its volume to each node that has a replica of some sets, and returns the answers that arrive.
fn ask_nodes<'a, T: DeserializeOwned>(
    manager: &Manager,
    sets: impl Iterator<Item = (&'a VolumeMap, &'a SetMap)>,
    order: impl Fn(VolumeId) -> BrickOrder,
) -> anyhow::Result<Vec<T>> {
    let replicated = sets.filter(|(_, set)| set.bricks().count() > 1);
    let asked: BTreeSet<_> = replicated.flat_map(|(map, set)| set.bricks().map(|brick| (map.id, brick.node))).collect();
    let mut answers = Vec::new();
    for some in Vec::from_iter(asked).chunks(QUESTIONS_MAX) {
        let present = some.iter().filter(|(_, node)| !manager.node.peers.is_known_away(*node));
        let orders = present.map(|&(volume, node)| (node, order(volume)));
        answers.extend(manager.give_within::<T>(orders.collect(), ANSWER_TIMEOUT)?.into_iter().flatten());
    }
    Ok(answers)
}

/// Asks about all replicas of some sets. A node answers only once its bricks follow `state`.
fn ask_replicas<'a>(
    manager: &Manager,
    state: &ClusterState,
    sets: impl Iterator<Item = (&'a VolumeMap, &'a SetMap)>,
) -> anyhow::Result<Conditions> {
    let answers: Vec<Vec<BrickStatus>> =
        ask_nodes(manager, sets, |volume| BrickOrder::Status { volume, applied: state.applied })?;
    Ok(answers.iter().flatten().map(|status| (status.brick, condition_of(status))).collect())
}

fn condition_of(status: &BrickStatus) -> Condition {
    Condition {
        is_intact: status.online && status.error.is_none(),
        is_damaged: !status.damage.is_empty()
            || status.faults.iter().any(|fault| !matches!(fault.cause, Cause::UnsafeFileSystem | Cause::FilesSetAside)),
        knows_differences: status.set_faults.iter().any(|fault| fault.cause == Cause::ReplicasDiffer),
        lacks_fragments: status.coding.is_incomplete,
        is_recovering: status.is_mending,
        behind: status.left.iter().map(|(brick, _)| *brick).collect(),
        readiness: status.readiness,
    }
}
