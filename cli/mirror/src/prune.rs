//! The first pass of a cycle. It walks the old snapshot, and takes every name from the target that the new one lacks or gives to
//! another object. An object that lives on elsewhere goes to the holding directory, a directory with all that stays in it.
//!
//! The pass adds no name to the tree. When it is repeated, a name that still exists therefore means the old object.
//!
//! It leaves stale names to the second pass, and marks a name as stale if damage keeps it from dealing with it.

use super::files::{Files, catch_damage, object_of, unless};
use super::gaps::{ALL, Aspect, Gap, Gaps, NONE, is_reserved};
use super::listing::{Entry, Listing, is_same_version, next_of_both};
use super::meter::Meter;
use super::target::{Diverged, Target, held_name};
use super::tasks::{self, Node, Pass, Position, Tasks, lock};
use anyhow::{Context as _, ensure};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

const CHANGED_MAX: usize = 500_000;

/// The directories at or below which the snapshots differ, so that the second pass need not list the others.
pub struct Changed(Option<HashSet<Gfid>>);

impl Changed {
    /// Every directory may have changed.
    pub const UNKNOWN: Changed = Changed(None);

    /// Whether the second pass has to list a directory.
    pub fn may_contain(&self, directory: Gfid) -> bool {
        self.0.as_ref().is_none_or(|known| known.contains(&directory))
    }

    fn add(&mut self, directory: Gfid) {
        self.0.take_if(|known| known.insert(directory) && known.len() > CHANGED_MAX);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// A directory that keeps its name.
    Stays,
    /// A file that keeps its name and may gain others.
    Linked,
    /// It loses this name and has another.
    Moves,
    Deleted,
}

/// A name of the old snapshot.
pub struct Item {
    fate: Fate,
    cookie: u64,
    /// A directory's copy on the target, once it has been looked up. It is gone if an earlier attempt has removed it.
    copy: Mutex<Option<Option<ObjectRef>>>,
}

/// See the module.
pub struct Prune<'a> {
    /// The snapshot that the target equals.
    pub old: &'a Files,
    /// The snapshot that it is to equal.
    pub new: &'a Files,
    /// The target.
    pub target: &'a Target,
    /// Its holding directory.
    pub holding: ObjectRef,
    /// The cycle's progress.
    pub meter: &'a Meter,
    /// What is stale.
    pub gaps: &'a Gaps<'a>,
}

