//! The background work that completes a ledger, in bounded steps. In this order, it counts the top tables, *visits* files to
//! compare their sizes with their rows, hashes the pieces without checksums, and splits the large tables of release 0.3.0.
//! The files to visit come from the journal after a kill, and otherwise from a walk.
//!
//! Each step first reads without the ledger's lock, so that it finds everything cached while it holds the lock.

use super::directory::is_transient;
use super::doubts::provisional;
use super::ledger::{Ledger, Verdict};
use super::pieces::{PIECE_BYTES, POISON, Sum, ZEROS, bytes_of, length_in, only, sums_of};
use super::recent::Item;
use super::rows::{DIRTY_BYTES, Rows};
use super::table::TableId;
use super::walk::{Position, STEP_FILES, Walk};
use super::{Checksums, objects};
use crate::fs::File;
use crate::limit::Limit;
use crate::walker::Walker;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::TryLockError;
use std::time::Duration;
use tokio::time::Instant;

/// The pieces that are hashed under the lock at once: 256 KiB.
const STEP_PIECES: u64 = 64;
/// With more files to visit, a walk replaces further ones.
const VISITS_MAX: Limit<usize> = Limit { real: 65_536, small: 16 };
/// `Checksums::work` ends after so many steps, or this time.
const BATCH_STEPS: Limit<usize> = Limit { real: 256, small: 8 };
const BATCH_TIME: Duration = Duration::from_millis(50);

/// What a batch of background work has done.
#[derive(Default, Debug)]
pub struct Worked {
    /// The files that it has visited.
    pub files: u64,
    /// The bytes that it has hashed.
    pub bytes: u64,
    /// The finished share of the walk, or else of the hashing.
    pub share: Option<f64>,
    /// Nothing more can be done until a checkpoint has ended.
    pub must_wait: bool,
    /// Nothing is left. Data that has lost its checksums meanwhile waits for the next batch.
    pub is_done: bool,
}

enum Task {
    Count(TableId),
    Visit(Gfid),
    Walk(Position),
    Hash(Hashing),
    Split(TableId),
    Retry(Gfid),
}

/// A pass over the pieces without checksums.
#[derive(Clone, Copy)]
struct Hashing {
    /// The next file and piece.
    next: (Gfid, u64),
    /// The bytes that had no checksums when it began.
    planned: u64,
    /// `Candidates::version` at that time, if all pieces in doubt were known.
    covers: Option<u64>,
    error: Option<Errno>,
}

/// What remains to be done.
#[derive(Default)]
pub struct Backlog {
    visits: BTreeSet<Gfid>,
    /// The files whose visits have failed.
    failed: BTreeSet<Gfid>,
    /// The last of them that has failed again.
    failed_again: Option<Gfid>,
    position: Option<Position>,
    /// `None` during a step of it.
    walk: Option<Walk>,
    /// The steps of the walk that have failed in a row.
    failed_steps: u32,
    hashing: Option<Hashing>,
    /// A pass has ended since the work was last done, had to wait or failed.
    has_hashed: bool,
    /// See `Checksums::vanished_files`.
    vanished: u64,
}

impl Backlog {
    pub fn walk_from(&mut self, position: Option<Position>) {
        (self.position, self.walk) = (position, Some(Walk::default()));
    }

    pub fn position(&self) -> Option<Position> {
        self.position
    }

    pub fn has_room(&self) -> bool {
        self.visits.len() + self.failed.len() < VISITS_MAX.get()
    }

    pub fn queue_visit(&mut self, gfid: Gfid) {
        self.visits.insert(gfid);
    }

    /// The files that wait for a visit, apart from those ahead of the walk.
    pub fn unsettled(&self) -> impl Iterator<Item = Gfid> {
        self.visits.union(&self.failed).copied()
    }

    /// Whether a file has yet to be visited.
    pub fn doubts(&self, gfid: &Gfid) -> bool {
        matches!(self.position, Some(Position::Files(from)) if gfid.0 >= from)
            || self.visits.contains(gfid)
            || self.failed.contains(gfid)
    }

