//! The manager's part in snapshots: the operator's commands here, and the background work in `upkeep`.

pub(super) mod restore;
pub(super) mod upkeep;

use crate::manager::node::now_ms;
use crate::manager::service::option;
use crate::manager::{CommandId, Manager};
use crate::metrics::figures::SnapshotFigures;
use brickfs_common::cluster::command::Command;
use brickfs_common::cluster::command::snapshot::SnapshotAction;
use brickfs_common::cluster::state::VolumeState;
use brickfs_common::snapshot::Schedule;
use brickfs_common::snapshot::report::{SnapshotOrder, SnapshotReport};

/// A change as the audit log says it.
pub(super) fn describe(volume: &str, order: &SnapshotOrder) -> Option<String> {
    Some(match order {
        SnapshotOrder::Create { name, .. } => format!("snapshot create {volume} {name}"),
        SnapshotOrder::Delete { name } => format!("snapshot delete {volume} {name}"),
        SnapshotOrder::Restore { name } => format!("snapshot restore {volume} {name}"),
        SnapshotOrder::DropPrevious {} => format!("snapshot drop-previous {volume}"),
        SnapshotOrder::Schedule { hourly, daily, .. } => {
            format!("snapshot schedule {volume}{}{}", option("hourly", hourly), option("daily", daily))
        }
        SnapshotOrder::List {} => return None,
    })
}

/// Commits an order. The bricks carry it out in the background.
pub(super) fn change(manager: &Manager, id: CommandId, volume: &str, order: &SnapshotOrder) -> anyhow::Result<()> {
    let volume = manager.volume(volume)?;
    let action = match order.clone() {
        SnapshotOrder::Create { name, copy } => SnapshotAction::Create { name, series: None, allows_copy: copy },
        SnapshotOrder::Delete { name } => SnapshotAction::Delete { name },
        SnapshotOrder::Restore { name } => SnapshotAction::Restore { name },
        SnapshotOrder::DropPrevious {} => SnapshotAction::DropPrevious {},
        SnapshotOrder::Schedule { hourly, daily, copy } => {
            let old = volume.snapshots.schedule;
            let (hourly, daily) = (hourly.unwrap_or(old.hourly), daily.unwrap_or(old.daily));
            SnapshotAction::Schedule(Schedule { hourly, daily, copy: (copy || old.copy) && (hourly, daily) != (0, 0) })
        }
        SnapshotOrder::List {} => return Ok(()),
    };
    manager.command(id, Command::Snapshot { volume: volume.map.id, action, now_ms: now_ms() })
}

/// What the metrics and the page show.
pub(super) fn figures(volume: &VolumeState) -> Option<SnapshotFigures> {
    let report = SnapshotReport::from(Some(volume).filter(|it| !it.snapshots.is_unused())?);
    let newest = report.snapshots.iter().rfind(|row| row.copies > 0);
    Some(SnapshotFigures {
        count: report.snapshots.len() as u64,
        age_s: newest.map(|row| now_ms().saturating_sub(row.created_ms) / 1_000),
        interval_s: report.schedule.series().next().map(|(series, _)| series.period_ms() / 1_000),
        failure: report.failure.map(|it| format!("'{}': {}", it.name, it.reason)),
    })
}
