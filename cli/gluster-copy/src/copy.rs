//! The actions `copy` and `repair`, which make the target equal to the source.
//!
//! Files are changed in place, so a large one needs no room for a second copy. A file that an interruption leaves half written
//! has no record, and the next run compares it. Everything is synced one by one, because FUSE does not pass `syncfs` on.

use crate::attributes::Attributes;
use crate::compare::are_equal_specials;
use crate::contents::Contents;
use crate::links::{FirstName, Links};
use crate::mounts::Pair;
use crate::node::{Fault, Node};
use crate::pool::lock;
use crate::report::Report;
use crate::survey::Tally;
use crate::walk::{Directory, Place, Visitor};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode};

pub struct Copier<'a> {
    pub contents: &'a Contents<'a>,
    pub links: Links,
    pub target_root: &'a Node,
    /// An earlier run may have left changes unsynced, so even equal files and directories are synced.
    pub syncs_all: bool,
    /// The state of the source that this run has copied.
    pub source_tally: &'a Tally<'a>,
    pub report: &'a Report,
}

impl Copier<'_> {
    fn remove(&self, place: Place<'_>, target: Node) -> Result<u64, Fault> {
        place.parent.set_written();
        place.parent.nodes.target.remove(place.name, target)
    }

    /// Returns `target` if it fits. Otherwise removes it.
    fn keep_if(
        &self,
        place: Place<'_>,
        target: Option<Node>,
        fits: impl FnOnce(&Node) -> Result<bool, Fault>,
    ) -> Result<Option<Node>, Fault> {
        match target {
            Some(target) if fits(&target)? => return Ok(Some(target)),
            Some(target) => drop(self.remove(place, target)?),
            None => place.parent.set_written(),
        }
        Ok(None)
    }

    fn count_update(&self, is_updated: bool) {
        self.report.count(|counts| counts.updated += u64::from(is_updated));
    }

    fn link(&self, place: Place<'_>, first: &FirstName, target: Option<Node>) -> Result<(), Fault> {
        if self.keep_if(place, target, |target| Ok(target.stat().inode == first.target_inode))?.is_none() {
            let (original, parent) = (self.target_root.descend(&first.path)?, &place.parent.nodes.target);
            // This follows the link in `/proc`, but not the original if that is a symbolic link.
            parent.check("link", fs::linkat(CWD, original.path(), parent, place.name, AtFlags::SYMLINK_FOLLOW))?;
            self.count_update(true);
        }
        Ok(())
    }

    fn regular(
        &self,
        place: Place<'_>,
        source: &Node,
        wanted: &Attributes,
        target: Option<Node>,
    ) -> Result<Node, Fault> {
        let (mut target, created) = match target {
            Some(target) => (target, None),
            None => place.parent.nodes.target.create(place.name).map(|(node, file)| (node, Some(file)))?,
        };
        let outcome = self.contents.copy(place.path, Pair { source, target: &target }, created)?;
        let is_updated = wanted.apply(&target, outcome.differed)?;
        if is_updated || self.syncs_all {
            match &outcome.target {
                Some(file) => target.check("sync", file.sync_all())?,
                None => target.sync()?,
            }
        }
        if is_updated {
            target.refresh()?;
        }
        self.contents.record(Pair { source, target: &target }, &outcome)?;
        self.count_update(is_updated);
        Ok(target)
    }

    fn special(
        &self,
        place: Place<'_>,
        source: &Node,
        wanted: &Attributes,
        target: Option<Node>,
    ) -> Result<Node, Fault> {
        let (parent, stat, is_new) = (&place.parent.nodes.target, source.stat(), target.is_none());
        let target = match target {
            Some(target) => target,
            None => {
                let created = match stat.kind {
                    FileType::Symlink => fs::symlinkat(source.link_text()?, parent, place.name),
                    kind => fs::mknodat(parent, place.name, kind, Mode::RUSR | Mode::WUSR, stat.device),
                };
                parent.check("create", created)?;
                parent.existing_child(place.name)?
            }
        };
        if wanted.apply(&target, is_new)? {
            // It cannot be opened for a sync of its own.
            place.parent.set_written();
            self.count_update(true);
        }
        Ok(target)
    }
}

impl Visitor for Copier<'_> {
    fn extra(&self, place: Place<'_>, target: Node) -> Result<(), Fault> {
        let removed = self.remove(place, target)?;
        self.report.count(|counts| counts.removed += removed);
        Ok(())
    }

    fn file(&self, place: Place<'_>, source: &Node, target: Option<Node>) -> Result<(), Fault> {
        // This comes first, so that a write during the copy counts as a later change.
        self.source_tally.add(place.path, source.stat())?;
        let group = self.links.group(source.stat())?;
        let mut first = lock(&group);
        if let Some(first) = &*first {
            self.link(place, first, target)?;
        } else {
            let wanted = Attributes::of(source)?;
            let target = self.keep_if(place, target, |target| {
                Ok(target.stat().kind == source.stat().kind
                    && are_equal_specials(Pair { source, target })?
                    && self.links.claim(source.stat(), target.stat(), place.path).is_none())
            })?;
            let target = match source.stat().kind {
                FileType::RegularFile => self.regular(place, source, &wanted, target)?,
                _ => self.special(place, source, &wanted, target)?,
            };
            *first = Some(FirstName { path: place.path.to_owned(), target_inode: target.stat().inode });
        }
        Ok(())
    }

    fn enter(&self, place: Place<'_>, source: &Node, target: Option<Node>) -> Result<Option<Node>, Fault> {
        self.source_tally.add(place.path, source.stat())?;
        if let Some(target) = self.keep_if(place, target, |target| Ok(target.stat().is_dir()))? {
            return Ok(Some(target));
        }
        let parent = &place.parent.nodes.target;
        parent.check("create", fs::mkdirat(parent, place.name, Mode::RWXU))?;
        parent.existing_child(place.name).map(Some)
    }

    fn leave(&self, directory: &Directory) -> Result<(), Fault> {
        let Pair { source, target } = &directory.nodes;
        let is_updated = Attributes::of(source)?.apply(target, directory.is_written())?;
        if is_updated || self.syncs_all {
            target.sync()?;
        }
        self.count_update(is_updated);
        Ok(())
    }
}
