//! Data in a heal that its source cannot serve. The heal has to finish, so the bytes are sent as they are, with what the
//! source knows of each such piece. The receiver keeps its own piece if that is right, and marks it otherwise. Even then the
//! damaged bytes replace no verified ones.
//!
//! A heal never settles a piece that is in doubt, because two receivers could decide differently. A repair does that.

use super::PosixStore;
use super::data::{self, DataState, Extent};
use crate::checksums::{
    Checksums, Inspected, PIECE_BYTES, Patch, Received, ResentWrite, Sum, Verdict, provisional, sum_of,
};
use crate::files::{DataFile as _, Reserved};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A payload ends after so many damaged pieces, or when so much was read to verify it. Holes can make it very long.
const DAMAGED_MAX: usize = 256;
const VERIFIED_BYTES_MAX: u64 = 16 << 20;
/// It also ends after this time among bad sectors, each of which can take seconds to fail.
const BAD_SECTORS_TIME: Duration = Duration::from_millis(100);

/// A damaged piece, and what identifies a good copy of it.
#[derive(Serialize, Deserialize)]
pub(super) struct Damage {
    pub offset: u64,
    sum: Option<Sum>,
    patch: Option<Patch>,
    /// It travels after the list, where release 0.4.0 ignores it.
    #[serde(skip)]
    pub details: Details,
}

/// See `Inspected`.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Details {
    /// The offset after the piece's last byte.
    end: u64,
    is_in_doubt: bool,
    is_unconfirmed: bool,
    is_copy: bool,
    /// This leaves out the changes that the patch has.
    unchanged_since: Option<u64>,
    /// See `Patch::resent`.
    resent: Option<ResentWrite>,
    /// See `Patch::follows`.
    follows: Option<Position>,
}

fn describe(checksums: &Checksums, gfid: &Gfid, offset: u64, size: u64) -> Result<(Damage, Vec<u8>), Errno> {
    let Inspected { data, verdict, is_in_doubt, is_copy, sum, unchanged_since } = checksums.inspect(gfid, offset)?;
    let patch = checksums.patch(gfid, offset, &data);
    let details = Details {
        end: size.min(offset + PIECE_BYTES),
        is_in_doubt,
        is_unconfirmed: verdict == Verdict::Unconfirmed,
        is_copy,
        unchanged_since: patch
            .as_ref()
            .filter(|it| it.has_changes() || sum.is_none())
            .map_or(unchanged_since, Patch::since),
        resent: patch.as_ref().filter(|it| it.has_changes()).and_then(Patch::resent),
        follows: patch.as_ref().and_then(Patch::follows),
    };
    Ok((Damage { offset, sum, patch, details }, data.to_vec()))
}

/// As `data::read_piece`, with the damage in what it read. An unreadable piece is sent as a damaged hole.
pub(super) fn read_piece(
    store: &mut PosixStore,
    gfid: &Gfid,
    (start, end): (u64, u64),
    max_bytes: usize,
) -> Result<(Reserved, Option<DataState>, Vec<Damage>), Errno> {
    let checksums = store.checksums.clone();
    let (mut reserved, state) = match data::read_piece(store, gfid, (start, end), max_bytes) {
        Err(Errno::EIO) if checksums.is_on() && checksums.is_disk_readable() => {
            return read_among_bad_sectors(store, gfid, start..end.min(start.saturating_add(max_bytes as u64)));
        }
        read => read?,
    };
    let Some(mut state) = state else { return Ok((reserved, None, Vec::new())) };
    // Bytes that were appended on this brick are no part of the file.
    let size = checksums.size_of(gfid, store.file(gfid)?.size()?);
    let (damaged, verified) = checksums.verify_start(gfid, start..reserved.end, VERIFIED_BYTES_MAX)?;
    let offsets = damaged.into_iter().flat_map(|range| range.step_by(PIECE_BYTES as usize));
    let mut offsets = offsets.take_while(|offset| *offset < verified.min(size));
    let damage = offsets.by_ref().take(DAMAGED_MAX).map(|offset| Ok(describe(&checksums, gfid, offset, size)?.0));
    let damage = damage.collect::<Result<_, Errno>>()?;
    let end = offsets.next().unwrap_or(verified);
    let ranges = reserved.ranges.iter().map(|range| range.start..range.end.min(end)).filter(|range| !range.is_empty());
    reserved = Reserved { ranges: ranges.collect(), end };
    state.extents.retain_mut(|extent| {
        extent.bytes.truncate(end.min(size).saturating_sub(extent.offset) as usize);
        !extent.bytes.is_empty()
    });
    Ok((reserved, Some(state), damage))
}

