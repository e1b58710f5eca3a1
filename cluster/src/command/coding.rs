//! The hidden options `coding` and `coding-idle`, and what other commands may do to an erasure-coded volume.
//!
//! ```text
//! None ── coding 4+2 ──▶ on ◀── coding 4+2, coding off ──▶ off
//! ```
//!
//! A fragment is found by the position of its brick in a group, and nothing rebuilds a lost one or carries it into an image.
//! So `check_command` refuses whatever would empty a brick, change the bricks or their order, or copy coded files as holes.
//! That also holds after `coding off`, because the cluster state does not know when the last row has been thawed.

use super::mirror::MirrorAction;
use super::snapshot::SnapshotAction;
use super::snapshot_restore::is_changing;
use super::spare::SpareAction;
use super::volume::volume_mut;
use super::{Command, Refusal};
use crate::mirror::Role;
use crate::snapshot::schedule::Retention;
use crate::spares::brick_name;
use crate::state::{ClusterState, VolumeState};
use brickfs_common::coding::{Coding, Geometry};
use brickfs_common::ids::VolumeId;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::quota::QuotaAction;
use brickfs_common::volume_spec::{
    BadOption, CHECKSUMS, READ_CHECK, ReadCheck, check_option, has_checksums, read_check_of, shorten,
};
use std::ops::RangeInclusive;

/// The option that takes a geometry, or `off`.
pub const CODING: &str = "coding";
/// The option that takes `Coding::idle_ms`.
pub const CODING_IDLE: &str = "coding-idle";
/// `brickctl` demands at least a second. Shorter times are for the simulator.
const IDLE_RANGE_MS: RangeInclusive<u64> = 1..=3_650 * 86_400_000;
const IDLE_UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Something that a volume with coded data does not support. Its text is the name by which operators know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)] // each variant is its text
pub enum Feature {
    #[error("snapshots")]
    Snapshots,
    #[error("mirrors")]
    Mirrors,
    #[error("quotas")]
    Quotas,
    #[error("add-brick, remove-brick or rebalance")]
    Resizing,
    #[error("another replica count")]
    ReplicaCount,
    #[error("replace-brick or spares")]
    Replacement,
    #[error("reset-brick or reset-set")]
    Reset,
    #[error("'checksums off'")]
    ChecksumsOff,
    #[error("read-check")]
    ReadCheck,
}

/// Why a command is refused because of erasure coding. The first field is the name of the volume.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages explain the variants and their fields
pub enum CodingRefusal {
    #[error("volume '{0}' may have erasure-coded data, which does not support {1} yet: copy its files to a new volume")]
    Unsupported(String, Feature),
    #[error("volume '{0}' has the erasure code {1}, which cannot change: give that, or copy its files to a new volume")]
    OtherGeometry(String, String),
    #[error("volume '{0}' has no erasure code: set the option 'coding' first")]
    NotEnabled(String),
    #[error("volume '{0}' is striped, so it cannot be erasure-coded: create a volume without --stripe")]
    Striped(String),
    #[error("volume '{name}' has replica count {count}, but coding {geometry} needs {needed}: create a volume with --replica {needed}", needed = .geometry.replicas())]
    ReplicaCount { name: String, count: u16, geometry: Geometry },
    #[error("bricks have been removed from volume '{0}', so it cannot be erasure-coded: create a new volume")]
    RetiredSet(String),
    #[error("volume '{name}' has {bricks} bricks, but coding {geometry} needs a multiple of {width}: add bricks first", width = .geometry.width())]
    PartOfGroup { name: String, bricks: usize, geometry: Geometry },
    #[error(
        "volume '{name}' has {count} bricks of one group on node '{node}', but coding {geometry} survives the loss of only \
         {parity}: move bricks to other nodes with 'brickctl volume replace-brick'",
        parity = .geometry.parity()
    )]
    CrowdedNode { name: String, node: String, count: usize, geometry: Geometry },
    #[error(
        "bricks of volume '{0}' are being added, removed, replaced, refilled, rebalanced or restored: finish that first, see \
         'brickctl volume status {0}'"
    )]
    Changing(String),
    #[error(
        "volume '{0}' may still take back the replaced brick {1}: wait until it is no longer needed, or give it up with \
         'brickctl volume replace-brick {0} {1} --stop'"
    )]
    FormerBrick(String, String),
    #[error("erasure coding needs checksums: run 'brickctl volume set {0} checksums on' first")]
    NoChecksums(String),
    #[error("erasure coding does not support read-check: run 'brickctl volume reset {0} read-check' first")]
    HasReadCheck(String),
    #[error("erasure coding does not support snapshots yet: delete those that 'brickctl snapshot list {0}' shows")]
    HasSnapshots(String),
    #[error("erasure coding does not support snapshots yet: set all counts of 'brickctl snapshot schedule {0}' to 0")]
    HasSchedule(String),
    #[error("erasure coding does not support mirrors yet: run 'brickctl mirror remove {0}' first")]
    HasMirror(String),
    #[error("erasure coding does not support quotas yet: remove those that 'brickctl volume quota {0} list' shows")]
    HasQuotas(String),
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
    let used = feature_of(state, command).and_then(|(id, feature)| Some((state.volume_by_id(id)?, feature)));
    used.map_or(Ok(()), |(volume, feature)| check_supported(volume, feature))
}

