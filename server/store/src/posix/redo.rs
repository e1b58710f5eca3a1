//! What a store does at start with the last effect of its log (PROTOCOL 20). Effects are applied one after
//! the other, each right after its record was written, so after SIGKILL only the last can be half done.
//!
//! After power loss the log may be older or newer than the brick: an object whose record has a later
//! position than the effect has been changed since, and nothing is done to it. Transactions are not redone
//! from the log: their records below `.brickfs` say what is left to do.

use super::{PosixStore, errno, row_maps, tracked};
use crate::BrickStore as _;
use crate::WritableFile as _;
use crate::WritableStore as _;
use crate::fs::{self, File};
#[cfg(feature = "simulated")]
use crate::sim::mistakes::Mistake;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::RESERVED_ROOT_NAME;
use brickfs_records::effect::{Change, Effect, Item, Place, Stamp, Step};
use brickfs_records::meta::Meta;
use brickfs_records::set_xattrs;
use rustix::fs::FileType;

/// The smallest page size.
const PAGE_BYTES: u64 = 4096;

pub(super) fn redo_effect(store: &mut PosixStore, effect: &Effect) -> Result<bool, Errno> {
    // What looks damaged on the way is what was cut: it is whole then, or lost with the effect.
    store.is_redoing = true;
    let redone = redo_steps(store, effect);
    store.is_redoing = false;
    redone
}

fn redo_steps(store: &mut PosixStore, effect: &Effect) -> Result<bool, Errno> {
    let at = effect.stamp();
    for place in effect.steps.iter().flat_map(new_places) {
        // A directory that got there gets the handle that it may not have got.
        store.entry(&place.parent(), &place.name)?;
    }
    let is_cut = match effect.steps.iter().find_map(Step::changed_object) {
        Some(gfid) => is_before(store, &gfid, &at)?,
        // A file that is made on another set than its name's has the record of its transaction before it.
        None => match &effect.steps[..] {
            [Step::Commit { .. }, Step::Make { object, .. }, ..] => !is_made(store, &Gfid(object.gfid), &at)?,
            _ => false,
        },
    };
    // A rename changes the directory itself before it makes a whiteout, so that proves no later change.
    let is_rename = effect.steps.iter().any(|step| matches!(step, Step::Move { .. }));
    let is_latest_rename = is_rename && (is_cut || !store.mount.lost_power());
    if !is_latest_rename && is_past(store, effect)? {
        drop_half_made(store, effect)?;
        return Ok(false);
    }
    let mut stands = true;
    for step in &effect.steps {
        match step {
            Step::Write { .. } => stands &= redo_write(store, step, &at)?,
            // Later writes may have reached the disk before their records: whoever has no answer asks again.
            Step::Fallocate { .. } if is_cut && store.mount.lost_power() => stands = false,
            // The position would tell the next redo that the write before this step is complete.
            Step::Rows { .. } if !stands => row_maps::restore_attributes(store, step)?,
            Step::Make { place, object } if !is_made(store, &Gfid(object.gfid), &at)? => {
                stands &= store.has_dir(&place.parent())?;
                if stands {
                    store.apply_step(step, &at)?;
                }
            }
            Step::Copy { place, .. } if store.has_dir(&place.parent())? => store.apply_step(step, &at)?,
            // Counted anew: what the effect knew of the number may be older or newer than the brick.
            Step::TouchDir { gfid, subdirs: Some(logged) } if store.has_dir(&Gfid(*gfid))? => {
                let is_done = stands && !store.mount.lost_power() && store.meta(&Gfid(*gfid))?.subdirs == *logged;
                let subdirs = Some(if is_done { *logged } else { count_subdirs(store, &Gfid(*gfid))? });
                store.apply_step(&Step::TouchDir { gfid: *gfid, subdirs }, &at)?;
            }
            Step::TouchDir { gfid, .. } if is_before(store, &Gfid(*gfid), &at)? => store.apply_step(step, &at)?,
            Step::Tag { gfid, .. } if is_before(store, &Gfid(*gfid), &at)? => store.apply_step(step, &at)?,
            Step::Make { .. } | Step::TouchDir { .. } | Step::Inherit { .. } => {}
            Step::Finish { parts: 0, .. } if is_cut => store.apply_step(step, &at)?,
            Step::Prepare { .. } | Step::Finish { .. } | Step::Release { .. } => {}
            Step::Flushed { .. } | Step::Forget { .. } | Step::Note(_) => {}
            Step::DeleteOrphan { .. } | Step::TouchFrom { .. } => store.apply_step(step, &at)?,
            Step::Copy { .. } | Step::DropClaim { .. } | Step::Follow { .. } => {} // done when needed next
            // A copy: its home has removed the directory, whatever became of the rest.
            Step::RemoveDir { gfid } if is_empty_copy(store, &Gfid(*gfid))? => store.apply_step(step, &at)?,
            Step::RemoveDir { gfid } if !is_cut && !store.has_dir(&Gfid(*gfid))? => store.forget_dir(&Gfid(*gfid))?,
            Step::Handover(handover) if !handover.is_redone() => stands = false,
            // After a loss of power the log may be older than the brick. The transaction's records say what is left.
            Step::Handover(_) if !store.mount.lost_power() => store.apply_step(step, &at)?,
            _ if is_cut || set_xattrs::is_stored_by(step) => store.apply_step(step, &at)?,
            _ => {}
        }
    }
    Ok(stands)
}

