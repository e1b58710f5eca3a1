//! Volumes: making, starting, stopping and deleting them, and their options.

use crate::command::{Refusal, check_apart, is_normal_path};
use crate::snapshot::drained;
use crate::state::{ClusterState, NodeRole, VOLUMES_MAX, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::membership::left::note_left;
use brickfs_common::membership::spread::{Load, Spread, choose_primaries, even_totals};
use brickfs_common::membership::transition::apply_least;
use brickfs_common::scrub::{Pass, ScrubAction};
use brickfs_common::stripes::{self, Stripes};
use brickfs_common::versions::{CLUSTER_VERSION_0_3, CLUSTER_VERSION_0_6};
use brickfs_common::volume_spec::{
    self, CHECKSUMS, LEASE, MIN_IN_SYNC, REPLICA_MAX, SET_OPTIONS, VOLUME_BRICKS_MAX, shorten,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The parts of a new volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: VolumeId,
    /// Bricks of a replica set.
    pub replica: u16,
    /// Replica sets of a stripe group.
    pub stripe: u16,
    /// Whether doubtful bricks were asked for.
    pub force: bool,
    /// Its bricks in order.
    pub bricks: Vec<NewBrick>,
}

/// One brick of a new volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewBrick {
    /// Its id.
    pub brick: BrickId,
    /// Its node.
    pub node: NodeId,
    /// Absolute, normalised path.
    pub path: String,
    /// Its share of the slots relative to the others', from its capacity.
    pub weight: u64,
}

/// Checks what of a new volume can be checked before its bricks are looked at.
pub fn check_new_volume(
    state: &ClusterState,
    name: &str,
    replica: u16,
    stripe: u16,
    bricks: usize,
) -> Result<(), Refusal> {
    if !volume_spec::is_volume_name(name) {
        return Err(Refusal::BadVolumeName(shorten(name)));
    }
    if state.volumes.contains_key(name) {
        return Err(Refusal::VolumeExists(name.to_owned()));
    }
    if replica == 0 {
        return Err(Refusal::ZeroCount("replica"));
    }
    if stripe == 0 {
        return Err(Refusal::ZeroCount("stripe"));
    }
    if !(1..=VOLUME_BRICKS_MAX).contains(&bricks) {
        return Err(Refusal::BadBrickCount(bricks));
    }
    if !bricks.is_multiple_of(usize::from(replica) * usize::from(stripe)) {
        return Err(Refusal::NotAMultiple { bricks, replica, stripe });
    }
    if replica > REPLICA_MAX {
        return Err(Refusal::NoReplicas(replica));
    }
    if stripe > stripes::COUNT_MAX {
        return Err(Refusal::TooManyStripes(stripe));
    }
    Ok(())
}

/// Refuses two bricks of one set on one node: its loss would be the loss of both. `bricks` are in order, with what
/// people call them.
pub fn check_nodes_of_sets<'a>(
    replica: u16,
    bricks: impl IntoIterator<Item = (NodeId, &'a str)>,
) -> Result<(), Refusal> {
    let bricks: Vec<(NodeId, &str)> = bricks.into_iter().collect();
    for (set, members) in bricks.chunks(usize::from(replica.max(1))).enumerate() {
        for (at, (node, brick)) in members.iter().enumerate() {
            if let Some((_, first)) = members[..at].iter().find(|(other, _)| other == node) {
                let (first, second) = ((*first).to_owned(), (*brick).to_owned());
                return Err(Refusal::SameNode { set, first, second, replica });
            }
        }
    }
    Ok(())
}

pub(super) fn start(state: &mut ClusterState, name: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    if volume.started {
        return Err(Refusal::AlreadyStarted(name.to_owned()));
    }
    volume.started = true;
    Ok(())
}

pub(super) fn stop(state: &mut ClusterState, name: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    if !volume.started {
        return Err(Refusal::NotStarted(name.to_owned()));
    }
    volume.started = false;
    Ok(())
}

pub(super) fn delete(state: &mut ClusterState, name: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    if volume.is_open() && !volume.started {
        return Err(super::snapshot::SnapshotRefusal::Busy(volume.map.name.clone()).into());
    }
    if volume.started {
        return Err(Refusal::StillStarted(name.to_owned()));
    }
    state.volumes.remove(name);
    Ok(())
}

pub(super) fn scrub(
    state: &mut ClusterState,
    name: &str,
    action: ScrubAction,
    seen: Option<u64>,
    now_ms: u64,
) -> Result<(), Refusal> {
    // Older releases date a new pass after the last one, even if a wrong clock has put that in the future.
    let corrects_date = state.cluster_version >= brickfs_common::versions::CLUSTER_VERSION_0_4
        && action == ScrubAction::Start
        && seen.is_some_and(|seen| !brickfs_common::scrub::is_plausible(seen, now_ms));
    let volume = volume_mut(state, name)?;
    if volume_spec::has_checksums(&volume.map.options) {
        volume.scrub = match corrects_date && volume.scrub.map(|pass| pass.started_ms) == seen {
            true => Pass::after(None, None, action, now_ms),
            false => Pass::after(volume.scrub, seen, action, now_ms),
        };
    }
    Ok(())
}

