//! Keeps the usage ledger of a POSIX brick (`store::usage`): measures objects, and stores the totals in `.brickfs/usage`.

use super::footprints::{self, Tally};
use super::{PosixStore, copies, row_maps};
use crate::coded::CodedStore as _;
use crate::format::DOT_DIR;
use crate::limit::Limit;
use crate::usage::{DiskWork, Footprint, Measure, RecountStep, UsageLedger, UsageStore};
use crate::walker::{Area, Walker};
use crate::{BrickStore as _, fs};
use brickfs_coding::map::RowMap;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::quota::{BLOCK_BYTES, Project, Totals, Usage};
use brickfs_common::stripes::piece_of;
use brickfs_records::effect::{Item, Old, Step};
use brickfs_records::meta::HAS_ROW_MAP;
use brickfs_records::stripe_record::IS_STRIPED;
use brickfs_replication::key::Key;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Changes are settled once there are this many, while their objects are still cached.
const CHANGED_MAX: usize = 256;
/// Objects that a recount measures under one hold of the lock.
const COUNTED_AT_ONCE: Limit<usize> = Limit { real: 64, small: 3 };
/// A file with more blocks may have extents that are not cached with its inode, so only the job maps it.
const MAPPED_AT_ONCE_BYTES: Limit<u64> = Limit { real: 1 << 20, small: BLOCK_BYTES };
/// The ticks between two stored estimates.
const SLOW_TICKS: u64 = 30;

/// The ledger of a brick whose volume has quotas.
pub(super) struct Counting {
    ledger: UsageLedger,
    /// The footprints of the objects that are not settled.
    tallies: BTreeMap<Gfid, Tally>,
    ticks: u64,
    /// The last tick in which something has changed the brick without being measured.
    doubted_in: Option<u64>,
    /// See `UsageStore::measure_heals`.
    measures_heals: bool,
    stored: Totals,
}

fn file(brick: &Path) -> PathBuf {
    brick.join(DOT_DIR).join("usage")
}

impl Counting {
    fn new(file: &[u8], was_closed: bool) -> Counting {
        let ledger = UsageLedger::new(file, was_closed);
        Counting {
            stored: ledger.totals().clone(),
            ledger,
            tallies: BTreeMap::new(),
            ticks: 0,
            doubted_in: None,
            measures_heals: false,
        }
    }

    /// The ledger that the brick has stored, if any.
    pub(super) fn load(brick: &Path, was_closed: bool) -> Option<Counting> {
        fs::read(file(brick)).ok().map(|file| Counting::new(&file, was_closed))
    }
}

/// The objects whose usage a step can change.
fn objects_of(step: &Step) -> Vec<[u8; 16]> {
    let of_item = |item: &Item| match *item {
        Item::Name { old: Old::Native(gfid, _), .. } | Item::Drop { gfid, .. } | Item::Close { gfid } => Some(gfid),
        Item::Name { .. } | Item::Move { .. } | Item::Handover { .. } => None,
    };
    match step {
        Step::Make { object, .. } => vec![object.gfid],
        Step::Unlink { gfid, .. } | Step::RemoveDir { gfid } | Step::DeleteOrphan { gfid } => vec![*gfid],
        Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } | Step::Tag { gfid, .. } => vec![*gfid],
        Step::SetAttr { gfid, size, .. } => size.map(|_| *gfid).into_iter().collect(),
        Step::Xattr { gfid, .. } | Step::Link { gfid, .. } | Step::Rows { gfid, .. } => vec![*gfid],
        Step::Move { replaced, .. } => replaced.iter().map(|(gfid, _)| *gfid).collect(),
        Step::Finish { items, .. } => items.iter().filter_map(of_item).collect(),
        Step::Release { parked, .. } => parked.iter().map(|(_, gfid, _)| *gfid).collect(),
        Step::Handover(step) => vec![step.gfid().0],
        Step::Inherit { copy } => vec![copy.gfid],
        Step::Copy { .. } | Step::Follow { .. } | Step::Exchange { .. } | Step::DropClaim { .. } => Vec::new(),
        Step::TouchDir { .. } | Step::TouchFrom { .. } | Step::Note(_) => Vec::new(),
        Step::Prepare { .. } | Step::Commit { .. } | Step::Flushed { .. } | Step::Forget { .. } => Vec::new(),
    }
}

