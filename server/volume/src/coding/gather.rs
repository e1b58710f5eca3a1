//! Restores coded data from its fragments. It asks only for the cells that hold the data, and turns to further bricks when
//! an answer is bad or late.

use super::calls::{self, Ask, Holder, Reply};
use crate::Volume;
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::Assembly;
use brickfs_coding::map::bytes_of;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_set::Stop;
use brickfs_set::replication::shard::Shard as _;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;

/// The error for a row with too few good cells. No repair can help, and this brick's disk is not at fault. Programs get EIO.
pub const UNRESTORABLE: Errno = Errno(libc::ENOTRECOVERABLE);
/// After so long without an answer, the remaining bricks are asked too. A busy hard disk is faster than that.
const PATIENCE: Duration = Duration::from_millis(300);

/// Reads a range of a file that lies in the coded rows of one segment.
///
/// Fails with `UNRESTORABLE` if all bricks have answered and too few cells are good. That also happens if the rows have left the
/// map meanwhile, and their fragments have been collected.
pub async fn gather(volume: &Volume, geometry: Geometry, key: FragmentKey, range: Range<u64>) -> Result<Bytes, Stop> {
    let mut bad = Vec::new();
    let data = gather_noting(volume, geometry, key, range, &mut bad).await;
    report(volume, key, bad);
    data
}

/// Tells bricks that their fragments are bad. If one does not hear of it, the next read or scrub finds that again.
pub fn report(volume: &Volume, key: FragmentKey, bad: Vec<Holder>) {
    for holder in bad.into_iter().filter(|holder| holder.is_complete) {
        let own = volume.for_background();
        volume.world().spawn(Box::pin(async move { _ = holder.order(&own, Ask::Suspect(key)).await }));
    }
}

/// `gather`, which leaves it to the caller to `report` the bricks that have given a bad answer.
pub async fn gather_noting(
    volume: &Volume,
    geometry: Geometry,
    key: FragmentKey,
    range: Range<u64>,
    bad: &mut Vec<Holder>,
) -> Result<Bytes, Stop> {
    let mut group = calls::group_with_incoming(&volume.lock(), geometry, key.set)?;
    let (start, row_bytes) = (bytes_of(geometry, key.segment, 0..0).start, geometry.row_bytes());
    let rows = ((range.start - start) / row_bytes) as u16..(range.end - start).div_ceil(row_bytes) as u16;
    let first = bytes_of(geometry, key.segment, rows.clone()).start;
    let mut assembly =
        Assembly::new(geometry, rows.len(), (range.start - first) as usize..(range.end - first) as usize);

    let (needed, index_of) = (assembly.needed(), |holder: &Holder| key.id.index_at(geometry, holder.position));
    // A brick that has left its set is probably down.
    let is_likely = |holder: &Holder| holder.is_in_sync && holder.is_complete;
    group.sort_by_key(|holder| (!is_likely(holder), !needed.contains(&index_of(holder)), index_of(holder)));
    let direct = group.iter().filter(|holder| is_likely(holder) && needed.contains(&index_of(holder))).count();
    let (data, mut unasked) = (usize::from(geometry.data()), VecDeque::from(group.clone()));
    let mut aim = if direct == needed.len() { direct } else { data };

    let (mut asked, mut good, mut has_unreachable) = (FuturesUnordered::new(), 0, false);
    while !assembly.is_complete() {
        while good + asked.len() < aim
            && let Some(holder) = unasked.pop_front()
        {
            let answer = holder.ask(volume, Ask::Read(key, rows.clone()));
            asked.push(async move { (holder, answer.await) });
        }
        match timeout(PATIENCE, asked.next()).await {
            Err(_) => aim = group.len(),
            Ok(None) if !unasked.is_empty() => aim = group.len(),
            Ok(None) if has_unreachable => return Err(Stop::UNAVAILABLE),
            Ok(None) => return Err(UNRESTORABLE.into()),
            Ok(Some((holder, answer))) => {
                let is_silent = answer.as_ref().is_err_and(|stop| stop.is_retry());
                has_unreachable |= answer.as_ref().is_err_and(|stop| holder.may_recover_from(*stop));
                // A former brick that returns to another position still has the cells of its old one.
                let is_good =
                    if let Ok(Reply::Cells(cells)) = answer { assembly.add(cells.index, cells) } else { false };
                bad.extend((!is_good && !is_silent).then_some(holder));
                if is_good { good += 1 } else { aim = aim.max(data) }
            }
        }
    }
    let restored = match assembly.needs_decoding() {
        true => volume.blocking(move || assembly.finish()).await.map_err(|_| Stop::UNAVAILABLE)?,
        false => assembly.finish(),
    };
    restored.map_err(|error| {
        tracing::error!(gfid = %key.gfid, segment = key.segment, "coded data cannot be restored: {error}");
        UNRESTORABLE.into()
    })
}
