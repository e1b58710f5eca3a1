//! Finds the quotas whose usage may be about to fall, so that a write waits instead of failing with EDQUOT.
//!
//! A deleted or replaced file can count for a moment after its programs have closed it. A mount releases a file a second
//! after the last close, and the parts of a striped file are freed in the background. The set cannot tell the first case
//! from a file that is really open, so each file is waited for only once, and only briefly.

use super::replaced;
use crate::SetEngine;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::Project;
use brickfs_records::stripe_record::IS_STRIPED;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The wait for the release of a file that a mount has open.
const RELEASE_TIME: Duration = Duration::from_secs(2);
/// The wait for the parts of a closed striped file: two barriers, and a run of the reaper.
const REAPING_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct Nameless {
    project: Project,
    is_closed: bool,
    until: Instant,
}

/// The files of `replaced::candidates` that have been looked at.
#[derive(Default)]
pub(super) struct Freeing(BTreeMap<Gfid, Nameless>);

/// `None` if the file has a name, counts for no quota, or cannot be read.
fn examine(set: &mut SetEngine, gfid: &Gfid, is_closed: bool) -> Option<Nameless> {
    let (project, _) = (set.store.link_count(gfid) == Ok(0)).then(|| set.store.usage_of(gfid))??;
    let wait = match is_closed {
        false => RELEASE_TIME,
        true if set.store.meta(gfid).is_ok_and(|meta| meta.flags & IS_STRIPED != 0) => REAPING_TIME,
        true => Duration::ZERO,
    };
    Some(Nameless { project, is_closed, until: Instant::now() + wait })
}

/// The quotas for which this set has such a file, with those that enclose them. Call `replaced::refresh` first.
pub fn quotas(set: &mut SetEngine) -> BTreeSet<Project> {
    let known = std::mem::take(&mut set.quotas.freeing).0;
    for (_, gfid) in replaced::candidates(set) {
        let is_closed = replaced::is_closed(set, &gfid);
        let file = known.get(&gfid).filter(|file| file.is_closed == is_closed).copied();
        let file = file.or_else(|| examine(set, &gfid, is_closed));
        set.quotas.freeing.0.extend(file.map(|file| (gfid, file)));
    }
    let now = Instant::now();
    let awaited = set.quotas.freeing.0.values().filter(|file| now < file.until);
    awaited.flat_map(|file| set.quotas.table.chain(file.project)).map(|(project, _)| project).collect()
}
