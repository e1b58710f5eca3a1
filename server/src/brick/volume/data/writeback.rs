//! Starts writeback for files that grow by a long sequential write. Otherwise the data would stay dirty until the next fsync
//! or barrier, and the disk would start only when the client has finished.

use crate::brick::records::effect::{Effect, Step};
use crate::brick::volume::{Slot, State};
use brickfs_common::ids::{Gfid, SetId};
use std::sync::Arc;

/// The disk is given what a file has each time that it has grown by so much.
const STRETCH_BYTES: u64 = 8 << 20;

/// Shared with the work that is under way: there is one at a time, and a slow disk gets more with the next.
#[derive(Default)]
pub struct Writeback(Arc<()>);

/// An effect was applied to a brick, as a primary's or as a backup's.
pub fn follow_stream(state: &mut State, set: SetId, effect: &Effect) {
    let [Step::Write { gfid, offset, length, .. }] = effect.steps[..] else { return };
    let end = offset + u64::from(length);
    if offset / STRETCH_BYTES == end / STRETCH_BYTES || Arc::strong_count(&state.writeback.0) > 1 {
        return;
    }
    let Some(Slot::Open(engine)) = state.sets.get_mut(usize::from(set.0)) else { return };
    let Ok(file) = engine.store().open_file(&Gfid(gfid)) else { return };
    // What is written over may be so again before the kernel would have begun.
    if file.size() == Ok(end) {
        let working = state.writeback.0.clone();
        state.world.run_blocking(Box::new(move || {
            file.start_writeback();
            drop(working);
        }));
    }
}
