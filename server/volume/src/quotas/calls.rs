//! What sets ask each other about quotas. It travels as postcard, so the order of variants and fields is the format. All
//! calls can be repeated, and none carries a project, so a late one does no harm.

use crate::namespace::inheritance;
use crate::{BoxFuture, Volume};
use brickfs_common::attr::Timestamp;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::quota::{Project, Totals};
use brickfs_jobs::JobKind;
use brickfs_set::quotas::tags::{self, Queued};
use brickfs_set::quotas::{freeing, limits, listings, replaced};
use brickfs_set::{SetEngine, Stop};
use brickfs_store::limit::Limit;
use serde::{Deserialize, Serialize};

/// Names in one effect, and under one hold of the lock.
const NAMES_AT_ONCE: Limit<usize> = Limit { real: 32, small: 2 };
/// Objects that one call reads. Each can cost a seek here, and another on each backup, for which writers wait.
const OBJECTS_PER_CALL: Limit<usize> = Limit { real: 64, small: 4 };

/// A question or an order. `step` is that of the round.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// The set's usage of these quotas with its reservations, or of all quotas without.
    Usage(Option<Vec<Project>>),
    /// See `tags::acknowledge` and `tags::take_queued`.
    Queued { step: u64, done: Option<(u64, u64)> },
    /// Gives a directory and all its copies their project; to its home.
    TagDirectory { step: u64, dir: Gfid },
    /// Tags the set's entries of a directory whose names sort after `after`.
    TagEntries { step: u64, dir: Gfid, after: Vec<u8> },
    /// Which of these quotas are about to get space back on the set. Since cluster version 10.
    Freeing(Vec<Project>),
}

/// The answer to a `Call`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// To `Usage`.
    Usage(SetUsage),
    /// To `Queued`.
    Queued(Queued),
    /// To `TagDirectory`: its project, and that of its parent.
    Projects(Project, Project),
    /// To `TagEntries`: where to go on, unless all are tagged.
    Next(Option<Vec<u8>>),
    /// To `Freeing`.
    Freeing(Vec<Project>),
}

/// One set's share of quotas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetUsage {
    /// By quota, with the quotas below it.
    pub totals: Totals,
    /// No recount is running.
    pub is_exact: bool,
    /// The directories that wait to be tagged.
    pub queued: u64,
}

impl Call {
    /// Whether the answer waits for the disk, which must not happen on the thread that serves clients.
    pub fn is_slow(&self) -> bool {
        matches!(self, Call::Queued { .. } | Call::TagEntries { .. })
    }
}

/// Answers a call to a set that is led here.
pub async fn serve(volume: &Volume, set: SetId, call: &Call) -> Result<Reply, Stop> {
    match call {
        Call::Usage(projects) => {
            let mut state = volume.lock();
            let (engine, context) = state.set_in_context(set)?;
            replaced::refresh(engine, &context);
            Ok(Reply::Usage(usage(engine, projects.as_deref())))
        }
        Call::Freeing(projects) => {
            let mut state = volume.lock();
            let (engine, context) = state.set_in_context(set)?;
            replaced::refresh(engine, &context);
            let found = freeing::quotas(engine);
            Ok(Reply::Freeing(projects.iter().copied().filter(|project| found.contains(project)).collect()))
        }
        Call::Queued { step, done } => take_queued(volume, set, *step, *done).map(Reply::Queued),
        Call::TagDirectory { step, dir } => {
            let object = ObjectRef { gfid: *dir, home: set };
            let is_home = |engine: &mut SetEngine| match *dir {
                Gfid::ROOT => engine.transit().map.as_ref().is_none_or(|map| map.root_home == set),
                _ => engine.store().meta(dir).is_ok_and(|meta| meta.home == set),
            };
            let (project, outer) = in_step(volume, set, *step, |engine, now| match is_home(engine) {
                true => tags::tag_directory(engine, now, dir),
                false => Err(Stop::UNAVAILABLE),
            })?;
            pass_on(volume.for_background(), object).await?;
            Ok(Reply::Projects(project, outer))
        }
        Call::TagEntries { step, dir, after } => tag_entries(volume, set, *step, dir, after).map(Reply::Next),
    }
}

/// Boxed, because the future of a call between sets would otherwise contain itself.
fn pass_on(volume: Volume, dir: ObjectRef) -> BoxFuture<Result<(), Stop>> {
    Box::pin(async move { inheritance::pass_on(&volume, dir).await })
}

fn usage(engine: &mut SetEngine, projects: Option<&[Project]>) -> SetUsage {
    let (mut totals, is_exact) = limits::usage(engine);
    if let Some(projects) = projects {
        let with_reserved =
            |it: &Project| (*it, totals.get(it).copied().unwrap_or_default() + limits::reserved(engine, *it));
        totals = projects.iter().map(with_reserved).collect();
    }
    SetUsage { totals, is_exact, queued: tags::queued_count(engine) as u64 }
}

fn in_step<T>(
    volume: &Volume,
    set: SetId,
    step: u64,
    work: impl FnOnce(&mut SetEngine, Timestamp) -> Result<T, Stop>,
) -> Result<T, Stop> {
    let mut state = volume.lock();
    let now = state.now();
    let engine = state.settled(set)?;
    tags::require_step(engine, step)?;
    work(engine, now)
}

fn take_queued(volume: &Volume, set: SetId, step: u64, done: Option<(u64, u64)>) -> Result<Queued, Stop> {
    if let Some(mut search) = in_step(volume, set, step, |engine, _| Ok(tags::acknowledge(engine, done)))? {
        let found = search.walker.step(OBJECTS_PER_CALL.get())?;
        search.walker.warm(&found);
        in_step(volume, set, step, |engine, _| {
            engine.jobs().start(JobKind::QuotaTags).set_progress(search.walker.progress());
            tags::queue_found(engine, search, &found);
            Ok(())
        })?;
    }
    in_step(volume, set, step, tags::take_queued)
}

fn tag_entries(volume: &Volume, set: SetId, step: u64, dir: &Gfid, after: &[u8]) -> Result<Option<Vec<u8>>, Stop> {
    let begin =
        |engine: &mut SetEngine, _| Ok((listings::take(engine, dir, after)?, engine.jobs().start(JobKind::QuotaTags)));
    let (mut listing, job) = in_step(volume, set, step, begin)?;
    let (mut has_more, mut tagged, mut result) = (listing.read(OBJECTS_PER_CALL.get())?, 0, Ok(()));
    for some in listing.ready.chunks(NAMES_AT_ONCE.get()) {
        result = in_step(volume, set, step, |engine, now| tags::tag_entries(engine, now, dir, some));
        if result.is_err() {
            break;
        }
        tagged += some.len();
    }
    job.count(tagged as u64, 0);
    let last = listing.ready.drain(..tagged).next_back();
    if let Some(last) = last {
        // Reading on spares a small directory a second call. The next call meets any obstacle that is still there.
        (listing.after, has_more, result) = (last, listing.read(OBJECTS_PER_CALL.get())?, Ok(()));
    }
    let next = has_more.then(|| listing.after.clone());
    listings::put_back(volume.lock().set(set)?, dir, listing, has_more);
    result.map(|()| next)
}
