//! What the primary of the root's home knows about quotas whose directories are gone. `volume::quotas::watch` finds them.

use crate::SetEngine;
use brickfs_common::fop::ObjectRef;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::SetId;
use brickfs_common::quota::{Project, Quota};
use brickfs_common::size_text::size;
use brickfs_store::limit::Limit;
use std::collections::BTreeMap;

/// Quotas that are checked in one turn.
const CHECKED_AT_ONCE: Limit<usize> = Limit { real: 64, small: 2 };
/// Most lost quotas that the status names.
const NAMED_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Watch {
    /// The home at which each directory was last found, or `None` if it was gone.
    homes: BTreeMap<Project, Option<SetId>>,
    /// Where the next turn begins.
    next: Project,
}

/// The quotas that are checked next, with their directories.
pub fn take_turn(set: &mut SetEngine) -> Vec<(Project, ObjectRef)> {
    let super::QuotaState { table, watch, .. } = &mut set.quotas;
    if watch.next == 0 {
        watch.homes.retain(|project, _| table.all.contains_key(project));
    }
    let mut due = table.all.range(watch.next..).filter(|(_, quota)| !quota.is_removed);
    let locate = |(project, quota): (&Project, &Quota)| {
        let home = watch.homes.get(project).copied().flatten().unwrap_or(quota.home);
        (*project, ObjectRef { gfid: quota.root, home })
    };
    let turn = due.by_ref().take(CHECKED_AT_ONCE.get()).map(locate).collect();
    watch.next = due.next().map_or(0, |(project, _)| *project);
    turn
}

/// Records where a quota's directory is, or that it is gone.
pub fn note(set: &mut SetEngine, project: Project, home: Option<SetId>) {
    set.quotas.watch.homes.insert(project, home);
}

/// Another brick watches the quotas.
pub fn forget(set: &mut SetEngine) {
    set.quotas.watch = Watch::default();
}

/// The lost quotas, for the verdict on health.
pub fn faults(set: &SetEngine) -> Vec<Fault> {
    let gone = set.quotas.watch.homes.iter().filter(|(_, home)| home.is_none());
    let lost = gone.filter_map(|(project, _)| set.quotas.table.all.get(project)).filter(|quota| !quota.is_removed);
    lost.filter_map(describe).take(NAMED_MAX).map(|message| Fault::new(Cause::QuotaLost, message)).collect()
}

/// `None` for a quota without limits.
fn describe(quota: &Quota) -> Option<String> {
    let limits = [quota.limits.bytes.map(size), quota.limits.inodes.map(|count| format!("{count} inodes"))];
    let limits = limits.into_iter().flatten().reduce(|bytes, inodes| format!("{bytes} and {inodes}"))?;
    let path = quota.path.escape_debug();
    Some(format!("the limit of {limits} on '{path}' no longer applies: its directory was deleted, or moved by copying"))
}
