//! Shortens a file after a failed write or fallocate, so that its size covers only what was stored.
//!
//! A truncation could destroy what another client is writing further on. So each piece is asked to discard one range at a
//! time, from the end downwards, and refuses if it goes on beyond the range. A range that this client has not written is
//! discarded only if it reads as zeros. A piece also refuses if another client has changed it since this one looked.

use super::Striper;
use super::file::File;
use super::growth::{Failure, Write};
use crate::calls::pending::Limit;
use crate::clock;
use crate::types::Caller;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::stripes::{DISCARD_TAIL, DISCARD_ZERO_TAIL, FILE_BYTES_MAX, Piece, Stripes, piece_of};
use futures::future::{join_all, try_join_all};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How long one attempt waits for a set. The program gets its error after the first attempt.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long the attempts go on while a set does not answer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(3600);
/// How often an attempt starts again because only the stamps of the pieces have changed.
const STAMP_CHANGES_MAX: usize = 8;
/// The geometry of a file that is not striped: all of it is in the head.
const PLAIN: Stripes = Stripes { count: 0, block_bytes: FILE_BYTES_MAX };

/// Rolls a failure back, and gives its writes their verdicts.
pub async fn run(striper: Arc<Striper>, caller: Caller, object: ObjectRef, mut failure: Failure) {
    let file = File { striper: &striper, caller: caller.unattended(), object, lock_losses: None };
    let (errno, began) = (failure.errno, clock::now());
    let patience = striper.timeout.map_or(PATIENCE, |timeout| timeout.min(PATIENCE));
    let gap = loop {
        let attempted = clock::now();
        // A write that has timed out is so old that another client may have written the file again.
        match attempt(file, &failure, errno == Errno::EIO).await {
            Ok(gap) => break gap,
            Err(Errno::EIO) if clock::since(attempted) >= patience && clock::since(began) < GIVE_UP_AFTER => {
                fail_beyond(&mut failure, 0);
                striper.growth.retry_rollback(object.gfid, errno);
            }
            Err(error) => {
                if error != Errno::ESTALE {
                    tracing::warn!(gfid = %object.gfid, "a failed write may have left a hole in this file: {error}");
                }
                break Some(0);
            }
        }
    };
    let refuse_from = gap.and_then(|gap| failure.writes.iter().map(Write::end).find(|end| *end > gap));
    striper.growth.end_rollback(object.gfid, errno, refuse_from);
    fail_beyond(&mut failure, gap.unwrap_or(u64::MAX));
}

fn fail_beyond(failure: &mut Failure, gap: u64) {
    for verdict in failure.writes.iter_mut().filter(|write| write.end() > gap).filter_map(|it| it.verdict.take()) {
        verdict.send(failure.errno).ok();
    }
}

/// Returns the offset from which the writes are not stored, or `None` if the file stays as it is.
async fn attempt(file: File<'_>, failure: &Failure, is_late: bool) -> Result<Option<u64>, Errno> {
    if let [only] = &failure.writes[..]
        && file.striper.stripes.split(only.offset, only.data.len() as u64).count() <= 1
    {
        return Ok(Some(only.offset));
    }
    let is_striped = file.is_marked(&call(file, Fop::GetAttr { object: file.object }).await?);
    let geometry = if is_striped { file.striper.stripes } else { PLAIN };
    let mut seen = look(file, geometry).await?;
    for _ in 0..STAMP_CHANGES_MAX {
        match shorten(file, geometry, failure, is_late, &seen).await {
            Err(Errno::EBUSY) => {}
            ended => return ended,
        }
        // A failover, a restart or a chmod changes the stamps too, and is no reason to leave a gap.
        let now = look(file, geometry).await?;
        if now == seen || !now.iter().zip(&seen).all(|(now, before)| now.is_unwritten_since(before)) {
            break;
        }
        seen = now;
    }
    Err(Errno::EBUSY)
}

/// As `attempt`, but EBUSY unless the pieces stay as they were `seen`.
async fn shorten(
    file: File<'_>,
    geometry: Stripes,
    failure: &Failure,
    is_late: bool,
    seen: &[Seen],
) -> Result<Option<u64>, Errno> {
    let size = seen.iter().map(|piece| piece.file_size).max().unwrap_or(0);
    let end = failure.writes.iter().map(Write::end).max().unwrap_or(0);
    // Another client has written further on, or has taken over this one's locks.
    if size > end || file.striper.lock_losses(&file.object.gfid).is_some_and(|losses| losses > 0) {
        return Ok(None);
    }
    let Some(gap) = find_gap(file, geometry, failure, is_late).await? else { return Ok(None) };
    if look(file, geometry).await? != seen {
        return Err(Errno::EBUSY);
    }
    let stamps: Vec<u64> = seen.iter().map(|piece| piece.stamp).collect();
    for (range, mode) in ranges_beyond(&failure.writes, gap).into_iter().rev() {
        discard(file, geometry, range.start..range.end.min(size), mode, &stamps).await?;
    }
    Ok(Some(gap))
}

async fn call(file: File<'_>, fop: Fop) -> Result<FopReply, Errno> {
    call_with_fence(file, fop, 0).await
}

