//! Removes the end of one piece for a client that rolls back a failed write or fallocate.

use crate::data::file_io;
use crate::namespace::attrs::of;
use crate::{Ask, State, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef};
use brickfs_common::stripes::DISCARD_ZERO_TAIL;
use brickfs_records::effect::Step;
use brickfs_set::Stop;
use brickfs_set::admission::rules::change_counters::change_stamp;
use brickfs_store::BrickStore;
use brickfs_store::checksums::DAMAGED;
use std::ops::Range;

/// A hole has stored zeros only in the disk blocks at its two ends, so a few small reads are enough.
const READS_MAX: usize = 8;
const READ_BYTES: usize = 64 << 10;

/// Cuts a piece at the start of `range`. EBUSY if that would remove more than the client may have put there, or if
/// another client has changed the piece since this one got `stamp`.
pub fn run(
    state: &mut State,
    ask: &Ask,
    piece: ObjectRef,
    range: Range<u64>,
    (mode, stamp): (i32, u64),
) -> Result<FopReply, Stop> {
    let size = state.set(piece.home)?.store().open_file(&piece.gfid)?.size()?;
    if size > range.start {
        let epoch = state.map.sets.get(usize::from(piece.home.0)).map(|set| set.epoch);
        let is_changed = change_stamp(state.set(piece.home)?, ask.asker.client, &piece.gfid, epoch) != stamp;
        if is_changed
            || size > range.end
            || mode == DISCARD_ZERO_TAIL && !is_zero_from(state.set(piece.home)?.store(), piece, range.start)?
        {
            return Err(Errno::EBUSY.into());
        }
        if ask.uid != 0 {
            file_io::kill_priv(state, piece, ask.asker)?;
        }
        let (gfid, size, now) = (piece.gfid.0, Some(range.start), state.now());
        let cut = Step::SetAttr { gfid, perm: None, uid: None, gid: None, size, atime: None, mtime: Some(now) };
        state.commit(piece.home, Some(ask.asker), now, vec![cut], of(piece))?;
    }
    Ok(done(ask.asker.request))
}

fn is_zero_from(store: &mut dyn BrickStore, piece: ObjectRef, mut offset: u64) -> Result<bool, Stop> {
    for _ in 0..READS_MAX {
        offset = match store.seek_in(&piece.gfid, offset, libc::SEEK_DATA) {
            Err(Errno::ENXIO) => return Ok(true),
            found => found?,
        };
        let data = store.open_file(&piece.gfid)?.read(offset, READ_BYTES);
        if data == Err(DAMAGED) || data?.iter().any(|byte| *byte != 0) {
            break;
        }
        offset += READ_BYTES as u64;
    }
    Ok(false)
}