/// Reads the start of a range piece by piece.
fn read_among_bad_sectors(
    store: &mut PosixStore,
    gfid: &Gfid,
    range: Range<u64>,
) -> Result<(Reserved, Option<DataState>, Vec<Damage>), Errno> {
    let (file, checksums, begun) = (store.file(gfid)?, store.checksums.clone(), Instant::now());
    let (size, mut state) =
        (checksums.size_of(gfid, file.size()?), DataState { mtime: file.mtime()?, extents: vec![] });
    let (mut reserved, mut damage) = (Reserved::nothing(range.start), Vec::new());
    loop {
        let (start, offset) = (reserved.end, reserved.end - reserved.end % PIECE_BYTES);
        reserved.end = range.end.min(offset + PIECE_BYTES);
        if checksums.verify(gfid, start..reserved.end)?.is_empty() {
            let (more, read) = data::read_piece(store, gfid, (start, reserved.end), PIECE_BYTES as usize)?;
            reserved.ranges.extend(more.ranges);
            state.extents.extend(read.into_iter().flat_map(|read| read.extents));
        } else if offset < size {
            let (piece, bytes) = describe(&checksums, gfid, offset, size)?;
            replace(&mut state, part(&Extent { offset, bytes }, start..reserved.end));
            damage.push(piece);
        }
        if reserved.end >= range.end.min(size) || begun.elapsed() >= BAD_SECTORS_TIME {
            return Ok((reserved, Some(state), damage));
        }
    }
}

/// The pieces of a payload that cannot be written like ordinary data.
#[derive(Default)]
pub(super) struct Unsettled {
    /// By their offsets, in ascending order.
    pub pieces: Vec<(u64, Received)>,
    /// The size that the file needs for them.
    pub least_size: u64,
}

impl Unsettled {
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.pieces.iter().map(|(offset, _)| *offset..offset.saturating_add(PIECE_BYTES))
    }
}

/// Takes the damaged pieces out of the received data of `sent`, or replaces them by this brick's own where those are right.
pub(super) fn salvage(
    checksums: &Checksums,
    (gfid, sent): (&Gfid, Range<u64>),
    state: &mut DataState,
    damage: Vec<Damage>,
) -> Result<Unsettled, Errno> {
    let mut left = Unsettled::default();
    for damage in damage {
        let (offset, details) = (damage.offset, damage.details);
        let (mut own, piece) = (checksums.inspect(gfid, offset)?, offset..offset.saturating_add(PIECE_BYTES));
        if own.verdict == Verdict::Damaged && own.data.is_empty() {
            // A crash can leave a repaired piece marked as unreadable. It may be the last good copy, so read it again.
            checksums.verify(gfid, piece.clone())?;
            own = checksums.inspect(gfid, offset)?;
        }
        let (theirs, end) = as_sent(&own.data, piece.clone(), &sent, state);
        let end = end.max(details.end);
        left.least_size = left.least_size.max(end.min(sent.end));
        let is_current = is_current(checksums, &damage, &own.data);
        let patched = damage.patch.as_ref().and_then(|patch| checksums.prove(gfid, offset, &padded(&own.data), patch));
        match decide(damage, theirs, &own, is_current, patched) {
            Received::Provisional(bytes) if !details.is_in_doubt => {
                let end = end.max(offset + own.data.len() as u64).min(sent.end);
                replace(state, part(&Extent { offset, bytes }, sent.start..end));
            }
            received => {
                splice(state, piece, None);
                left.pieces.push((offset, received));
            }
        }
    }
    Ok(left)
}

/// Whether this replica's copy `own` has missed no synced change of the piece apart from those in the patch.
fn is_current(checksums: &Checksums, Damage { sum, patch, details, .. }: &Damage, own: &[u8]) -> bool {
    let was_in_sync = details.unchanged_since.is_some_and(|epoch| checksums.was_in_sync(epoch))
        || details.resent.is_some_and(|write| checksums.was_in_sync(write.epoch()) && write.is_in(own));
    // A replica that was in sync may have lost the last write before the patch in a power loss, or never received it.
    // An unconfirmed piece is exempt: without this copy, the repair would accept it although it may have rotted.
    let needs_mark = patch.as_ref().is_some_and(|it| it.has_changes() || sum.is_none())
        && !(details.is_unconfirmed || details.is_copy);
    was_in_sync && (!needs_mark || details.follows.is_some_and(|position| checksums.has_effects_to(position)))
}

