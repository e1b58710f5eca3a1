//! Files that count for a quota and have names outside it, because they had hard links before it was set.
//!
//! Such a file must not bring the quota's boundary to those other directories. But link(2) does not say which name the
//! program has used, and a file does not know its names. So any file with several names may be linked outside its quota,
//! for which it goes on counting. A file with one name may if it was seen outside, which also releases it from the quota.

use super::tags;
use crate::brick::set::SetEngine;
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::Project;
use lru::LruCache;
use std::num::NonZeroUsize;

/// A program looks a name up shortly before it links it, so only recent files matter.
const REMEMBERED_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Files that may have a name outside the project with which they are noted.
pub(super) struct Suspects(LruCache<Gfid, Project>);

impl Default for Suspects {
    fn default() -> Suspects {
        Suspects(LruCache::sparse(REMEMBERED_MAX))
    }
}

/// A file is about to get this project. Mounts may have cached its other names.
pub(super) fn note_tagged(set: &mut SetEngine, file: &Gfid, project: Project) {
    if project != 0 && set.store.link_count(file).is_ok_and(|names| names > 1) {
        set.quotas.suspects.0.put(*file, project);
    }
}

/// A lookup or a listing has found an object in a directory.
pub fn note_seen(set: &mut SetEngine, dir: &Gfid, object: &Gfid) {
    if set.quotas.table.all.is_empty() || !set.leads() {
        return;
    }
    let Ok(meta) = set.store.meta(object) else { return };
    let is_in_quota = meta.kind != Kind::Directory && set.quotas.table.boundary(meta.project) != 0;
    if is_in_quota && set.store.meta(dir).is_ok_and(|dir| dir.project != meta.project) {
        set.quotas.suspects.0.put(*object, meta.project);
        // Lookups could keep a running round from ever draining its queues.
        if set.quotas.table.round.is_none() {
            tags::note_entry(set, dir, object);
        }
    }
}

/// Whether a file of the project `from` may get a name in the project `to`, although a boundary lies between them.
pub(super) fn may_link(set: &mut SetEngine, file: &Gfid, from: Project, to: Project) -> bool {
    let own = set.quotas.table.boundary(from);
    // The tagging would move the file to an inner quota, past its limit.
    let leads_inward = own == 0 || set.quotas.table.chain(to).any(|(project, _)| project == own);
    !leads_inward
        && (set.quotas.suspects.0.get(file) == Some(&from) || set.store.link_count(file).is_ok_and(|names| names > 1))
}