    /// Whether the work keeps failing. A single visit can fail because its file is replaced meanwhile.
    pub fn is_stuck(&self) -> bool {
        self.failed_again.is_some() || self.failed_steps > 1
    }
}

/// Whether every file has its row, and the totals include all rows.
pub fn is_complete(Ledger { backlog, rows, .. }: &Ledger) -> bool {
    rows.uncounted().is_none() && backlog.position.is_none() && backlog.unsettled().next().is_none()
}

/// Whether the rows list every piece that is in doubt.
pub fn knows_all_doubts(ledger: &Ledger) -> bool {
    is_complete(ledger) && ledger.rows.outdated().is_none()
}

impl Checksums {
    /// Counts the rows that were dropped because their files were gone. A deletion just before a crash leaves such a row too.
    pub fn vanished_files(&self) -> u64 {
        self.with(|ledger| ledger.backlog.vanished).unwrap_or(0)
    }

    /// Whether `work` has something to do.
    pub fn has_work(&self) -> bool {
        self.with(|ledger| next_task(ledger).is_some() || ledger.backlog.has_hashed) == Some(true)
    }

    /// Does a short batch of background work, and waits for the disk. After an error it can be called again.
    pub fn work(&self) -> Result<Worked, Errno> {
        match self.0.upkeep.try_lock() {
            // A checkpoint can take long, and waiting for it would count against the disk budget.
            Err(TryLockError::WouldBlock) => Ok(Worked { must_wait: true, ..Worked::default() }),
            _turn => work(self),
        }
    }

    /// Reads the tables on the way to a file's row without the lock, and then works on the rows.
    pub(super) fn with_rows_of<T>(
        &self,
        gfid: &Gfid,
        work: impl FnOnce(&mut Rows) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let mut read = None;
        while let Some(table) = self.run(|ledger| ledger.rows.next_uncached(gfid, read))?.flatten() {
            self.read_ahead(table);
            read = Some(table);
        }
        self.run(|ledger| work(&mut ledger.rows))?.ok_or(Errno::ESTALE)
    }

    /// Whether a file's row can be found without the disk.
    pub fn is_row_cached(&self, gfid: &Gfid) -> bool {
        !matches!(self.run(|ledger| ledger.rows.next_uncached(gfid, None)), Ok(Some(Some(_))))
    }

    /// Loads a file's row. Nobody else waits for the disk meanwhile.
    pub fn cache_row(&self, gfid: &Gfid) {
        self.with_rows_of(gfid, |_| Ok(())).ok();
    }

    pub(super) fn read_ahead(&self, table: TableId) {
        self.with(|ledger| ledger.dir.clone()).and_then(|dir| dir.read(&table.name()).ok());
    }
}

/// `Checksums::work` for the holder of the upkeep lock.
pub fn work(checksums: &Checksums) -> Result<Worked, Errno> {
    let (begun, mut worked) = (Instant::now(), Worked::default());
    let mut result = Ok(());
    worked.must_wait = checksums.with(|ledger| ledger.rows.dirty_memory() >= DIRTY_BYTES) == Some(true);
    for _ in 0..BATCH_STEPS.get() {
        if result.is_err() || worked.must_wait || worked.is_done || begun.elapsed() >= BATCH_TIME {
            break;
        }
        match checksums.with(next_task).flatten() {
            Some(task) => result = perform(checksums, task, &mut worked),
            None => worked.is_done = true,
        }
    }
    checksums.with(|Ledger { backlog, rows, .. }| {
        backlog.has_hashed &= result.is_ok() && !worked.must_wait && !worked.is_done;
        let hashed = |pass: Hashing| 1.0 - (rows.totals().unknown_bytes as f64 / pass.planned as f64).min(1.0);
        worked.share = backlog.position.map(Position::share).or_else(|| backlog.hashing.map(hashed));
    });
    result.map(|()| worked)
}

