//! The background work that completes a ledger. A *walk* compares every file's size with its row; it follows a crash and
//! builds a new ledger. Then the pieces without checksums are hashed.
//!
//! Each task first reads without the ledger's lock, so that it finds everything cached while it holds the lock.

use super::directory::{LEDGER, is_transient, names};
use super::ledger::Ledger;
use super::pieces::{PIECE_BYTES, POISON, ZEROS, length_in, sums_of};
use super::rows::{parse_table_name, table_name};
use super::{Checksums, objects};
use crate::brick::store::fs::File;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// The pieces that are hashed under the lock at once: 256 KiB.
const STEP_PIECES: u64 = 64;
/// The pause before unreadable data is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// With more tasks than this, a walk replaces further single files.
const TASKS_MAX: usize = 65_536;

#[derive(Clone)]
enum Task {
    /// Loads a table for its totals.
    Count(u16),
    BeginWalk,
    /// Visits the files of a table.
    Table(u16),
    /// Visits the files that are named in a directory below `.brickfs`, and in its subdirectories.
    List(String),
    Visit(Gfid),
    EndWalk,
    HashTable(u16),
    /// Hashes a file from this piece on.
    Hash(Gfid, u64),
}

/// What remains to be done.
#[derive(Default)]
pub struct Backlog {
    /// A stack.
    tasks: Vec<Task>,
    is_walking: bool,
    /// The present walk, if any, may miss a file.
    needs_walk: bool,
    retry_at: Option<Instant>,
    /// The walks in a row that have missed a file.
    failed_walks: u32,
}

impl Backlog {
    pub fn walk() -> Backlog {
        Backlog { is_walking: true, needs_walk: true, ..Backlog::default() }
    }

    pub fn count(tables: &[u16]) -> Backlog {
        Backlog { tasks: tables.iter().copied().map(Task::Count).collect(), ..Backlog::default() }
    }

    pub fn is_walking(&self) -> bool {
        self.is_walking
    }

    /// Whether every file has its row, and the totals include all rows.
    pub fn is_complete(&self) -> bool {
        let is_hashing = |task: &Task| matches!(task, Task::Hash(..) | Task::HashTable(_));
        !self.is_walking && !self.needs_walk && self.tasks.iter().all(is_hashing)
    }

    /// Whether the walk keeps failing. A single one can fail because a file is replaced meanwhile.
    pub fn is_stuck(&self) -> bool {
        self.failed_walks > 1
    }

    pub fn revisit(&mut self, gfid: Gfid) {
        match self.tasks.len() < TASKS_MAX {
            true => self.tasks.push(Task::Visit(gfid)),
            false => self.needs_walk = true,
        }
    }
}

/// Works until the deadline, or until nothing is left. Data that loses its checksums meanwhile waits for the next call.
pub fn work(checksums: &Checksums, deadline: Instant) {
    let mut has_planned_hashing = false;
    while let Some(task) = checksums.with(|ledger| next_task(ledger, &mut has_planned_hashing)).flatten() {
        let result = perform(checksums, &task);
        let must_wait = result.as_ref().is_err_and(|error| is_transient(*error));
        checksums.with(|Ledger { backlog, .. }| match result {
            Ok(further) => backlog.tasks.extend(further),
            Err(_) if must_wait => backlog.tasks.push(task),
            Err(error) => {
                tracing::debug!("cannot add checksums: {error}");
                backlog.retry_at = Some(Instant::now() + RETRY_AFTER);
                backlog.needs_walk |= !matches!(task, Task::Hash(..));
            }
        });
        if must_wait || Instant::now() >= deadline {
            return;
        }
    }
}

fn next_task(Ledger { backlog, rows, .. }: &mut Ledger, has_planned_hashing: &mut bool) -> Option<Task> {
    if rows.take_loss() {
        tracing::warn!("a part of a checksum ledger is missing or damaged, and is being rebuilt");
        backlog.needs_walk = true;
    }
    if backlog.tasks.is_empty() && backlog.retry_at.is_none_or(|at| at <= Instant::now()) {
        // A walk that keeps failing must not prevent hashing.
        if backlog.retry_at.take().is_none() && std::mem::take(&mut backlog.needs_walk) {
            backlog.is_walking = true;
            return Some(Task::BeginWalk);
        }
        if !std::mem::replace(has_planned_hashing, true) {
            backlog.tasks.extend(rows.tables(|totals| totals.unknown_bytes > 0).into_iter().map(Task::HashTable));
        }
    }
    backlog.tasks.pop()
}

