//! The one background task of a primary that codes, collects and, after `coding off`, thaws.
//!
//! Changes put their segments and files on the set's agenda. A walk over the files and a sweep over the fragments find what a
//! former primary has left, or what did not fit on the agenda. Both run when the term begins, and then once a day.

use super::calls::KEYS_MAX;
use super::coder::{self, Need, Survey};
use super::collector::{self, Sweep};
use super::gather::UNRESTORABLE;
use super::keepers::Kept;
use super::term::{Term, entry};
use super::thaw::thaw_all;
use crate::{State, Volume};
use brickfs_coding::map::{SEGMENTS_MAX, bytes_of};
use brickfs_common::attr::Kind;
use brickfs_common::coding::{Coding, Geometry};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_jobs::{Job, JobKind};
use brickfs_set::admission::space::measure_capacity;
use brickfs_set::coding::{Agenda, CODED_BYTES_MIN, OwnAgenda, SegmentRef, is_pressed};
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::checksums::DAMAGED;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Walker};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause when there is nothing to do, or a step has failed.
const REST: Limit<Duration> = Limit { real: Duration::from_secs(1), small: Duration::from_millis(200) };
/// The pause while writers may be waiting for the coder.
const REST_UNDER_PRESSURE: Duration = Duration::from_millis(50);
/// The time between two walks or sweeps, and after one that has missed something.
const PERIOD: Duration = Duration::from_hours(24);
const SOON: Limit<Duration> = Limit { real: Duration::from_mins(10), small: Duration::from_secs(2) };
/// A late sweep runs this long after the last reason to expect garbage.
const LATE: Limit<Duration> = Limit { real: Duration::from_hours(1), small: Duration::from_secs(30) };
/// Garbage is collected at most this often, because each round flushes the set.
const COLLECT_EVERY: Limit<Duration> = Limit { real: Duration::from_secs(5), small: Duration::from_millis(300) };
/// A partly coded segment has to be idle for so many idle times. Its rows have been rewritten before, and may be again.
const RECODE_IDLE_TIMES: Limit<u32> = Limit { real: 60, small: 3 };
/// The files in one step of a walk.
const WALK_FILES: usize = 128;

/// Starts the worker of a set that is led here, unless it is running.
pub fn start(volume: &Volume, state: &mut State, set: SetId) {
    let Some(engine) = state.brick(set) else { return };
    let (Some(since), Some(settings)) = (engine.primary_since(), engine.coding().settings()) else { return };
    let Some(agenda) = engine.start_coder() else { return };
    let now = Instant::now();
    agenda.with(|agenda| agenda.note_first_walk(Some(now)));
    let worker = Worker {
        volume: volume.for_background(),
        set,
        agenda,
        since,
        settings,
        walk: Pass::due(now),
        sweep: Pass::due(now),
        late_sweep_at: None,
        group_epochs: 0,
        collect_at: now,
        kept: Kept::default(),
        job: None,
        code_at: now,
        is_awaited: false,
        last_error: None,
    };
    volume.world().spawn(Box::pin(worker.run()));
}

/// A walk or a sweep, and when the next one begins.
struct Pass<T> {
    running: Option<T>,
    next: Instant,
    is_owed: bool,
}

impl<T> Pass<T> {
    fn due(now: Instant) -> Pass<T> {
        Pass { running: None, next: now, is_owed: true }
    }

    /// Something has been missed.
    fn repeat_soon(&mut self) {
        (self.next, self.is_owed) = (self.next.min(Instant::now() + SOON.get()), true);
    }

    /// Takes the running pass, or begins one that is due.
    fn take(&mut self, begin: impl FnOnce() -> T) -> Option<T> {
        self.running.take().or_else(|| {
            (self.next <= Instant::now()).then(|| {
                (self.next, self.is_owed) = (Instant::now() + PERIOD, false);
                begin()
            })
        })
    }

    fn is_done(&self) -> bool {
        self.running.is_none() && !self.is_owed
    }
}

struct Walk {
    walker: Walker,
    /// The files whose segments are not on the agenda yet.
    found: VecDeque<Found>,
}

struct Worker {
    volume: Volume,
    set: SetId,
    /// It outlasts epochs, but not a reopening of the brick.
    agenda: OwnAgenda,
    /// The epoch in which this brick became the primary.
    since: u64,
    settings: Coding,
    walk: Pass<Walk>,
    sweep: Pass<Sweep>,
    late_sweep_at: Option<Instant>,
    /// A sum of the epochs of the group's sets, which grows with each of them.
    group_epochs: u64,
    collect_at: Instant,
    kept: Kept,
    /// It exists while segments are being coded or thawed, or the last one has failed.
    job: Option<Job>,
    /// The end of the rest that the job's budget demands.
    code_at: Instant,
    is_awaited: bool,
    /// A repeated error is logged once.
    last_error: Option<Errno>,
}

