//! Changes the replica count of a volume: `add-brick --replica` and `remove-brick --replica`. One command changes every replica
//! set, so all sets always have the same number of members.

use crate::command::coding::{Feature, check_supported};
use crate::command::elastic::check_idle;
use crate::command::volume::{check_bricks, follow_options};
use crate::command::{CreateVolume, NewBrick, Refusal};
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::membership::replica_count::{add_members, remove_members};
use brickfs_common::membership::transition::SetRefusal;
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_common::volume_spec::{MIN_IN_SYNC, REPLICA_MAX, SET_OPTIONS, VOLUME_BRICKS_MAX, parse_min_in_sync};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Gives every replica set more members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddReplicas {
    /// The volume.
    pub volume: VolumeId,
    /// The new replica count.
    pub replica: u16,
    /// The new bricks of the first set, then those of the second, and so on. Their weights are ignored.
    pub bricks: Vec<NewBrick>,
    /// The sender's time, in milliseconds since 1970.
    pub now_ms: u64,
}

/// Takes members out of every replica set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveReplicas {
    /// The volume.
    pub volume: VolumeId,
    /// The new replica count.
    pub replica: u16,
    /// The bricks to remove, equally many of each set.
    pub bricks: BTreeSet<BrickId>,
    /// The epoch of each set when the sender examined the bricks that stay.
    pub epochs: Vec<u64>,
    /// The sender's time, in milliseconds since 1970.
    pub now_ms: u64,
}

/// Why the replica count cannot change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the messages explain the variants and their fields
pub enum ReplicasRefusal {
    #[error("volume '{name}' has replica count {count}: add-brick can only raise it; use remove-brick to lower it")]
    NotMore { name: String, count: u16 },
    #[error("volume '{name}' has replica count {count}: remove-brick can only lower it; use add-brick to raise it")]
    NotFewer { name: String, count: u16 },
    #[error(
        "volume '{name}' must be stopped to change its replica count from {from} to {to}: run 'brickctl volume stop {name}' \
         first, and start it again afterwards"
    )]
    MustBeStopped { name: String, from: u16, to: u16 },
    #[error(
        "this change of the replica count takes {each} brick(s) for each of {sets} replica set(s), not {given} in all"
    )]
    BrickCount { each: usize, sets: usize, given: usize },
    #[error(
        "give {each} brick(s) of every replica set, not {given} of set {set}: 'brickctl volume info' shows the sets"
    )]
    Uneven { set: SetId, each: usize, given: usize },
    #[error(
        "volume '{name}' has min-in-sync {least}, which is more than {to} replica(s): run 'brickctl volume reset {name} \
         min-in-sync' first"
    )]
    MinInSync { name: String, least: u16, to: u16 },
    #[error("the replica sets of volume '{0}' changed while their bricks were examined: try again")]
    Changed(String),
}

/// The checks that both directions share. Returns the number of bricks per set.
fn check_change(state: &ClusterState, volume: &VolumeState, to: u16, given: usize) -> Result<usize, Refusal> {
    let (each, sets) = (usize::from(to.abs_diff(volume.replica)), volume.map.live_sets().count());
    if given != each * sets {
        return Err(ReplicasRefusal::BrickCount { each, sets, given }.into());
    }
    check_idle(&volume.map)?;
    if volume.is_open() && !volume.started {
        return Err(super::snapshot::SnapshotRefusal::Busy(volume.map.name.clone()).into());
    }
    // A lone brick runs without leases and keeps another kind of log, and mounts read its files directly. So the nodes
    // reopen the volume, which older releases cannot hide from programs. A brick that is to stay alone is examined closed.
    if volume.started && (to == 1 || volume.replica == 1 && state.cluster_version < CLUSTER_VERSION_0_3) {
        return Err(ReplicasRefusal::MustBeStopped { name: volume.map.name.clone(), from: volume.replica, to }.into());
    }
    Ok(each)
}

