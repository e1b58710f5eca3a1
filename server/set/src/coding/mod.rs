//! What a primary remembers for erasure coding, and the rule that keeps changes away from coded rows. `volume::coding` does
//! the work. Nothing here is stored: a new primary finds its work by walking the brick.

mod agenda;
mod holdings;
mod pressure;
mod thaws;

use agenda::Inbox;
pub use agenda::{Agenda, CODED_BYTES_MIN, OwnAgenda, SegmentRef};
pub use holdings::{Flaw, Holdings, Position, Scrubbed, SharedHoldings};
pub use pressure::{AwaitsCoder, is_nearly_full, is_pressed};
pub use thaws::{Thaws, Wanted};

use crate::SetEngine;
use crate::admission::rules::{Obstacle, Rule, Verdict};
use crate::commit::Change;
use brickfs_coding::map::{RowMap, SEGMENTS_MAX, Segment, bytes_of, covered};
use brickfs_common::attr::Timestamp;
use brickfs_common::coding::{BrickCoding, Coding};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::scrub::damage::{MARKS_SHOWN, Mark};
use brickfs_records::effect::{Effect, Stamp, Step};
use brickfs_records::meta::{HAS_CAPABILITY, HAS_ROW_MAP};
use brickfs_replication::key::{Key, TO_END};
use brickfs_store::files::Allocation;
use brickfs_store::{BrickStore, WritableStore};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// A set's state of coding.
#[derive(Default)]
pub struct State {
    /// The rule for coded rows does not depend on them.
    settings: Option<Coding>,
    inbox: Inbox,
    thaws: Thaws,
    holdings: SharedHoldings,
    /// The segment that is being coded, as long as nothing has changed it.
    unchanged: Option<(Gfid, Range<u64>)>,
}

impl State {
    /// The volume's settings, if it has any.
    pub fn settings(&self) -> Option<Coding> {
        self.settings
    }

    /// The rows that requests wait for.
    pub fn thaws(&self) -> &Thaws {
        &self.thaws
    }

    /// The brick's own fragments.
    pub fn holdings(&self) -> &SharedHoldings {
        &self.holdings
    }

    /// Whether this range is watched, and has not changed.
    pub fn is_unchanged(&self, gfid: Gfid, range: Range<u64>) -> bool {
        self.unchanged == Some((gfid, range))
    }

    /// Whether the set reports to this agenda. A brick that has been reopened does not.
    pub fn reports_to(&self, agenda: &OwnAgenda) -> bool {
        self.inbox.leads_to(agenda)
    }

    /// Whether a coder runs, and there is nothing to code, thaw or collect.
    pub fn is_idle(&self) -> bool {
        self.inbox.with(|agenda| agenda.is_idle()) == Some(true) && self.thaws.is_idle()
    }

    /// Tells the coder that a file may have fragments which it no longer needs.
    pub fn note_garbage(&self, gfid: Gfid) {
        self.inbox.with(|agenda| agenda.note_garbage(gfid));
    }

    /// Tells the coder that there may be garbage later.
    pub fn expect_garbage(&self) {
        self.inbox.with(Agenda::expect_garbage);
    }
}

impl SetEngine {
    /// The state of coding.
    pub fn coding(&self) -> &State {
        &self.coding
    }

    /// Takes over the volume's settings.
    pub fn configure_coding(&mut self, settings: Coding) {
        self.coding.settings = Some(settings);
    }

    /// Admits a coder with an empty agenda, unless one is running.
    pub fn start_coder(&mut self) -> Option<OwnAgenda> {
        (!self.coding.inbox.is_open()).then(OwnAgenda::default).inspect(|agenda| self.coding.inbox = agenda.inbox())
    }

    /// Begins to watch a range of a file for changes, instead of the previous one.
    pub fn watch_for_coder(&mut self, gfid: Gfid, range: Range<u64>) {
        self.coding.unchanged = Some((gfid, range));
    }

    /// Makes the running attempt to code a segment fail.
    pub fn interrupt_coder(&mut self) {
        self.coding.unchanged = None;
    }

    /// See `Thaws::begin`.
    pub fn begin_thaw(&mut self, gfid: Gfid) -> Option<Arc<()>> {
        self.coding.thaws.begin(gfid)
    }

    /// See `Thaws::begin_next`.
    pub fn begin_wanted_thaw(&mut self) -> Option<(Gfid, Wanted, Arc<()>)> {
        self.coding.thaws.begin_next()
    }

