//! The options `coding` and `coding-idle`, and what other commands may do to an erasure-coded volume.
//!
//! ```text
//! None ── coding 4+2 ──▶ on ◀── coding 4+2, coding off ──▶ off
//! ```
//!
//! A fragment is found by the position of its brick in a group. So groups come and go only as a whole, and a new brick inherits
//! the position of the old one. That also holds after `coding off`, because the cluster state does not know when the last row
//! has been thawed.

use super::snapshot::SnapshotAction;
use super::snapshot_restore::is_changing;
use super::volume::{by_id_mut, follow_options, volume_mut};
use super::{Command, CreateVolume, Refusal, ResizeAction};
use crate::coding::{Group, delays_join};
use crate::snapshot::drained::count_snapshots;
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::coding::{Coding, Geometry};
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::membership::set;
use brickfs_common::volume_spec::{
    BadOption, CHECKSUMS, CODING, CODING_IDLE, OptionKind, READ_CHECK, ReadCheck, check_option, has_checksums,
    read_check_of, shorten,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// `brickctl` demands at least a second. Shorter times are for the simulator.
const IDLE_RANGE_MS: RangeInclusive<u64> = 1..=3_650 * 86_400_000;
const IDLE_UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Something that a volume with coded data does not support. Its text is the name by which operators know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)] // each variant is its text
pub enum Feature {
    #[error("another replica count")]
    ReplicaCount,
    #[error("'checksums off'")]
    ChecksumsOff,
    #[error("read-check")]
    ReadCheck,
}

/// Why a command is refused because of erasure coding. The first field is the name of the volume.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages explain the variants and their fields
pub enum CodingRefusal {
    #[error("volume '{0}' may have erasure-coded data, which does not support {1}: copy its files to a new volume")]
    Unsupported(String, Feature),
    #[error("volume '{0}' has the erasure code {1}, which cannot change: give that, or copy its files to a new volume")]
    OtherGeometry(String, String),
    #[error("volume '{0}' has no erasure code: set the option 'coding' first")]
    NotEnabled(String),
    #[error("volume '{0}' is striped, so it cannot be erasure-coded: create a volume without --stripe")]
    Striped(String),
    #[error("volume '{name}' has replica count {count}, but coding {geometry} needs {needed}: create a volume with --replica {needed}", needed = .geometry.replicas())]
    ReplicaCount { name: String, count: u16, geometry: Geometry },
    #[error(
        "volume '{0}' has lost a part of a group to remove-brick, so it cannot have this erasure code: create a new volume"
    )]
    RetiredSet(String),
    #[error("coding {geometry} needs whole groups of {width} bricks in volume '{name}', and {bricks} is not a multiple of that", width = .geometry.width())]
    PartOfGroup { name: String, bricks: usize, geometry: Geometry },
    #[error(
        "a group of volume '{name}' cannot have {count} bricks on node '{node}', because coding {geometry} survives the loss of \
         only {parity}: use bricks on other nodes",
        parity = .geometry.parity()
    )]
    CrowdedNode { name: String, node: String, count: usize, geometry: Geometry },
    #[error(
        "bricks of volume '{0}' are being added, removed, replaced, refilled, rebalanced or restored: finish that first, see \
         'brickctl volume status {0}'"
    )]
    Changing(String),
    #[error("erasure coding needs checksums: run 'brickctl volume set {0} checksums on' first")]
    NoChecksums(String),
    #[error("erasure coding does not support read-check: run 'brickctl volume reset {0} read-check' first")]
    HasReadCheck(String),
    #[error("volume '{0}' is erasure-coded, so bricks can only be removed in whole groups: also give {1}")]
    RestOfGroup(String, String),
    #[error(
        "the snapshots of volume '{0}' find their erasure-coded data by this brick's place in its group: delete the snapshots \
         that it serves, and it is then dropped automatically"
    )]
    PlaceOfDrained(String),
    #[error("the new brick does not have all its fragments yet")]
    AwaitsFragments,
    #[error("the brick has left its set, or has got another disk")]
    RebuildOutdated,
}

