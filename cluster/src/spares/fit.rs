//! Which spares fit a set, and what `spare list` says about those that do not fit all sets.

use super::downtime::has_bad_disk;
use super::plan::Situation;
use super::{Spare, brick_name};
use crate::coding::Group;
use crate::health::ObservedVolume;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::BrickStatus;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::replica_count::good_members;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most sets or bricks that one remark names.
const NAMED_MAX: usize = 3;

/// The file system of a spare or a former brick that has passed its test.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpareDisk {
    /// Where it is mounted.
    pub mount_point: String,
    /// Its free space.
    pub available_bytes: u64,
    /// Whether its files can share blocks.
    pub has_reflinks: bool,
    /// Its size. Release 0.5.0 does not report it.
    #[serde(default)]
    pub total_bytes: u64,
    /// The replicas that are on the same disk. Release 0.5.0 does not report them.
    #[serde(default)]
    pub shared_with: Vec<BrickId>,
    /// Its extended attributes are too small for erasure coding. Release 0.5.0 does not report it.
    #[serde(default)]
    pub has_small_xattrs: bool,
}

/// The result of each test, by `Spare::id` or by the former brick's ID.
pub type SpareDisks = BTreeMap<BrickId, Result<SpareDisk, String>>;

/// A spare that fits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The spare.
    pub spare: Spare,
    /// See `SpareDisk::room_bytes`.
    pub room_bytes: u64,
    /// It would shrink the set.
    pub is_smaller: bool,
}

impl SpareDisk {
    /// The size of a free spare, without what other files take. An empty file system uses up to an eighth for itself.
    pub fn room_bytes(&self) -> u64 {
        self.available_bytes + self.total_bytes.saturating_sub(self.available_bytes).min(self.total_bytes / 8)
    }
}

/// Whether a brick with this much room would shrink a set. File systems and disks of one nominal size differ by a few percent.
pub(super) fn shrinks(room_bytes: u64, set_bytes: u64) -> bool {
    room_bytes < set_bytes / 10 * 9
}

/// The reports of the members that are in sync and served.
pub(super) fn working<'a>(volume: &'a ObservedVolume, set: &'a SetMap) -> impl Iterator<Item = &'a BrickStatus> {
    good_members(set).filter_map(|member| volume.bricks.get(&member.brick)).filter(|status| status.online)
}

/// The size that a set would have without one member: that of the smallest working one. The `smaller` spares do not count,
/// because their predecessors may return.
pub(super) fn set_bytes(
    volume: &ObservedVolume,
    set: &SetMap,
    but: BrickId,
    smaller: &BTreeSet<BrickId>,
) -> Option<u64> {
    let others = working(volume, set).filter(|it| it.brick != but && !smaller.contains(&it.brick));
    others.map(|status| status.total_bytes).min()
}

/// The space that a new replica needs.
pub(super) fn needed_bytes(volume: &ObservedVolume, set: &SetMap) -> u64 {
    let needed = |it: &BrickStatus| it.total_bytes.saturating_sub(it.free_bytes).saturating_add(it.reserve_bytes);
    working(volume, set).map(needed).min().unwrap_or(0)
}

fn replicated_sets(volumes: &[ObservedVolume]) -> impl Iterator<Item = (&ObservedVolume, &SetMap)> {
    let sets = volumes.iter().flat_map(|volume| volume.state.map.live_sets().map(move |set| (volume, set)));
    sets.filter(|(_, set)| set.members.len() > 1)
}

fn name_some(names: Vec<String>) -> Option<String> {
    let more = names.len().saturating_sub(NAMED_MAX);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!names.is_empty()).then(|| names[..names.len().min(NAMED_MAX)].join(", ") + &more)
}

