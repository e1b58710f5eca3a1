//! The attributes that children inherit from a directory. A home tracks the directories whose copies may be out of date,
//! and a copy accepts only newer attributes (PROTOCOL 27).

use crate::{SetEngine, Stop};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{CopyOf, Effect, Outcome, Step};
use brickfs_records::handover::HandoverStep;
use brickfs_records::meta::{Meta, Position};
use std::collections::BTreeSet;

/// Name of the default ACL.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// With this many directories pending, changes of further ones are refused.
const PENDING_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct Pending(BTreeSet<Gfid>);

/// The directories of this set whose copies may be out of date.
pub fn pending(set: &SetEngine) -> &BTreeSet<Gfid> {
    &set.directories.inherited.0
}

/// `Retry` if a change of this directory could not be tracked, because too many wait for an unreachable set.
pub fn check_room(set: &SetEngine, dir: &Gfid) -> Result<(), Stop> {
    if pending(set).len() < PENDING_MAX || pending(set).contains(dir) { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// The copies of a directory have to be updated.
pub fn note_change(set: &mut SetEngine, dir: Gfid) {
    set.directories.inherited.0.insert(dir);
}

/// Calls `note_change` for an effect in the log, which the copies may have missed.
pub fn note_effect(set: &mut SetEngine, effect: &Effect) {
    for step in &effect.steps {
        let gfid = match step {
            Step::SetAttr { gfid, perm, gid, .. } if perm.is_some() || gid.is_some() => Gfid(*gfid),
            Step::Xattr { gfid, name, .. } if name == DEFAULT_ACL => Gfid(*gfid),
            _ => continue,
        };
        if set.store.meta(&gfid).is_ok_and(|meta| meta.kind == Kind::Directory) {
            note_change(set, gfid);
        }
    }
}

/// All copies have the attributes of this position. The directory stays pending if it has changed since.
pub fn acknowledge(set: &mut SetEngine, dir: &Gfid, position: Position) {
    if set.store.meta(dir).is_ok_and(|meta| meta.position == position) {
        forget(set, dir);
    }
}

/// The object has no copies to update.
pub fn forget(set: &mut SetEngine, dir: &Gfid) {
    set.directories.inherited.0.remove(dir);
}

/// Logs the pending changes again after the log was rotated.
pub fn log_pending(set: &mut SetEngine, time: Timestamp) {
    for gfid in pending(set).clone() {
        let Ok(attr) = set.store.attr(&gfid) else { continue };
        if let Err(error) = set.commit(None, time, vec![perm_of(gfid, Some(attr.perm))], Outcome::default()) {
            tracing::error!(set = %set.id, %gfid, "cannot log a pending change of inherited attributes, so a restart would lose it: {error}");
        }
    }
}

/// A change of the permission bits, or of nothing.
pub fn perm_of(gfid: Gfid, perm: Option<u32>) -> Step {
    Step::SetAttr { gfid: gfid.0, perm, uid: None, gid: None, size: None, atime: None, mtime: None }
}

/// The attributes that the copies of a directory share with it.
pub fn describe_copy(set: &mut SetEngine, dir: &Gfid, meta: &Meta) -> Result<CopyOf, Stop> {
    let attr = set.store.attr(dir)?;
    Ok(CopyOf {
        gfid: dir.0,
        home: set.id,
        position: meta.position,
        perm: attr.perm,
        uid: attr.uid,
        gid: attr.gid,
        project: attr.project,
        default_acl: set.store.default_acl(dir)?,
    })
}

/// Updates this set's copy of a directory, if it has one. False if the copy is newer.
pub fn update_copy(set: &mut SetEngine, time: Timestamp, copy: &CopyOf) -> Result<bool, Stop> {
    let gfid = Gfid(copy.gfid);
    if !set.store.has_dir(&gfid)? {
        // One that is on its way here may have been described before the change.
        set.directories.invalidate_descriptions();
        return Ok(true);
    }
    if gfid == Gfid::ROOT && set.transit().has_moves() && set.store.meta(&gfid)?.home != copy.home {
        // The position of this copy is that of an earlier home of the root.
        let redirect = Step::Handover(HandoverStep::Redirect { gfid, home: copy.home });
        set.commit(None, time, vec![redirect], Default::default())?;
    }
    let meta = set.store.meta(&gfid)?;
    // A message that was late: what it says may have changed since.
    if meta.position > copy.position {
        return Ok(false);
    }
    if describe_copy(set, &gfid, &meta)? != (CopyOf { home: set.id, ..copy.clone() }) {
        set.commit(None, time, vec![Step::Inherit { copy: copy.clone() }], Default::default())?;
    }
    Ok(true)
}
