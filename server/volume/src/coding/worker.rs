//! The one background task of a primary that codes, collects and, after `coding off`, thaws.
//!
//! Changes put their segments and files on the set's agenda. A walk over the files and a sweep over the fragments find what a
//! former primary has left, or what did not fit on the agenda. Both run when the term begins, and then once a day.

use super::calls::KEYS_MAX;
use super::coder::{self, CODED_BYTES_MIN, Need, Survey};
use super::collector::{self, Sweep};
use super::term::Term;
use super::thaw::thaw_all;
use crate::{State, Volume};
use brickfs_coding::map::{SEGMENTS_MAX, bytes_of};
use brickfs_common::attr::Kind;
use brickfs_common::coding::{Coding, Geometry};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_set::coding::{Agenda, OwnAgenda, SegmentRef};
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Walker};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause when there is nothing to do, or a step has failed.
const REST: Limit<Duration> = Limit { real: Duration::from_secs(1), small: Duration::from_millis(200) };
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
            let is_resting = !has_more && self.walk.is_done() && self.sweep.is_done();
            self.agenda.with(|agenda| agenda.set_resting(is_resting));
            if has_more { tokio::task::yield_now().await } else { sleep(REST.get()).await }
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
            return Ok(false);
        }
        for gfid in &files {
            if unmap_void_rows(term, *gfid).await.is_err() {
                self.walk.repeat_soon();
            }
        }
        let collected = collector::collect_files(term, self.settings.geometry, &files).await;
        self.collect_at = Instant::now() + if files.len() < KEYS_MAX { COLLECT_EVERY.get() } else { Duration::ZERO };
        match collected {
            Ok(true) => {}
            Ok(false) => self.sweep.repeat_soon(),
            Err(_) => self.agenda.with(|agenda| files.iter().for_each(|gfid| agenda.note_garbage(*gfid))),
        }
        collected.map(|_| true)
    }

    async fn next_segment(&mut self, term: &Term) -> Result<bool, Stop> {
        let idle = Duration::from_millis(self.settings.idle_ms);
        let Some((segment, changed)) = self.agenda.with(|agenda| agenda.take_idle(Instant::now(), idle)) else {
            return Ok(false);
        };
        let recode_at = changed + idle * RECODE_IDLE_TIMES.get();
        let result = match self.settings.is_on {
            true => code_segment(term, self.settings.geometry, segment, recode_at).await,
            false => thaw_segment(term, self.settings.geometry, segment).await.map(|()| true),
        };
        let result = result.or_else(|stop| if stop == Errno::ESTALE { Ok(true) } else { Err(stop) });
        self.agenda.with(|agenda| match result {
            Ok(true) => agenda.finish(segment, changed),
            Ok(false) => agenda.postpone(segment, recode_at - idle),
            Err(_) => agenda.postpone(segment, Instant::now()),
        });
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
        let stepped = sweep.step(term, self.settings.geometry).await;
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
        map.iter().flat_map(|map| map.within(0..attr.size)).for_each(|(number, _)| agenda.add((gfid, number), now));
    } else if attr.kind == Kind::File && (map.is_some() || attr.size >= CODED_BYTES_MIN.get()) {
        let count = attr.size.div_ceil(settings.geometry.segment_bytes()).min(SEGMENTS_MAX.into()) as u32;
        (0..count).for_each(|number| agenda.add((gfid, number), now));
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

/// Returns false if the segment has to wait until `recode_at`.
async fn code_segment(term: &Term, geometry: Geometry, segment: SegmentRef, recode_at: Instant) -> Result<bool, Stop> {
    let need = term.with(|engine| Ok(Survey::of(engine, geometry, segment)?.need(geometry)))?;
    let waits = need == Need::Recoding && Instant::now() < recode_at;
    if need != Need::Nothing && !waits {
        coder::code(term, geometry, segment).await?;
    }
    coder::punch(term, geometry, segment).await.map(|()| !waits)
}

async fn thaw_segment(term: &Term, geometry: Geometry, (gfid, number): SegmentRef) -> Result<(), Stop> {
    thaw_all(term, gfid, bytes_of(geometry, number, 0..geometry.segment_rows())).await
}