/// The unsupported feature that a command uses, with its volume. No match here has a wildcard that allows a command, so a
/// new command is either refused or needs a decision.
fn feature_of(state: &ClusterState, command: &Command) -> Option<(VolumeId, Feature)> {
    match command {
        Command::SetOption { name, key, value } => {
            let feature = feature_of_option(key, value)?;
            Some((state.volumes.get(name)?.map.id, feature))
        }
        Command::Snapshot { volume, action, .. } => uses_snapshots(action).then_some((*volume, Feature::Snapshots)),
        Command::Mirror { action: MirrorAction::Remove { .. } | MirrorAction::Release {}, .. } => None,
        Command::Mirror { volume, .. } => Some((*volume, Feature::Mirrors)),
        Command::Quota { action: QuotaAction::Remove { .. } | QuotaAction::Retag, .. } => None,
        Command::Quota { volume, .. } | Command::ReattachQuota { volume, .. } => Some((*volume, Feature::Quotas)),
        Command::Resize(resize) => Some((resize.volume, Feature::Resizing)),
        Command::AddReplicas(add) => Some((add.volume, Feature::ReplicaCount)),
        Command::RemoveReplicas(remove) => Some((remove.volume, Feature::ReplicaCount)),
        Command::ReplaceBrick(replace) => Some((replace.old.volume, Feature::Replacement)),
        Command::Spare(action) => replaces_in(action).map(|volume| (volume, Feature::Replacement)),
        Command::RenewBrick(at) => Some((at.volume, Feature::Reset)),
        Command::ChangeSet(it) => empties_bricks(&it.change).then_some((it.set.volume, Feature::Reset)),
        // A reset never turns checksums off, and the default of read-check is off.
        Command::ResetOption { .. } => None,
        // A node that has bricks cannot be removed from the cluster.
        Command::RemoveNode { .. } => None,
        Command::CreateVolume(_) | Command::CreateWithBlockSize { .. } | Command::GiveUpCreate { .. } => None,
        Command::StartVolume { .. } | Command::StopVolume { .. } | Command::DeleteVolume { .. } => None,
        Command::NodeLost(_) | Command::EndReplace(_) | Command::Scrub { .. } => None,
        Command::AddToken(_) | Command::AddNode(_) | Command::RenameNode { .. } | Command::SetAddresses { .. } => None,
        Command::RenewCertificate(_) | Command::RotateCa(_) | Command::DropEnded { .. } => None,
        Command::SetSupports { .. } | Command::RaiseVersion { .. } | Command::SetLockKey(_) => None,
        Command::AddClient(_) | Command::AddScraper(_) | Command::RemoveClient { .. } => None,
        Command::RenewClient(_) | Command::ExtendClient(_) => None,
    }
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

/// What cleans up after earlier snapshots stays possible.
fn uses_snapshots(action: &SnapshotAction) -> bool {
    match action {
        SnapshotAction::Schedule(schedule) => schedule.series().next().is_some(),
        SnapshotAction::Retain(retention) => retention.total() > 0,
        SnapshotAction::Delete { .. } | SnapshotAction::DeleteMany { .. } => false,
        SnapshotAction::Close { .. } | SnapshotAction::DropPrevious {} => false,
        _ => true,
    }
}

/// The volume in which an action begins to replace a brick.
fn replaces_in(action: &SpareAction) -> Option<VolumeId> {
    match action {
        SpareAction::Use(replacement) | SpareAction::Fill { replacement, .. } => Some(replacement.old.volume),
        SpareAction::Readmit { old, .. } => Some(old.volume),
        SpareAction::Add(_) | SpareAction::Remove { .. } | SpareAction::Maintenance { .. } => None,
        SpareAction::Abandon { .. } | SpareAction::Pause { .. } | SpareAction::Note(_) => None,
        SpareAction::Need(_) | SpareAction::Forget(_) => None,
    }
}

fn empties_bricks(change: &SetChange) -> bool {
    match change {
        SetChange::RenewBrick { .. } | SetChange::ResetSet { .. } => true,
        SetChange::RemoveMember { .. } | SetChange::PromotePrimary { .. } | SetChange::Recall { .. } => false,
        SetChange::StartCatchUp { .. } | SetChange::JoinInSync { .. } => false,
        SetChange::MemberBack { .. } | SetChange::Recovered { .. } => false,
    }
}

/// Sets the option `coding`.
pub(super) fn set_code(state: &mut ClusterState, name: &str, value: &str) -> Result<(), Refusal> {
    let volume = volume_mut(state, name)?;
    if value == "off" {
        volume.coding = volume.coding.map(|coding| Coding { is_on: false, ..coding });
        return Ok(());
    }
    let wanted = "off, or the numbers of data and parity bricks, such as 2+1, 4+1, 4+2, 8+2, 9+3 or 16+4";
    let geometry = parse_geometry(value).ok_or_else(|| bad_value(CODING, value, wanted))?;
    volume.coding = Some(match volume.coding {
        Some(coding) if coding.geometry == geometry => Coding { is_on: true, ..coding },
        Some(coding) => return Err(CodingRefusal::OtherGeometry(name.to_owned(), spell(coding.geometry)).into()),
        None => {
            check_shape(volume, geometry)?;
            check_unused_features(volume)?;
            Coding { geometry, is_on: true, idle_ms: Coding::IDLE_MS }
        }
    });
    Ok(())
}

/// Sets the option `coding-idle`.
pub(super) fn set_idle(state: &mut ClusterState, name: &str, value: &str) -> Result<(), Refusal> {
    let coding = volume_mut(state, name)?.coding.as_mut().ok_or_else(|| CodingRefusal::NotEnabled(name.to_owned()))?;
    coding.idle_ms = parse_idle_ms(value).ok_or_else(|| bad_idle(value))?;
    Ok(())
}

/// The refusal of a value of `coding-idle`.
pub fn bad_idle(value: &str) -> BadOption {
    bad_value(CODING_IDLE, value, "a duration from 1s to 3650d, such as 90s or 5m")
}

fn bad_value(key: &'static str, value: &str, wanted: &str) -> BadOption {
    BadOption::BadValue { key, value: shorten(value), wanted: wanted.to_owned() }
}

/// Reads `4+2`, or `4+2/CELL_BYTES/SEGMENT_ROWS`, with which tests need less data.
fn parse_geometry(value: &str) -> Option<Geometry> {
    let Some((code, sizes)) = value.split_once('/') else { return Geometry::parse(value) };
    let (cell_bytes, segment_rows) = sizes.split_once('/')?;
    Geometry::parse(code)?.with_sizes(cell_bytes.parse().ok()?, segment_rows.parse().ok()?)
}

/// The shortest value that `parse_geometry` reads as this geometry.
fn spell(geometry: Geometry) -> String {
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

/// Refuses a volume whose bricks do not form groups that survive the loss of any node, or are about to change.
fn check_shape(volume: &VolumeState, geometry: Geometry) -> Result<(), CodingRefusal> {
    let (map, name) = (&volume.map, volume.map.name.clone());
    if volume.stripe > 1 {
        return Err(CodingRefusal::Striped(name));
    }
    if volume.replica != geometry.replicas() {
        return Err(CodingRefusal::ReplicaCount { name, count: volume.replica, geometry });
    }
    if map.sets.iter().any(|set| set.is_retired()) {
        return Err(CodingRefusal::RetiredSet(name));
    }
    // A fresh brick may not have set its old contents aside yet, and would do the same with fragments.
    if is_changing(map) || volume.snapshots.restoring.is_some() || map.sets.iter().any(|set| !set.fresh.is_empty()) {
        return Err(CodingRefusal::Changing(name));
    }
    if let Some(former) = volume.former_bricks.first() {
        return Err(CodingRefusal::FormerBrick(name, brick_name(&former.member)));
    }
    for set in map.sets.iter().step_by(geometry.sets_per_group().into()) {
        let Some(group) = geometry.group(map, set.id) else {
            return Err(CodingRefusal::PartOfGroup { name, bricks: volume.members().count(), geometry });
        };
        for (_, member) in &group {
            let count = group.iter().filter(|(_, other)| other.node == member.node).count();
            if count > usize::from(geometry.parity()) {
                return Err(CodingRefusal::CrowdedNode { name, node: member.node_name.clone(), count, geometry });
            }
        }
    }
    Ok(())
}

/// Refuses a volume that already uses something that `check_command` would refuse.
fn check_unused_features(volume: &VolumeState) -> Result<(), CodingRefusal> {
    let VolumeState { map, snapshots, mirrors, quotas, pending_quotas, .. } = volume;
    let has_mirror = !mirrors.outgoing.is_empty() || mirrors.role().is_some_and(|role| role != Role::Ended);
    let refusal = match () {
        () if !has_checksums(&map.options) => CodingRefusal::NoChecksums,
        () if read_check_of(&map.options) != ReadCheck::Off => CodingRefusal::HasReadCheck,
        // A mirror and a schedule come first, because they would take new snapshots.
        () if has_mirror => CodingRefusal::HasMirror,
        () if Retention::of(volume).total() > 0 => CodingRefusal::HasSchedule,
        () if !snapshots.all.is_empty() || snapshots.creating.is_some() => CodingRefusal::HasSnapshots,
        () if !quotas.all.is_empty() || !pending_quotas.is_empty() => CodingRefusal::HasQuotas,
        () => return Ok(()),
    };
    Err(refusal(map.name.clone()))
}

#[cfg(test)]
mod tests;