impl PosixStore {
    /// Call it before applying a step.
    pub(super) fn expect_step(&mut self, step: &Step) {
        if self.counting.is_some() {
            self.expect_changes(objects_of(step).into_iter().map(Gfid));
        }
    }

    /// Call it before the size, the project or the existence of objects changes.
    pub(super) fn expect_changes(&mut self, objects: impl IntoIterator<Item = Gfid>) {
        let Some(Counting { ledger, .. }) = &self.counting else { return };
        let objects: Vec<Gfid> = objects.into_iter().collect();
        // A write opens its file twice, and both must have the same tally.
        if ledger.changed_count() >= CHANGED_MAX && !objects.iter().all(|gfid| ledger.is_changed(gfid)) {
            self.settle_usage();
        }
        for gfid in objects {
            if self.counting.as_ref().is_some_and(|it| !it.ledger.is_changed(&gfid)) {
                let measure = self.measure(&gfid);
                if let Some(Counting { ledger, tallies, .. }) = &mut self.counting {
                    tallies.insert(gfid, Tally::new(ledger.footprint(&gfid, measure), self.block_bytes));
                    ledger.note_before(gfid, measure);
                }
            }
        }
    }

    /// Call it before a file is repaired. The damage may have changed its blocks, so it is mapped again.
    pub(super) fn expect_repair(&mut self, gfid: &Gfid) {
        self.expect_changes([*gfid]);
        self.forget_footprint(gfid);
    }

    /// Has a file mapped again, after `expect_changes`.
    pub(super) fn forget_footprint(&self, gfid: &Gfid) {
        self.counting.as_ref().and_then(|it| it.tallies.get(gfid)).inspect(|tally| tally.set(Footprint::UNKNOWN));
    }

    /// What counts the edits of a file after `expect_changes`. A file outside all quotas needs nothing.
    pub(super) fn tally(&mut self, gfid: &Gfid) -> Option<Tally> {
        let tally = self.counting.as_ref()?.tallies.get(gfid)?;
        let is_outside = self.metas.peek(gfid).is_some_and(|meta| meta.project == 0);
        let tally = (!is_outside || tally.get() != Footprint::UNKNOWN).then(|| tally.clone())?;
        // A file whose coded rows are unknown ends with its estimate.
        let map = self.coded_rows(gfid).inspect_err(|_| tally.set(Footprint::UNKNOWN)).ok().flatten();
        Some(tally.with_map(map))
    }

    /// The row map of a file. Those who use the file report any damage.
    fn coded_rows(&mut self, gfid: &Gfid) -> Result<Option<Arc<RowMap>>, Errno> {
        let was_redoing = std::mem::replace(&mut self.is_redoing, true);
        // An object without a readable record counts nothing.
        let map = self.meta(gfid).map_or(Ok(None), |meta| row_maps::map_of(self, &meta));
        self.is_redoing = was_redoing;
        map
    }

    /// Call it before a heal gives a key this state.
    pub(super) fn expect_heal(&mut self, key: &Key, content: &[u8]) {
        if !self.counting.as_ref().is_some_and(|it| it.measures_heals) {
            return self.doubt_usage();
        }
        self.repairs += 1;
        match key {
            Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => self.expect_changes([*gfid]),
            Key::Entry { parent, name } => match copies::peek_name(self, parent, name) {
                Ok(old) => self.expect_changes(old.into_iter().chain(copies::object_in(content).map(|new| new.0))),
                Err(_) => self.doubt_usage(),
            },
        }
    }

    /// Call it for a change whose objects cannot be measured one by one.
    pub(super) fn doubt_usage(&mut self) {
        self.repairs += 1;
        if let Some(counting) = &mut self.counting {
            counting.ledger.start_recount();
            counting.doubted_in = Some(counting.ticks);
        }
    }

    /// Stores the totals of a brick that is being closed.
    pub(super) fn close_usage(&mut self) {
        self.settle_usage();
        if let Some(counting) = &self.counting
            && fs::replace(&file(&self.path), counting.ledger.encode(true)).is_err()
        {
            // The next start must not trust an older file.
            fs::remove_file(file(&self.path)).ok();
        }
    }

