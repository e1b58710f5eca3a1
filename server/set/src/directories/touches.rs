//! The changes of entries that this set has yet to report to the directories' homes, which keep the times and link
//! counts. Each directory has at most one report in flight, so that subdirectory counts arrive in order.

use crate::{SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Effect, Step, TouchedAt};
use brickfs_records::handover::HandoverStep;
use std::collections::{BTreeMap, HashSet};

/// Most counts that are logged again after a rotation. They have to leave room in the replication window.
const LOGGED_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Pending(BTreeMap<Gfid, Touch>);

#[derive(Default)]
struct Touch {
    /// The time of the latest change, or zero if there is no time to report.
    time: Timestamp,
    changes: u64,
    /// The number of subdirectories has changed.
    has_count: bool,
    is_sent: bool,
    /// The home may know of this change already, or of later ones.
    is_late: bool,
}

/// A report in flight.
pub struct Report {
    /// The directory's home.
    pub home: SetId,
    /// When its entries changed.
    pub at: TouchedAt,
    /// The number of its subdirectories on this set.
    pub subdirs: Option<u32>,
    changes: u64,
}

fn count_change(set: &mut SetEngine, dir: Gfid) -> &mut Touch {
    let touch = set.directories.touches.0.entry(dir).or_insert(Touch { is_late: true, ..Touch::default() });
    touch.changes += 1;
    touch
}

/// Queues reports for the directories that an effect has touched. It `is_late` if no client waits for it.
pub fn note(set: &mut SetEngine, effect: &Effect, is_late: bool) {
    for (dir, subdirs) in touched(effect) {
        let touch = count_change(set, dir);
        touch.has_count |= subdirs.is_some();
        // A handover changes a count of subdirectories and no time.
        if !effect.steps.iter().any(|step| matches!(step, Step::Handover(_))) {
            touch.is_late &= is_late;
            // So does a participant of a transaction: see `recount_steps`.
            if !effect.steps.iter().any(|step| matches!(step, Step::TouchFrom { .. })) {
                touch.time = touch.time.max(effect.time);
            }
        }
    }
}

/// Queues a report of the subdirectory count, without a time.
pub fn note_recount(set: &mut SetEngine, dir: Gfid) {
    count_change(set, dir).has_count = true;
}

/// Makes a queued report due now, instead of at the next barrier.
pub fn hasten(set: &mut SetEngine, dir: Gfid) {
    set.directories.touches.0.entry(dir).and_modify(|touch| touch.is_late = false);
}

/// Logs the unreported subdirectory counts again after the log was rotated. A restarted or new primary learns from the
/// log what it has to report.
pub fn log_pending(set: &mut SetEngine, time: Timestamp) {
    let counted = set.directories.touches.0.iter().filter(|(_, touch)| touch.has_count).map(|(dir, _)| *dir);
    for dir in Vec::from_iter(counted.take(LOGGED_MAX)) {
        let Ok(meta) = set.store.meta(&dir) else { continue };
        let steps = count_steps(set, dir.0, meta.subdirs);
        if let Err(error) = steps.and_then(|steps| set.commit(None, time, steps.into(), Default::default())) {
            tracing::warn!(set = %set.id, %dir, "cannot log an unreported link count, so a restart may lose it: {error}");
        }
    }
}

/// Whether the homes have acknowledged everything.
pub fn are_reported(set: &SetEngine) -> bool {
    set.directories.touches.0.is_empty()
}

/// The directories that need a report and have none in flight.
pub fn due(set: &SetEngine, with_late: bool) -> Vec<Gfid> {
    let is_due = |touch: &Touch| !touch.is_sent && (with_late || !touch.is_late);
    set.directories.touches.0.iter().filter(|(_, touch)| is_due(touch)).map(|(dir, _)| *dir).collect()
}

/// The modification time that a directory's home does not have yet.
pub fn unreported_time(set: &SetEngine, dir: &Gfid) -> Option<Timestamp> {
    set.directories.touches.0.get(dir).map(|touch| touch.time).filter(|time| time.sec != 0)
}

/// The home has received this time ahead of the next report.
pub fn acknowledge_time(set: &mut SetEngine, dir: &Gfid, time: Timestamp) {
    if let Some(touch) = set.directories.touches.0.get_mut(dir).filter(|touch| touch.time == time) {
        touch.time = Timestamp::default();
    }
}

/// The report that the caller has to send before it calls `end_report`. `None` if none is due or the home is `away`.
pub fn start_report(set: &mut SetEngine, root_home: SetId, dir: Gfid, away: &HashSet<SetId>) -> Option<Report> {
    let pending = &mut set.directories.touches.0;
    let touch = pending.get_mut(&dir).filter(|touch| !touch.is_sent)?;
    let meta = set.store.meta(&dir).ok();
    let home = if dir == Gfid::ROOT { Some(root_home) } else { meta.as_ref().map(|meta| meta.home) };
    let Some(home) = home.filter(|home| *home != set.id) else {
        // It is homed here, or gone.
        pending.remove(&dir);
        return None;
    };
    if away.contains(&home) {
        touch.is_late = true;
        return None;
    }
    touch.is_sent = true;
    let at = TouchedAt { time: Some(touch.time).filter(|time| *time != Timestamp::default()), is_late: touch.is_late };
    Some(Report { home, at, subdirs: meta.map(|meta| meta.subdirs), changes: touch.changes })
}

/// The directory stays queued if the report has failed, or if it has changed again.
pub fn end_report(set: &mut SetEngine, dir: &Gfid, report: &Report, has_arrived: bool) {
    let Some(touch) = set.directories.touches.0.get_mut(dir) else { return };
    touch.is_sent = false;
    touch.is_late |= !has_arrived;
    if has_arrived && touch.changes == report.changes {
        set.directories.touches.0.remove(dir);
    }
}

/// The steps by which a participant of a transaction updates subdirectory counts. The directories keep their times:
/// the coordinator has set these before its reply, and a participant may finish much later.
pub fn recount_steps(set: &mut SetEngine, changes: &[(Gfid, i32)]) -> Result<Vec<Step>, Stop> {
    let mut steps = Vec::new();
    for step in set.touch_steps(changes)? {
        let Step::TouchDir { gfid, subdirs: Some(subdirs) } = step else { continue };
        steps.extend(count_steps(set, gfid, subdirs)?);
    }
    Ok(steps)
}

/// Sets a directory's subdirectory count, and keeps its time.
fn count_steps(set: &mut SetEngine, gfid: [u8; 16], subdirs: u32) -> Result<[Step; 2], Stop> {
    let touch = TouchedAt { time: Some(set.store.attr(&Gfid(gfid))?.mtime), is_late: false };
    Ok([Step::TouchDir { gfid, subdirs: Some(subdirs) }, Step::TouchFrom { gfid, set: set.id, touch, subdirs: None }])
}

/// Directories that an effect touched.
pub fn touched(effect: &Effect) -> impl Iterator<Item = (Gfid, Option<u32>)> + '_ {
    effect.steps.iter().filter_map(|step| match step {
        Step::TouchDir { gfid, subdirs } => Some((Gfid(*gfid), *subdirs)),
        Step::Handover(HandoverStep::Restore { gfid, subdirs: subdirs @ Some(_), .. }) => Some((*gfid, *subdirs)),
        _ => None,
    })
}