    /// See `Thaws::end`.
    pub fn end_thaw(&mut self, gfid: Gfid, rows: Wanted, error: Option<Errno>) {
        self.coding.thaws.end(gfid, rows, error, Instant::now());
    }
}

/// A file's capabilities, for the `Step::Rows` that restores them. The kernel removes them at each write and punch.
pub fn capability_of(store: &mut dyn BrickStore, gfid: &Gfid) -> Result<Option<Vec<u8>>, Errno> {
    let has_capability = store.meta(gfid)?.flags & HAS_CAPABILITY != 0;
    match has_capability.then(|| store.xattr(gfid, b"security.capability")) {
        None | Some(Err(Errno::ENODATA)) => Ok(None),
        Some(value) => value.map(Some),
    }
}

/// The step that lets the backups keep a coded file's capabilities when they get a part of a thaw's write, if they need one.
pub(crate) fn keeping_capability(
    store: &mut dyn BrickStore,
    gfid: &Gfid,
    mtime: Timestamp,
) -> Result<Option<Step>, Errno> {
    let capability = if store.meta(gfid)?.flags & HAS_ROW_MAP == 0 { None } else { capability_of(store, gfid)? };
    Ok(capability.is_some().then_some(Step::Rows { gfid: gfid.0, mtime, capability, page: None }))
}

/// Restores the time and the capabilities after a thaw's write has failed. Even a write that stores nothing changes them.
pub(crate) fn undo_failed_write(store: &mut dyn WritableStore, effect: &Effect) -> Result<(), Errno> {
    let [Step::Write { gfid, .. }, rows @ Step::Rows { .. }] = &effect.steps[..] else { return Ok(()) };
    // The file keeps its position, because the backups never get this effect.
    let position = store.meta(&Gfid(*gfid))?.position;
    store.apply(rows, &Stamp { position, time: effect.time })
}

/// What the status says about a brick.
pub fn describe(engine: &SetEngine) -> BrickCoding {
    let mut status = BrickCoding {
        has_small_xattrs: engine.disk().limits().xattrs_bytes != u64::MAX,
        has_coded: engine.disk().has_coded() && engine.coding.holdings.with(|it| it.may_have_fragments()),
        ..BrickCoding::default()
    };
    let Some(Coding { geometry, is_on, .. }) = engine.coding.settings else { return status };
    status.waiting_bytes = engine.coding.inbox.with(|agenda| agenda.waiting_bytes()).filter(|_| is_on).unwrap_or(0);
    engine.coding.holdings.with(|holdings| {
        let lost = holdings.flaws().iter().filter(|(_, flaw)| **flaw == Flaw::Lost).map(|(key, _)| {
            let Range { start, end } = bytes_of(geometry, key.segment, 0..geometry.segment_rows());
            (key.set, Mark { gfid: key.gfid, start, end })
        });
        (status.lost_count, status.lost) = (lost.clone().count(), lost.take(MARKS_SHOWN).collect());
        (status.fragment_bytes, status.is_incomplete) = (holdings.bytes(), holdings.is_incomplete());
        status.scrubbing_bytes = holdings.scrubbing_bytes();
    });
    status
}

/// Holds a change of coded rows until they are plain again, and tells the coder about all changes of data.
pub struct CodedRows;

/// Whether a change sees to the map itself.
fn ends_with_rows(change: &Change) -> bool {
    matches!(change.steps(), [.., Step::Rows { .. }])
}

/// The first part of a client's punch, with the step that takes its whole rows out of the map in the same effect. Thawing them
/// would need the space that the client wants to free. `None` if the range has no coded rows.
pub fn first_punch(map: &RowMap, gfid: Gfid, range: Range<u64>, now: Timestamp) -> Option<(Range<u64>, Step)> {
    let (geometry, (number, _)) = (map.geometry(), map.within(range.clone()).next()?);
    // One effect changes one segment, and a reply can count only 4 GiB.
    let last = number.min((range.start / geometry.segment_bytes()) as u32 + 7);
    let part = range.start..range.end.min(bytes_of(geometry, last, 0..geometry.segment_rows()).end);
    let unmapped = |it: Segment| Segment { rows: it.rows.without(covered(geometry, last, &part)), ..it };
    let page = map.segment(last).map(|segment| map.page_with(last, unmapped(segment)));
    Some((part, Step::Rows { gfid: gfid.0, mtime: now, capability: None, page }))
}