impl Worker {
    async fn run(mut self) {
        while self.is_current() {
            let term = Term::now(&self.volume, &mut self.volume.lock(), self.set);
            let has_more = match term {
                Ok(term) => self.round(&term).await,
                Err(_) => false,
            };
            if self.walk.is_done() {
                self.agenda.with(|agenda| agenda.note_first_walk(None));
            }
            let is_resting = !has_more && self.walk.is_done() && self.sweep.is_done();
            self.agenda.with(|agenda| agenda.set_resting(is_resting));
            let rest = if self.is_awaited { REST_UNDER_PRESSURE } else { REST.get() };
            let rest = if self.code_at > Instant::now() { rest.min(self.code_at - Instant::now()) } else { rest };
            if has_more { tokio::task::yield_now().await } else { sleep(rest).await }
        }
    }

    /// A change of the settings ends the worker, so that the next one looks at all files again.
    fn is_current(&self) -> bool {
        self.agenda.with(|agenda| agenda.set_resting(false));
        self.volume.lock().brick(self.set).is_some_and(|engine| {
            let (since, coding) = (engine.primary_since(), engine.coding());
            since == Some(self.since) && coding.settings() == Some(self.settings) && coding.reports_to(&self.agenda)
        })
    }

    /// One step of each kind of work, so that none starves the others. Returns whether any has got further.
    async fn round(&mut self, term: &Term) -> bool {
        let (has_dropped_segments, has_dropped_garbage) = self.agenda.with(Agenda::take_overflows);
        if has_dropped_segments {
            self.walk.repeat_soon();
        }
        if has_dropped_garbage {
            self.sweep.repeat_soon();
        }
        self.plan_late_sweep();
        let results =
            [self.collect(term).await, self.next_segment(term).await, self.walk(term).await, self.sweep(term).await];
        for result in results {
            if let Err(Stop::Failed(error)) = result
                && self.last_error.replace(error) != Some(error)
            {
                tracing::warn!(set = %self.set, "a step of erasure coding has failed, and will be tried again: {error}");
            }
        }
        results.contains(&Ok(true))
    }

    /// Garbage can appear after a collection: the orders of an abandoned attempt arrive late, or a power loss undoes a
    /// deletion. A former primary and a power loss both show as a new epoch in the group.
    fn plan_late_sweep(&mut self) {
        let (map, now) = (self.volume.lock().map.clone(), Instant::now());
        let group = self.settings.geometry.group(&map, self.set);
        let epochs = group.into_iter().flatten().map(|(set, _)| set.epoch).sum();
        let is_expected = self.agenda.with(Agenda::take_expected_garbage);
        if std::mem::replace(&mut self.group_epochs, epochs) != epochs || is_expected {
            self.late_sweep_at = Some(now + LATE.get());
        }
        if self.late_sweep_at.take_if(|at| *at <= now).is_some() {
            self.sweep.repeat_soon();
        }
    }

    async fn collect(&mut self, term: &Term) -> Result<bool, Stop> {
        let is_due = self.collect_at <= Instant::now();
        let files = self.agenda.with(|agenda| agenda.take_garbage(if is_due { KEYS_MAX } else { 0 }));
        if files.is_empty() {
            return self.collect_released(term).await;
        }
        for gfid in &files {
            if unmap_void_rows(term, *gfid).await.is_err() {
                self.walk.repeat_soon();
            }
        }
        let collected = collector::collect_files(term, self.settings.geometry, &files, &mut self.kept).await;
        self.collect_at = Instant::now() + if files.len() < KEYS_MAX { COLLECT_EVERY.get() } else { Duration::ZERO };
        match collected {
            Ok(true) => {}
            Ok(false) => self.sweep.repeat_soon(),
            Err(_) => self.agenda.with(|agenda| files.iter().for_each(|gfid| agenda.note_garbage(*gfid))),
        }
        collected.map(|_| true)
    }

    /// Returns the space of deleted snapshots.
    async fn collect_released(&mut self, term: &Term) -> Result<bool, Stop> {
        let collected = collector::collect_released(term, self.settings.geometry, &mut self.kept).await?;
        if collected == Some(false) {
            self.sweep.repeat_soon();
        }
        Ok(collected.is_some())
    }