pub(super) fn set_option(state: &mut ClusterState, name: &str, key: &str, value: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    let value = volume_spec::check_option(key, value)?;
    if SET_OPTIONS.contains(&key) && volume.replica == 1 {
        return Err(Refusal::NeedsReplicas(key.to_owned()));
    }
    let least = volume_spec::parse_min_in_sync(&value);
    if let Some(given) = least.filter(|least| key == MIN_IN_SYNC && *least > volume.replica) {
        return Err(Refusal::BadMinInSync { given, replica: volume.replica });
    }
    check_lease_is_free(volume, key)?;
    volume.map.options.insert(key.to_owned(), value);
    volume.scrub.take_if(|_| !volume_spec::has_checksums(&volume.map.options));
    follow_options(volume);
    Ok(())
}

/// The members of a set may not count on leases of different lengths, so nobody may be serving while it changes.
fn check_lease_is_free(volume: &VolumeState, key: &str) -> Result<(), Refusal> {
    if key == LEASE && volume.is_open() && !volume.started {
        return Err(super::snapshot::SnapshotRefusal::Busy(volume.map.name.clone()).into());
    }
    match key == LEASE && volume.started {
        true => Err(Refusal::LeaseWhileStarted(volume.map.name.clone())),
        false => Ok(()),
    }
}

/// What options say of the sets themselves.
pub(super) fn follow_options(volume: &mut VolumeState) {
    let least = volume.map.options.get(MIN_IN_SYNC).and_then(|value| volume_spec::parse_min_in_sync(value));
    for set in volume.map.sets.iter_mut().filter(|set| !set.is_retired()) {
        let least = least.or_else(|| super::coding::min_in_sync(volume.coding?, set));
        if set.least == least {
            continue;
        }
        let mut next = apply_least(set, least);
        // Who leaves was held before, and so noted: the time is known.
        note_left(set, &mut next, None, 0);
        *set = next;
    }
}

pub(super) fn reset_option(state: &mut ClusterState, name: &str, key: Option<&str>) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    match key {
        // As for a new volume. An absent value means `off`, for the volumes of earlier releases.
        Some(CHECKSUMS) => {
            volume.map.options.insert(CHECKSUMS.to_owned(), "on".to_owned());
        }
        Some(volume_spec::CODING) => return super::coding::set_code(state, name, "off"),
        Some(volume_spec::CODING_IDLE) => super::coding::reset_idle(volume),
        Some(key) => {
            check_lease_is_free(volume, key)?;
            volume.map.options.remove(volume_spec::find_option(key)?.key);
        }
        None => {
            if volume.map.options.contains_key(LEASE) {
                check_lease_is_free(volume, LEASE)?;
            }
            // Resetting all options must not discard the checksums.
            volume.map.options.retain(|key, _| key == CHECKSUMS);
            // Coding stays on, because the replicas of the coded data may not fit.
            super::coding::reset_idle(volume);
        }
    }
    follow_options(volume);
    Ok(())
}

/// The volume, copied if another state shares it.
pub(super) fn volume_mut<'a>(state: &'a mut ClusterState, name: &str) -> Result<&'a mut VolumeState, Refusal> {
    let volume = state.volumes.get_mut(name).ok_or_else(|| Refusal::NoSuchVolume(shorten(name)))?;
    Ok(Arc::make_mut(volume))
}

pub(super) fn by_id_mut(state: &mut ClusterState, id: VolumeId) -> Result<&mut VolumeState, Refusal> {
    let volume = state.volumes.values_mut().find(|volume| volume.map.id == id);
    volume.map(Arc::make_mut).ok_or_else(|| Refusal::NoSuchVolume(id.to_string()))
}

/// Refuses a block size that a volume of this stripe count cannot have.
pub fn check_block_size(stripe: u16, block_bytes: u64) -> Result<(), Refusal> {
    match (stripe, stripes::is_block_size(block_bytes)) {
        (1, _) => Err(Refusal::BlockSizeWithoutStripes),
        (_, false) => Err(Refusal::BadBlockSize(block_bytes)),
        (_, true) => Ok(()),
    }
}

