//! Lets a backup report that overwrites use up its reserve, so that the primary refuses them (`admission::rules::space`).

use crate::brick::records::effect::{Effect, Step};
use crate::brick::set::SetEngine;
use crate::brick::store::files::Blocks;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::replicate::message::Message;
use brickfs_common::replicate::space::FreeSpace;

/// Tells the primary if a write that this backup has applied was copied into its reserve.
pub fn report_copy(engine: &mut SetEngine, primary: BrickId, effect: &Effect, free: FreeSpace) {
    if free.bytes < free.reserve_bytes
        && let Some(&Step::Write { gfid, offset, length, .. }) = effect.steps.first()
        && let Ok(file) = engine.store().open_file(&Gfid(gfid))
        && file.blocks(offset..offset + u64::from(length)) == Ok(Blocks::CopyOnWrite)
        && let Some(replica) = &engine.replica
    {
        replica.tell(primary, Message::CopiedOnWrite);
    }
}