impl Rule for CodedRows {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let unmaps = ends_with_rows(change);
        // The coder checks the map for its own changes.
        for step in change.steps().iter().filter(|_| !unmaps || change.author().is_some()) {
            let (Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } | Step::SetAttr { gfid, size: Some(_), .. }) =
                *step
            else {
                continue;
            };
            let gfid = Gfid(gfid);
            let map = match set.store.row_map(&gfid) {
                Ok(Some(map)) => map,
                // An earlier step of the change may create the file.
                Ok(None) | Err(Errno::ESTALE) => continue,
                Err(error) => return Err(error.into()),
            };
            let Some(wanted) = in_the_way(&map, set.store.open_file(&gfid)?.size()?, step, unmaps)? else { continue };
            return Err(set
                .coding
                .thaws
                .want(gfid, wanted, Instant::now())
                .map_or_else(Obstacle::from, |()| Obstacle::Wait));
        }
        Ok(())
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        let Some(Coding { geometry, .. }) = set.coding.settings else { return };
        if let [.., Step::Rows { gfid, page: Some(_), .. }] = *change.steps() {
            // The new page may have dropped the last reference to a fragment.
            set.coding.note_garbage(Gfid(gfid));
        }
        if change.author().is_none() && matches!(change.steps(), [Step::Fallocate { .. }, Step::Rows { .. }]) {
            return;
        }
        let is_write = matches!(change.steps(), [Step::Write { .. }, ..]) && !ends_with_rows(change);
        for key in change.keys() {
            let Key::Data { gfid, start, end } = *key else { continue };
            set.coding.unchanged.take_if(|(file, watched)| *file == gfid && start < watched.end && watched.start < end);
            if end == TO_END {
                // It is a truncation or a deletion. If the record cannot be read, the next sweep finds the fragments.
                if set.store.meta(&gfid).is_ok_and(|meta| meta.flags & HAS_ROW_MAP != 0) {
                    set.coding.note_garbage(gfid);
                }
                continue;
            }
            let number = |offset: u64| (offset / geometry.segment_bytes()).min(SEGMENTS_MAX.into()) as u32;
            for segment in number(start)..SEGMENTS_MAX.min(number(end - 1) + 1) {
                let whole = bytes_of(geometry, segment, 0..geometry.segment_rows());
                // Rows that a thaw has written back are about to be changed, so the coder must not hurry to take them again.
                let written = if is_write { end.min(whole.end) - start.max(whole.start) } else { 0 };
                let limit = geometry.segment_bytes();
                set.coding.inbox.with(|agenda| agenda.note_change((gfid, segment), (written, limit), Instant::now()));
            }
        }
    }
}

/// The rows that have to leave the map before a step, in a file of this size. A punch that `unmaps` is from `first_punch`.
///
/// A truncation leaves the rows beyond the new end in the map, where they are *void*. Unmapping them first would show zeros
/// in place of data. They have to go before the file grows again.
fn in_the_way(map: &RowMap, size: u64, step: &Step, unmaps: bool) -> Result<Option<Wanted>, Errno> {
    let (changed, new_size) = match *step {
        Step::Write { offset, length, .. } => {
            let end = offset.saturating_add(length.into());
            (offset..end, end)
        }
        Step::Fallocate { mode, offset, length, .. } => {
            let end = offset.saturating_add(length);
            match Allocation::of(mode)? {
                Allocation::Reserve { keeps_size } => (0..0, if keeps_size { size } else { end }),
                Allocation::Zero { keeps_size } => (offset..end, if keeps_size { size } else { end }),
                Allocation::Punch if unmaps => {
                    let cut = |at: u64| at..at.next_multiple_of(map.geometry().row_bytes());
                    (if map.overlaps(cut(offset)) { cut(offset) } else { cut(end) }, size)
                }
                Allocation::Punch => (offset..end, size),
            }
        }
        Step::SetAttr { size: Some(new_size), .. } if new_size < size => {
            let cut = new_size..new_size.next_multiple_of(map.geometry().row_bytes());
            return Ok(map.overlaps(cut.clone()).then_some(Wanted { range: cut, may_use_reserve: true }));
        }
        Step::SetAttr { size: Some(new_size), .. } => (0..0, new_size),
        _ => return Ok(None),
    };
    let void = if new_size > size { size..u64::MAX } else { 0..0 };
    let range = [void, changed].into_iter().find(|range| map.overlaps(range.clone()));
    Ok(range.map(|range| Wanted { range, may_use_reserve: false }))
}
