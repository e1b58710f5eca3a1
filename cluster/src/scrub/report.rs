//! What `volume scrub status` shows. The field names are its JSON, and times are in milliseconds since 1970.

use super::next_pass_ms;
use crate::coding::Group;
use crate::health::Problem;
use crate::spares::brick_name;
use crate::state::VolumeState;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::BrickStatus;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::scrub::damage::{LedgerStatus, Mark, is_unreadable, percent};
use brickfs_common::scrub::images;
use brickfs_common::scrub::images::ImageDamage;
use brickfs_common::scrub::{Phase, ScrubAction, Statuses, working};
use brickfs_common::volume_spec::has_checksums;
use serde::{Deserialize, Serialize};

/// Most damaged ranges in a report.
const DAMAGE_SHOWN: usize = 256;

/// The state of a pass. That of a volume is the greatest among its bricks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScrubState {
    /// There has been no pass.
    Idle,
    /// Everything was checked.
    Completed,
    /// The pass has ended, but an error left something unchecked.
    Failed,
    /// The operator has abandoned the pass.
    Stopped,
    /// The operator has suspended it.
    Paused,
    /// A brick is offline or out of sync.
    Waiting,
    /// Data is being read, or replicas are being compared.
    Running,
}

impl ScrubState {
    /// The name in JSON.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The checksums, the newest pass and the damage of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// The volume.
    pub volume: String,
    /// Whether it has checksums.
    pub checksums: bool,
    /// The state of the pass.
    pub state: ScrubState,
    /// How much of it is done.
    pub done_percent: u8,
    /// When it started.
    pub started_ms: Option<u64>,
    /// Every brick has completed a pass at this time or later.
    pub completed_ms: Option<u64>,
    /// When the schedule starts the next one.
    pub next_ms: Option<u64>,
    /// Each brick's part.
    pub bricks: Vec<BrickScrub>,
    /// The first damaged ranges, beginning with the unreadable ones.
    pub damage: Vec<Damage>,
    /// The number of all damaged ranges.
    pub damage_count: usize,
    /// The first damaged ranges in the images of snapshots, beginning with the unreadable ones.
    #[serde(default)]
    pub snapshot_damage: Vec<ImageDamage>,
    /// The number of all such ranges.
    #[serde(default)]
    pub snapshot_damage_count: usize,
    /// The first ranges that had changed after a crash, and were accepted although no replica could confirm them.
    #[serde(default)]
    pub unverified: Vec<Damage>,
    /// The volume's problems, as in `volume status`.
    pub problems: Vec<Problem>,
}

/// One brick's part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrickScrub {
    /// `NODE:/PATH`.
    pub brick: String,
    /// Its set.
    pub set: SetId,
    /// The state of its pass.
    pub state: ScrubState,
    /// It has read its data, and only the comparison of the replicas is left.
    pub comparing: bool,
    /// The non-empty files that the pass has verified.
    pub scrubbed_files: u64,
    /// The data that it has verified.
    pub scrubbed_bytes: u64,
    /// Only the images of snapshots are left.
    #[serde(default)]
    pub in_snapshots: bool,
    /// The data that it has read in them.
    #[serde(default)]
    pub snapshot_bytes: u64,
    /// The differences in its set that its comparison has repaired.
    pub restored_count: u64,
    /// When it last completed a pass.
    pub completed_ms: Option<u64>,
    /// Its checksums, if it is open.
    pub ledger: Option<LedgerStatus>,
}

/// A damaged range on one brick.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Damage {
    /// `NODE:/PATH`.
    pub brick: String,
    /// One of the file's paths, if one was found.
    pub path: Option<String>,
    /// The file.
    pub gfid: Gfid,
    /// The offset of the first byte in the file.
    pub start: u64,
    /// The offset after the last byte.
    pub end: u64,
    /// No working replica has all of these bytes intact.
    pub unreadable: bool,
    /// The range is an erasure-coded segment, of which only a part may be lost. `brick` is then the primary of the file's set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub coded: bool,
}

impl Damage {
    /// The path, the range and what it means, without the brick.
    pub fn describe(&self) -> String {
        let outlook = match self {
            Damage { coded: true, .. } => "some of this segment has too few good fragments on the bricks of the group",
            Damage { unreadable: true, .. } => "no good replica",
            _ => "awaiting repair",
        };
        format!("{} ({outlook})", self.describe_range())
    }

    /// The path and the range.
    pub fn describe_range(&self) -> String {
        let path = self.path.clone().unwrap_or_else(|| format!("<gfid:{}>", self.gfid));
        format!("{path}: bytes {}-{}", self.start, self.end.saturating_sub(1))
    }
}

