//! Capacity arithmetic for add-brick, rebalance and remove-brick: the weights of sets, and whether the data that would
//! move fits. Bricks may share a file system, so space is counted per file system. Pure.

use crate::resize_report::{Operation, ResizeState};
use brickfs_common::cluster::elastic::{Amount, Skipped, Survey};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::coding::Geometry;
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_common::snapshot::space::HeldSpace;
use brickfs_common::volume_spec::reserve_percent;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The weight of one slot, large enough that scaling a weight loses no slot to rounding.
const SLOT_WEIGHT: u64 = 1 << 20;

/// The file system under a brick.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    /// The brick's node.
    pub node: NodeId,
    /// The device number on that node.
    pub device: u64,
    /// Its size.
    pub total_bytes: u64,
    /// The bytes that are available on it.
    pub available_bytes: u64,
    /// Its free inodes. `None` if it has no fixed number, or its node runs an older release.
    #[serde(default)]
    pub free_inodes: Option<u64>,
}

/// The file systems of the bricks that could be examined.
pub type Disks = BTreeMap<BrickId, Disk>;

/// The answer to `plan`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResizePlan {
    /// The volume.
    pub volume: String,
    /// What was planned.
    pub operation: Operation,
    /// Always `planned`.
    pub state: ResizeState,
    /// What would move.
    pub to_move: Amount,
    /// Names of hard-linked files that stay where they are because some node runs an older release.
    pub hard_linked: u64,
    /// Whether every file system has the bytes and inodes for what it would receive.
    pub fits: bool,
    /// Every replica set of the volume.
    pub sets: Vec<PlannedSet>,
    /// What snapshots and previous contents take on the bricks now.
    #[serde(default)]
    pub held_space: Vec<HeldSpace>,
}

/// One replica set before and after a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedSet {
    /// The set.
    pub set: SetId,
    /// Its bricks, as `NODE:/PATH`.
    pub bricks: Vec<String>,
    /// Whether it would be emptied.
    pub leaving: bool,
    /// What it holds now.
    pub stored: Amount,
    /// What it would hold afterwards.
    pub stored_after: Amount,
    /// The size of the file system on which it would have the least room.
    pub total_bytes: u64,
    /// What would be available there afterwards.
    pub available_after_bytes: u64,
    /// How many bytes that file system lacks, the volume's `reserve` included; 0 if the data fits.
    pub missing_bytes: u64,
    /// About how much of the data that would leave it stays allocated, because snapshots or previous contents share it.
    #[serde(default)]
    pub retained_bytes: u64,
}

/// What `remove-brick force` is known to lose.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// How many names on the other sets lead to the lost ones.
    pub lost_count: u64,
    /// The first 1,000 of them.
    pub lost: Vec<Skipped>,
}

/// The state of a walk over a volume's bricks, which may outlast many admin calls.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyAnswer {
    /// Ask again.
    Running,
    /// The result of a plan.
    Plan(ResizePlan),
    /// The result of a search for lost names.
    Loss(Loss),
}

impl Disk {
    /// The bytes that new data may take if `reserve` percent must stay free.
    pub fn room(&self, reserve: u8) -> u64 {
        self.available_bytes.saturating_sub(scale(self.total_bytes, u64::from(reserve), 100))
    }