    /// Gives a copy of this image an estimate of its usage. Its quotas would otherwise be empty until it has recounted.
    pub fn estimate_usage(&mut self, copy: &Path, is_cancelled: impl Fn() -> bool) -> Result<(), Errno> {
        let (mut walker, mut totals) = (Walker::new(&self.path, Area::HANDLES, Walker::START), Totals::new());
        while walker.position().is_some() {
            if is_cancelled() {
                return Err(Errno::ECANCELED);
            }
            let found = walker.step(COUNTED_AT_ONCE.get())?;
            walker.warm(&found);
            for measure in found.iter().filter_map(|it| self.measure(&it.gfid)) {
                *totals.entry(measure.project).or_default() += measure.estimate();
            }
        }
        Ok(fs::replace(&file(copy), UsageLedger::estimated(totals).encode(false))?)
    }

    /// A damaged object counts nothing. Those who use it report the damage.
    fn measure(&mut self, gfid: &Gfid) -> Option<Measure> {
        let was_redoing = std::mem::replace(&mut self.is_redoing, true);
        let meta = self.meta(gfid);
        self.is_redoing = was_redoing;
        let meta = meta.ok().filter(|meta| meta.project != 0 && meta.home == self.set && *gfid != Gfid::ROOT)?;
        let stat = self.stat_raw(gfid, &meta).ok()?;
        let coded = match meta.flags & HAS_ROW_MAP {
            0 => 0,
            _ => self.coded_rows(gfid).map_or(stat.st_size as u64, |map| map.map_or(0, |map| map.coded_bytes())),
        };
        Some(Measure {
            project: meta.project,
            inodes: u64::from(meta.flags & IS_STRIPED == 0 || piece_of(*gfid) == 0),
            size: if meta.kind == Kind::File { stat.st_size as u64 } else { 0 },
            allocated: (stat.st_blocks as u64).saturating_mul(512).saturating_add(coded),
        })
    }

    fn footprint(&self, gfid: &Gfid, measure: Option<Measure>) -> Footprint {
        let Some(counting) = &self.counting else { return Footprint::UNKNOWN };
        counting.tallies.get(gfid).map_or_else(|| counting.ledger.footprint(gfid, measure), Tally::get)
    }

    /// Completes a footprint if that is cheap.
    fn map_if_small(&mut self, gfid: &Gfid, measure: Option<Measure>, known: Footprint) -> Footprint {
        let Some(measure) = measure.filter(|it| !known.is_complete() || it.size == 0) else { return known };
        // On XFS, a file with holes can have as many blocks as one without.
        let is_dense =
            measure.allocated >= measure.rounded_size() && (self.speculation.is_none() || measure.size <= BLOCK_BYTES);
        match measure.allocated {
            // `allocated` includes void rows, and counts a coded row twice while it has a plain copy.
            _ if is_dense && self.coded_rows(gfid) == Ok(None) => Footprint::complete(measure.rounded_size()),
            bytes if bytes <= MAPPED_AT_ONCE_BYTES.get() => self.map_part(gfid, measure, known).unwrap_or(known),
            _ => known,
        }
    }

    /// A damaged file keeps its estimate. Those who use it report the damage.
    fn map_part(&mut self, gfid: &Gfid, measure: Measure, known: Footprint) -> Result<Footprint, Errno> {
        let mapped = self.coded_rows(gfid).and_then(|map| {
            footprints::advance(&self.open_object(gfid, OFlags::RDONLY)?, map.as_deref(), known, false)
        });
        match mapped {
            Ok(_) | Err(Errno(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EINTR | libc::EAGAIN)) => mapped,
            Err(_) => Ok(Footprint::complete(measure.estimate().bytes)),
        }
    }

    fn settle_usage(&mut self) {
        while let Some(gfid) = self.counting.as_ref().and_then(|it| it.ledger.next_changed()) {
            let measure = self.measure(&gfid);
            let mut footprint = self.footprint(&gfid, measure);
            if self.counting.as_ref().is_some_and(|it| it.ledger.is_counted(&gfid)) {
                footprint = self.map_if_small(&gfid, measure, footprint);
            }
            if let Some(counting) = &mut self.counting {
                counting.tallies.remove(&gfid);
                counting.ledger.settle(gfid, measure, footprint);
            }
        }
    }
}

