//! The files that a rename between sets has replaced or removed. They stay on the brick until their transaction is released,
//! which takes two barriers, or as orphans until their last lease has ended. For their users they are gone, so they do not
//! count once nobody has them open.

use crate::SetEngine;
use crate::transactions::Context;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_common::quota::{Project, Totals, Usage};
use std::collections::BTreeMap;

/// Most orphans that are looked at.
const ORPHANS_MAX: usize = 4096;

/// What these files count in the store, and the transactions that have parked them. Held transactions have a limit.
#[derive(Default)]
pub(super) struct Replaced(BTreeMap<Gfid, (Option<TxId>, Project, Usage)>);

/// The files that may have no name, each with the transaction that has parked it.
pub(super) fn candidates(set: &SetEngine) -> Vec<(Option<TxId>, Gfid)> {
    let orphans = set.store.some_orphans(ORPHANS_MAX).into_iter().map(|gfid| (None, gfid));
    orphans.chain(set.held().parked_files().map(|(tx, gfid)| (Some(tx), gfid))).collect()
}

/// Whether the last `refresh` has found a file without a name or an opener.
pub(super) fn is_closed(set: &SetEngine, gfid: &Gfid) -> bool {
    set.quotas.replaced.0.contains_key(gfid)
}

/// Finds these files. Call it before the set's usage is read. Each is measured once, because it can no longer change.
pub fn refresh(set: &mut SetEngine, context: &Context) {
    let known = std::mem::take(&mut set.quotas.replaced).0;
    if set.quotas.sets == 1 {
        return;
    }
    // A file that a mount has opened under a lease counts again once that mount has announced it.
    for (tx, gfid) in candidates(set).into_iter().filter(|(_, it)| !context.opens.counts.contains_key(it)) {
        let charge = match known.get(&gfid) {
            Some(&(of, project, usage)) if of == tx => Some((project, usage)),
            // After a disk error the file keeps counting.
            _ => (set.store.link_count(&gfid) == Ok(0)).then(|| set.store.usage_of(&gfid)).flatten(),
        };
        set.quotas.replaced.0.extend(charge.map(|(project, usage)| (gfid, (tx, project, usage))));
    }
}

/// Takes these files out of the store's totals.
pub(super) fn subtract(set: &SetEngine, totals: &mut Totals) {
    for (gfid, (tx, project, usage)) in &set.quotas.replaced.0 {
        if tx.map_or_else(|| set.store.is_orphan(gfid), |tx| set.held().is_finished(&tx)) {
            totals.entry(*project).and_modify(|total| *total = *total - *usage);
        }
    }
}