/// Refuses a feature if the volume may have coded data.
pub fn check_supported(volume: &VolumeState, feature: Feature) -> Result<(), CodingRefusal> {
    match volume.coding {
        Some(_) => Err(CodingRefusal::Unsupported(volume.map.name.clone(), feature)),
        None => Ok(()),
    }
}

/// Runs before every command.
pub(super) fn check_command(state: &ClusterState, command: &Command) -> Result<(), CodingRefusal> {
    let coded = |id: VolumeId| state.volume_by_id(id).filter(|volume| volume.coding.is_some());
    let check = |id, feature| coded(id).map_or(Ok(()), |volume| check_supported(volume, feature));
    match command {
        Command::SetOption { name, key, value } => match state.volumes.get(name).zip(feature_of_option(key, value)) {
            Some((volume, feature)) => check_supported(volume, feature),
            None => Ok(()),
        },
        Command::AddReplicas(add) => check(add.volume, Feature::ReplicaCount),
        Command::RemoveReplicas(remove) => check(remove.volume, Feature::ReplicaCount),
        Command::Resize(resize) => match (&resize.action, coded(resize.volume)) {
            (ResizeAction::Start { leaving, .. } | ResizeAction::Force { leaving, .. }, Some(volume)) => {
                check_leaving(volume, leaving)
            }
            _ => Ok(()),
        },
        Command::Snapshot { volume, action: SnapshotAction::DropBrick { brick }, .. } => {
            coded(*volume).map_or(Ok(()), |volume| check_dropping(volume, *brick))
        }
        Command::ChangeSet(it)
            if coded(it.set.volume).is_some_and(|volume| delays_join(volume, it.set.set, &it.change)) =>
        {
            Err(CodingRefusal::AwaitsFragments)
        }
        _ => Ok(()),
    }
}

/// Without one of its members, a drained group would have no positions, and none of its fragments could be read.
fn check_dropping(volume: &VolumeState, brick: BrickId) -> Result<(), CodingRefusal> {
    match volume.drained_sets.iter().any(|set| set.member(brick).is_some() && count_snapshots(volume, set.id) > 0) {
        true => Err(CodingRefusal::PlaceOfDrained(volume.map.name.clone())),
        false => Ok(()),
    }
}

/// Runs after every command. It lists the bricks that have entered a set or have got another disk; new groups are empty. It also
/// lowers the quorum of a set that has become whole.
pub(super) fn follow(old: &ClusterState, new: &mut ClusterState) {
    for (name, volume) in new.volumes.iter_mut().filter(|(_, volume)| volume.coding.is_some()) {
        let Some(before) = old.volumes.get(name).filter(|before| !Arc::ptr_eq(before, volume)) else { continue };
        let mut rebuilding = BTreeMap::new();
        for (was, set) in before.map.sets.iter().zip(&volume.map.sets) {
            for MemberMap { brick, incarnation, .. } in set.bricks() {
                // The restore of a snapshot gives the volume another ID, and every brick another incarnation on the same disk.
                let is_new = before.map.id == volume.map.id
                    && was.member(*brick).is_none_or(|it| it.incarnation != *incarnation);
                let since = if is_new { Some(old.applied) } else { volume.rebuilding.get(brick).copied() };
                rebuilding.extend(since.map(|since| (*brick, since)));
            }
        }
        if rebuilding != volume.rebuilding {
            Arc::make_mut(volume).rebuilding = rebuilding;
        }
        follow_options(Arc::make_mut(volume));
    }
}

pub(super) fn end_rebuild(state: &mut ClusterState, id: VolumeId, brick: BrickId, since: u64) -> Result<(), Refusal> {
    let listed = by_id_mut(state, id)?.rebuilding.remove(&brick);
    if listed == Some(since) { Ok(()) } else { Err(CodingRefusal::RebuildOutdated.into()) }
}

/// Refuses the removal of a part of a group.
pub fn check_leaving(volume: &VolumeState, leaving: &BTreeSet<SetId>) -> Result<(), CodingRefusal> {
    let groups = Group::all(volume).filter(|group| group.sets.iter().any(|set| leaving.contains(&set.id)));
    let rest = groups.flat_map(|group| group.sets).filter(|set| !leaving.contains(&set.id));
    let names = Vec::from_iter(rest.flat_map(SetMap::brick_names));
    if names.is_empty() { Ok(()) } else { Err(CodingRefusal::RestOfGroup(volume.map.name.clone(), names.join(" "))) }
}

