//! Decides which writes a full set still accepts: those that take no space on any replica.
//!
//! The primary examines its own blocks. A backup's can differ, because it has another file system or has shared them in a
//! copy. So a backup that uses its reserve for an overwrite reports that, and the primary then refuses overwrites until the
//! set has room again. The reserve pays for the writes that were already on their way.

use crate::brick::records::effect::{Effect, Step};
use crate::brick::set::{SetEngine, Stop};
use crate::brick::store::files::Blocks;
use crate::brick::volume::State;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::replicate::message::Message;
use brickfs_common::replicate::space::FreeSpace;

/// Refuses a write that would take space from the reserve of any replica.
pub fn check(state: &mut State, file: ObjectRef, offset: u64, length: u64) -> Result<(), Stop> {
    let Err(full) = state.check_space(file.home, length) else { return Ok(()) };
    let engine = state.set(file.home)?;
    let backup_copies = engine.replica.as_ref().is_some_and(|replica| replica.member.backup_copies_on_write());
    match engine.store.open_file(&file.gfid)?.blocks(offset..offset.saturating_add(length))? {
        Blocks::Reserved => Ok(()),
        Blocks::Own if !backup_copies => Ok(()),
        Blocks::Own | Blocks::Missing | Blocks::CopyOnWrite => Err(full),
    }
}

/// The same for a reservation, which allocates only the blocks that are missing.
pub fn check_reservation(state: &mut State, file: ObjectRef, offset: u64, length: u64) -> Result<(), Stop> {
    let Err(full) = state.check_space(file.home, length) else { return Ok(()) };
    let blocks = state.set(file.home)?.store.open_file(&file.gfid)?.blocks(offset..offset.saturating_add(length))?;
    if blocks == Blocks::Missing { Err(full) } else { Ok(()) }
}

/// Tells the primary if a write that this backup has applied was copied into its reserve.
pub fn report_copy(engine: &mut SetEngine, primary: BrickId, effect: &Effect, free: FreeSpace) {
    if free.bytes < free.reserve_bytes
        && let Some(&Step::Write { gfid, offset, length, .. }) = effect.steps.first()
        && let Ok(file) = engine.store.open_file(&Gfid(gfid))
        && file.blocks(offset..offset + u64::from(length)) == Ok(Blocks::CopyOnWrite)
        && let Some(replica) = &engine.replica
    {
        replica.tell(primary, Message::CopiedOnWrite);
    }
}
