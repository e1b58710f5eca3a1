//! Makes coded rows plain again: it writes them back into the file, syncs the file, and only then unmaps them.

use super::gather::gather;
use super::term::{Edit, Term, entry};
use crate::{State, Volume};
use brickfs_coding::map::{Segment, bytes_of, touched};
use brickfs_coding::{FragmentKey, RowSet};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_set::coding::Wanted;
use brickfs_set::{SetEngine, Stop};
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Most data, and most segments, for one sync.
const BATCH_BYTES: u64 = 16 << 20;
const BATCH_SEGMENTS: usize = 256;
/// Most data in one effect. A row is never larger.
const EFFECT_BYTES: u64 = 1 << 20;
/// The pause after a thaw has found too few bricks. Its request stays parked, and asks for the next one.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Starts the thaws that parked requests wait for.
pub fn start_thaws(volume: &Volume, state: &mut State, set: SetId) {
    if state.brick(set).is_none_or(|engine| engine.coding().thaws().is_idle()) {
        return;
    }
    let Ok(term) = Term::now(volume, state, set) else { return };
    while let Some((gfid, wanted, token)) = state.brick(set).and_then(SetEngine::begin_wanted_thaw) {
        volume.world().spawn(Box::pin(for_request(term.clone(), gfid, wanted, token)));
    }
}

async fn for_request(term: Term, gfid: Gfid, wanted: Wanted, token: Arc<()>) {
    let ahead = term.with(|engine| Ok(engine.coding().thaws().ahead(gfid, &wanted.range)));
    let mut thawed = None;
    if let Ok(Some(range)) = ahead
        && !wanted.may_use_reserve
    {
        // An error in the additional rows is not the request's.
        thawed = batch(&term, gfid, &Wanted { range, ..wanted }).await.ok();
    }
    let result = match thawed {
        Some(thawed) => Ok(thawed),
        None => batch(&term, gfid, &wanted).await,
    };
    let (range, error) = match result {
        Ok(thawed) => (thawed, None),
        Err(Stop::Failed(error)) => (Some(wanted.range), Some(error)),
        Err(_) => {
            sleep(RETRY_PAUSE).await;
            (None, None)
        }
    };
    if let (Some(range), Some(engine)) = (range, term.volume.lock().brick(term.set)) {
        engine.end_thaw(gfid, Wanted { range, ..wanted }, error);
    }
    release(&term, token);
}

/// Lets the requests that have waited behind a thaw continue, or begin their own.
fn release(term: &Term, token: Arc<()>) {
    drop(token);
    let state = &mut *term.volume.lock();
    state.brick(term.set).into_iter().for_each(SetEngine::wake_parked);
    start_thaws(&term.volume, state, term.set);
}

/// Thaws all rows that overlap a range. Requests for the same file get their turn between the batches.
pub async fn thaw_all(term: &Term, gfid: Gfid, range: Range<u64>) -> Result<(), Stop> {
    let mut wanted = Wanted { range, may_use_reserve: false };
    while term.with(|engine| Ok(engine.store().row_map(&gfid)?.is_some_and(|it| it.overlaps(wanted.range.clone()))))? {
        let token = term.with(|engine| engine.begin_thaw(gfid).ok_or(Stop::UNAVAILABLE))?;
        let thawed = batch(term, gfid, &wanted).await;
        release(term, token);
        wanted.range.start = thawed?.map_or(wanted.range.end, |thawed| thawed.end);
    }
    Ok(())
}

/// The rows that one batch takes out of the map.
struct Plan {
    geometry: Geometry,
    size: u64,
    segments: Vec<(u32, Segment)>,
    range: Range<u64>,
}

fn plan(engine: &mut SetEngine, gfid: Gfid, wanted: &Range<u64>) -> Result<Option<Plan>, Errno> {
    let Some(map) = engine.store().row_map(&gfid)? else { return Ok(None) };
    let Some(first) = map.ranges(wanted.clone()).next() else { return Ok(None) };
    let size = engine.store().open_file(&gfid)?.size()?;
    // Rows beyond the end of the file have no data to write back.
    let end = if size <= first.start + BATCH_BYTES { wanted.end } else { wanted.end.min(first.start + BATCH_BYTES) };
    let (geometry, segments) = (map.geometry(), Vec::from_iter(map.within(first.start..end).take(BATCH_SEGMENTS)));
    let last = segments.last().and_then(|(number, it)| Some((*number, it.rows.iter().last()?)));
    Ok(last.map(|(number, row)| Plan {
        geometry,
        size,
        segments,
        range: first.start..bytes_of(geometry, number, row..row + 1).end,
    }))
}

/// Thaws the first of the wanted rows, and returns the range that they span. The caller holds the file's token, so that the
/// coder punches no row between its write and its unmapping.
async fn batch(term: &Term, gfid: Gfid, wanted: &Wanted) -> Result<Option<Range<u64>>, Stop> {
    let Some(plan) = term.with(|engine| Ok(plan(engine, gfid, &wanted.range)?))? else { return Ok(None) };
    let geometry = plan.geometry;
    // The coder may have replaced the segment's fragments meanwhile.
    let present = |engine: &mut SetEngine, number: u32, planned: &Segment| {
        let is_same = |it: &Segment| it.id == planned.id && planned.rows.without(it.rows).is_empty();
        entry(engine, gfid, number)?.filter(is_same).ok_or(Stop::UNAVAILABLE)
    };
    for (number, segment) in &plan.segments {
        let key = FragmentKey { set: term.set, gfid, segment: *number, id: segment.id };
        let with_data: RowSet = segment.rows.intersection(touched(geometry, *number, &(0..plan.size)));
        for run in with_data.runs((EFFECT_BYTES / geometry.row_bytes()).min(16) as u16) {
            let range = bytes_of(geometry, *number, run);
            let data = gather(&term.volume, geometry, key, range.clone()).await;
            term.with(|engine| present(engine, *number, segment))?;
            let data = data?;
            term.commit(gfid, |engine| {
                present(engine, *number, segment)?;
                // The file may have been truncated, and must not grow again.
                let length = engine.store().open_file(&gfid)?.size()?.min(range.end).saturating_sub(range.start);
                let data =
                    Some(data.slice(..length as usize)).filter(|data| !data.is_empty()).ok_or(Stop::UNAVAILABLE)?;
                Ok(Edit::WriteBack { offset: range.start, data, may_use_reserve: wanted.may_use_reserve })
            })
            .await?;
        }
    }
    let sync = term.sync(gfid);
    #[cfg(feature = "simulated")]
    let sync = async { if Mistake::UnmapsBeforeSync.is_planted() { Ok(()) } else { sync.await } };
    // For void rows, this makes the truncation durable. Without it a power loss could leave zeros in their place.
    sync.await?;
    for (number, segment) in &plan.segments {
        term.commit(gfid, |engine| {
            let rows = present(engine, *number, segment)?.rows.without(segment.rows);
            Ok(Edit::Map(geometry, *number, Segment { rows, ..*segment }))
        })
        .await?;
    }
    Ok(Some(plan.range))
}