/// Returns the tasks that follow from this one.
fn perform(checksums: &Checksums, task: &Task) -> Result<Vec<Task>, Errno> {
    let dot = &checksums.0.dot;
    let files = |table: u16, is_wanted| {
        checksums.with(|ledger| ledger.dir.clone()).and_then(|dir| dir.read(&table_name(table)).ok());
        checksums.run(|ledger| ledger.rows.files(table, is_wanted)).map(|files| files.into_iter().flatten())
    };
    Ok(match task {
        Task::Count(table) => files(*table, |_| false).map(|_| Vec::new())?,
        Task::BeginWalk => {
            // Files move between `orphans` and `handles` meanwhile. `ledger` leads to the rows and pages of deleted files.
            let lists = [LEDGER, "orphans", "handles", "orphans"].map(|dir| Task::List(dir.to_owned()));
            let marked = checksums.damaged().into_iter().map(|(gfid, _)| Task::Visit(gfid));
            [Task::EndWalk].into_iter().chain(lists).chain(marked).collect()
        }
        Task::Table(table) => files(*table, |_| true)?.map(Task::Visit).collect(),
        Task::List(dir) => {
            let task_for = |name: &String| match name.len() {
                2 => Some(Task::List(format!("{dir}/{name}"))),
                _ => parse_table_name(name).map(Task::Table).or_else(|| name.parse().ok().map(Task::Visit)),
            };
            names(dot, dir)?.iter().filter_map(task_for).collect()
        }
        Task::Visit(gfid) => visit(checksums, gfid).map(|()| Vec::new())?,
        Task::EndWalk => {
            checksums.with(|Ledger { backlog, .. }| {
                backlog.is_walking = backlog.needs_walk;
                backlog.failed_walks = if backlog.needs_walk { backlog.failed_walks + 1 } else { 0 };
            });
            Vec::new()
        }
        Task::HashTable(table) => files(*table, |row| !row.unknown.is_empty())?.map(|it| Task::Hash(it, 0)).collect(),
        Task::Hash(gfid, from) => Vec::from_iter(hash(checksums, gfid, *from)?.map(|next| Task::Hash(*gfid, next))),
    })
}

fn visit(checksums: &Checksums, gfid: &Gfid) -> Result<(), Errno> {
    let file = checksums.open(gfid)?;
    let is_settled = checksums.run(|ledger| {
        if let Some(file) = &file
            && ledger.size_for_reader(gfid, file)?.is_some()
        {
            return Ok(true);
        }
        match objects::stat(&ledger.dir.dot, gfid) {
            Ok(None) => ledger.remove(gfid).map(|()| ledger.sums.remove(gfid)).map(|()| true),
            Ok(Some(stat)) if ledger.rows.get(gfid)?.is_none() => Ok(stat.st_size == 0),
            Ok(Some(stat)) => Ok(ledger.known_size(gfid, || stat.st_size as u64)?.is_some()),
            Err(_) => Ok(false),
        }
    })?;
    if is_settled == Some(false) { Err(Errno::EAGAIN) } else { Ok(()) }
}

/// The first pieces without checksums from `from` on, and the size of the file.
fn next_unknown(ledger: &mut Ledger, gfid: &Gfid, file: &File, from: u64) -> Result<Option<(Range<u64>, u64)>, Errno> {
    let Some(size) = ledger.size_for_reader(gfid, file)? else { return Ok(None) };
    let first = ledger.rows.get(gfid)?.and_then(|row| row.unknown.within(from..size.div_ceil(PIECE_BYTES)).next());
    Ok(first.map(|pieces| (pieces, size)))
}

/// Hashes one step of a file, and returns the piece at which to continue.
fn hash(checksums: &Checksums, gfid: &Gfid, from: u64) -> Result<Option<u64>, Errno> {
    let Some(file) = checksums.open(gfid)? else { return visit(checksums, gfid).map(|()| None) };
    let Some((unknown, _)) = checksums.run(|ledger| next_unknown(ledger, gfid, &file, from))?.flatten() else {
        return Ok(None);
    };
    let step_of = |unknown: &Range<u64>| unknown.start..unknown.end.min(unknown.start + STEP_PIECES);
    // Reading reserved space would make it look like data.
    let is_hole = objects::next_data(&file, unknown.start) != Some(unknown.start);
    let is_readable = is_hole || objects::read(&file, &step_of(&unknown)).is_ok();
    let next = checksums.run(|ledger| {
        let is_current = objects::is_current(&ledger.dir.dot, gfid, &file) == Some(true);
        let Some((unknown, size)) = next_unknown(ledger, gfid, &file, from)?.filter(|_| is_current) else {
            return Ok(None);
        };
        let (step, marked) = (step_of(&unknown), ledger.header.state.marks.within(gfid, unknown.clone()));
        let unmarked_end = marked.first().map_or(unknown.end, |marked| marked.start);
        let hole = unknown.start..objects::next_data(&file, unknown.start).unwrap_or(u64::MAX).min(unmarked_end);
        if !hole.is_empty() {
            ledger.rows.update(gfid, |row| ledger.sums.clear(gfid, row, hole.clone()))?;
            return Ok(Some(hole.end));
        }
        let data = (is_readable && ledger.sums.make_room().is_ok()).then(|| objects::read(&file, &step));
        let Some(Ok(mut data)) = data else {
            ledger.backlog.retry_at = Some(Instant::now() + RETRY_AFTER);
            return Ok(Some(step.end));
        };
        data.truncate(length_in(&step, size) as usize);
        let mut sums = sums_of(&data);
        sums.resize((step.end - step.start) as usize, ZEROS);
        let damaged = marked.into_iter().flatten().take_while(|piece| *piece < step.end);
        damaged.for_each(|piece| sums[(piece - step.start) as usize] = POISON);
        ledger.rows.update(gfid, |row| ledger.sums.set(gfid, row, step.start, &sums))?;
        Ok(Some(step.end))
    })?;
    Ok(next.flatten())
}
