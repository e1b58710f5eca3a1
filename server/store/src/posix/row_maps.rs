//! The row maps of a brick's files: stores their pages, keeps them in memory, and makes coded rows count as data.

use super::apply::unless;
use super::copies::unreadable::register;
use super::tracked::{self, TrackedFile};
use super::{Disk, PosixStore, errno};
use crate::coded::{CODED, CodedStore, MapChanges, PlainGuard};
use crate::files::DataFile as _;
use crate::usage::Footprint;
use crate::{BrickStore as _, WritableFile as _, format, fs};
use brickfs_coding::map::{self, DamagedPage, RowMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Stamp, Step};
use brickfs_records::meta::{HAS_ROW_MAP, Meta};
use lru::LruCache;
use rustix::fs::SeekFrom;
use rustix::io::Errno as Sys;
use std::ops::Range;
use std::sync::Arc;

/// Most segments in the cache, which take about 100 bytes each.
const CACHED_SEGMENTS_MAX: usize = 200_000;
/// What a file counts beside its segments.
const FILE_COST: usize = 8;
/// `written_ranges` ignores the rest of a range that has more holes than this, because it runs under the volume's lock.
const RANGES_MAX: usize = 512;

/// The maps that were used last. A file whose last page has gone has `None`.
pub(super) struct RowMaps {
    cached: LruCache<Gfid, Option<Arc<RowMap>>>,
    cost: usize,
    changes: MapChanges,
    /// The brick's format is known to have the feature that keeps older releases out.
    is_brick_marked: bool,
}

impl Default for RowMaps {
    fn default() -> RowMaps {
        RowMaps { cached: LruCache::unbounded(), cost: 0, changes: MapChanges::default(), is_brick_marked: false }
    }
}

fn cost_of(map: &Option<Arc<RowMap>>) -> usize {
    FILE_COST + map.as_ref().map_or(0, |map| map.segment_count())
}

impl RowMaps {
    fn take(&mut self, gfid: &Gfid) -> Option<Option<Arc<RowMap>>> {
        self.cached.pop(gfid).inspect(|map| self.cost -= cost_of(map))
    }

    fn put(&mut self, gfid: Gfid, map: Option<Arc<RowMap>>) {
        self.take(&gfid);
        self.cost += cost_of(&map);
        self.cached.put(gfid, map);
        while self.cost > CACHED_SEGMENTS_MAX
            && let Some((_, oldest)) = self.cached.pop_lru()
        {
            self.cost -= cost_of(&oldest);
        }
    }
}

/// Call it before a page is stored. A brick can get a map without having stored a fragment, and an older release would
/// serve its coded rows as zeros.
fn mark_brick(store: &mut PosixStore) -> Result<(), Errno> {
    if !store.row_maps.is_brick_marked {
        format::note_fragments(&store.path).map_err(|error| {
            tracing::warn!(brick = %store.path.display(), "cannot mark the brick for older releases to refuse: {error:#}");
            error.downcast::<std::io::Error>().map_or(Errno::EIO, Errno::from)
        })?;
        store.row_maps.is_brick_marked = true;
    }
    Ok(())
}

/// Call it just before a heal replaces an object's attributes, with the names of the old ones and the new ones.
pub(super) fn expect_heal<'a>(
    store: &mut PosixStore,
    gfid: &Gfid,
    mut names: impl Iterator<Item = &'a [u8]>,
) -> Result<(), Errno> {
    store.row_maps.take(gfid);
    if names.any(|name| map::page_in(name).is_some()) {
        mark_brick(store)?;
        store.forget_footprint(gfid);
    }
    Ok(())
}

