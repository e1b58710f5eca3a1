//! Rebuilds unacknowledged effects for a replica that lacks them. The log has no write data, so that is read from the file.

use super::payload::{decode_payload, encode_with_damage};
use super::unreadable;
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Effect, Step};
use brickfs_replication::message::Ordered;
use brickfs_store::BrickStore;
use brickfs_store::checksums::{Checksums, DamagedPiece, Inspected, PIECE_BYTES, Verdict, pieces_of, sum_of};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;

/// Effects above the mark. A write gets the file's present data: whatever has overwritten it is above the mark too.
pub(super) fn load(engine: &mut SetEngine, positions: &[Position]) -> Vec<Ordered> {
    let load_one = |position: &Position| {
        let ordered = Ordered::clone(engine.replica()?.recent(*position)?);
        // The replica that lacks it asks again, here or on the next primary.
        let payload = with_data(&mut *engine.store, &ordered.payload.joined()).inspect_err(|error| {
            tracing::error!(set = %engine.id, %position, "the data of a write cannot be read again: {error}");
            match unreadable::is_local_damage(engine, *error) {
                true => _ = unreadable::step_out(engine),
                false => _ = engine.disk_failed("a read", *error),
            }
        });
        Some(Ordered { payload: payload.ok()?.into(), ..ordered })
    };
    positions.iter().filter_map(load_one).collect()
}

/// Replaces the damaged pieces in the data of a write by this replica's own bytes, which may be the last good ones. A part
/// of a piece stays unless those are right already, because the damage may lie beside it.
pub fn spare_own(checksums: &Checksums, effect: &Effect, damaged: &[DamagedPiece], data: Bytes) -> Bytes {
    let Some((gfid, range)) = written_by(effect).filter(|_| !damaged.is_empty()) else { return data };
    let mut data = Vec::from(data);
    for &(offset, sum) in damaged {
        let Ok(own) = checksums.inspect(&gfid, offset) else { continue };
        let (start, end) = (offset.max(range.start), range.end.min(offset + own.data.len() as u64));
        if start < end
            && (end - start == PIECE_BYTES || sum == Some(sum_of(&own.data)))
            && let Some(sent) = data.get_mut((start - range.start) as usize..(end - range.start) as usize)
        {
            sent.copy_from_slice(&own.data[(start - offset) as usize..(end - offset) as usize]);
        }
    }
    data.into()
}

/// Marks the pieces that an applied write has filled with damaged data, which would otherwise have valid checksums now.
/// Pieces that were damaged before remember the write's epoch.
pub fn mark_received(checksums: &Checksums, effect: &Effect, damaged: &[DamagedPiece]) -> Result<(), Errno> {
    let Some((gfid, range)) = written_by(effect) else { return Ok(()) };
    checksums.note_received_write(&gfid, range, effect.position.epoch.into())?;
    // The sums are equal if the damage was outside the written bytes.
    let is_bad = |(offset, sum): &DamagedPiece| sum.is_none() || *sum != checksums.known_sum(&gfid, *offset);
    checksums.mark_damaged(&gfid, &Vec::from_iter(damaged.iter().copied().filter(is_bad)))
}

fn written_by(effect: &Effect) -> Option<(Gfid, Range<u64>)> {
    effect.steps.iter().find_map(|step| match *step {
        Step::Write { gfid, offset, length, .. } => Some((Gfid(gfid), offset..offset.saturating_add(length.into()))),
        _ => None,
    })
}

/// Adds the data to the payload of a write that lacks it.
fn with_data(store: &mut dyn BrickStore, encoded: &Bytes) -> Result<Bytes, Errno> {
    let (payload, data) = decode_payload(encoded)?;
    let write = written_by(&payload.effect).filter(|(_, range)| (data.len() as u64) < range.end - range.start);
    let Some((gfid, range)) = write else { return Ok(encoded.clone()) };
    let length = (range.end - range.start) as usize;
    let (mut data, damaged, mtime) = match store.open_file(&gfid) {
        Ok(file) => {
            let damage = damage_in(store.checksums(), &gfid, range.clone())?;
            (read_written(store.checksums(), &gfid, range, &damage)?, damage.pieces, Some(file.mtime()?))
        }
        Err(Errno::ESTALE | Errno::ENOENT) => (Vec::new(), Vec::new(), payload.mtime),
        Err(error) => return Err(error),
    };
    // A later effect has truncated or removed the file, so the missing bytes do not matter.
    data.resize(length, 0);
    encode_with_damage(&payload.effect, mtime, &damaged, Some(&data.into()))
}

/// The damage in a written range.
#[derive(Default)]
struct Damage {
    /// The pieces in which the written bytes may be wrong.
    pieces: Vec<DamagedPiece>,
    /// The bytes that went into pieces which were damaged before, by the offsets of those. The ledger has kept them.
    patched: BTreeMap<u64, Vec<u8>>,
}

/// Reads a range, with zeros for the damaged pieces that are bad sectors.
fn read_written(checksums: &Checksums, gfid: &Gfid, range: Range<u64>, damage: &Damage) -> Result<Vec<u8>, Errno> {
    let read = |range: Range<u64>| checksums.read_unverified(gfid, range.start, (range.end - range.start) as usize);
    match read(range.clone()) {
        Err(Errno::EIO) if checksums.is_disk_readable() => {}
        Ok(_) if !damage.patched.is_empty() => {}
        whole => return whole.map(Vec::from),
    }
    let mut data = Vec::new();
    for offset in pieces_of(&range).map(|piece| piece * PIECE_BYTES) {
        let part = offset.max(range.start)..range.end.min(offset + PIECE_BYTES);
        match damage.patched.get(&offset).map_or_else(|| read(part.clone()), |bytes| Ok(bytes.clone().into())) {
            Err(Errno::EIO) if damage.pieces.iter().any(|(bad, _)| *bad == offset) => {}
            bytes => data.extend_from_slice(&bytes?),
        }
        data.resize((part.end - range.start) as usize, 0);
    }
    Ok(data)
}

fn damage_in(checksums: &Checksums, gfid: &Gfid, written: Range<u64>) -> Result<Damage, Errno> {
    let damaged = checksums.verify(gfid, written.clone())?;
    let offsets = damaged.into_iter().flat_map(|range| range.step_by(PIECE_BYTES as usize));
    let mut damage = Damage::default();
    for offset in offsets {
        let Inspected { data, verdict, sum, .. } = checksums.inspect(gfid, offset)?;
        let patch = checksums.patch(gfid, offset, &data).filter(|_| sum.is_none());
        match patch.as_ref().and_then(|it| it.written(offset, written.clone(), &data)) {
            _ if verdict == Verdict::Provisional => {}
            Some(bytes) => _ = damage.patched.insert(offset, bytes.to_vec()),
            None => damage.pieces.push((offset, sum)),
        }
    }
    Ok(damage)
}