    /// Takes the next segment, and says whether that is early because the set's disks are nearly full.
    fn take_segment(&mut self, is_pressed: bool) -> Option<(SegmentRef, Instant, bool)> {
        let (now, idle) = (Instant::now(), Duration::from_millis(self.settings.idle_ms));
        self.agenda.with(|agenda| {
            if !is_pressed {
                agenda.note_stall(false, now);
            }
            self.is_awaited = is_pressed && agenda.can_free(0, now);
            let urgent = is_pressed.then(|| agenda.take_urgent(now)).flatten();
            let taken = urgent.or_else(|| (self.code_at <= now).then(|| agenda.take_idle(now, idle))?);
            taken.map(|(segment, changed)| (segment, changed, urgent.is_some()))
        })
    }

    async fn next_segment(&mut self, term: &Term) -> Result<bool, Stop> {
        let (is_pressed, jobs) = term.with(|engine| Ok((is_pressed(engine), engine.jobs().clone())))?;
        let Some((segment, changed, is_urgent)) = self.take_segment(is_pressed) else {
            self.job.take_if(|_| !self.agenda.with(|agenda| agenda.has_segments())).inspect(Job::finish);
            return Ok(false);
        };
        let (Coding { geometry, is_on, idle_ms }, began) = (self.settings, Instant::now());
        let idle = Duration::from_millis(idle_ms);
        let recode_at = if is_urgent { began } else { changed + idle * RECODE_IDLE_TIMES.get() };
        let result = match is_on {
            true => code_segment(term, geometry, segment, recode_at).await,
            false => thaw_segment(term, geometry, segment).await,
        };
        let result = result.or_else(|stop| if stop == Errno::ESTALE { Ok(Outcome::Done(0)) } else { Err(stop) });
        self.agenda.with(|agenda| {
            match result {
                Ok(Outcome::Done(_)) => agenda.finish(segment, changed),
                Ok(Outcome::Waits) => agenda.postpone(segment, recode_at - idle),
                Ok(Outcome::IsMoving) | Err(_) => agenda.postpone(segment, Instant::now()),
            }
            // Another set of the group may free the space, and an absent brick may return.
            let may_pass = result.is_err_and(|stop| stop.is_retry() || stop == Errno::ENOSPC);
            if !may_pass {
                agenda.give_up_hurry(segment);
            }
            if is_urgent {
                agenda.note_stall(may_pass, Instant::now());
            }
        });
        match result {
            Ok(Outcome::Done(bytes @ 1..)) => {
                let job = self.job.get_or_insert_with(|| jobs.start(JobKind::Coding));
                job.succeeded();
                job.count(0, bytes);
                self.code_at = Instant::now() + job.charge(began.elapsed());
                self.volume.lock().brick(self.set).into_iter().for_each(SetEngine::wake_parked);
            }
            Err(Stop::Failed(error)) => {
                self.job.get_or_insert_with(|| jobs.start(JobKind::Coding)).failed(&explain(segment.0, error));
            }
            Ok(_) | Err(_) => {}
        }
        result.map(|_| true)
    }

    async fn walk(&mut self, term: &Term) -> Result<bool, Stop> {
        let path = term.with(|engine| Ok(engine.disk().path().to_owned()))?;
        let has_room = self.agenda.with(|agenda| agenda.has_room());
        let begin = || Walk {
            walker: Walker::new(&path, &[Area::Files, Area::Orphans], Walker::START),
            found: VecDeque::new(),
        };
        let Some(mut walk) = has_room.then(|| self.walk.take(begin)).flatten() else { return Ok(false) };
        if walk.found.is_empty() {
            let step = move || {
                walk.found = walk.walker.step(WALK_FILES).inspect(|found| walk.walker.warm(found))?.into();
                Ok(walk)
            };
            let stepped: Result<Walk, Errno> = self.volume.blocking(step).await.unwrap_or(Err(Errno::EIO));
            walk = stepped.inspect_err(|_| self.walk.repeat_soon())?;
        }
        let result = term.with(|engine| {
            while self.agenda.with(|agenda| agenda.has_room())
                && let Some(Found { gfid, .. }) = walk.found.pop_front()
            {
                // Scrubs and comparisons report a file that cannot be read, and the next walk tries it again.
                self.agenda.with(|agenda| add_file(engine, agenda, self.settings, gfid)).ok();
            }
            Ok(true)
        });
        self.walk.running = Some(walk).filter(|walk| !walk.found.is_empty() || walk.walker.position().is_some());
        result
    }

    async fn sweep(&mut self, term: &Term) -> Result<bool, Stop> {
        let Some(mut sweep) = self.sweep.take(|| Sweep::START) else { return Ok(false) };
        let stepped = sweep.step(term, self.settings.geometry, &mut self.kept).await;
        match stepped {
            Ok(false) if sweep.is_incomplete => self.sweep.repeat_soon(),
            Ok(false) => {}
            Ok(true) | Err(_) => self.sweep.running = Some(sweep),
        }
        stepped
    }
}