/// Makes the visits that the last step of the walk has queued. Only the journal would keep them, and a reboot ends that.
pub fn finish_visits(checksums: &Checksums) {
    let visits =
        checksums.with(|ledger| Vec::from_iter(ledger.backlog.visits.iter().copied().take(2 * STEP_FILES.get())));
    visits.iter().flatten().for_each(|gfid| _ = visit(checksums, gfid));
}

fn next_task(ledger: &mut Ledger) -> Option<Task> {
    ledger.note_losses();
    let Ledger { backlog, rows, header, .. } = &*ledger;
    let new_pass = || {
        let planned = if backlog.has_hashed { 0 } else { rows.totals().unknown_bytes };
        let covers = knows_all_doubts(ledger).then(|| ledger.candidates.version());
        (planned > 0).then_some(Hashing { next: (Walker::START, 0), planned, covers, error: None })
    };
    let hash = || backlog.hashing.or_else(new_pass).map(Task::Hash);
    let retry = || backlog.failed.iter().find(|it| Some(**it) > backlog.failed_again).or(backlog.failed.first());
    (rows.uncounted().map(Task::Count))
        .or_else(|| backlog.visits.first().copied().map(Task::Visit))
        // A walk that keeps failing must not prevent hashing.
        .or_else(|| (backlog.failed_steps > 0).then(hash).flatten())
        .or_else(|| backlog.position.filter(|_| backlog.has_room()).map(Task::Walk))
        .or_else(hash)
        .or_else(|| rows.oversized().filter(|_| header.state.is_extended).map(Task::Split))
        .or_else(|| retry().copied().map(Task::Retry))
}

fn perform(checksums: &Checksums, task: Task, worked: &mut Worked) -> Result<(), Errno> {
    match task {
        Task::Count(table) => {
            checksums.read_ahead(table);
            checksums.run(|ledger| ledger.rows.count(table)).map(drop)
        }
        Task::Visit(gfid) | Task::Retry(gfid) => {
            worked.files += 1;
            checksums.with_rows_of(&gfid, |_| Ok(())).and_then(|()| visit(checksums, &gfid)).inspect_err(|error| {
                checksums.with(|Ledger { backlog, .. }| {
                    backlog.visits.remove(&gfid);
                    if !backlog.failed.insert(gfid) && !is_transient(*error) {
                        backlog.failed_again = Some(gfid);
                    }
                });
            })
        }
        Task::Walk(position) => continue_walk(checksums, position),
        Task::Hash(pass) => continue_hashing(checksums, pass, worked),
        Task::Split(table) => checksums.with_rows_of(&table.first(), |rows| {
            // Splits are not urgent, and must not make a checkpoint too large for a nearly full disk.
            worked.must_wait = rows.dirty_memory() >= DIRTY_BYTES / 4;
            if worked.must_wait { Ok(()) } else { rows.queue_split(table) }
        }),
    }
}

/// Queues the next files of the walk. The journal keeps them if a checkpoint stores the position before their visits.
fn continue_walk(checksums: &Checksums, position: Position) -> Result<(), Errno> {
    let mut walk = checksums.with(|ledger| ledger.backlog.walk.take()).flatten().unwrap_or_default();
    let batch = walk.step(checksums, position);
    let queued = checksums.with(|Ledger { backlog, .. }| {
        if backlog.walk.is_some() || backlog.position != Some(position) {
            // The walk has been restarted meanwhile.
            return Ok(());
        }
        backlog.walk = Some(walk);
        let (mut files, next) = batch.inspect_err(|error| backlog.failed_steps += u32::from(!is_transient(*error)))?;
        backlog.visits.append(&mut files);
        (backlog.position, backlog.failed_steps) = (next, 0);
        backlog.walk.take_if(|_| next.is_none());
        Ok(())
    });
    queued.unwrap_or(Ok(()))
}

