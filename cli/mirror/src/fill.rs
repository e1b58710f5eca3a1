//! The second pass of a cycle. It walks the new snapshot, and gives the target every name, block and attribute that it lacks.
//!
//! An ordinary cycle compares with the old snapshot, at the source. The first one and `--verify` compare with the target itself,
//! and are the only pass then.

use super::attributes;
use super::contents::{Contents, Step};
use super::files::{Files, object_of};
use super::listing::{Entry, Listing, is_same_version, next_of_both};
use super::meter::Meter;
use super::place::{Origin, Placed, Placer, is_linked};
use super::prune::Changed;
use super::target::{HOLDING, Target};
use super::tasks::{self, Node, Pass, Position, Tasks, lock};
use anyhow::{Context as _, ensure};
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
    /// Whether its contents and attributes are updated through this name.
    updates: AtomicBool,
    placed: Mutex<Option<Arc<Placed>>>,
}

impl Item {
    fn new(origin: Option<Origin>, updates: bool) -> Item {
        Item { origin, updates: AtomicBool::new(updates), placed: Mutex::default() }
    }
}

/// See the module.
pub struct Fill<'a> {
    /// The snapshot that the target equalled before the first pass.
    old: Option<&'a Files>,
    new: &'a Files,
    target: &'a Target,
    placer: Placer<'a>,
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
    ) -> anyhow::Result<Fill<'a>> {
        let (placer, generation) = (Placer::new(new, target)?, target.files.map().layout.generation);
        Ok(Fill { old, new, target, placer, meter, generation })
    }

    /// Runs the pass from a position. It leaves the root's attributes alone.
    pub fn run(
        &self,
        (from, changed): (&Position, &Changed),
        checkpoint: &mut dyn FnMut(Position) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let root = Node::root(self.new.stat(self.new.root())?, Item::new(None, false));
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
        if before.is_some() && !walk.changed.may_contain(directory.attr.gfid) {
            return Ok(false);
        }
        let compared = self.old.unwrap_or(&self.target.files);
        let mut before = before.map(|before| Listing::new(compared, before, from.first_cookie()));
        let mut after = Some(Listing::new(self.new, object_of(&directory.attr), from.first_cookie()));
        let mut differs = from.first_cookie() > 0;
        loop {
            let entry = next_of_both(&mut before, &mut after).with_context(|| directory.path())?;
            if self.old.is_none() && before.is_some() {
                self.check_layout()?;
            }
            let Some(entry) = entry else { return Ok(differs) };
            self.meter.count(|counts| counts.examined += 1)?;
            differs |= entry.before.as_ref().map(|attr| attr.gfid) != entry.after.as_ref().map(|attr| attr.gfid);
            if directory.place.is_some() || entry.name.as_bytes() != HOLDING.as_bytes() {
                self.visit(walk, directory, entry, from)?;
            }
        }
    }

    /// A listing of the target can miss a name that moves between sets.
    fn check_layout(&self) -> anyhow::Result<()> {
        let map = self.target.files.map();
        ensure!(
            !map.is_moving() && map.layout.generation == self.generation,
            "the target cannot be compared while it is rebalanced: try again afterwards"
        );
        Ok(())
    }

    fn visit(
        &self,
        walk: &mut Walk<'_, 'a>,
        parent: &Arc<Node<Item>>,
        entry: Entry,
        from: &Position,
    ) -> anyhow::Result<()> {
        let Entry { cookie, name, before, after } = entry;
        let Some(new) = after else {
            let Some(extra) = before.filter(|_| self.old.is_none()) else { return Ok(()) };
            return walk.tasks.finish(parent.child((cookie, name), extra, Item::new(None, false))?);
        };
        let origin = match (self.old, before) {
            (None, before) => Origin::Listed(before),
            (Some(_), Some(old)) if old.gfid == new.gfid => Origin::Kept(old),
            (Some(old), _) => {
                let found = old.find(object_of(&new)).with_context(|| format!("'{name}' in {}", parent.path()))?;
                found.map_or(Origin::Created, Origin::Moved)
            }
        };
        let is_same = origin.old().is_some_and(|old| is_same_version(old, &new));
        let (is_settled, from) = (is_same && matches!(origin, Origin::Kept(_)), from.within(cookie, &new));
        if new.kind == Kind::Directory {
            let before = origin.directory();
            let node = parent.child((cookie, name), new, Item::new(Some(origin), false))?;
            if !self.walk(walk, &node, before, &from)? && is_settled {
                return Ok(());
            }
            node.item.updates.store(true, Ordering::Relaxed);
            return walk.tasks.finish(node);
        }
        if is_settled {
            return Ok(());
        }
        let updates = !is_same && walk.is_first_name(&new);
        let node = parent.child((cookie, name), new, Item::new(Some(origin), updates))?;
        if updates && node.attr.kind == Kind::File && from.offset() < node.attr.size {
            self.submit_contents(walk.tasks, &node, from.offset()).with_context(|| node.path())?;
        }
        walk.tasks.finish(node)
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
        Contents { new: (self.new, &node.attr), base: old.unwrap_or(target), target, meter: self.meter }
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
        let placed = self.placer.place((self.parent_of(parent)?, name), &node.attr, origin)?;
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
}

impl Pass for Fill<'_> {
    type Item = Item;
    /// `None` stands for all of a small file.
    type Part = Option<Step>;

    fn work(&self, node: &Node<Item>, part: Option<Step>) -> anyhow::Result<()> {
        let placed = self.place(node)?;
        let contents = self.contents(node, &placed);
        match part {
            Some(step) => contents.apply(step),
            None => contents.plan(0, &mut |step| contents.apply(step)),
        }
    }

    fn finish(&self, node: &Node<Item>) -> anyhow::Result<()> {
        let Some((parent, name)) = &node.place else { return Ok(()) };
        let updates = node.item.updates.load(Ordering::Relaxed);
        match &node.item.origin {
            None => self.target.remove(self.parent_of(parent)?, name, &node.attr)?,
            Some(Origin::Kept(_)) if !updates => return Ok(()),
            Some(_) if !updates => drop(self.place(node)?),
            Some(_) => attributes::copy((self.new, &node.attr), &self.target.files, &*self.place(node)?)?,
        }
        self.meter.count(|counts| counts.changes += 1)
    }
}
