//! The second pass of a cycle. It walks the new snapshot, and gives the target every name, block and attribute that it lacks.
//!
//! An ordinary cycle compares with the old snapshot, at the source. The first one and `--verify` compare with the target itself,
//! and are the only pass then. So does any cycle where the copy is stale or damaged. What cannot be copied becomes a gap.

use super::attributes::{self, Refused};
use super::contents::{Contents, Step};
use super::damage::Damage;
use super::files::{Files, catch_damage, object_of};
use super::gaps::{ALL, Aspect, Gap, Gaps, NONE, is_reserved};
use super::listing::{Entry, Listing, is_same_version, next_of_both};
use super::meter::Meter;
use super::origins::Origins;
use super::place::{Origin, Placed, Placer, is_linked};
use super::prune::Changed;
use super::target::Target;
use super::tasks::{self, Node, Pass, Position, Tasks, lock};
use anyhow::{Context as _, anyhow};
use brickfs_common::attr::{Attr, Kind, SetAttr};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A larger file is shared between the threads, and resumes where it was interrupted.
const WHOLE_BYTES_MAX: u64 = 16 << 20;
/// How many files with names yet to come are remembered. A forgotten one is compared again.
const LINKED_MAX: usize = 800_000;

/// A name of the new snapshot.
pub struct Item {
    /// `None` for a name that only the target has.
    origin: Option<Origin>,
    cookie: u64,
    /// Whether an attempt to place it has failed.
    is_unplaced: AtomicBool,
    /// Whether its contents and attributes are updated through this name.
    updates: AtomicBool,
    placed: Mutex<Option<Arc<Placed>>>,
}

impl Item {
    fn new(cookie: u64, origin: Option<Origin>, updates: bool) -> Item {
        Item {
            origin,
            cookie,
            is_unplaced: AtomicBool::new(false),
            updates: AtomicBool::new(updates),
            placed: Mutex::default(),
        }
    }
}

/// See the module.
pub struct Fill<'a> {
    /// The snapshot that the target equalled before the first pass.
    old: Option<&'a Files>,
    new: &'a Files,
    target: &'a Target,
    placer: Placer<'a>,
    gaps: &'a Gaps<'a>,
    damage: Damage,
    meter: &'a Meter,
    /// The target's layout when the pass began.
    generation: u64,
}

/// The state of the walking thread.
struct Walk<'a, 'b> {
    tasks: &'a Tasks<'a, Fill<'b>>,
    changed: &'a Changed,
    /// The files with several names that have been updated, and how many of their names are yet to come.
    linked: HashMap<Gfid, u32>,
}

impl Walk<'_, '_> {
    fn is_first_name(&mut self, attr: &Attr) -> bool {
        if !is_linked(attr) {
            return true;
        }
        if self.linked.len() >= LINKED_MAX {
            self.linked.clear();
        }
        let known = self.linked.remove(&attr.gfid);
        let left = known.unwrap_or(attr.nlink) - 1;
        self.linked.extend((left > 0).then_some((attr.gfid, left)));
        known.is_none()
    }
}