/// A file that fails is skipped, and its error is returned at the end of the pass.
fn continue_hashing(checksums: &Checksums, mut pass: Hashing, worked: &mut Worked) -> Result<(), Errno> {
    let (from, piece) = pass.next;
    let (files, later) = checksums.with_rows_of(&from, |rows| rows.list(&from, 1, |it| it.unknown_bytes > 0))?;
    let same_file = files.first().and_then(|gfid| {
        let next = hash(checksums, gfid, if *gfid == from { piece } else { 0 }, worked);
        Some((*gfid, next.inspect_err(|error| pass.error = Some(*error)).ok()??))
    });
    let next = same_file.or(later.map(|gfid| (gfid, 0)));
    let has_more = checksums.with(|ledger| {
        (ledger.backlog.hashing, ledger.backlog.has_hashed) =
            (next.map(|next| Hashing { next, ..pass }), next.is_none());
        if next.is_none() && pass.error.is_none() && pass.covers == Some(ledger.candidates.version()) {
            ledger.drop_checked_candidates();
        }
        next_task(ledger).is_some()
    });
    // An error would start another pass before the remaining tasks.
    pass.error.filter(|_| has_more == Some(false)).map_or(Ok(()), Err)
}

fn visit(checksums: &Checksums, gfid: &Gfid) -> Result<(), Errno> {
    let file = checksums.open(gfid)?;
    let is_settled = checksums.run(|ledger| {
        let is_settled = settle(ledger, gfid, file.as_ref())?;
        if is_settled {
            let Backlog { visits, failed, failed_again, .. } = &mut ledger.backlog;
            visits.remove(gfid);
            failed.remove(gfid);
            failed_again.take_if(|_| failed.is_empty());
        }
        Ok(is_settled)
    })?;
    if is_settled == Some(false) { Err(Errno::EAGAIN) } else { Ok(()) }
}

/// Returns whether the file's row is right now.
fn settle(ledger: &mut Ledger, gfid: &Gfid, file: Option<&File>) -> Result<bool, Errno> {
    if let Some(file) = file
        && ledger.size_for_reader(gfid, file)?.is_some()
    {
        return Ok(true);
    }
    match objects::stat(&ledger.dir.dot, gfid) {
        Ok(None) => {
            ledger.backlog.vanished += u64::from(ledger.rows.get(gfid)?.is_some());
            ledger.remove(gfid).map(|()| ledger.sums.remove(gfid)).map(|()| true)
        }
        Ok(Some(stat)) if ledger.rows.get(gfid)?.is_none() => Ok(stat.st_size == 0),
        Ok(Some(stat)) => Ok(ledger.known_size(gfid, || stat.st_size as u64)?.is_some()),
        Err(_) => Ok(false),
    }
}

/// The first pieces without checksums from `from` on that do not wait for a repair, and the size of the file.
fn next_unknown(ledger: &mut Ledger, gfid: &Gfid, file: &File, from: u64) -> Result<Option<(Range<u64>, u64)>, Errno> {
    let Some(size) = ledger.size_for_reader(gfid, file)? else { return Ok(None) };
    let rest = from..size.div_ceil(PIECE_BYTES);
    let marked = ledger.marked(gfid, rest.clone());
    let Some(row) = ledger.rows.get(gfid)? else { return Ok(None) };
    let mut unknown = row.unknown.clone();
    marked.within(rest.clone()).flat_map(|bad| row.doubted.within(bad)).for_each(|bad| unknown.remove(bad));
    ledger.header.state.unreadable.within(gfid, rest.clone()).into_iter().for_each(|bad| unknown.remove(bad));
    Ok(unknown.within(rest).next().map(|pieces| (pieces, size)))
}

