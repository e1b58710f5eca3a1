//! Files that count for a quota and have names outside it, because they had hard links before it was set.
//!
//! Such a file must not bring the quota's boundary to those other directories. But link(2) does not say which name the
//! program has used, and a file does not know its names. So a file may be linked into a project in which it was seen. One
//! with several names may also be linked into an enclosing project, where it adds nothing. It counts for its quota until
//! its only name is seen outside.

use super::tags;
use crate::SetEngine;
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::Project;
use lru::LruCache;
use std::num::NonZeroUsize;

/// A program looks a name up shortly before it links it, so only recent files matter.
const REMEMBERED_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Files, each with a project other than its own in which it may have a name.
pub(super) struct Suspects(LruCache<(Gfid, Project), ()>);

impl Default for Suspects {
    fn default() -> Suspects {
        Suspects(LruCache::sparse(REMEMBERED_MAX))
    }
}

/// The tagging takes a file out of a project, or cannot bring it in. Mounts may have cached its names there.
pub(super) fn note_apart(set: &mut SetEngine, file: &Gfid, project: Project) {
    if set.store.link_count(file).is_ok_and(|names| names > 1) {
        set.quotas.suspects.0.put((*file, project), ());
    }
}

/// A lookup or a listing has found an object in a directory.
pub fn note_seen(set: &mut SetEngine, dir: &Gfid, object: &Gfid) {
    if set.quotas.table.all.is_empty() || !set.leads() {
        return;
    }
    let Ok(meta) = set.store.meta(object) else { return };
    let is_in_quota = meta.kind != Kind::Directory && set.quotas.table.boundary(meta.project) != 0;
    if is_in_quota
        && let Ok(outer) = set.store.meta(dir)
        && outer.project != meta.project
    {
        set.quotas.suspects.0.put((*object, outer.project), ());
        // Lookups could keep a running round from ever draining its queues.
        if set.quotas.table.round.is_none() {
            tags::note_entry(set, dir, object);
        }
    }
}

/// Whether a file of the project `from` may get a name in the project `to`, although a boundary lies between them.
pub(super) fn may_link(set: &mut SetEngine, file: &Gfid, from: Project, to: Project) -> bool {
    let table = &set.quotas.table;
    let encloses = |outer: Project, inner: Project| outer == 0 || table.chain(inner).any(|it| it.0 == outer);
    let (leads_inward, leads_outward) = (encloses(table.boundary(from), to), encloses(table.boundary(to), from));
    // The tagging would move the file to an inner quota, past its limit.
    !leads_inward
        && (set.quotas.suspects.0.contains(&(*file, to))
            || leads_outward && set.store.link_count(file).is_ok_and(|names| names > 1))
}