/// Puts the segments of a file on the agenda, if it may need any work.
fn add_file(engine: &mut SetEngine, agenda: &mut Agenda, settings: Coding, gfid: Gfid) -> Result<(), Errno> {
    let (attr, map) = (engine.store().attr(&gfid)?, engine.store().row_map(&gfid)?);
    let now = Instant::now();
    if map.as_ref().is_some_and(|map| map.overlaps(attr.size..u64::MAX)) {
        agenda.note_garbage(gfid);
    }
    if !settings.is_on {
        map.iter().flat_map(|map| map.within(0..attr.size)).for_each(|(number, _)| agenda.add((gfid, number), 0, now));
    } else if attr.kind == Kind::File && (map.is_some() || attr.size >= CODED_BYTES_MIN.get()) {
        let count = attr.size.div_ceil(settings.geometry.segment_bytes()).min(SEGMENTS_MAX.into()) as u32;
        // Holes are not known here, so the file's blocks go to its first segments.
        let mut plain = (attr.blocks * 512).saturating_sub(map.as_ref().map_or(0, |map| map.coded_bytes()));
        for number in 0..count {
            let Range { start, end } = bytes_of(settings.geometry, number, 0..settings.geometry.segment_rows());
            let rows = map.as_ref().and_then(|map| map.segment(number)).map_or(0, |segment| segment.rows.len() as u64);
            let bytes = (end.min(attr.size) - start).saturating_sub(rows * settings.geometry.row_bytes()).min(plain);
            agenda.add((gfid, number), bytes, now);
            plain -= bytes;
        }
    }
    Ok(())
}

/// Takes the rows that a truncation has left out of a file's map, so that their fragments can go.
async fn unmap_void_rows(term: &Term, gfid: Gfid) -> Result<(), Stop> {
    match term.with(|engine| Ok(engine.store().attr(&gfid)?.size)) {
        Err(Stop::Failed(Errno::ESTALE)) => Ok(()),
        size => thaw_all(term, gfid, size?..u64::MAX).await,
    }
}

/// What has become of a segment.
#[derive(Clone, Copy)]
enum Outcome {
    /// It needs no more work. So many bytes have been coded or thawed.
    Done(u64),
    /// It has not been idle for long enough to be coded again.
    Waits,
    /// A rebalance is moving its file.
    IsMoving,
}

async fn code_segment(
    term: &Term,
    geometry: Geometry,
    segment: SegmentRef,
    recode_at: Instant,
) -> Result<Outcome, Stop> {
    // The end of a move replaces the record of the arriving file, which says whether it has a map.
    let is_moving = |engine: &mut SetEngine| {
        Ok(engine.store().meta(&segment.0)?.home != term.set || engine.transit().leaving.contains_key(&segment.0))
    };
    if term.with(is_moving)? {
        return Ok(Outcome::IsMoving);
    }
    let survey = term.with(|engine| Ok(Survey::of(engine, geometry, segment)?))?;
    let need = survey.need(geometry);
    let outcome = match need {
        Need::Nothing => Outcome::Done(0),
        Need::Recoding if Instant::now() < recode_at => Outcome::Waits,
        Need::Coding | Need::Recoding => {
            coder::code(term, geometry, segment).await?;
            Outcome::Done(survey.plain_bytes(geometry))
        }
    };
    coder::punch(term, geometry, segment).await?;
    if matches!(outcome, Outcome::Done(1..)) && term.with(|engine| Ok(is_pressed(engine)))? {
        // Writers that wait for this segment would get ENOSPC unless all replicas have reported the space that it has freed.
        term.sync(segment.0).await?;
        term.with(|engine| measure_capacity(engine))?;
    }
    Ok(outcome)
}

async fn thaw_segment(term: &Term, geometry: Geometry, (gfid, number): SegmentRef) -> Result<Outcome, Stop> {
    let rows = term.with(|engine| Ok(entry(engine, gfid, number)?.map_or(0, |segment| segment.rows.len() as u64)))?;
    thaw_all(term, gfid, bytes_of(geometry, number, 0..geometry.segment_rows())).await?;
    Ok(Outcome::Done(rows * geometry.row_bytes()))
}

/// Why a segment has failed, for the status.
fn explain(gfid: Gfid, error: Errno) -> String {
    match error {
        Errno::ENOSPC => "a brick of its group is full".to_owned(),
        Errno::EOPNOTSUPP => "a brick of its group is on ext4, which cannot store fragments".to_owned(),
        Errno::E2BIG => format!("<gfid:{gfid}> has too many extended attributes"),
        DAMAGED => format!("<gfid:{gfid}> is damaged, or its replicas differ"),
        UNRESTORABLE => format!("<gfid:{gfid}> has too few good fragments"),
        error => format!("<gfid:{gfid}>: {error}"),
    }
}