/// Hashes one step of a file, and returns the piece at which to continue.
fn hash(checksums: &Checksums, gfid: &Gfid, from: u64, worked: &mut Worked) -> Result<Option<u64>, Errno> {
    let Some(file) = checksums.open(gfid)? else { return visit(checksums, gfid).map(|()| None) };
    let Some((unknown, _)) = checksums.run(|ledger| next_unknown(ledger, gfid, &file, from))?.flatten() else {
        return Ok(None);
    };
    let step_of = |unknown: &Range<u64>| unknown.start..unknown.end.min(unknown.start + STEP_PIECES);
    // Reading reserved space would make it look like data.
    let is_hole = objects::next_data(&file, unknown.start) != Some(unknown.start);
    if !is_hole && let Err(error) = objects::read(&file, &step_of(&unknown)) {
        // Bad blocks get marks, so that they are repaired and the next step leaves them out.
        checksums.verify(gfid, bytes_of(&step_of(&unknown)))?;
        let marks = checksums.with(|ledger| ledger.header.state.unreadable.count(gfid, step_of(&unknown)));
        return if marks > Some(0) { Ok(Some(from)) } else { Err(error) };
    }
    checksums.with(|ledger| ledger.sums.make_room()).transpose()?;
    let next = checksums.run(|ledger| {
        let is_current = objects::is_current(&ledger.dir.dot, gfid, &file) == Some(true);
        let Some((unknown, size)) = next_unknown(ledger, gfid, &file, from)?.filter(|_| is_current) else {
            return Ok(None);
        };
        let (step, marked) = (step_of(&unknown), ledger.header.state.marks.within(gfid, unknown.clone()));
        let unmarked_end = marked.first().map_or(unknown.end, |marked| marked.start);
        let hole = unknown.start..objects::next_data(&file, unknown.start).unwrap_or(u64::MAX).min(unmarked_end);
        let plain = hole.start..ledger.next_doubted(gfid, hole.clone())?.unwrap_or(hole.end);
        if !plain.is_empty() {
            ledger.prepare_sums(gfid, &plain)?;
            ledger.candidates.forget(gfid, plain.clone());
            ledger.rows.update(gfid, |row| ledger.sums.clear(gfid, row, plain.clone()))?;
            return Ok(Some(plain.end));
        }
        let (step, read) = match hole.is_empty() {
            true => (step.clone(), objects::read(&file, &step)),
            false => (step_of(&hole), Ok(Default::default())),
        };
        let Ok(mut data) = read else { return Ok(Some(step.end)) };
        worked.bytes += data.len() as u64;
        data.truncate(length_in(&step, size) as usize);
        let mut sums = sums_of(&data);
        sums.resize((step.end - step.start) as usize, ZEROS);
        store_found(ledger, (gfid, size), step.clone(), sums).map(|()| Some(step.end))
    })?;
    Ok(next.flatten())
}

/// Stores the checksums that were found in pieces without one. A bad piece keeps its newest candidate instead.
pub(super) fn store_found(
    ledger: &mut Ledger,
    (gfid, size): (&Gfid, u64),
    pieces: Range<u64>,
    mut sums: Vec<Sum>,
) -> Result<(), Errno> {
    ledger.activate()?;
    let mut doubted = Vec::new();
    for (piece, sum) in pieces.clone().zip(&mut sums) {
        let candidate = match ledger.assess(gfid, piece, *sum)? {
            Verdict::Good | Verdict::Unknown => continue,
            Verdict::Provisional => Some(provisional(*sum)),
            Verdict::Unconfirmed => ledger.candidates_of(gfid, piece)?.pop(),
            Verdict::Damaged => {
                ledger.header.state.marks.insert(gfid, only(piece));
                ledger.candidates_of(gfid, piece)?.pop().map(|newest| ledger.candidate_if_marked(gfid, piece, newest))
            }
        };
        *sum = candidate.unwrap_or(POISON);
        doubted.extend(candidate.map(|_| only(piece)));
    }
    // Another crash before the checkpoint must not lose them again.
    ledger.log(&(gfid.0, vec![Item::Size(size), Item::Sums(pieces.start, sums[..].into())]))?;
    ledger.candidates.forget(gfid, pieces.clone());
    ledger.rows.update(gfid, |row| {
        ledger.sums.set(gfid, row, pieces.start, &sums);
        doubted.into_iter().for_each(|piece| row.doubt(piece));
    })
}