async fn call_with_fence(file: File<'_>, fop: Fop, fence: u64) -> Result<FopReply, Errno> {
    let limit = Limit { patience: Some(PATIENCE), fence, ..Limit::NONE };
    let reply = file.striper.call_at(None, file.caller.unattended(), fop, limit).await;
    reply.result.clone().map(|_| reply)
}

/// The state of one piece.
#[derive(PartialEq, Eq)]
struct Seen {
    /// The size of the file that the piece implies.
    file_size: u64,
    mtime: Timestamp,
    /// See `FopReply::others`.
    stamp: u64,
}

impl Seen {
    /// The rollback's own discards change the mtime, but they also shorten the piece.
    fn is_unwritten_since(&self, before: &Seen) -> bool {
        self.file_size < before.file_size || (self.file_size, self.mtime) == (before.file_size, before.mtime)
    }
}

async fn look(file: File<'_>, geometry: Stripes) -> Result<Vec<Seen>, Errno> {
    try_join_all(geometry.pieces().map(|piece| look_at(file, piece))).await
}

async fn look_at(file: File<'_>, piece: Piece) -> Result<Seen, Errno> {
    let reply = call(file, Fop::GetAttr { object: file.piece(piece) }).await?;
    let attr = reply.attr.ok_or(Errno::EIO)?;
    Ok(Seen { file_size: file.striper.stripes.size_by(piece, attr.size), mtime: attr.mtime, stamp: reply.others })
}

/// The first byte that a failed write has not stored, and beyond which the writes cover no data of anybody else.
async fn find_gap(file: File<'_>, geometry: Stripes, failure: &Failure, is_late: bool) -> Result<Option<u64>, Errno> {
    let mut gap = None;
    for write in &failure.writes {
        let start = write.offset.max(failure.size);
        for extent in geometry.split(start, write.end().min(FILE_BYTES_MAX).saturating_sub(start)) {
            let (object, size) = (file.piece(extent.piece), extent.length as u32);
            let read = call(file, Fop::Read { object, offset: extent.local, size, wants_descriptor: false }).await;
            let stored = match read.and_then(|reply| reply.result)? {
                Answer::Data(stored) => stored,
                _ => return Err(Errno::EPROTO),
            };
            let data = &write.data[(extent.offset - write.offset) as usize..][..size as usize];
            let has_failed = write.error().is_some();
            gap = match compare(&stored, data, has_failed && !is_late) {
                Stored::Other => None,
                Stored::Prefix(length) if has_failed => gap.or(Some(extent.offset + length as u64)),
                Stored::Prefix(_) | Stored::All => gap,
            };
        }
    }
    Ok(gap)
}

/// What a piece has in the range of a write.
#[derive(PartialEq, Eq, Debug)]
enum Stored {
    All,
    Prefix(usize),
    Other,
}

/// Zeros count as a hole only if the write `was_just_refused`. Otherwise they may be another client's data.
fn compare(stored: &[u8], data: &[u8], was_just_refused: bool) -> Stored {
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let same = stored.iter().zip(data).take_while(|(stored, written)| stored == written).count();
    match (&stored[same..], &data[same..]) {
        (_, []) => Stored::All,
        (rest, _) if was_just_refused && is_zero(rest) => Stored::Prefix(same),
        ([], missing) if is_zero(missing) => Stored::All,
        ([], _) => Stored::Prefix(same),
        _ => Stored::Other,
    }
}

/// The runs of adjacent writes from `gap` on and the holes between them, each with the mode that discards it.
fn ranges_beyond(writes: &[Write], gap: u64) -> Vec<(Range<u64>, i32)> {
    let (mut ranges, mut run) = (Vec::new(), gap..gap);
    for write in writes {
        if write.offset > run.end {
            ranges.extend([(run.clone(), DISCARD_TAIL), (run.end..write.offset, DISCARD_ZERO_TAIL)]);
            run.start = write.offset;
        }
        run.end = run.end.max(write.end());
    }
    ranges.push((run, DISCARD_TAIL));
    ranges
}

/// Removes a range at the end of the file from all pieces, whose `stamps` must be unchanged. EBUSY if one of them refuses.
pub async fn discard(
    file: File<'_>,
    geometry: Stripes,
    range: Range<u64>,
    mode: i32,
    stamps: &[u64],
) -> Result<(), Errno> {
    let calls = file.allocations(geometry, range, mode).into_iter().map(|fop| {
        let stamp = fop.objects()[0].and_then(|piece| stamps.get(usize::from(piece_of(piece.gfid))));
        call_with_fence(file, fop, stamp.copied().unwrap_or(0))
    });
    join_all(calls).await.into_iter().try_for_each(|reply| reply.map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_that_another_client_may_have_written_are_no_gap() {
        let verdicts = |stored: &[u8]| [true, false].map(|was_refused| compare(stored, &[1, 2, 0], was_refused));
        assert_eq!(verdicts(&[1, 2, 0]), [Stored::All, Stored::All]);
        assert_eq!(verdicts(&[1, 2]), [Stored::Prefix(2), Stored::All]);
        assert_eq!(verdicts(&[1]), [Stored::Prefix(1), Stored::Prefix(1)]);
        assert_eq!(verdicts(&[1, 0, 0]), [Stored::Prefix(1), Stored::Other]);
        assert_eq!(verdicts(&[1, 9]), [Stored::Other, Stored::Other]);
    }
}