/// What keeps a free spare from serving every set fully. It is an error if its disk has a brick of every set.
pub fn remark(volumes: &[ObservedVolume], disk: &SpareDisk) -> Result<Option<String>, String> {
    let (mut shared, mut too_small, mut smaller, mut has_use) = (Vec::new(), Vec::new(), Vec::new(), false);
    for (volume, set) in replicated_sets(volumes) {
        if let Some(member) = set.members.iter().find(|member| disk.shared_with.contains(&member.brick)) {
            shared.push(brick_name(member));
            continue;
        }
        has_use = true;
        let name = || format!("set {} of '{}'", set.id, volume.state.map.name);
        if disk.available_bytes < needed_bytes(volume, set) {
            too_small.push(name());
        } else if working(volume, set).map(|it| it.total_bytes).min().is_some_and(|it| shrinks(disk.room_bytes(), it)) {
            smaller.push(name());
        }
    }
    let shared = name_some(shared).map(|names| format!("it cannot replace {names} on the same disk"));
    let too_small = name_some(too_small).map(|names| format!("it is too small for the data of {names}"));
    let smaller = name_some(smaller).map(|names| format!("it would shrink {names}"));
    let is_useless = !has_use && shared.is_some();
    let parts = Vec::from_iter([shared, too_small, smaller].into_iter().flatten());
    match parts.is_empty() {
        true => Ok(None),
        false if is_useless => Err(parts.join("; ")),
        false => Ok(Some(parts.join("; "))),
    }
}

impl Situation<'_> {
    /// The spares that fit, the best first: large enough not to shrink the set; away from the other bricks of an
    /// erasure-coded group; on another node, in case the old brick's node is at fault; and closest to the set's bricks in size.
    pub(super) fn candidates(
        &self,
        volume: &ObservedVolume,
        set: &SetMap,
        old: &MemberMap,
    ) -> Result<Vec<Candidate>, String> {
        let needed_bytes = needed_bytes(volume, set);
        // Of an unknown size, the largest spare is the best guess.
        let wanted_bytes = set_bytes(volume, set, old.brick, &self.pool.findings.smaller).unwrap_or(u64::MAX);
        let needs_reflinks = self.need_reflinks.contains(&volume.state.map.id);
        let group = Group::of(&volume.state, set.id);
        let (mut fitting, mut reasons) = (Vec::new(), Vec::new());
        for spare in self.pool.free() {
            let is_beside =
                |it: &MemberMap| it.node == spare.node && (it.brick != old.brick || !has_bad_disk(volume, set, it));
            let why = match self.disks.get(&spare.id) {
                _ if self.pool.is_in_maintenance(spare.node, self.now_ms) => "is on a node in maintenance",
                None | Some(Err(_)) => "is unusable",
                _ if set.members.iter().any(is_beside) => "is on a node that has a replica of this set",
                _ if group.is_some_and(|it| !it.has_room_on(spare.node, old.brick)) => {
                    "is on a node that has too many bricks of this group"
                }
                Some(Ok(disk)) if group.is_some() && disk.has_small_xattrs => {
                    "is on ext4, which cannot store fragments"
                }
                Some(Ok(disk)) if disk.shared_with.contains(&old.brick) => "is on the same disk",
                Some(Ok(disk)) if disk.available_bytes < needed_bytes => "is too small",
                Some(Ok(disk)) if needs_reflinks && !disk.has_reflinks => "lacks the reflinks that snapshots need",
                Some(Ok(disk)) => {
                    let room_bytes = disk.room_bytes();
                    fitting.push(Candidate {
                        spare: spare.clone(),
                        room_bytes,
                        is_smaller: shrinks(room_bytes, wanted_bytes),
                    });
                    continue;
                }
            };
            reasons.push(format!("{} {why}", spare.name(self.state)));
        }
        fitting.sort_by_key(|it| {
            let neighbours = group.map_or(0, |group| group.count_on(it.spare.node, Some(old.brick)));
            (it.is_smaller, neighbours, it.spare.node == old.node, it.room_bytes.abs_diff(wanted_bytes))
        });
        match (fitting.is_empty(), reasons.is_empty()) {
            (false, _) => Ok(fitting),
            (true, true) => Err("no spare is free".to_owned()),
            (true, false) => Err(format!("no spare fits: {}", reasons.join("; "))),
        }
    }
}