impl UsageStore for PosixStore {
    fn count_usage(&mut self, is_wanted: bool) {
        if is_wanted {
            self.counting.get_or_insert_with(|| Counting::new(&[], false));
        } else if self.counting.take().is_some() {
            fs::remove_file(file(&self.path)).ok();
        }
    }

    fn usage(&mut self) -> (Totals, bool) {
        self.settle_usage();
        let ledger = self.counting.as_ref().map(|it| &it.ledger);
        ledger.map(|ledger| (ledger.totals().clone(), !ledger.is_recounting())).unwrap_or_default()
    }

    fn usage_of(&mut self, gfid: &Gfid) -> Option<(Project, Usage)> {
        self.settle_usage();
        let measure = self.measure(gfid);
        self.counting.as_ref()?.ledger.charge(gfid, measure)
    }

    fn some_orphans(&self, count: usize) -> Vec<Gfid> {
        self.orphaned.iter().take(count).filter(|gfid| !self.is_striped || piece_of(**gfid) == 0).copied().collect()
    }

    fn has_counted_objects(&self) -> bool {
        self.counting.as_ref().is_some_and(|it| it.ledger.has_counted_objects())
    }

    fn tick_usage(&mut self) -> Option<DiskWork> {
        self.settle_usage();
        let counting = self.counting.as_mut()?;
        counting.ticks += 1;
        if !counting.ticks.is_multiple_of(SLOW_TICKS) || counting.stored == *counting.ledger.totals() {
            return None;
        }
        counting.stored = counting.ledger.totals().clone();
        let (path, contents) = (file(&self.path), counting.ledger.encode(false));
        Some(Box::new(move || {
            if let Err(error) = fs::replace(&path, contents) {
                tracing::debug!(path = %path.display(), "cannot store the estimate of the quotas' usage: {error}");
            }
        }))
    }

    fn recount_usage(&mut self) -> Option<RecountStep> {
        self.settle_usage();
        if self.counting.as_ref().is_some_and(|it| it.doubted_in.is_some_and(|tick| it.ticks <= tick + 1)) {
            return Some(RecountStep::Wait);
        }
        for _ in 0..COUNTED_AT_ONCE.get() {
            let Some(RecountStep::Count(gfid)) = self.counting.as_mut()?.ledger.recount_step() else { break };
            let measure = self.measure(&gfid);
            let footprint = self.map_if_small(&gfid, measure, Footprint::UNKNOWN);
            self.counting.as_mut()?.ledger.count(gfid, measure, footprint);
        }
        self.counting.as_mut()?.ledger.recount_step()
    }

    fn warm_file(&mut self, gfid: &Gfid) -> Option<DiskWork> {
        let measure = self.measure(gfid);
        let (file, known) = (self.open_object(gfid, OFlags::RDONLY).ok()?, self.footprint(gfid, measure));
        let map = self.coded_rows(gfid).ok()?;
        Some(Box::new(move || _ = footprints::advance(&file, map.as_deref(), known, true)))
    }

    fn map_file(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.expect_changes([*gfid]);
        if let (Some(measure), Some(tally)) = (self.measure(gfid), self.tally(gfid)) {
            tally.set(self.map_part(gfid, measure, tally.get())?);
        }
        self.settle_usage();
        Ok(())
    }

    fn holes_in(&mut self, gfid: &Gfid, range: Range<u64>) -> Result<u64, Errno> {
        let measure = self.measure(gfid);
        if measure.is_some_and(|it| self.footprint(gfid, measure).bytes == it.rounded_size()) {
            return Ok(0);
        }
        let map = self.row_map(gfid)?;
        Ok(range.end - range.start - footprints::measure(&*self.file(gfid)?, map.as_deref(), range)?)
    }

    fn list_for_recount(&mut self, listing: u64, objects: Vec<Gfid>, next: Option<Gfid>) {
        self.settle_usage();
        if let Some(counting) = &mut self.counting {
            counting.ledger.list(listing, objects, next);
        }
    }

    fn measure_heals(&mut self, has_only_missed_changes: bool) {
        if let Some(counting) = &mut self.counting {
            counting.measures_heals = has_only_missed_changes && !self.mount.lost_power();
        }
    }
}