/// Whether the effect made something that is not here although its directory has been changed since: a
/// power loss has kept what removed it, and not the log of that. Where it is the directory's time that was
/// set to come, nothing is lost: nobody was answered before all of the effect was done, and who asks again
/// has it done.
fn is_past(store: &mut PosixStore, effect: &Effect) -> Result<bool, Errno> {
    for step in &effect.steps {
        let Step::Make { place, object } = step else { continue };
        if is_made(store, &Gfid(object.gfid), &effect.stamp())? {
            continue;
        }
        match store.dir(&place.parent()) {
            Ok(dir) if modified(&dir)? > effect.time => return Ok(true),
            Ok(_) | Err(Errno::ENOENT) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// A creation changes its directory before the name is there, if a stale copy is in the way. It then counts as past, and
/// its handle has to go. After a power loss, the recovery scan decides that.
fn drop_half_made(store: &mut PosixStore, effect: &Effect) -> Result<(), Errno> {
    for step in &effect.steps {
        if let Step::Make { object, .. } = step
            && !store.mount.lost_power()
            && !is_made(store, &Gfid(object.gfid), &effect.stamp())?
        {
            store.undo_make(&Gfid(object.gfid), object.kind);
        }
    }
    Ok(())
}

/// Whether the object is here and has not seen this effect nor a later one.
fn is_before(store: &mut PosixStore, gfid: &Gfid, at: &Stamp) -> Result<bool, Errno> {
    match store.meta(gfid) {
        Ok(meta) => Ok(meta.position < at.position),
        Err(Errno::ESTALE) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Subdirectories that are homed on this set. It reads no inodes of files.
fn count_subdirs(store: &mut PosixStore, gfid: &Gfid) -> Result<u32, Errno> {
    let (dir, mut count) = (store.dir(gfid)?, 0);
    for entry in fs::entries(super::open_dir(&dir, b".")?).map_err(errno)? {
        let fs::Entry { name, kind, .. } = entry.map_err(errno)?;
        if !matches!(kind, FileType::Directory | FileType::Unknown)
            || (*gfid == Gfid::ROOT && name == RESERVED_ROOT_NAME)
        {
            continue;
        }
        let set = store.set;
        let is_native_dir = |meta: Meta| meta.kind == Kind::Directory && meta.home == set;
        count += u32::from(store.entry(gfid, &name)?.is_some_and(is_native_dir));
    }
    Ok(count)
}

fn is_empty_copy(store: &mut PosixStore, gfid: &Gfid) -> Result<bool, Errno> {
    if !store.has_dir(gfid)? || store.meta(gfid)?.home == store.set {
        return Ok(false);
    }
    for name in store.names(gfid)? {
        let set = store.set;
        let is_copy = |meta: Meta| meta.kind == Kind::Directory && meta.home != set;
        if !store.entry(gfid, &name)?.is_none_or(is_copy) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a make got as far as its name, or something was done to the object since.
fn is_made(store: &mut PosixStore, gfid: &Gfid, at: &Stamp) -> Result<bool, Errno> {
    match store.meta(gfid) {
        Ok(meta) if meta.position > at.position || meta.kind == Kind::Directory => Ok(true),
        // An orphan has had its name, and lost it to an effect whose record a power loss has taken.
        Ok(_) => Ok(store.is_orphan(gfid) || store.link_count(gfid)? > 0),
        Err(Errno::ESTALE) => Ok(false),
        // The record is written before the name: without one there is no name either.
        Err(Errno::EIO) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a loss of power has left what an effect did to the end of a file, its name or attributes. What is torn of an append
/// stays: to cut it off could take what somebody has flushed since.
pub fn outlived(store: &mut PosixStore, effect: &Effect) -> bool {
    store.is_redoing = true;
    // What cannot be looked at counts as lost: who asks again hears why.
    let is_here = effect.steps.iter().all(|step| is_left(store, step, &effect.stamp()).unwrap_or(false));
    store.is_redoing = false;
    is_here
}

fn is_left(store: &mut PosixStore, step: &Step, at: &Stamp) -> Result<bool, Errno> {
    match step {
        Step::Write { gfid, offset, length, append: true } => {
            let file = store.file(&Gfid(*gfid))?;
            let size = fs::fstat(&file).map_err(errno)?.st_size as u64;
            Ok(size >= offset + u64::from(*length))
        }
        Step::SetAttr { gfid, .. } | Step::Xattr { gfid, .. } => Ok(!is_before(store, &Gfid(*gfid), at)?),
        _ => match step.change(at.position) {
            Some(Change { gfid, name: Some(place), .. }) => {
                Ok(store.bears(&Gfid(gfid), &place.parent(), &place.name)? || !is_before(store, &Gfid(gfid), at)?)
            }
            _ => Ok(true),
        },
    }
}

/// The data of a write are with the client, which sends them again; a copy that got to its end has marked its
/// target. A part of an append that reached the file is taken back, so that it is not doubled.
fn redo_write(store: &mut PosixStore, step: &Step, at: &Stamp) -> Result<bool, Errno> {
    let Step::Write { gfid, offset, length, append } = step else { return Ok(false) };
    if !append {
        return Ok(store.meta(&Gfid(*gfid)).is_ok_and(|meta| meta.position >= at.position));
    }
    if !is_before(store, &Gfid(*gfid), at)? {
        return Ok(true);
    }
    let file = store.file(&Gfid(*gfid))?;
    let size = fs::fstat(&file).map_err(errno)?.st_size as u64;
    let end = offset + u64::from(*length);
    if size > end && !store.mount.lost_power() {
        // A backup has applied a later write beyond the append first, so the size proves nothing.
        return has_tail(&file, *offset, end);
    }
    if size >= end {
        return Ok(true);
    }
    #[cfg(feature = "simulated")]
    if Mistake::RedoTrustsAppend.is_planted() {
        return Ok(true);
    }
    if size > *offset {
        tracked::open(store, &Gfid(*gfid))?.truncate(*offset)?;
    }
    Ok(false)
}

/// Whether the last page of a range holds any data. An interrupted write ends at a page boundary. A complete write that ends
/// in zeros counts as interrupted, and the primary sends it again.
fn has_tail(file: &File, start: u64, end: u64) -> Result<bool, Errno> {
    let from = start.max(end.saturating_sub(1) / PAGE_BYTES * PAGE_BYTES);
    let mut tail = vec![0u8; (end - from) as usize];
    let read = fs::pread(file, &mut tail[..], from).map_err(errno)?;
    Ok(start == end || tail[..read].iter().any(|byte| *byte != 0))
}

fn modified(dir: &File) -> Result<Timestamp, Errno> {
    let stat = fs::fstat(dir).map_err(errno)?;
    Ok(Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 })
}

/// The places that a step moves directories to.
fn new_places(step: &Step) -> Vec<&Place> {
    match step {
        Step::Move { to, .. } | Step::Follow { to, .. } => vec![to],
        Step::Exchange { from, to, .. } => vec![from, to],
        Step::Finish { items, .. } => items.iter().filter_map(moved_to).collect(),
        _ => Vec::new(),
    }
}

fn moved_to(item: &Item) -> Option<&Place> {
    match item {
        Item::Move { to, .. } => Some(to),
        _ => None,
    }
}