/// Refuses a number of bricks that does not form whole groups.
pub fn check_count(name: &str, geometry: Geometry, bricks: usize) -> Result<(), CodingRefusal> {
    match bricks.is_multiple_of(geometry.width().into()) {
        true => Ok(()),
        false => Err(CodingRefusal::PartOfGroup { name: shorten(name), bricks, geometry }),
    }
}

fn crowded(volume: &VolumeState, group: Group<'_>, member: &MemberMap, count: usize) -> CodingRefusal {
    let (name, node) = (volume.map.name.clone(), member.node_name.clone());
    CodingRefusal::CrowdedNode { name, node, count, geometry: group.geometry }
}

/// Refuses groups, from this set on, that would not survive the loss of a node.
pub(super) fn check_nodes(volume: &VolumeState, first_set: usize) -> Result<(), CodingRefusal> {
    for group in Group::all(volume).filter(|group| usize::from(group.sets[0].id.0) >= first_set) {
        if let Some(member) = group.members().find(|it| !group.has_room_on(it.node, it.brick)) {
            return Err(crowded(volume, group, member, group.count_on(member.node, None)));
        }
    }
    Ok(())
}

/// Refuses a replacement after which the group would not survive the loss of the new brick's node.
pub(super) fn check_replacement(
    volume: &VolumeState,
    set: &SetMap,
    old: BrickId,
    new: &MemberMap,
) -> Result<(), CodingRefusal> {
    // A second brick of the same set has a refusal of its own.
    let is_apart = set.members.iter().all(|it| it.node != new.node);
    match Group::of(volume, set.id).filter(|group| is_apart && !group.has_room_on(new.node, old)) {
        Some(group) => Err(crowded(volume, group, new, group.count_on(new.node, Some(old)) + 1)),
        None => Ok(()),
    }
}

/// What `min-in-sync auto` means for a set, if that is less than usual: it stays writable while its group can be read.
///
/// A set gets the lower quorum only once it is whole. Until then it may be healing an in-sync replica after a power loss, and
/// that replica could not serve if it were left alone.
pub(super) fn min_in_sync(coding: Coding, set: &SetMap) -> Option<u16> {
    let (replicas, parity) = (coding.geometry.replicas(), u16::from(coding.geometry.parity()));
    let least = replicas - parity;
    let is_lower = coding.is_on && usize::from(least) < set::min_in_sync(replicas.into());
    (is_lower && (set.is_whole() || set.least == Some(least))).then_some(least)
}

fn feature_of_option(key: &str, value: &str) -> Option<Feature> {
    // A value that is not valid gets its own refusal when the option is set.
    let is_off = check_option(key, value).ok()? == "off";
    match key {
        CHECKSUMS if is_off => Some(Feature::ChecksumsOff),
        READ_CHECK if !is_off => Some(Feature::ReadCheck),
        _ => None,
    }
}

/// Sets the option `coding`.
pub(super) fn set_code(state: &mut ClusterState, name: &str, value: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    if value == "off" {
        volume.coding = volume.coding.map(|coding| Coding { is_on: false, ..coding });
        follow_options(volume);
        return Ok(());
    }
    enable(volume, parse_geometry(value).ok_or_else(|| bad_value(CODING, value, OptionKind::CodeOrOff))?)
}

pub(super) fn create(state: &mut ClusterState, create: &CreateVolume, geometry: Geometry) -> Result<(), Refusal> {
    super::volume::create(state, create, None)?;
    enable(volume_mut(state, &create.name)?, geometry)
}

/// Turns coding on.
fn enable(volume: &mut VolumeState, geometry: Geometry) -> Result<(), Refusal> {
    match &mut volume.coding {
        Some(coding) if coding.geometry == geometry => coding.is_on = true,
        Some(coding) => {
            return Err(CodingRefusal::OtherGeometry(volume.map.name.clone(), spell(coding.geometry)).into());
        }
        None => {
            check_shape(volume, geometry)?;
            check_options(volume)?;
            volume.coding = Some(Coding { geometry, is_on: true, idle_ms: Coding::IDLE_MS });
            check_nodes(volume, 0)?;
        }
    }
    follow_options(volume);
    Ok(())
}

