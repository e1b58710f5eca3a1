//! Reads a range of a file that may have coded rows.

use super::frozen;
use super::gather::{UNRESTORABLE, gather};
use crate::Volume;
use brickfs_coding::FragmentKey;
use brickfs_coding::map::{RowMap, bytes_of};
use brickfs_common::coding::Geometry;
use brickfs_common::fop::ObjectRef;
use brickfs_set::Stop;
use brickfs_set::replication::repair::read_or_mark;
use brickfs_set::replication::shard::Shard as _;
use brickfs_store::checksums::{Checksums, DAMAGED};
use brickfs_store::coded::{CODED, PlainGuard};
use brickfs_store::files::OpenFile;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::ops::Range;

/// If the map changes under so many attempts, the client sends its request again.
const ATTEMPTS_MAX: usize = 8;
/// Most parts that are read at once.
const PARTS_AT_ONCE: usize = 4;
/// Most rows in one call to a brick.
const ROWS_AT_ONCE: u16 = 16;

/// Where a part of the range is.
#[derive(Clone, PartialEq, Eq)]
enum Part {
    Plain(Range<u64>),
    Coded(Range<u64>, Geometry, FragmentKey),
}

fn parts_of(map: Option<&RowMap>, object: ObjectRef, range: Range<u64>) -> Vec<Part> {
    let (mut parts, mut at) = (Vec::new(), range.start);
    for (geometry, (number, segment)) in
        map.iter().flat_map(|map| map.within(range.clone()).map(|it| (map.geometry(), it)))
    {
        let key = FragmentKey { set: object.home, gfid: object.gfid, segment: number, id: segment.id };
        for coded in segment.rows.runs(ROWS_AT_ONCE).into_iter().map(|run| bytes_of(geometry, number, run)) {
            parts.extend((at < coded.start).then_some(Part::Plain(at..coded.start)));
            at = coded.end.min(range.end);
            parts.push(Part::Coded(coded.start.max(range.start)..at, geometry, key));
        }
    }
    parts.extend((at < range.end).then_some(Part::Plain(at..range.end)));
    parts
}

/// What one lock section has seen of the file.
struct View {
    object: ObjectRef,
    file: OpenFile,
    checksums: Checksums,
    guard: PlainGuard,
    parts: Vec<Part>,
    is_snapshot: bool,
}

impl View {
    fn take(volume: &Volume, object: ObjectRef, range: &Range<u64>) -> Result<View, Stop> {
        let state = &mut *volume.lock();
        let is_snapshot = state.options.is_snapshot;
        let store = state.set(object.home)?.store();
        let (file, map) = (store.open_file(&object.gfid)?, store.row_map(&object.gfid)?);
        let parts = parts_of(map.as_deref(), object, range.start..range.end.min(file.size()?));
        Ok(View {
            object,
            file,
            checksums: store.checksums().clone(),
            guard: store.guard_plain(&object.gfid, 0..0)?,
            parts,
            is_snapshot,
        })
    }

    async fn read_part(&self, volume: &Volume, part: Part) -> Result<Bytes, Stop> {
        let range = match part {
            Part::Coded(range, geometry, key) => return gather(volume, geometry, key, range).await,
            Part::Plain(range) => range,
        };
        let (file, checksums, gfid) = (self.file.clone(), self.checksums.clone(), self.object.gfid);
        let (offset, length) = (range.start, (range.end - range.start) as usize);
        let read = volume.blocking(move || read_or_mark(&checksums, &*file, gfid, (offset, length)));
        let data = match read.await.map_err(|_| Stop::UNAVAILABLE)? {
            Err(error) if self.is_snapshot && (error == DAMAGED || error.is_of_disk()) => {
                frozen::read_elsewhere(volume, self.object, range).await?
            }
            data => data?,
        };
        self.guard.check()?;
        // A truncation has overtaken the read, so the parts no longer fit together.
        if data.len() == length { Ok(data) } else { Err(CODED.into()) }
    }

    async fn read(&self, volume: &Volume) -> Result<Bytes, Stop> {
        let reads = Vec::from_iter(self.parts.iter().map(|part| self.read_part(volume, part.clone())));
        let mut all: Vec<Bytes> = stream::iter(reads).buffered(PARTS_AT_ONCE).try_collect().await?;
        Ok(if all.len() == 1 { all.remove(0) } else { all.concat().into() })
    }
}

/// Reads a range, or less at the end of the file. Damage in a plain row gives `DAMAGED`, as in any other read.
pub async fn read(volume: Volume, object: ObjectRef, range: Range<u64>) -> Result<Bytes, Stop> {
    let mut view = View::take(&volume, object, &range)?;
    for _ in 0..ATTEMPTS_MAX {
        let error = match view.read(&volume).await {
            Err(Stop::Failed(error @ (CODED | UNRESTORABLE))) => error,
            read => return read,
        };
        let before = std::mem::replace(&mut view, View::take(&volume, object, &range)?);
        // Otherwise the fragments may have been collected, because the file no longer needs them.
        if error == UNRESTORABLE && before.parts == view.parts {
            tracing::error!(gfid = %object.gfid, ?range, "coded data cannot be read: too few of its fragments are intact and on working disks");
            return Err(error.into());
        }
    }
    Err(Stop::UNAVAILABLE)
}
