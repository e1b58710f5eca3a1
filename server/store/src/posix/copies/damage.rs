//! Damaged data in a heal. The heal has to finish, so the bytes are sent as they are, with a list of the damaged ranges.
//! The receiver marks these, except for the pieces that it already has with the right content.

use super::PosixStore;
use super::data::{self, DataState, Extent};
use crate::checksums::{DamagedPiece, PIECE_BYTES, Patch, Sum, sum_of};
use crate::files::{DataFile as _, Reserved};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A payload ends after so many damaged pieces, or when so much was read to verify it. Holes can make it very long.
const DAMAGED_MAX: usize = 256;
const VERIFIED_BYTES_MAX: u64 = 16 << 20;
/// With more unreadable pieces, the disk counts as failed, and a heal from it would do more harm than good.
const UNREADABLE_MAX: u64 = 16;

/// A damaged piece, and what identifies a good copy of it.
#[derive(Serialize, Deserialize)]
pub(super) struct Damage {
    pub offset: u64,
    sum: Option<Sum>,
    patch: Option<Patch>,
}

/// As `data::read_piece`, with the damage in what it read. An unreadable piece is sent as a damaged hole.
pub(super) fn read_piece(
    store: &mut PosixStore,
    gfid: &Gfid,
    (start, end): (u64, u64),
    max_bytes: usize,
) -> Result<(Reserved, Option<DataState>, Vec<Damage>), Errno> {
    let checksums = store.checksums.clone();
    let describe =
        |offset| Damage { offset, sum: checksums.known_sum(gfid, offset), patch: checksums.patch(gfid, offset) };
    let (mut reserved, state) = match data::read_piece(store, gfid, (start, end), max_bytes) {
        Err(Errno::EIO) if store.checksums.is_on() => {
            let end = end.min(start.saturating_add(max_bytes as u64));
            match store.checksums.verify(gfid, start..end)?.first().map_or(end, |bad| bad.start) {
                _ if store.checksums.unreadable_pieces() > UNREADABLE_MAX => return Err(Errno::EIO),
                bad if bad > start => data::read_piece(store, gfid, (start, bad), max_bytes)?,
                bad => {
                    let hole = DataState { mtime: store.file(gfid)?.mtime()?, extents: Vec::new() };
                    let damage = vec![describe(bad)];
                    return Ok((Reserved::nothing(end.min(bad + PIECE_BYTES)), Some(hole), damage));
                }
            }
        }
        read => read?,
    };
    let Some(mut state) = state else { return Ok((reserved, None, Vec::new())) };
    // Bytes that were appended on this brick are no part of the file.
    let size = checksums.size_of(gfid, store.file(gfid)?.size()?);
    let (damaged, verified) = checksums.verify_start(gfid, start..reserved.end, VERIFIED_BYTES_MAX)?;
    let offsets = damaged.into_iter().flat_map(|range| range.step_by(PIECE_BYTES as usize));
    let mut offsets = offsets.take_while(|offset| *offset < verified.min(size));
    let damage = offsets.by_ref().take(DAMAGED_MAX).map(describe).collect();
    let end = offsets.next().unwrap_or(verified);
    let ranges = reserved.ranges.iter().map(|range| range.start..range.end.min(end)).filter(|range| !range.is_empty());
    reserved = Reserved { ranges: ranges.collect(), end };
    state.extents.retain_mut(|extent| {
        extent.bytes.truncate(end.min(size).saturating_sub(extent.offset) as usize);
        !extent.bytes.is_empty()
    });
    Ok((reserved, Some(state), damage))
}

/// Replaces damaged bytes in the received data of `sent` by this brick's own, where those are right. Returns the pieces
/// that remain damaged.
pub(super) fn salvage(
    store: &mut PosixStore,
    (gfid, sent): (&Gfid, Range<u64>),
    state: &mut DataState,
    damage: Vec<Damage>,
) -> Vec<DamagedPiece> {
    let mut left = Vec::new();
    for Damage { offset, sum, patch } in damage {
        let own = store.file(gfid).and_then(|file| file.read(offset, PIECE_BYTES as usize));
        let right = own.ok().and_then(|own| match sum {
            Some(sum) => (sum == sum_of(&own)).then(|| own.to_vec()),
            None => patch?.apply(&own),
        });
        match right {
            Some(bytes) => replace(state, part(&Extent { offset, bytes }, sent.clone())),
            None => left.push((offset, sum)),
        }
    }
    left
}

/// The part of an extent that lies in a range.
fn part(extent: &Extent, range: Range<u64>) -> Extent {
    let index = |offset: u64| offset.saturating_sub(extent.offset).min(extent.bytes.len() as u64) as usize;
    let bytes = extent.bytes.get(index(range.start)..index(range.end)).unwrap_or_default().to_vec();
    Extent { offset: extent.offset.max(range.start), bytes }
}

fn replace(state: &mut DataState, new: Extent) {
    let (start, end) = (new.offset, new.offset.saturating_add(new.bytes.len() as u64));
    let before = state.extents.iter().map(|extent| part(extent, 0..start));
    let after = state.extents.iter().map(|extent| part(extent, end..u64::MAX));
    state.extents = before.chain([new]).chain(after).filter(|extent| !extent.bytes.is_empty()).collect();
}