/// Sets the option `coding-idle`.
pub(super) fn set_idle(state: &mut ClusterState, name: &str, value: &str) -> Result<(), Refusal> {
    let coding = volume_mut(state, name)?.coding.as_mut().ok_or_else(|| CodingRefusal::NotEnabled(name.to_owned()))?;
    coding.idle_ms = parse_idle_ms(value).ok_or_else(|| bad_idle(value))?;
    Ok(())
}

/// Gives `coding-idle` its default.
pub(super) fn reset_idle(volume: &mut VolumeState) {
    volume.coding.iter_mut().for_each(|coding| coding.idle_ms = Coding::IDLE_MS);
}

/// The refusal of a value of `coding-idle`.
pub fn bad_idle(value: &str) -> BadOption {
    bad_value(CODING_IDLE, value, OptionKind::Interval)
}

fn bad_value(key: &'static str, value: &str, kind: OptionKind) -> BadOption {
    BadOption::BadValue { key, value: shorten(value), wanted: kind.describe() }
}

/// Reads `4+2`, or `4+2/CELL_BYTES/SEGMENT_ROWS`, with which tests need less data.
fn parse_geometry(value: &str) -> Option<Geometry> {
    let Some((code, sizes)) = value.split_once('/') else { return Geometry::parse(value) };
    let (cell_bytes, segment_rows) = sizes.split_once('/')?;
    Geometry::parse(code)?.with_sizes(cell_bytes.parse().ok()?, segment_rows.parse().ok()?)
}

/// The shortest value that `parse_geometry` reads as this geometry.
pub fn spell(geometry: Geometry) -> String {
    match Geometry::new(geometry.data(), geometry.parity()) == Some(geometry) {
        true => geometry.to_string(),
        false => format!("{geometry}/{}/{}", geometry.cell_bytes(), geometry.segment_rows()),
    }
}

/// Every release must accept exactly the same values here, so other spellings are left to `brickctl`.
fn parse_idle_ms(value: &str) -> Option<u64> {
    let (number, unit) = value.split_at(value.find(|c: char| !c.is_ascii_digit())?);
    let (_, unit_ms) = IDLE_UNITS.iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(*unit_ms).filter(|ms| IDLE_RANGE_MS.contains(ms))
}

/// Refuses a volume whose bricks do not form groups, or are about to change.
fn check_shape(volume: &VolumeState, geometry: Geometry) -> Result<(), CodingRefusal> {
    let (map, name) = (&volume.map, volume.map.name.clone());
    if volume.stripe > 1 {
        return Err(CodingRefusal::Striped(name));
    }
    if volume.replica != geometry.replicas() {
        return Err(CodingRefusal::ReplicaCount { name, count: volume.replica, geometry });
    }
    let is_mixed = |sets: &[SetMap]| sets.iter().any(SetMap::is_retired) && !sets.iter().all(SetMap::is_retired);
    if map.sets.chunks(geometry.sets_per_group().into()).any(is_mixed) {
        return Err(CodingRefusal::RetiredSet(name));
    }
    if is_changing(map) || volume.snapshots.restoring.is_some() || map.sets.iter().any(|set| !set.fresh.is_empty()) {
        return Err(CodingRefusal::Changing(name));
    }
    check_count(&name, geometry, volume.members().count())?;
    // The next group has to begin at a multiple of its size.
    let is_aligned = map.sets.len().is_multiple_of(geometry.sets_per_group().into());
    if is_aligned { Ok(()) } else { Err(CodingRefusal::RetiredSet(name)) }
}

/// Refuses a volume that already uses something that `check_command` would refuse.
fn check_options(volume: &VolumeState) -> Result<(), CodingRefusal> {
    let map = &volume.map;
    let refusal = match () {
        () if !has_checksums(&map.options) => CodingRefusal::NoChecksums,
        () if read_check_of(&map.options) != ReadCheck::Off => CodingRefusal::HasReadCheck,
        () => return Ok(()),
    };
    Err(refusal(map.name.clone()))
}

#[cfg(test)]
mod tests;