impl<'a> Fill<'a> {
    /// Prepares the pass.
    pub fn new(
        old: Option<&'a Files>,
        new: &'a Files,
        target: &'a Target,
        meter: &'a Meter,
        gaps: &'a Gaps<'a>,
    ) -> anyhow::Result<Fill<'a>> {
        let (placer, generation) = (Placer::new(new, target, old.is_some())?, target.files.map().layout.generation);
        Ok(Fill { old, new, target, placer, gaps, damage: Damage::ask(&target.files)?, meter, generation })
    }

    /// Runs the pass from a position. It leaves the root's attributes alone.
    pub fn run(
        &self,
        (from, changed): (&Position, &Changed),
        checkpoint: &mut dyn FnMut(Position) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let root = Node::root(self.new.stat(self.new.root())?, Item::new(0, None, false));
        let unknown = Changed::UNKNOWN;
        let changed = if self.gaps.has_stale() || !self.damage.is_empty() { &unknown } else { changed };
        let before = self.old.unwrap_or(&self.target.files).root();
        let walk = |tasks: &Tasks<'_, Self>| {
            self.walk(&mut Walk { tasks, changed, linked: HashMap::new() }, &root, Some(before), from).map(drop)
        };
        tasks::run(self, walk, checkpoint)
    }

    /// Compares a new directory with `before`. Returns whether their names differ.
    fn walk(
        &self,
        walk: &mut Walk<'_, 'a>,
        directory: &Arc<Node<Item>>,
        before: Option<ObjectRef>,
        from: &Position,
    ) -> anyhow::Result<bool> {
        catch_damage(self.compare(walk, directory, before, from))?.or_else(|error| {
            self.gaps.record(Gap(Aspect::Names, directory.attr.gfid, ALL), &directory.path(), &error).map(|()| true)
        })
    }

    fn compare(
        &self,
        walk: &mut Walk<'_, 'a>,
        directory: &Arc<Node<Item>>,
        mut before: Option<ObjectRef>,
        from: &Position,
    ) -> anyhow::Result<bool> {
        let gfid = directory.attr.gfid;
        let mut old = self.old.filter(|_| !matches!(directory.item.origin, Some(Origin::Listed(_))));
        if old.is_some() && before.is_some() && !walk.changed.may_contain(gfid) {
            return Ok(false);
        }
        let is_stale = old.is_some() && self.gaps.is_stale(&Gap(Aspect::Names, gfid, NONE));
        if is_stale && self.gaps.is_stale(&Gap(Aspect::Names, gfid, ALL)) {
            (old, before) = (None, Some(self.parent_of(directory)?));
        } else if is_stale {
            self.remove_leftovers(directory)?;
        }
        let compared = old.unwrap_or(&self.target.files);
        let mut before = before.map(|before| Listing::new(compared, before, from.first_cookie()));
        let mut after = Some(Listing::new(self.new, object_of(&directory.attr), from.first_cookie()));
        let mut differs = is_stale || from.first_cookie() > 0;
        loop {
            let entry = next_of_both(&mut before, &mut after).with_context(|| directory.path())?;
            if old.is_none() && before.is_some() {
                self.target.files.check_layout(self.generation)?;
            }
            if after.as_ref().is_some_and(Listing::has_omissions) {
                let error = anyhow!("a file in it has damaged metadata: see 'brickctl volume status' at the source");
                self.gaps.record(Gap(Aspect::Names, gfid, NONE), &directory.path(), &error)?;
            }
            let Some(entry) = entry else { return Ok(differs) };
            self.meter.count(|counts| counts.examined += 1)?;
            differs |= entry.before.as_ref().map(|attr| attr.gfid) != entry.after.as_ref().map(|attr| attr.gfid);
            let gap = Gap::entry(gfid, entry.cookie);
            if !is_reserved(directory.place.is_none(), &entry.name)
                && let Err(error) = catch_damage(self.visit(walk, directory, (old, entry), from))?
            {
                self.gaps.record(gap, &directory.path(), &error)?;
            }
        }
    }

    /// Removes the names that only the copy of a directory has. The old snapshot does not show those that are stale.
    fn remove_leftovers(&self, directory: &Node<Item>) -> anyhow::Result<()> {
        let copy = self.parent_of(directory)?;
        let mut before = Some(Listing::new(&self.target.files, copy, 0));
        let mut after = Some(Listing::new(self.new, object_of(&directory.attr), 0));
        loop {
            let entry = next_of_both(&mut before, &mut after)?;
            self.target.files.check_layout(self.generation)?;
            let Some(Entry { cookie, name, before: found, after: new, damage, .. }) = entry else { return Ok(()) };
            self.meter.count(|counts| counts.examined += 1)?;
            let result = match (found, new, damage) {
                (_, _, Some(error)) => Err(error),
                (Some(extra), None, None) if !is_reserved(directory.place.is_none(), &name) => {
                    self.target.remove(copy, &name, &extra).with_context(|| format!("entry '{name}'"))
                }
                _ => Ok(()),
            };
            if let Err(error) = catch_damage(result)? {
                self.gaps.record(Gap::entry(directory.attr.gfid, cookie), &directory.path(), &error)?;
            }
        }
    }

    /// `old` is the snapshot that the entry was compared with, unless that was the target.
    fn visit(
        &self,
        walk: &mut Walk<'_, 'a>,
        parent: &Arc<Node<Item>>,
        (old, mut entry): (Option<&Files>, Entry),
        from: &Position,
    ) -> anyhow::Result<()> {
        if let Some(error) = entry.damage.take() {
            return Err(error);
        }
        let (cookie, name) = (entry.cookie, entry.name.clone());
        let Some(new) = entry.after.take() else {
            let Some(extra) = entry.before.filter(|_| old.is_none()) else { return Ok(()) };
            return walk.tasks.finish(parent.child((cookie, name), extra, Item::new(cookie, None, false))?);
        };
        let origin = match old {
            None => Origin::Listed(entry.before),
            Some(old) => Origins { old, target: &self.target.files, holding: self.placer.holding(), gaps: self.gaps }
                .find(parent.attr.gfid, &entry, &new, || self.parent_of(parent))
                .with_context(|| format!("'{name}' in {}", parent.path()))?,
        };
        let is_same = self.is_up_to_date(&origin, &new) && !self.damage.may_affect(&new);
        let (is_settled, from) = (is_same && matches!(origin, Origin::Kept(_)), from.within(cookie, &new));
        if new.kind == Kind::Directory {
            let before = origin.directory();
            let node = parent.child((cookie, name), new, Item::new(cookie, Some(origin), false))?;
            if !self.walk(walk, &node, before, &from)? && is_settled {
                return Ok(());
            }
            node.item.updates.store(true, Ordering::Relaxed);
            return walk.tasks.finish(node);
        }
        if is_settled {
            return Ok(());
        }
        // Next to stale names, the names of one file may lead to different copies.
        let updates = !is_same && (walk.is_first_name(&new) || self.gaps.has_stale_names());
        // The copy under a stale name may be replaced, although an earlier attempt has written a part of it.
        let offset = if self.old.is_some() && matches!(origin, Origin::Listed(_)) { 0 } else { from.offset() };
        let node = parent.child((cookie, name), new, Item::new(cookie, Some(origin), updates))?;
        if updates && node.attr.kind == Kind::File && offset < node.attr.size {
            self.or_record(&node, self.submit_contents(walk.tasks, &node, offset)).with_context(|| node.path())?;
        }
        walk.tasks.finish(node)
    }

    fn is_up_to_date(&self, origin: &Origin, new: &Attr) -> bool {
        origin.old().is_some_and(|old| is_same_version(old, new))
            && !self.gaps.is_stale(&Gap(Aspect::Data, new.gfid, NONE))
    }

    /// Turns an error that concerns only this node into a gap.
    fn or_record(&self, node: &Node<Item>, result: anyhow::Result<()>) -> anyhow::Result<()> {
        if let Some(error) = result.as_ref().err().filter(|error| error.is::<Refused>()) {
            return self.gaps.record(Gap(Aspect::Data, node.attr.gfid, NONE), &node.path(), error);
        }
        let Err(error) = catch_damage(result)? else { return Ok(()) };
        // The file's other names have left the update to this one.
        if is_linked(&node.attr) && node.item.updates.load(Ordering::Relaxed) {
            self.gaps.record(Gap(Aspect::Data, node.attr.gfid, ALL), &node.path(), &error)?;
        }
        // One gap covers everything below a directory that cannot be placed.
        let mut upwards = std::iter::successors(Some(node), |node| node.place.as_ref().map(|(parent, _)| &**parent));
        let failed = upwards.find(|node| node.item.is_unplaced.load(Ordering::Relaxed)).unwrap_or(node);
        let Some((parent, _)) = &failed.place else { return Err(error) };
        self.gaps.record(Gap::entry(parent.attr.gfid, failed.item.cookie), &failed.path(), &error)
    }

    fn submit_contents(&self, tasks: &Tasks<'_, Self>, node: &Arc<Node<Item>>, offset: u64) -> anyhow::Result<()> {
        if node.attr.size <= WHOLE_BYTES_MAX {
            return tasks.part(node, 0, None);
        }
        let placed = self.place(node)?;
        self.contents(node, &placed).plan(offset, &mut |step| tasks.part(node, step.start(), Some(step)))
    }

    fn contents<'b>(&'b self, node: &'b Node<Item>, placed: &'b Placed) -> Contents<'b> {
        let old = self.old.zip(node.item.origin.as_ref().and_then(Origin::old));
        let target = (&self.target.files, &placed.attr);
        let mut stale = self.gaps.stale_data(node.attr.gfid);
        stale.extend_from_slice(self.damage.of(&placed.attr));
        stale.sort_by_key(|range| range.start);
        Contents {
            new: (self.new, &node.attr),
            old,
            stale,
            gaps: self.gaps,
            path: node.path(),
            target,
            meter: self.meter,
        }
    }

    fn parent_of(&self, parent: &Node<Item>) -> anyhow::Result<ObjectRef> {
        Ok(if parent.place.is_none() { self.target.files.root() } else { object_of(&self.place(parent)?.attr) })
    }

    /// Makes sure that the node's name exists on the target, once.
    fn place(&self, node: &Node<Item>) -> anyhow::Result<Arc<Placed>> {
        let mut known = lock(&node.item.placed);
        if let Some(placed) = &*known {
            return Ok(placed.clone());
        }
        let ((parent, name), origin) =
            node.place.as_ref().zip(node.item.origin.as_ref()).context("nothing to place")?;
        let placed = self.placer.place((self.parent_of(parent)?, name), &node.attr, origin);
        let placed = placed.inspect_err(|_| node.item.is_unplaced.store(true, Ordering::Relaxed))?;
        // The repair clears the target's mark and moves the mtime, which a later attempt may have to set back.
        if !self.damage.of(&placed.attr).is_empty() {
            self.gaps.mark_stale(Gap(Aspect::Data, node.attr.gfid, NONE))?;
        }
        // The threads write a large file in any order.
        if node.attr.size > WHOLE_BYTES_MAX
            && placed.attr.size < node.attr.size
            && node.item.updates.load(Ordering::Relaxed)
        {
            let extend = SetAttr { size: Some(node.attr.size), ..SetAttr::default() };
            self.target.files.set_attr(object_of(&placed.attr), extend)?;
        }
        Ok(known.insert(Arc::new(placed)).clone())
    }

    fn copy_part(&self, node: &Node<Item>, part: Option<Step>) -> anyhow::Result<()> {
        let placed = self.place(node)?;
        let contents = self.contents(node, &placed);
        match part {
            Some(step) => contents.apply(step),
            None => contents.plan(0, &mut |step| contents.apply(step)),
        }
    }

    fn complete(&self, node: &Node<Item>) -> anyhow::Result<()> {
        let Some((parent, name)) = &node.place else { return Ok(()) };
        let updates = node.item.updates.load(Ordering::Relaxed);
        match &node.item.origin {
            None => self.target.remove(self.parent_of(parent)?, name, &node.attr)?,
            Some(Origin::Kept(_)) if !updates => return Ok(()),
            Some(_) if !updates => drop(self.place(node)?),
            Some(origin) => {
                let placed = self.place(node)?;
                // It merely has the size of a damaged file.
                if node.attr.kind == Kind::File && self.is_up_to_date(origin, &node.attr) {
                    return Ok(());
                }
                attributes::copy((self.new, &node.attr), &self.target.files, &placed)?;
            }
        }
        self.meter.count(|counts| counts.changes += 1)
    }
}

impl Pass for Fill<'_> {
    type Item = Item;
    /// `None` stands for all of a small file.
    type Part = Option<Step>;

    fn work(&self, node: &Node<Item>, part: Option<Step>) -> anyhow::Result<()> {
        self.or_record(node, self.copy_part(node, part))
    }

    fn finish(&self, node: &Node<Item>) -> anyhow::Result<()> {
        self.or_record(node, self.complete(node))
    }
}