impl Prune<'_> {
    /// Runs the pass from a position.
    pub fn run(
        &self,
        from: &Position,
        checkpoint: &mut dyn FnMut(Position) -> anyhow::Result<()>,
    ) -> anyhow::Result<Changed> {
        if !self.gaps.has_stale_names() {
            let changed = self.run_from(from, checkpoint)?;
            if !self.gaps.has_stale_names() {
                return Ok(changed);
            }
        }
        // A stale name may be a link to any file, so all that have several names must be held.
        self.run_from(&Position::default(), checkpoint)
    }

    fn run_from(
        &self,
        from: &Position,
        checkpoint: &mut dyn FnMut(Position) -> anyhow::Result<()>,
    ) -> anyhow::Result<Changed> {
        let mut changed = if *from == Position::default() { Changed(Some(HashSet::new())) } else { Changed::UNKNOWN };
        let root =
            Node::root(self.old.stat(self.old.root())?, Item { fate: Fate::Stays, cookie: 0, copy: Mutex::default() });
        let walk =
            |tasks: &Tasks<'_, Self>| self.walk(tasks, &root, Some(self.new.root()), from, &mut changed).map(drop);
        tasks::run(self, walk, checkpoint)?;
        Ok(changed)
    }

    /// Compares an old directory with itself in the new snapshot. Returns whether anything differs at or below it.
    fn walk(
        &self,
        tasks: &Tasks<'_, Self>,
        directory: &Arc<Node<Item>>,
        new: Option<ObjectRef>,
        from: &Position,
        changed: &mut Changed,
    ) -> anyhow::Result<bool> {
        let mut before = Some(Listing::new(self.old, object_of(&directory.attr), from.first_cookie()));
        let mut after = new.map(|new| Listing::new(self.new, new, from.first_cookie()));
        let (gfid, mut differs) = (directory.attr.gfid, false);
        loop {
            let Ok(entry) = catch_damage(next_of_both(&mut before, &mut after)).with_context(|| directory.path())?
            else {
                return self.gaps.mark_stale(Gap(Aspect::Names, gfid, ALL)).map(|()| true);
            };
            if before.as_ref().is_some_and(Listing::has_omissions) {
                self.gaps.mark_stale(Gap(Aspect::Names, gfid, NONE))?;
            }
            differs |= after.as_ref().is_some_and(Listing::has_omissions);
            let Some(entry) = entry else { break };
            self.meter.count(|counts| counts.examined += 1)?;
            if entry.is_before_damaged || entry.damage.is_some() {
                self.gaps.mark_stale(Gap::entry(gfid, entry.cookie))?;
            }
            if self.gaps.is_stale(&Gap::entry(gfid, entry.cookie))
                || is_reserved(directory.place.is_none(), &entry.name)
            {
                continue;
            }
            let Entry { cookie, name, before: Some(old), after, .. } = entry else {
                differs = true;
                continue;
            };
            let (kept, is_directory) = (after.filter(|new| new.gfid == old.gfid), old.kind == Kind::Directory);
            let is_same = kept.as_ref().is_some_and(|new| is_same_version(&old, new));
            differs |= !is_same;
            let (fate, new) = match kept {
                Some(new) if is_directory => (Fate::Stays, Some(new)),
                Some(new) if new.nlink > 1 && (!is_same || self.gaps.has_stale_names()) => (Fate::Linked, None),
                Some(_) => continue,
                None => {
                    let found = catch_damage(self.new.find(object_of(&old)));
                    let Ok(found) = found.with_context(|| format!("'{name}' in {}", directory.path()))? else {
                        self.gaps.mark_stale(Gap::entry(gfid, cookie))?;
                        continue;
                    };
                    (if found.is_some() { Fate::Moves } else { Fate::Deleted }, found)
                }
            };
            let node = directory.child((cookie, name), old, Item { fate, cookie, copy: Mutex::default() })?;
            if is_directory {
                differs |=
                    self.walk(tasks, &node, new.as_ref().map(object_of), &from.within(cookie, &node.attr), changed)?;
            }
            if fate != Fate::Stays {
                tasks.finish(node)?;
            }
        }
        if differs && new.is_some() {
            changed.add(directory.attr.gfid);
        }
        Ok(differs)
    }

    /// Finds a directory's copy on the target.
    fn copy_of(&self, node: &Node<Item>) -> anyhow::Result<Option<ObjectRef>> {
        let files = &self.target.files;
        let Some((parent, name)) = &node.place else { return Ok(Some(files.root())) };
        let mut known = lock(&node.item.copy);
        if let Some(copy) = *known {
            return Ok(copy);
        }
        let mut found = self.copy_of(parent)?.map(|parent| files.lookup(parent, name)).transpose()?.flatten();
        if found.is_none() && node.item.fate == Fate::Moves {
            found = files.lookup(self.holding, &held_name(node.attr.gfid)?)?;
        }
        ensure!(found.as_ref().map_or(node.item.fate == Fate::Deleted, |attr| attr.kind == Kind::Directory), Diverged);
        Ok(*known.insert(found.as_ref().map(object_of)))
    }

    fn take_away(&self, node: &Node<Item>) -> anyhow::Result<()> {
        let Some((parent, name)) = node.place.as_ref().filter(|_| node.item.fate != Fate::Stays) else { return Ok(()) };
        let Some(parent) = self.copy_of(parent)? else { return Ok(()) };
        let (files, held) = (&self.target.files, held_name(node.attr.gfid)?);
        match node.item.fate {
            Fate::Stays => {}
            Fate::Linked => {
                _ = files.link(object_of(&files.lookup(parent, name)?.ok_or(Diverged)?), self.holding, &held)?
            }
            Fate::Moves => {
                let renamed = unless(&[Errno::ENOENT], files.rename((parent, name), (self.holding, &held)));
                // Another name of the file is already there.
                if unless(&[Errno::EEXIST], renamed)?.is_none() {
                    files.unlink(parent, name)?;
                }
            }
            // Stale names may be left in it.
            Fate::Deleted if node.attr.kind == Kind::Directory && self.gaps.has_stale_names() => {
                if let Some(copy) = files.lookup(parent, name)? {
                    self.target.remove(parent, name, &copy)?;
                }
            }
            Fate::Deleted if node.attr.kind == Kind::Directory => ensure!(files.rmdir(parent, name)?, Diverged),
            Fate::Deleted => files.unlink(parent, name)?,
        }
        self.meter.count(|counts| counts.changes += u64::from(node.item.fate == Fate::Deleted))
    }
}

impl Pass for Prune<'_> {
    type Item = Item;
    type Part = Infallible;

    fn work(&self, _: &Node<Item>, part: Infallible) -> anyhow::Result<()> {
        match part {}
    }

    fn finish(&self, node: &Node<Item>) -> anyhow::Result<()> {
        match (catch_damage(self.take_away(node))?, &node.place) {
            (Err(_), Some((parent, _))) => self.gaps.mark_stale(Gap::entry(parent.attr.gfid, node.item.cookie)),
            (result, _) => result,
        }
    }
}