/// The checks of an addition that need only the number of bricks. Returns the number of bricks per set.
pub fn check_addition(state: &ClusterState, volume: &VolumeState, to: u16, given: usize) -> Result<usize, Refusal> {
    check_supported(volume, Feature::ReplicaCount)?;
    if to <= volume.replica {
        return Err(ReplicasRefusal::NotMore { name: volume.map.name.clone(), count: volume.replica }.into());
    }
    if to > REPLICA_MAX {
        return Err(Refusal::NoReplicas(to));
    }
    let total = volume.map.live_sets().count() * usize::from(to);
    if total > VOLUME_BRICKS_MAX {
        return Err(Refusal::BadBrickCount(total));
    }
    check_change(state, volume, to, given)
}

fn find(state: &ClusterState, id: VolumeId) -> Result<&VolumeState, Refusal> {
    state.volume_by_id(id).ok_or_else(|| Refusal::NoSuchVolume(id.to_string()))
}

/// Replaces each live set, in order, and stores the volume with its new replica count.
fn change_sets(
    state: &mut ClusterState,
    mut volume: VolumeState,
    replica: u16,
    mut change: impl FnMut(usize, &SetMap) -> Result<SetMap, SetRefusal>,
) -> Result<(), Refusal> {
    let name = volume.map.name.clone();
    for (index, set) in volume.map.sets.iter_mut().filter(|set| !set.is_retired()).enumerate() {
        *set = change(index, set).map_err(|reason| Refusal::Set { volume: name.clone(), set: set.id, reason })?;
    }
    volume.replica = replica;
    if replica == 1 {
        volume.map.options.retain(|key, _| !SET_OPTIONS.contains(&key.as_str()));
        follow_options(&mut volume);
    }
    state.volumes.insert(name, Arc::new(volume));
    Ok(())
}

pub(super) fn add(state: &mut ClusterState, add: &AddReplicas) -> Result<(), Refusal> {
    let volume = find(state, add.volume)?.clone();
    let each = check_addition(state, &volume, add.replica, add.bricks.len())?;
    // As sets of one: `add_members` checks the nodes.
    let (name, bricks) = (volume.map.name.clone(), add.bricks.clone());
    check_bricks(state, &CreateVolume { name, id: add.volume, replica: 1, stripe: 1, force: false, bricks })?;
    let member = |new: &NewBrick| MemberMap {
        brick: new.brick,
        incarnation: 1,
        node: new.node,
        node_name: state.nodes.get(&new.node).map(|node| node.name.clone()).unwrap_or_default(),
        path: new.path.clone(),
    };
    let members: Vec<MemberMap> = add.bricks.iter().map(member).collect();
    change_sets(state, volume, add.replica, |index, set| add_members(set, &members[index * each..][..each], add.now_ms))
}

pub(super) fn remove(state: &mut ClusterState, remove: &RemoveReplicas) -> Result<(), Refusal> {
    let (volume, to) = (find(state, remove.volume)?.clone(), remove.replica);
    let name = volume.map.name.clone();
    if to == 0 {
        return Err(Refusal::ZeroCount("replica"));
    }
    if to >= volume.replica {
        return Err(ReplicasRefusal::NotFewer { name, count: volume.replica }.into());
    }
    let each = check_change(state, &volume, to, remove.bricks.len())?;
    for set in volume.map.live_sets() {
        let given = set.members.iter().filter(|member| remove.bricks.contains(&member.brick)).count();
        if given != each {
            return Err(ReplicasRefusal::Uneven { set: set.id, each, given }.into());
        }
    }
    let least = volume.map.options.get(MIN_IN_SYNC).and_then(|value| parse_min_in_sync(value));
    if let Some(least) = least.filter(|least| *least > to) {
        return Err(ReplicasRefusal::MinInSync { name, least, to }.into());
    }
    if !volume.map.sets.iter().map(|set| &set.epoch).eq(&remove.epochs) {
        return Err(ReplicasRefusal::Changed(name).into());
    }
    change_sets(state, volume, to, |_, set| remove_members(set, &remove.bricks, remove.now_ms))
}