pub(super) fn create(state: &mut ClusterState, create: &CreateVolume, block_bytes: Option<u64>) -> Result<(), Refusal> {
    block_bytes.map_or(Ok(()), |bytes| check_block_size(create.stripe, bytes))?;
    let block_bytes = block_bytes.unwrap_or(stripes::BLOCK_BYTES_DEFAULT);
    check_new_volume(state, &create.name, create.replica, create.stripe, create.bricks.len())?;
    if state.volumes.len() >= VOLUMES_MAX {
        return Err(Refusal::TooManyVolumes);
    }
    if state.volume_by_id(create.id).is_some() {
        return Err(Refusal::IdUsed(create.id.to_string()));
    }
    check_bricks(state, create)?;
    let (sets, weights) = new_sets(state, create, 0);
    let checksums = (state.cluster_version >= CLUSTER_VERSION_0_3).then(|| (CHECKSUMS.to_owned(), "on".to_owned()));
    let map = VolumeMap {
        cluster: state.cluster,
        id: create.id,
        name: create.name.clone(),
        root_home: SetId(0),
        sets,
        layout: Layout::first(&weights),
        options: BTreeMap::from_iter(checksums),
        elastic: None,
        stripes: (create.stripe > 1).then_some(Stripes { count: create.stripe, block_bytes }),
    };
    let volume = VolumeState::new(map, create.replica, create.stripe, create.force);
    state.volumes.insert(create.name.clone(), Arc::new(volume));
    Ok(())
}

/// The replica sets that new bricks form, numbered from `first`, with their weights.
pub(super) fn new_sets(state: &ClusterState, create: &CreateVolume, first: usize) -> (Vec<SetMap>, Vec<u64>) {
    let members: Vec<MemberMap> = create
        .bricks
        .iter()
        .map(|new| MemberMap {
            brick: new.brick,
            incarnation: 1,
            node: new.node,
            node_name: state.nodes.get(&new.node).map(|node| node.name.clone()).unwrap_or_default(),
            path: new.path.clone(),
        })
        .collect();
    let replica = usize::from(create.replica);
    let nodes: Vec<Vec<NodeId>> =
        members.chunks(replica).map(|set| set.iter().map(|member| member.node).collect()).collect();
    let mut leaders = choose_primaries(&nodes);
    if first == 0 && state.cluster_version >= CLUSTER_VERSION_0_6 {
        // Stopped volumes count too: many may be created before the first is started.
        let replicated = state.volumes.values().filter(|volume| volume.replica > 1).map(|volume| &volume.map);
        let load = Load::of(replicated.flat_map(|map| map.live_sets().map(|set| (map.id, set))));
        let mut new = [Spread::new(nodes, leaders)];
        even_totals(&mut new, load.totals());
        leaders = new[0].leaders().to_vec();
    }
    let sets = members.chunks(replica).zip(leaders).enumerate();
    let sets = sets.map(|(i, (members, leader))| SetMap::led_by(SetId((first + i) as u16), members.to_vec(), leader));
    // A set holds what its smallest brick holds.
    let weights: Vec<u64> =
        create.bricks.chunks(replica).map(|set| set.iter().map(|brick| brick.weight).min().unwrap_or(1)).collect();
    (sets.collect(), weights)
}

/// Checks a new brick against the nodes and the bricks that there are; what people call it.
pub(super) fn check_new_brick(state: &ClusterState, new: &NewBrick) -> Result<String, Refusal> {
    let node =
        state.nodes.get(&new.node).ok_or_else(|| Refusal::NoSuchNode { node: new.node, path: shorten(&new.path) })?;
    if node.role == NodeRole::Witness {
        return Err(Refusal::WitnessBrick(node.name.clone()));
    }
    if !is_normal_path(&new.path) {
        return Err(Refusal::BadPath(shorten(&new.path)));
    }
    let shown = format!("{}:{}", node.name, new.path);
    drained::check_path(state, new.node, &new.path)?;
    for (volume, used) in state.bricks() {
        if used.brick == new.brick {
            return Err(Refusal::IdUsed(new.brick.to_string()));
        }
        if used.node == new.node {
            check_apart(&shown, &new.path, volume, &used.path)?;
        }
    }
    Ok(shown)
}

pub(super) fn check_bricks(state: &ClusterState, create: &CreateVolume) -> Result<(), Refusal> {
    for (i, new) in create.bricks.iter().enumerate() {
        let shown = check_new_brick(state, new)?;
        for other in &create.bricks[..i] {
            if other.brick == new.brick {
                return Err(Refusal::IdUsed(new.brick.to_string()));
            }
            if other.node == new.node && other.path == new.path {
                return Err(Refusal::BrickTwice(shown));
            }
            if other.node == new.node {
                check_apart(&shown, &new.path, &create.name, &other.path)?;
            }
        }
    }
    let name = |node: &NodeId| state.nodes.get(node).map(|node| node.name.as_str()).unwrap_or_default();
    let shown: Vec<String> = create.bricks.iter().map(|new| format!("{}:{}", name(&new.node), new.path)).collect();
    check_nodes_of_sets(create.replica, create.bricks.iter().map(|new| new.node).zip(shown.iter().map(String::as_str)))
}