/// The whole piece that the heal would leave here, and the end of the data that was sent of it.
fn as_sent(own: &[u8], piece: Range<u64>, sent: &Range<u64>, state: &DataState) -> (Vec<u8>, u64) {
    let (mut bytes, mut end) = (padded(own), 0);
    let index = |offset: u64| (offset.clamp(piece.start, piece.end) - piece.start) as usize;
    bytes[index(sent.start)..index(sent.end.max(sent.start))].fill(0);
    for extent in state.extents.iter().map(|extent| part(extent, piece.clone())).filter(|it| !it.bytes.is_empty()) {
        bytes[index(extent.offset)..][..extent.bytes.len()].copy_from_slice(&extent.bytes);
        end = extent.offset + extent.bytes.len() as u64;
    }
    (bytes, end)
}

fn padded(data: &[u8]) -> Vec<u8> {
    [data, &[0; PIECE_BYTES as usize][data.len()..]].concat()
}

/// `Received::Provisional` has the right bytes. `patched` is the content that the patch proves.
fn decide(
    Damage { sum, patch, details, .. }: Damage,
    theirs: Vec<u8>,
    own: &Inspected,
    is_current: bool,
    patched: Option<Vec<u8>>,
) -> Received {
    let (ours, is_in_doubt) = (padded(&own.data), details.is_in_doubt);
    #[cfg(any(test, feature = "simulated"))]
    if crate::sim::mistakes::Mistake::HealOverwritesGoodCopy.is_planted() {
        return Received::Damaged { data: Some(theirs), sum, patch, is_in_doubt, copy_of: None };
    }
    // Zeros may be the hole that the heal has made itself.
    let has_data = ours.iter().any(|byte| *byte != 0);
    let is_verified = has_data && matches!(own.verdict, Verdict::Good | Verdict::Provisional);
    let (agrees, changes) = (details.is_unconfirmed && ours == theirs, patch.as_ref().filter(|it| it.has_changes()));
    // If the source's piece was provisional before its damage, `sum` is the candidate that made it so.
    let has_sum = |bytes: &[u8], sum: Sum| sum_of(bytes) == sum || (is_in_doubt && provisional(sum_of(bytes)) == sum);
    let proven = match sum.filter(|_| changes.is_none() || !is_in_doubt) {
        Some(sum) => [&ours, &theirs].into_iter().find(|bytes| has_sum(bytes, sum)).cloned(),
        None => patched,
    };
    let trusted = || changes.map_or_else(|| Some(ours.clone()), |patch| patch.apply_unchecked(&ours));
    // A patch cannot undo a write into a bad block, so it cannot prove a copy that has this write. If that copy has no
    // checksum yet, it counts as it would once the background work has hashed it.
    let has_changes = changes.is_some_and(|patch| patch.apply_unchecked(&ours).is_some_and(|it| it == ours));
    let is_unprovable = has_data && own.verdict == Verdict::Unknown && has_changes && sum.is_none();
    let is_trusted =
        (is_verified && (agrees || (is_current && (is_in_doubt || sum.is_none())))) || (is_unprovable && is_current);
    if let Some(right) = proven.or_else(|| is_trusted.then(trusted)?) {
        return Received::Provisional(right);
    }
    // The source may only have been healed from this very piece.
    let is_same_version = ours == theirs || (changes.is_none() && (is_current || (sum.is_some() && sum == own.sum)));
    if (own.verdict == Verdict::Unconfirmed || own.is_copy) && is_in_doubt && is_same_version {
        return Received::Unchanged;
    }
    // Even marked bytes may be verified ones that an earlier heal has kept.
    let patch = patch.map(|patch| patch.with_details(details.unchanged_since, details.resent, details.follows));
    let copy_of = (details.is_unconfirmed || details.is_copy).then(|| sum_of(&theirs));
    Received::Damaged { data: (!has_data).then_some(theirs), sum, patch, is_in_doubt, copy_of }
}

/// The part of an extent that lies in a range.
fn part(extent: &Extent, range: Range<u64>) -> Extent {
    let index = |offset: u64| offset.saturating_sub(extent.offset).min(extent.bytes.len() as u64) as usize;
    let bytes = extent.bytes.get(index(range.start)..index(range.end)).unwrap_or_default().to_vec();
    Extent { offset: extent.offset.max(range.start), bytes }
}

fn replace(state: &mut DataState, new: Extent) {
    splice(state, new.offset..new.offset.saturating_add(new.bytes.len() as u64), Some(new));
}

fn splice(state: &mut DataState, Range { start, end }: Range<u64>, new: Option<Extent>) {
    let before = state.extents.iter().map(|extent| part(extent, 0..start));
    let after = state.extents.iter().map(|extent| part(extent, end..u64::MAX));
    state.extents = before.chain(new).chain(after).filter(|extent| !extent.bytes.is_empty()).collect();
}
