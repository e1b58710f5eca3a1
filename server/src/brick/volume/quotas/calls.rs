//! What sets ask each other about quotas. It travels as postcard, so the order of variants and fields is the format. All
//! calls can be repeated, and none carries a project, so a late one does no harm.

use crate::brick::set::quotas::limits;
use crate::brick::set::quotas::tags::{self, Queued};
use crate::brick::set::{SetEngine, Stop};
use crate::brick::volume::namespace::inheritance;
use crate::brick::volume::{BoxFuture, Volume};
use brickfs_common::attr::Timestamp;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::quota::{Project, Totals};
use serde::{Deserialize, Serialize};

/// Names in one effect, and under one hold of the lock.
const NAMES_AT_ONCE: usize = 32;
/// Names for one call, which has to end well within the timeout between nodes.
const NAMES_PER_CALL: usize = 16_384;

/// A question or an order. `step` is that of the round.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// The set's usage of these quotas with its reservations, or of all quotas without.
    Usage(Option<Vec<Project>>),
    /// See `tags::take_queued`.
    Queued { step: u64, done: Option<(u64, u64)> },
    /// Gives a directory and all its copies their project; to its home.
    TagDirectory { step: u64, dir: Gfid },
    /// Tags the set's entries of a directory whose names sort after `after`.
    TagEntries { step: u64, dir: Gfid, after: Vec<u8> },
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
    /// Whether the answer reads whole directories, which must not happen on the thread that serves clients.
    pub fn is_slow(&self) -> bool {
        matches!(self, Call::Queued { .. } | Call::TagEntries { .. })
    }
}

/// Answers a call to a set that is led here.
pub async fn serve(volume: &Volume, set: SetId, call: &Call) -> Result<Reply, Stop> {
    match call {
        Call::Usage(projects) => Ok(Reply::Usage(usage(volume.lock().set(set)?, projects.as_deref()))),
        Call::Queued { step, done } => {
            in_step(volume, set, *step, |engine, now| tags::take_queued(engine, now, *done)).map(Reply::Queued)
        }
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

fn tag_entries(volume: &Volume, set: SetId, step: u64, dir: &Gfid, after: &[u8]) -> Result<Option<Vec<u8>>, Stop> {
    let mut names = in_step(volume, set, step, |engine, _| Ok(engine.store().scan_names(dir)?))?;
    names.retain(|name| name[..] > *after);
    names.sort_unstable();
    let mut last = None;
    for some in names[..names.len().min(NAMES_PER_CALL)].chunks(NAMES_AT_ONCE) {
        match in_step(volume, set, step, |engine, now| tags::tag_entries(engine, now, dir, some)) {
            Ok(()) => last = some.last(),
            // The next call meets the obstacle at once, if it is still there.
            Err(_) if last.is_some() => break,
            Err(error) => return Err(error),
        }
    }
    Ok(last.filter(|last| names.last() != Some(*last)).cloned())
}