impl ScrubStatus {
    /// The status without paths and problems.
    pub fn of(volume: &VolumeState, statuses: &Statuses, now_ms: u64) -> ScrubStatus {
        let bricks: Vec<_> = members(volume).map(|(set, member)| brick_scrub(volume, set, member, statuses)).collect();
        let all = volume.with_drained();
        let state = members(&all)
            .map(|(set, member)| brick_scrub(volume, set, member, statuses).state)
            .max()
            .unwrap_or(ScrubState::Idle);
        let ledgers = || bricks.iter().filter_map(|brick| brick.ledger.as_ref());
        let scrubbed = bricks.iter().map(|brick| brick.scrubbed_bytes).fold(0, u64::saturating_add);
        let total = ledgers().map(|ledger| ledger.data_bytes);
        let fragments = statuses.values().filter_map(|status| status.coding.fragment_bytes);
        let total = total.chain(fragments).fold(0, u64::saturating_add);
        let checksums = has_checksums(&volume.map.options);
        let is_scheduled = checksums && !matches!(state, ScrubState::Running | ScrubState::Paused);
        let progress = statuses.values().filter_map(|status| status.scrub.as_ref());
        let lost_count = statuses.values().map(|status| status.coding.lost_count).max().unwrap_or(0);
        let lost_count = lost_count.max(lost_segments(volume, statuses).len());
        ScrubStatus {
            volume: volume.map.name.clone(),
            checksums,
            state,
            done_percent: match state {
                ScrubState::Completed | ScrubState::Failed => 100,
                _ => percent(scrubbed, total.max(1)).min(99),
            },
            started_ms: volume.scrub.map(|pass| pass.started_ms),
            completed_ms: bricks.iter().map(|brick| brick.completed_ms).min().flatten(),
            next_ms: next_pass_ms(volume, progress, now_ms).filter(|_| is_scheduled),
            damage: list_damage(volume, statuses),
            damage_count: ledgers().map(|ledger| ledger.damaged_ranges).sum::<usize>() + lost_count,
            snapshot_damage: images::list(statuses).into_iter().take(DAMAGE_SHOWN).cloned().collect(),
            snapshot_damage_count: statuses.values().map(|status| status.image_damage_count).sum(),
            unverified: list_ranges(volume, statuses, |status| &status.unverified),
            problems: Vec::new(),
            bricks,
        }
    }
}

fn members(volume: &VolumeState) -> impl Iterator<Item = (&SetMap, &MemberMap)> {
    volume.map.live_sets().flat_map(|set| set.members.iter().map(move |member| (set, member)))
}

fn brick_scrub(volume: &VolumeState, set: &SetMap, member: &MemberMap, statuses: &Statuses) -> BrickScrub {
    let status = statuses.get(&member.brick);
    let progress = status.and_then(|status| status.scrub.clone()).unwrap_or_default();
    let progress = progress.in_pass(volume.scrub.map_or(0, |pass| pass.started_ms));
    let state = match volume.scrub.map(|pass| pass.action) {
        None => ScrubState::Idle,
        Some(_) if progress.phase == Phase::Ended && progress.error.is_some() => ScrubState::Failed,
        Some(_) if progress.phase == Phase::Ended => ScrubState::Completed,
        Some(ScrubAction::Stop) => ScrubState::Stopped,
        Some(ScrubAction::Pause) => ScrubState::Paused,
        Some(_) if working(set, statuses).any(|status| status.brick == member.brick) => ScrubState::Running,
        Some(_) => ScrubState::Waiting,
    };
    let is_reading = matches!(progress.phase, Phase::Reading(_));
    BrickScrub {
        brick: format!("{}:{}", member.node_name, member.path),
        set: set.id,
        state,
        comparing: progress.is_comparing(),
        in_snapshots: progress.images.is_some(),
        snapshot_bytes: progress.image_bytes,
        scrubbed_files: progress.files,
        scrubbed_bytes: progress.bytes
            + status.filter(|_| is_reading).map_or(0, |status| status.coding.scrubbing_bytes),
        restored_count: progress.restored,
        completed_ms: progress.completed_ms,
        ledger: status.and_then(|status| status.ledger.clone()),
    }
}

/// The first damaged ranges of a volume, without their paths.
pub fn list_damage(volume: &VolumeState, statuses: &Statuses) -> Vec<Damage> {
    let mut damage = lost_segments(volume, statuses);
    damage.extend(list_ranges(volume, statuses, |status| &status.marks));
    damage.truncate(DAMAGE_SHOWN);
    damage
}

/// The erasure-coded data that has too few good fragments, each range under the primary of its file's set.
fn lost_segments(volume: &VolumeState, statuses: &Statuses) -> Vec<Damage> {
    let describe = |(set, Mark { gfid, start, end }): (SetId, Mark)| {
        let set = volume.map.sets.get(usize::from(set.0))?;
        Some(Damage {
            brick: brick_name(set.member(set.primary)?),
            path: None,
            gfid,
            start,
            end,
            unreadable: true,
            coded: true,
        })
    };
    Group::all(volume).flat_map(|group| group.lost(statuses)).filter_map(describe).collect()
}

fn list_ranges(volume: &VolumeState, statuses: &Statuses, ranges_of: fn(&BrickStatus) -> &[Mark]) -> Vec<Damage> {
    let mut damage = Vec::new();
    for (set, member) in members(volume) {
        for mark in statuses.get(&member.brick).into_iter().flat_map(ranges_of) {
            let Mark { gfid, start, end } = mark.in_file(&volume.map);
            let brick = format!("{}:{}", member.node_name, member.path);
            damage.push(Damage {
                brick,
                path: None,
                gfid,
                start,
                end,
                unreadable: is_unreadable(*mark, set, statuses),
                coded: false,
            });
        }
    }
    damage.sort_by_key(|damage| !damage.unreadable);
    damage.truncate(DAMAGE_SHOWN);
    damage
}