    fn key(&self) -> (NodeId, u64) {
        (self.node, self.device)
    }
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// The weights of a volume's sets, by id. A volume that has never been resized stores none, but its layout was computed
/// from them. Weights that reproduce that layout move no slot between its sets, and need no answer from a dead set.
pub fn weights_of(map: &VolumeMap) -> Vec<u64> {
    if let Some(elastic) = &map.elastic {
        return elastic.weights.clone();
    }
    // `Layout::first` gives every set one slot before it divides the rest.
    let weight = |slots: usize| (slots.saturating_sub(1) as u64 * SLOT_WEIGHT).max(1);
    map.layout.slot_counts(map.sets.len()).into_iter().map(weight).collect()
}

/// The weights of new bricks on the scale of `weights_of`, such that each new set gets its share of the capacity that the
/// volume has with it. Bricks on one file system share its capacity equally.
pub fn weights_of_added(map: &VolumeMap, disks: &Disks, added: &[Disk]) -> Vec<u64> {
    let capacity = |disk: &Disk| {
        let sharing = disks.values().chain(added).filter(|other| other.key() == disk.key()).count();
        disk.total_bytes / sharing.max(1) as u64
    };
    let (mut old_weight, mut old_capacity) = (0u64, 0u64);
    for (set, weight) in map.sets.iter().zip(weights_of(map)) {
        if let Some(smallest) = disks_of(set, disks).map(capacity).min() {
            old_weight = old_weight.saturating_add(weight);
            old_capacity = old_capacity.saturating_add(smallest);
        }
    }
    added.iter().map(|disk| scale(capacity(disk), old_weight, old_capacity).max(1)).collect()
}

fn disks_of<'a>(set: &'a SetMap, disks: &'a Disks) -> impl Iterator<Item = &'a Disk> {
    set.members.iter().filter_map(|member| disks.get(&member.brick))
}

/// A brick that has not been measured is assumed to share all its data.
fn retained_bytes(set: &SetMap, survey: &Survey, held: &[HeldSpace]) -> u64 {
    let (outgoing, stored): (Amount, u64) = (survey.moves.values().copied().sum(), survey.stored.bytes);
    let own = held.iter().filter(|it| set.member(it.id).is_some());
    let shared = own.map(|it| it.estimate.map_or(stored, |estimate| estimate.shared_bytes.min(stored))).max();
    scale(outgoing.bytes, shared.unwrap_or(0), stored)
}

/// What each disk of a set stores of an amount of data. With a code, it has its share of the whole group's data instead.
fn on_disk(map: &VolumeMap, set: &SetMap, code: Option<Geometry>, bytes: impl Fn(&SetMap) -> u64) -> u64 {
    let Some(code) = code else { return bytes(set) };
    let group = map.live_sets().filter(|it| it.id.0 / code.sets_per_group() == set.id.0 / code.sets_per_group());
    group.map(bytes).fold(0, u64::saturating_add) / u64::from(code.data())
}

/// Combines the sets' surveys into a plan. `leaving` is empty for a rebalance, and `code` is the volume's while coding is on.
pub fn compute_plan(
    map: &VolumeMap,
    leaving: &BTreeSet<SetId>,
    surveys: &BTreeMap<SetId, Survey>,
    disks: &Disks,
    held: &[HeldSpace],
    code: Option<Geometry>,
) -> ResizePlan {
    let incoming = |set: SetId| -> Amount { surveys.values().filter_map(|from| from.moves.get(&set)).copied().sum() };
    let outgoing = |set: SetId| -> Amount { surveys.get(&set).iter().flat_map(|it| it.moves.values().copied()).sum() };
    let retained = |set: &SetMap| surveys.get(&set.id).map_or(0, |survey| retained_bytes(set, survey, held));
    // By file system: the bytes that arrive on it and the bytes that leave it.
    let mut flows: BTreeMap<(NodeId, u64), (u64, u64)> = BTreeMap::new();
    let mut inodes_left: BTreeMap<(NodeId, u64), i128> = BTreeMap::new();
    for set in map.live_sets() {
        for disk in disks_of(set, disks) {
            // A file that arrives usually takes the place of its claim. In a removal, the claims have yet to be made.
            if let Some(free) = disk.free_inodes.filter(|_| !leaving.iter().all(|set| map.is_leaving(*set))) {
                let taken = i128::from(incoming(set.id).files) - i128::from(outgoing(set.id).files);
                *inodes_left.entry(disk.key()).or_insert(free.into()) -= taken;
            }
            let (arriving, freed) = flows.entry(disk.key()).or_default();
            *arriving = arriving.saturating_add(on_disk(map, set, code, |set| incoming(set.id).bytes));
            *freed = freed.saturating_add(on_disk(map, set, code, |set| outgoing(set.id).bytes - retained(set)));
        }
    }
    let reserve = reserve_percent(&map.options);
    let after = |disk: &Disk| {
        let (arriving, freed) = flows.get(&disk.key()).copied().unwrap_or_default();
        let missing = arriving.saturating_sub(freed).saturating_sub(disk.room(reserve));
        (missing, disk.available_bytes.saturating_add(freed).saturating_sub(arriving), disk.total_bytes)
    };
    let plan_set = |set: &SetMap| {
        let stored = surveys.get(&set.id).map(|survey| survey.stored).unwrap_or_default();
        let (arriving, freed) = (incoming(set.id), outgoing(set.id));
        let mut stored_after =
            Amount { files: stored.files.saturating_sub(freed.files), bytes: stored.bytes.saturating_sub(freed.bytes) };
        stored_after += arriving;
        let tightest = disks_of(set, disks).map(after).max_by_key(|(missing, free, _)| (*missing, u64::MAX - free));
        let (missing, available_after_bytes, total_bytes) = tightest.unwrap_or_default();
        PlannedSet {
            set: set.id,
            bricks: set.brick_names(),
            leaving: leaving.contains(&set.id),
            stored,
            stored_after,
            total_bytes,
            available_after_bytes,
            missing_bytes: if arriving.bytes > 0 { missing } else { 0 },
            retained_bytes: retained(set),
        }
    };
    let sets: Vec<PlannedSet> = map.live_sets().map(plan_set).collect();
    ResizePlan {
        volume: map.name.clone(),
        operation: if leaving.is_empty() { Operation::Rebalance } else { Operation::RemoveBrick },
        state: ResizeState::Planned,
        to_move: map.live_sets().map(|set| outgoing(set.id)).sum(),
        hard_linked: surveys.values().map(|survey| survey.hard_linked).sum(),
        fits: sets.iter().all(|set| set.missing_bytes == 0) && inodes_left.values().all(|left| *left >= 0),
        sets,
        held_space: held.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CreateVolume, NewBrick, apply};
    use crate::state::ClusterState;
    use brickfs_common::ids::{ClusterId, VolumeId};

    const NODE: NodeId = NodeId([1; 16]);

    fn map_of(weights: &[u64]) -> VolumeMap {
        let brick = |(i, weight): (u8, &u64)| NewBrick {
            brick: BrickId([i; 16]),
            node: NODE,
            path: format!("/b/{i}"),
            weight: *weight,
        };
        let (id, bricks) = (VolumeId([7; 16]), (0..).zip(weights).map(brick).collect());
        let create = CreateVolume { name: "v".into(), id, replica: 1, stripe: 1, force: false, bricks };
        let empty = ClusterState::of_one_node(ClusterId([9; 16]), NODE, "n1");
        apply(&empty, &Command::CreateVolume(create)).unwrap().volumes["v"].map.clone()
    }

    fn disk(device: u64, total_bytes: u64, available_bytes: u64) -> Disk {
        Disk { node: NODE, device, total_bytes, available_bytes, free_inodes: None }
    }

    fn by_brick(disks: &[Disk]) -> Disks {
        (0..).map(|i| BrickId([i; 16])).zip(disks.iter().copied()).collect()
    }

    #[test]
    fn derived_weights_reproduce_the_first_layout() {
        for weights in [vec![1], vec![7, 7, 7], vec![1 << 40, 3 << 40, 1, 999_999_999_999]] {
            let map = map_of(&weights);
            assert_eq!(map.layout.spread(&weights_of(&map)), map.layout, "{weights:?}");
        }
    }

    #[test]
    fn a_new_brick_gets_its_share_of_the_capacity() {
        let (map, size) = (map_of(&[1, 1]), 3 << 30);
        let old = weights_of(&map)[0];
        let own_disks = by_brick(&[disk(1, size, 0), disk(2, size, 0)]);
        assert_eq!(weights_of_added(&map, &own_disks, &[disk(3, 2 * size, 0)]), [2 * old]);
        let one_disk = by_brick(&[disk(1, size, 0); 2]);
        assert_eq!(weights_of_added(&map, &one_disk, &[disk(1, size, 0)]), [old]);
        assert_eq!(weights_of_added(&map, &one_disk, &[disk(2, size, 0)]), [2 * old]);
    }

    #[test]
    fn space_is_counted_per_file_system_and_leaves_the_reserve() {
        let amount = |bytes| Amount { files: 1, bytes };
        let moves = [(SetId(1), amount(300)), (SetId(2), amount(300))].into();
        let surveys = [(SetId(0), Survey { stored: Amount { files: 2, bytes: 600 }, moves, ..Survey::default() })];
        let missing = |disks: [Disk; 3]| -> Vec<u64> {
            let plan = compute_plan(
                &map_of(&[1; 3]),
                &[SetId(0)].into(),
                &surveys.clone().into(),
                &by_brick(&disks),
                &[],
                None,
            );
            assert_eq!((plan.to_move.bytes, plan.sets[0].stored_after), (600, Amount::default()));
            assert_eq!(plan.fits, plan.sets.iter().all(|set| set.missing_bytes == 0));
            plan.sets.iter().map(|set| set.missing_bytes).collect()
        };
        assert_eq!(missing([disk(0, 1000, 0), disk(1, 1000, 310), disk(2, 1000, 309)]), [0, 0, 1]);
        assert_eq!(missing([disk(0, 1000, 0), disk(1, 1000, 500), disk(1, 1000, 500)]), [0, 110, 110]);
        assert_eq!(missing([disk(0, 1000, 50); 3]), [0, 0, 0], "the source frees what the others take");
    }

    #[test]
    fn coded_data_is_planned_with_its_share_on_every_disk_of_the_group() {
        let (map, bytes) = (map_of(&[1; 4]), |set: &SetMap| [400, 0, 40, 80][usize::from(set.id.0)]);
        let planned = |code| Vec::from_iter(map.sets.iter().map(|set| on_disk(&map, set, code, bytes)));
        assert_eq!((planned(None), planned(Geometry::new(4, 2))), (vec![400, 0, 40, 80], vec![100, 100, 30, 30]));
    }
}