fn load(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<RowMap>, Errno> {
    let path = store.object_path(gfid)?;
    let names = fs::read_growing(|names| fs::llistxattr(&path[..], names)).map_err(errno)?;
    let mut loaded: Option<RowMap> = None;
    for name in names.split(|byte| *byte == 0) {
        let Some(page) = map::page_in(name) else { continue };
        let value = fs::read_growing(|value| fs::lgetxattr(&path[..], name, value)).map_err(errno)?;
        let added: Result<(), DamagedPage> = match &mut loaded {
            Some(map) => map.set_page(page, Some(&value)),
            None => RowMap::of_page(page, &value).map(|map| loaded = Some(map)),
        };
        if let Err(damage) = added {
            store.report_damage(format!("object {gfid}: {damage}"));
            return Err(Errno::EIO);
        }
    }
    Ok(loaded)
}

pub(super) fn map_of(store: &mut PosixStore, meta: &Meta) -> Result<Option<Arc<RowMap>>, Errno> {
    if meta.flags & HAS_ROW_MAP == 0 {
        return Ok(None);
    }
    if let Some(cached) = store.row_maps.cached.get(&meta.gfid) {
        return Ok(cached.clone());
    }
    let loaded = load(store, &meta.gfid);
    // Like any unreadable metadata, a damaged map makes the primary hand its role to another replica.
    let loaded = register::note_object(store, &meta.gfid, loaded)?.map(Arc::new);
    store.row_maps.put(meta.gfid, loaded.clone());
    Ok(loaded)
}

/// Applies a `Step::Rows`.
pub(super) fn apply(store: &mut PosixStore, step: &Step, at: &Stamp) -> Result<(), Errno> {
    let Step::Rows { gfid, page, .. } = step else { return Err(Errno::EIO) };
    let gfid = &Gfid(*gfid);
    if let Some((page, value)) = page {
        let tally = store.tally(gfid);
        store_page(store, gfid, *page, value.as_deref()).inspect_err(|_| store.forget_footprint(gfid))?;
        if let Some(tally) = tally {
            let after =
                store.row_map(gfid).and_then(|map| tally.after_page(&*store.file(gfid)?, *page, map.as_deref()));
            tally.set(after.unwrap_or(Footprint::UNKNOWN));
        }
    }
    restore_attributes(store, step)?;
    store.rewrite_meta(gfid, |meta| meta.position = at.position)
}

/// Replaces a page, or with `None` removes it.
fn store_page(store: &mut PosixStore, gfid: &Gfid, page: u32, value: Option<&[u8]>) -> Result<(), Errno> {
    let path = store.object_path(gfid)?;
    store.row_maps.changes.count(gfid);
    // If the disk refuses the page, the next reader loads what is there.
    let cached = store.row_maps.take(gfid).flatten();
    if store.meta(gfid)?.flags & HAS_ROW_MAP == 0 {
        mark_brick(store)?;
        store.rewrite_meta(gfid, |meta| meta.flags |= HAS_ROW_MAP)?;
    }
    match value {
        Some(value) => fs::lsetxattr(&path[..], map::xattr_name(page), value).map_err(errno)?,
        None => unless(fs::lremovexattr(&path[..], map::xattr_name(page)), Sys::NODATA)?,
    }
    if let Some(mut map) = cached
        && Arc::make_mut(&mut map).set_page(page, value).is_ok()
    {
        store.row_maps.put(*gfid, Some(map).filter(|map| map.segment_count() > 0));
    }
    Ok(())
}

/// The part of a `Step::Rows` that undoes what a write or a punch has done to the attributes.
pub(super) fn restore_attributes(store: &mut PosixStore, step: &Step) -> Result<(), Errno> {
    let Step::Rows { gfid, mtime, capability, .. } = step else { return Err(Errno::EIO) };
    if let Some(capability) = capability {
        fs::lsetxattr(store.object_path(&Gfid(*gfid))?, "security.capability", capability).map_err(errno)?;
    }
    tracked::open(store, &Gfid(*gfid))?.set_mtime(*mtime)
}

/// Adds the coded rows to a file's blocks. Programs such as `tar` and `cp` would take the file for a sparse one.
pub(super) fn count_blocks(store: &mut PosixStore, meta: &Meta, stat: &mut fs::Stat) {
    let coded = match map_of(store, meta) {
        Ok(None) => return,
        Ok(Some(map)) => map.coded_bytes(),
        // The file can still be listed and deleted, and a read of it returns the error.
        Err(_) => stat.st_size as u64,
    };
    // Rows count twice between their mapping and their punching, and a truncation leaves some in the map.
    let dense = (stat.st_size as u64).next_multiple_of(store.block_bytes.max(512));
    let mut counted = stat.st_blocks as u64 * 512 + coded;
    if counted > dense {
        // Space can also be reserved beyond the end. It is left out if that cannot be read, so that `stat` still works.
        let beyond = tracked::open(store, &meta.gfid).and_then(|file| file.reserved(dense..u64::MAX));
        counted = counted.min(dense + beyond.map_or(0, |reserved| reserved.bytes()));
    }
    stat.st_blocks = stat.st_blocks.max((counted / 512) as i64);
}

/// lseek(2) in a file with coded rows.
pub(super) fn seek(map: &RowMap, file: &TrackedFile, disk: Disk, to: SeekFrom) -> Result<u64, Errno> {
    let (size, seek_plain) = (file.size()?, |to| file.seek(disk, to));
    match to {
        SeekFrom::Data(offset) => {
            let Some(coded) = map.ranges(offset..size).next().map(|it| it.start.max(offset)) else {
                return seek_plain(to);
            };
            match file.seek_before(disk, to, coded) {
                Err(Errno::ENXIO) => Ok(coded),
                plain => Ok(plain?.min(coded)),
            }
        }
        SeekFrom::Hole(offset) => {
            let mut hole = seek_plain(to)?;
            for coded in map.ranges(offset..size) {
                if hole < coded.start {
                    hole = seek_plain(SeekFrom::Hole(hole))?;
                    if hole < coded.start {
                        return Ok(hole);
                    }
                }
                hole = hole.max(coded.end);
            }
            if hole < size { seek_plain(SeekFrom::Hole(hole)) } else { Ok(size) }
        }
        _ => seek_plain(to),
    }
}

impl CodedStore for PosixStore {
    fn row_map(&mut self, gfid: &Gfid) -> Result<Option<Arc<RowMap>>, Errno> {
        let meta = self.meta(gfid)?;
        map_of(self, &meta)
    }

    fn guard_plain(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<PlainGuard, Errno> {
        match self.row_map(gfid)? {
            Some(map) if map.overlaps(range) => Err(CODED),
            _ => Ok(self.row_maps.changes.guard(gfid)),
        }
    }

    fn written_ranges(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<Vec<Range<u64>>, Errno> {
        // A `TrackedFile` would check the holes against the ledger up to the end of the file, and hide them if it is damaged.
        let (file, mut written, mut at) = (self.file(gfid)?, Vec::new(), range.start);
        while at < range.end && written.len() < RANGES_MAX {
            let start = match self.disk.seek(&file, SeekFrom::Data(at)) {
                Ok(start) if start < range.end => start,
                Ok(_) | Err(Errno::ENXIO) => break,
                Err(error) => return Err(error),
            };
            // A reservation counts as data while its zeros are in the page cache.
            let reserved = file.reserved(start..self.disk.data_end(&file, start..range.end)?)?;
            at = start;
            for reservation in reserved.ranges.iter().chain([&(reserved.end..reserved.end)]) {
                written.extend(Some(at..reservation.start).filter(|part| !part.is_empty()));
                at = at.max(reservation.end);
            }
            if at <= start {
                break;
            }
        }
        Ok(written)
    }
}
