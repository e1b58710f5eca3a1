//! Keeps every object's project equal to that of its directory, unless the object is the root of a quota.
//!
//! The rule refuses renames and links between quotas with EXDEV. While a round of tagging runs, it allows them across
//! the boundaries that are changing, and queues the directory in which a wrong project appears. The round
//! (`volume::quotas::round`) works through the queues of all sets.

use super::outside_names;
use crate::admission::rules::{Rule, Verdict, wait_if};
use crate::commit::Change;
use crate::{SetEngine, Stop};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::quota::{Project, Scope, Stage};
use brickfs_common::stripes::piece_of;
use brickfs_records::effect::{Item, Outcome, Place, Step};
use brickfs_records::handover::HandoverStep;
use brickfs_records::meta::Meta;
use brickfs_records::stripe_record::IS_STRIPED;
use brickfs_store::walker::{Area, Found, Walker};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

/// With more queued objects, the round starts again.
const QUEUED_MAX: usize = 1 << 20;
/// Queued objects in one answer.
const HANDED_OUT_MAX: usize = 256;

/// The directories whose entries may have wrong projects, and the striped files whose parts may.
#[derive(Default)]
pub(super) struct Queue {
    /// In the order in which they were queued, with their homes.
    objects: BTreeMap<u64, (Gfid, SetId)>,
    numbers: HashMap<Gfid, u64>,
    last_number: u64,
    has_overflowed: bool,
    /// The round's step and the set's life when the round last asked for the queue.
    asked_in: Option<(u64, u64)>,
    /// In a round over the whole volume, where the search for directories and striped files goes on.
    unlisted: Option<Gfid>,
    walker: Option<Walker>,
}

/// That search, while a call makes a step of it without the lock.
pub struct Search {
    /// Its walk.
    pub walker: Walker,
    from: Gfid,
    asked_in: Option<(u64, u64)>,
}

impl Queue {
    fn push(&mut self, gfid: Gfid, home: SetId) {
        if self.objects.len() >= QUEUED_MAX {
            self.has_overflowed = true;
            return;
        }
        self.last_number += 1;
        self.numbers.insert(gfid, self.last_number).and_then(|earlier| self.objects.remove(&earlier));
        self.objects.insert(self.last_number, (gfid, home));
    }
}

/// The next part of a set's queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Queued {
    /// The set's life. If it changes, the queue has been lost.
    pub life: u64,
    /// The objects, with their homes.
    pub objects: Vec<(Gfid, SetId)>,
    /// The number that acknowledges them.
    pub last_number: u64,
    /// The transactions that are about to bring an object into a directory of this set.
    pub arriving: Vec<TxId>,
    /// Objects are missing from the queue.
    pub has_overflowed: bool,
    /// Objects may still have the project of a quota that is being removed.
    pub has_leftovers: bool,
}

/// The length of the queue.
pub fn queued_count(set: &SetEngine) -> usize {
    set.quotas.queue.objects.len()
}

