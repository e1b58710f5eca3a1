//! Refuses growth that would take space from the reserve of any replica, so that ENOSPC is decided before anything is
//! applied (PROTOCOL 22, 40). The set's own work, such as finishing a transaction, may use the reserve.
//!
//! A full set still accepts writes that take no space. The primary examines its own blocks. A backup's can differ, so a
//! backup that uses its reserve for an overwrite reports that, and the primary refuses overwrites until there is room.

use super::{PeerAccess, Rule, Verdict};
use crate::admission::queued_room::{allow_overdraft, leave_room};
use crate::admission::space::{
    OBJECT_BYTES, can_afford, capacity, check_records, check_space, count_growth, wait_for_inodes,
};
use crate::commit::{Change, SpaceLimit};
use crate::replication::disks;
use crate::{SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_common::mirror::{HOLDING, RECORD_XATTR};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_records::effect::{Item, Step};
use brickfs_replication::space::Growth;
use brickfs_store::files::{Allocation, Blocks};

/// A mirror's bookkeeping is one attribute and one directory, so it may use the reserve down to this.
const MIRROR_RECORD_BYTES: u64 = 1 << 20;

pub struct FreeSpace;

impl Rule for FreeSpace {
    fn check_peer_call(&self, set: &mut SetEngine, access: PeerAccess<'_>) -> Verdict {
        let is_claim = |item: &Item| matches!(item, Item::Name { new: Some(_), .. });
        match access {
            // The record, the claim and the directory of the claim.
            PeerAccess::Prepare(items, _) if items.iter().any(is_claim) => check_records(set, 3)?,
            PeerAccess::Prepare(_, coordinator) if coordinator != set.id => wait_for_inodes(set)?,
            // Each copy has a handle.
            PeerAccess::MakeCopies(count) => check_records(set, 2 * count as u64)?,
            _ => {}
        }
        Ok(())
    }

    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        for step in change.steps() {
            let Some(growth) = growth_of(set, change, step) else { continue };
            let Err(full) = check_space(set, growth) else {
                leave_room(set, change, growth)?;
                continue;
            };
            let fits = fits_in_place(set, step)?
                || is_mirror_record(step) && capacity(set)?.available_bytes > MIRROR_RECORD_BYTES
                || (change.space == Some(SpaceLimit::HalfReserve) || allow_overdraft(set, change))
                    && can_afford(set, growth)?;
            if !fits {
                return Err(full.into());
            }
        }
        if change.author().is_some() && matches!(change.steps(), [Step::Commit { .. }, ..]) {
            wait_for_inodes(set)?;
        }
        Ok(())
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        let growths = change.steps().iter().filter_map(|step| growth_of(set, change, step));
        growths.for_each(|growth| count_growth(set, growth));
    }
}

/// The most that a step takes. `None` if a full set accepts it anyway.
fn growth_of(set: &SetEngine, change: &Change, step: &Step) -> Option<Growth> {
    let is_arriving = matches!(step, Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } if set.transit.receiving.contains_key(&Gfid(*gfid)));
    let (bytes, inodes) = match step {
        _ if change.author().is_none() && !is_arriving && change.space.is_none() => return None,
        Step::Make { object, .. } if matches!(object.kind, Kind::File | Kind::Directory | Kind::Symlink) => {
            (OBJECT_BYTES, 1)
        }
        // Renames work on a full set, including those that leave a whiteout.
        Step::Make { .. } if change.steps().iter().any(|step| matches!(step, Step::Move { .. })) => return None,
        Step::Make { .. } => (0, 1),
        Step::Write { length, .. } => (u64::from(*length), 0),
        Step::Fallocate { mode, length, .. } if Allocation::of(*mode).is_ok_and(Allocation::takes_space) => {
            (*length, 0)
        }
        Step::SetAttr { size: Some(1..), .. } => (0, 0),
        // Truncating a striped file has to work on a full set.
        Step::Xattr { name, value: Some(_), .. } if !name.starts_with(RESERVED_XATTR_PREFIX) => (0, 0),
        _ => return None,
    };
    Some(Growth { bytes, inodes })
}

/// Whether a step belongs to a mirror's bookkeeping, without which it could delete nothing on a full target.
fn is_mirror_record(step: &Step) -> bool {
    match step {
        Step::Xattr { gfid, name, .. } => Gfid(*gfid) == Gfid::ROOT && name[..] == *RECORD_XATTR,
        Step::Make { place, .. } => place.parent() == Gfid::ROOT && place.name == HOLDING.as_bytes(),
        _ => false,
    }
}

/// Whether a step needs no blocks that its file lacks.
fn fits_in_place(set: &mut SetEngine, step: &Step) -> Result<bool, Stop> {
    let (gfid, offset, length, only_reserves) = match *step {
        Step::SetAttr { gfid, size: Some(size), .. } => return Ok(size <= set.store.attr(&Gfid(gfid))?.size),
        Step::Write { gfid, offset, length, .. } => (gfid, offset, length.into(), false),
        Step::Fallocate { gfid, offset, length, mode } => {
            (gfid, offset, length, matches!(Allocation::of(mode)?, Allocation::Reserve { .. }))
        }
        _ => return Ok(false),
    };
    let backup_copies = disks::backup_copies_on_write(set);
    Ok(match set.store.open_file(&Gfid(gfid))?.blocks(offset..offset.saturating_add(length))? {
        Blocks::Reserved => true,
        Blocks::Own => only_reserves || !backup_copies,
        Blocks::CopyOnWrite => only_reserves,
        Blocks::Missing => false,
    })
}
