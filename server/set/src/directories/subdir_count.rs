//! Checks a directory's count of subdirectories name by name, while programs go on changing the directory.
//!
//! It finds the number of subdirectories at its start. The listing counts those that stay as they were. Any other is counted
//! just before its first change, unless the listing has passed it, and is ignored from then on.

use crate::admission::rules::Rule;
use crate::commit::Change;
use crate::{SetEngine, Stop};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Item, Old, Step};
use brickfs_replication::key::Key;
use brickfs_store::limit::Limit;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// With more changed subdirectories than this, the count fails.
const CHANGED_MAX: Limit<usize> = Limit { real: 1 << 20, small: 8 };

/// A count that is under way. Dropping it ends it.
pub struct SubdirCount(Arc<Mutex<Tally>>);

/// The counts of a set.
pub(super) type Running = Vec<Weak<Mutex<Tally>>>;

pub(super) struct Tally {
    dir: Gfid,
    life: u64,
    /// What the directory's record said at the start.
    stored: u32,
    counted: u32,
    last_name: Vec<u8>,
    changed: BTreeSet<Gfid>,
    is_void: bool,
}

impl SubdirCount {
    /// Call it before the directory is listed.
    pub fn begin(set: &mut SetEngine, dir: Gfid) -> Result<SubdirCount, Stop> {
        let (life, stored, last_name, changed) =
            (set.life(), set.store.meta(&dir)?.subdirs, Vec::new(), BTreeSet::new());
        let tally = Arc::new(Mutex::new(Tally { dir, life, stored, counted: 0, last_name, changed, is_void: false }));
        set.directories.counts.retain(|count| count.strong_count() > 0);
        set.directories.counts.push(Arc::downgrade(&tally));
        Ok(SubdirCount(tally))
    }

    /// Only taken under the shard's lock.
    fn lock(&self) -> MutexGuard<'_, Tally> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the next name in byte order.
    pub fn add(&self, set: &mut SetEngine, name: Vec<u8>) -> Result<(), Stop> {
        let mut tally = self.lock();
        let subdir = set.native(&tally.dir, &name)?.filter(|meta| meta.kind == Kind::Directory);
        tally.counted += u32::from(subdir.is_some_and(|meta| !tally.changed.contains(&meta.gfid)));
        tally.last_name = name;
        Ok(())
    }

    /// Corrects the record after the last name. Returns whether it was wrong, or `Retry` if that is unknown.
    pub fn finish(&self, set: &mut SetEngine, now: Timestamp) -> Result<bool, Stop> {
        let Tally { dir, life, stored, counted, is_void, .. } = *self.lock();
        if is_void || life != set.life() {
            return Err(Stop::UNAVAILABLE);
        }
        if counted != stored {
            // Another count of the directory would apply the same correction again.
            running(set).iter().map(SubdirCount::lock).for_each(|mut other| other.is_void |= other.dir == dir);
            let subdirs = Some(set.store.meta(&dir)?.subdirs.saturating_add(counted).saturating_sub(stored));
            set.commit(None, now, vec![Step::TouchDir { gfid: dir.0, subdirs }], Default::default())?;
        }
        Ok(counted != stored)
    }
}

fn running(set: &SetEngine) -> Vec<SubdirCount> {
    set.directories.counts.iter().filter_map(Weak::upgrade).map(SubdirCount).collect()
}

/// The admission rule that shows changes to the counts.
pub struct WatchSubdirs;

impl Rule for WatchSubdirs {
    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        for count in running(set) {
            let mut tally = count.lock();
            for gfid in change.steps().iter().flat_map(relocated) {
                tally.is_void = tally.is_void || tally.note(set, change, Gfid(gfid)).is_err();
            }
        }
    }
}

impl Tally {
    fn note(&mut self, set: &mut SetEngine, change: &Change, gfid: Gfid) -> Result<(), Stop> {
        if self.changed.contains(&gfid) || set.store.meta(&gfid).is_ok_and(|meta| meta.kind != Kind::Directory) {
            return Ok(());
        }
        let is_inside =
            |key: &Key| matches!(key, Key::Entry { parent: dir, .. } | Key::Touch { gfid: dir } if *dir == self.dir);
        let is_undo = |step: &Step| matches!(step, Step::Finish { is_committed: false, .. });
        match set.store.dir_place(&gfid)?.filter(|(parent, _)| *parent == self.dir) {
            Some((_, name)) if name > self.last_name => {
                self.counted += u32::from(set.native(&self.dir, &name)?.is_some_and(|meta| meta.gfid == gfid));
            }
            None if !change.keys().iter().any(is_inside) && !change.steps().iter().any(is_undo) => return Ok(()),
            Some(_) | None => {}
        }
        self.changed.insert(gfid);
        if self.changed.len() > CHANGED_MAX.get() { Err(Stop::UNAVAILABLE) } else { Ok(()) }
    }
}

/// The objects that may be directories, and that a step creates, removes, renames or hands over.
fn relocated(step: &Step) -> Vec<[u8; 16]> {
    let of_item = |item: &Item| match item {
        Item::Name { old: Old::Native(gfid, Kind::Directory), .. } | Item::Close { gfid } => Some(*gfid),
        Item::Move { gfid, .. } | Item::Handover { gfid, .. } => Some(*gfid),
        Item::Name { .. } | Item::Drop { .. } => None,
    };
    match step {
        Step::Make { object, .. } if object.kind == Kind::Directory => vec![object.gfid],
        Step::RemoveDir { gfid } => vec![*gfid],
        Step::Move { gfid, replaced, .. } => replaced.iter().map(|(gfid, _)| *gfid).chain([*gfid]).collect(),
        Step::Exchange { first, second, .. } => vec![*first, *second],
        Step::Finish { items, .. } => items.iter().filter_map(of_item).collect(),
        Step::Handover(step) => vec![step.gfid().0],
        _ => Vec::new(),
    }
}