/// `Retry` unless the set knows this step of the rounds as the newest.
pub fn require_step(set: &SetEngine, step: u64) -> Result<(), Stop> {
    if set.quotas.table.step == step { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// Drops the objects up to the number in `done`, which also names the life that gave it. Returns the search that has to
/// fill the queue, if it is empty then.
pub fn acknowledge(set: &mut SetEngine, done: Option<(u64, u64)>) -> Option<Search> {
    let (life, table, queue) = (set.life(), set.quotas.table.clone(), &mut set.quotas.queue);
    if queue.asked_in.replace((table.step, life)) != Some((table.step, life)) && done.is_none() {
        queue.unlisted = table.round.filter(|round| round.scope == Scope::Whole).map(|_| Walker::START);
        queue.walker = None;
        queue.has_overflowed &= queue.unlisted.is_none();
    }
    while let Some(first) =
        queue.objects.first_entry().filter(|it| done.is_some_and(|(of, last)| of == life && *it.key() <= last))
    {
        queue.numbers.remove(&first.remove().0);
    }
    // A rename could hide a striped file from the visits of the directories.
    let areas = if set.quotas.has_stripes { Area::HANDLES } else { &[Area::Dirs] };
    let from = queue.unlisted.filter(|_| queue.objects.is_empty())?;
    let walker = queue.walker.take().unwrap_or_else(|| Walker::new(set.store.path(), areas, from));
    Some(Search { walker, from, asked_in: queue.asked_in })
}

/// Queues the directories and striped files that a step of the search has found.
pub fn queue_found(set: &mut SetEngine, search: Search, found: &[Found]) {
    if (set.quotas.queue.unlisted, set.quotas.queue.asked_in) != (Some(search.from), search.asked_in) {
        return;
    }
    for &Found { gfid, area } in found.iter().filter(|found| found.gfid != Gfid::ROOT) {
        let is_dir = area == Area::Dirs;
        if set.store.meta(&gfid).is_ok_and(|meta| meta.home == set.id && (is_dir || meta.flags & IS_STRIPED != 0)) {
            // The visit waits for an interrupted resize, which somebody has to complete.
            if !is_dir {
                set.store.note_if_resizing(gfid);
            }
            set.quotas.queue.push(gfid, set.id);
        }
    }
    (set.quotas.queue.unlisted, set.quotas.queue.walker) = (search.walker.position(), Some(search.walker));
}

/// The next objects of the queue. EAGAIN if the search has found none yet.
pub fn take_queued(set: &mut SetEngine, now: Timestamp) -> Result<Queued, Stop> {
    let life = set.life();
    if set.quotas.queue.asked_in != Some((set.quotas.table.step, life))
        || set.quotas.queue.unlisted.is_some() && queued_count(set) == 0
    {
        return Err(Errno::EAGAIN.into());
    }
    let has_leftovers = queued_count(set) == 0 && release_orphans(set, now)?;
    let queue = &set.quotas.queue;
    let next = queue.objects.iter().take(HANDED_OUT_MAX);
    Ok(Queued {
        life,
        objects: next.clone().map(|(_, object)| *object).collect(),
        last_number: next.map(|(number, _)| *number).max().unwrap_or(0),
        arriving: set.held().arriving(),
        has_overflowed: queue.has_overflowed,
        has_leftovers,
    })
}

/// Passes the open files without a name from the quotas that are being removed to the enclosing ones. Returns whether
/// such a quota may have other objects left.
fn release_orphans(set: &mut SetEngine, now: Timestamp) -> Result<bool, Stop> {
    let table = set.quotas.table.clone();
    let is_leaving = |project: &Project| table.all.get(project).is_some_and(|it| it.stage == Stage::Untagging);
    let may_have_objects = |set: &mut SetEngine| {
        let totals = set.store.usage().0;
        if set.store.has_counted_objects() { totals.keys().any(is_leaving) } else { table.all.keys().any(is_leaving) }
    };
    if !may_have_objects(set) {
        return Ok(false);
    }
    for gfid in set.store.orphans()? {
        let Ok(meta) = set.store.meta(&gfid) else { continue };
        let is_striped = meta.flags & IS_STRIPED != 0;
        if is_leaving(&meta.project) && meta.home == set.id && !(is_striped && piece_of(gfid) != 0) {
            let project = table.chain(meta.project).map(|it| it.0).find(|it| !is_leaving(it)).unwrap_or(0);
            set.commit(None, now, vec![Step::Tag { gfid: gfid.0, project }], Outcome::default())?;
            if is_striped {
                set.quotas.queue.push(gfid, set.id);
            }
        }
    }
    Ok(may_have_objects(set))
}

/// The project that an object should have in a directory of the project `outer`.
fn proper_project(set: &mut SetEngine, meta: &Meta, outer: Project) -> Project {
    let table = &set.quotas.table;
    if meta.kind == Kind::Directory {
        return set.quotas.roots.get(&meta.gfid).copied().unwrap_or(outer);
    }
    // A file with several names only moves to an inner quota. Otherwise its names could take it from each other for ever.
    let is_taken = table.all.get(&meta.project).is_some_and(|quota| quota.is_in_force())
        && table.chain(outer).all(|(project, _)| project != meta.project);
    if is_taken && set.store.link_count(&meta.gfid).is_ok_and(|names| names > 1) { meta.project } else { outer }
}

/// Whether an object is the root of a quota that is recorded as lying in another project than `outer`.
fn has_other_parent(set: &SetEngine, gfid: &Gfid, outer: Project) -> bool {
    set.quotas.roots.get(gfid).is_some_and(|project| set.quotas.table.all[project].parent != outer)
}

/// Queues a directory if an object does not fit into it. Returns whether it did.
pub fn note_entry(set: &mut SetEngine, dir: &Gfid, object: &Gfid) -> bool {
    if set.quotas.table.all.is_empty() {
        return false;
    }
    let (Ok(outer), Ok(meta)) = (set.store.meta(dir), set.store.meta(object)) else { return false };
    let is_wrong =
        proper_project(set, &meta, outer.project) != meta.project || has_other_parent(set, object, outer.project);
    if is_wrong {
        set.quotas.queue.push(*dir, outer.home);
    }
    is_wrong
}

/// Gives a directory its project at its home. Returns that, and the project of its parent.
pub fn tag_directory(set: &mut SetEngine, now: Timestamp, dir: &Gfid) -> Result<(Project, Project), Stop> {
    let meta = set.store.meta(dir)?;
    let outer = match set.store.dir_place(dir)? {
        Some((parent, _)) => set.store.meta(&parent)?.project,
        None => 0,
    };
    let project = proper_project(set, &meta, outer);
    if project != meta.project {
        set.commit(None, now, vec![Step::Tag { gfid: dir.0, project }], Outcome::default())?;
    }
    Ok((project, outer))
}

/// Gives the objects with these names the project of their directory, and queues those that have contents elsewhere.
pub fn tag_entries(set: &mut SetEngine, now: Timestamp, dir: &Gfid, names: &[Vec<u8>]) -> Result<(), Stop> {
    let outer = match set.store.meta(dir) {
        Err(Errno::ESTALE) => return Ok(()),
        meta => meta?.project,
    };
    let mut steps = Vec::new();
    for name in names {
        let meta = match set.native(dir, name) {
            Ok(Some(meta)) => meta,
            // A damaged name has been reported, and counts nothing.
            Ok(None) | Err(Stop::Failed(Errno::EIO)) => continue,
            Err(error) => return Err(error),
        };
        let (project, is_striped) = (proper_project(set, &meta, outer), meta.flags & IS_STRIPED != 0);
        let is_wrong = project != meta.project;
        steps.extend(is_wrong.then_some(Step::Tag { gfid: meta.gfid.0, project }));
        if meta.project != outer && meta.kind != Kind::Directory {
            outside_names::note_apart(set, &meta.gfid, if is_wrong { meta.project } else { outer });
        }
        if is_striped {
            set.store.note_if_resizing(meta.gfid);
        }
        let is_due = match meta.kind {
            Kind::Directory => is_wrong || has_other_parent(set, &meta.gfid, outer),
            _ => is_striped && is_wrong,
        };
        if is_due {
            set.quotas.queue.push(meta.gfid, set.id);
        }
    }
    if steps.is_empty() { Ok(()) } else { set.commit(None, now, steps, Outcome::default()).map(drop) }
}

/// The rule.
pub struct QuotaBoundaries;

impl Rule for QuotaBoundaries {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        if set.quotas.table.all.is_empty() || change.author().is_none() {
            return Ok(());
        }
        for step in change.steps() {
            let (from, to) = match step {
                Step::Move { from, to, .. } | Step::Exchange { from, to, .. } => (from.parent(), to.parent()),
                Step::Link { gfid, place } => (Gfid(*gfid), place.parent()),
                _ => continue,
            };
            let (Ok(from), Ok(to)) = (set.store.meta(&from), set.store.meta(&to)) else { continue };
            let table = set.quotas.table.clone();
            // Objects inside a new boundary may not have its project yet, so only the end of the round can tell.
            wait_if(from.project != to.project && table.round.is_some_and(|round| round.is_closing))?;
            if table.boundary(from.project) != table.boundary(to.project)
                && !(matches!(step, Step::Link { .. })
                    && outside_names::may_link(set, &from.gfid, from.project, to.project))
            {
                return Err(Errno::EXDEV.into());
            }
            // The round has to know this life of the set, or it would not notice that the queue was lost.
            let is_watched = set.quotas.queue.asked_in == Some((table.step, set.life()));
            wait_if(from.project != to.project && table.round.is_some() && !is_watched)?;
        }
        Ok(())
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        if !set.quotas.table.all.is_empty() {
            change.steps().iter().for_each(|step| note_step(set, step));
        }
    }
}

fn note_step(set: &mut SetEngine, step: &Step) {
    let note = |set: &mut SetEngine, gfid: &[u8; 16], place: &Place| _ = note_entry(set, &place.parent(), &Gfid(*gfid));
    match step {
        Step::Make { place, object } if !place.name.is_empty() => {
            if let Some(dir) = set.store.meta(&place.parent()).ok().filter(|dir| dir.project != object.project) {
                set.quotas.queue.push(dir.gfid, dir.home);
            }
        }
        Step::Move { gfid, to: place, .. } | Step::Link { gfid, place } => note(set, gfid, place),
        Step::Exchange { first, from, second, to } => {
            note(set, first, to);
            note(set, second, from);
        }
        Step::Finish { items, is_committed, .. } => {
            for item in items {
                if let Item::Move { gfid, from, to } = item {
                    note(set, gfid, if *is_committed { to } else { from });
                }
            }
        }
        Step::Handover(HandoverStep::Arrive { gfid, places } | HandoverStep::AddNames { gfid, places }) => {
            places.iter().for_each(|place| note(set, &gfid.0, place));
            // The round may have looked for it at both of its homes in vain.
            let has_contents = |meta: Meta| meta.kind == Kind::Directory || meta.flags & IS_STRIPED != 0;
            if set.quotas.table.round.is_some() && set.store.meta(gfid).is_ok_and(has_contents) {
                set.quotas.queue.push(*gfid, set.id);
            }
        }
        _ => {}
    }
}
