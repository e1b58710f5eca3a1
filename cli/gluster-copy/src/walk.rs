//! Walks both trees together, and hands each name to a `Visitor`, which copies or compares it.

use crate::mounts::Pair;
use crate::node::{Fault, Node};
use crate::pool::{self, Found};
use crate::report::Report;
use crate::watch::Watch;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A directory that exists in both volumes.
pub struct Directory {
    pub path: PathBuf,
    pub nodes: Pair<Node>,
    is_written: AtomicBool,
}

impl Directory {
    /// Notes a change of an entry in the target.
    pub fn set_written(&self) {
        self.is_written.store(true, Ordering::Relaxed);
    }

    pub fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Relaxed)
    }
}

/// A name in a `Directory`.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub parent: &'a Directory,
    pub name: &'a OsStr,
    pub path: &'a Path,
}

pub trait Visitor: Sync {
    /// Handles a name that only the target has.
    fn extra(&self, place: Place<'_>, target: Node) -> Result<(), Fault>;
    /// Handles a name of anything but a directory.
    fn file(&self, place: Place<'_>, source: &Node, target: Option<Node>) -> Result<(), Fault>;
    /// Returns the directory of the target to descend into, if there is one.
    fn enter(&self, place: Place<'_>, source: &Node, target: Option<Node>) -> Result<Option<Node>, Fault>;
    /// Handles a directory's own attributes, after all its names.
    fn leave(&self, directory: &Directory) -> Result<(), Fault>;
}

struct Task {
    parent: Arc<Directory>,
    name: OsString,
    is_listed: Pair<bool>,
}

pub struct Walk<'a> {
    pub visitor: &'a dyn Visitor,
    pub watch: &'a Watch<'a>,
    pub report: &'a Report,
}

impl Walk<'_> {
    /// Reports each name that fails, and continues with the others until the watch raises its alarm.
    pub fn run(&self, roots: Pair<&Node>, jobs: usize) {
        let path = Path::new(".");
        let first = roots
            .source
            .duplicate()
            .and_then(|source| self.list(path, Pair { source, target: roots.target.duplicate()? }));
        pool::run(jobs, self.or_report(path, first), |task| {
            if self.watch.has_alarm() {
                return Found::nothing();
            }
            let path = task.parent.path.join(&task.name);
            let found = self.visit(Place { parent: &task.parent, name: &task.name, path: &path }, task.is_listed);
            self.report.count(|counts| counts.checked += 1);
            self.release(task.parent);
            self.or_report(&path, found)
        });
    }

    fn or_report(&self, path: &Path, found: Result<Found<Task>, Fault>) -> Found<Task> {
        found.unwrap_or_else(|fault| {
            self.report.fault(path, &fault);
            Found::nothing()
        })
    }

    fn visit(&self, place: Place<'_>, is_listed: Pair<bool>) -> Result<Found<Task>, Fault> {
        let parents = &place.parent.nodes;
        // A listing alone never proves that a name is gone, because GlusterFS leaves out what a brick fails to list.
        let source = parents.source.child(place.name)?;
        let target = if is_listed.target { parents.target.child(place.name)? } else { None };
        match (source, target) {
            (None, _) if is_listed.source => return Err(Fault::Vanished),
            (None, Some(target)) if self.watch.check() => self.visitor.extra(place, target)?,
            (None, _) => {}
            (Some(source), target) if source.stat().is_dir() => {
                if let Some(target) = self.visitor.enter(place, &source, target)? {
                    return self.list(place.path, Pair { source, target });
                }
            }
            (Some(source), target) => self.visitor.file(place, &source, target)?,
        }
        Ok(Found::nothing())
    }

    fn list(&self, path: &Path, nodes: Pair<Node>) -> Result<Found<Task>, Fault> {
        let (sources, targets) = (nodes.source.list()?, nodes.target.list()?);
        let parent = Arc::new(Directory { path: path.to_owned(), nodes, is_written: AtomicBool::new(false) });
        let mut found = Found::nothing();
        let task = |name, source, target| Task { parent: parent.clone(), name, is_listed: Pair { source, target } };
        // Removals come first, because they make room.
        for entry in targets.iter().filter(|it| sources.binary_search_by(|other| other.name.cmp(&it.name)).is_err()) {
            found.add(task(entry.name.clone(), false, true), false);
        }
        for entry in sources {
            let is_in_target = targets.binary_search_by(|other| other.name.cmp(&entry.name)).is_ok();
            found.add(task(entry.name, true, is_in_target), entry.is_dir);
        }
        self.release(parent);
        Ok(found)
    }

    /// The last task of a directory finishes it.
    fn release(&self, directory: Arc<Directory>) {
        if let Some(directory) = Arc::into_inner(directory)
            && let Err(fault) = self.visitor.leave(&directory)
        {
            self.report.fault(&directory.path, &fault);
        }
    }
}
