//! The action `compare`, which lists differences and changes neither volume.

use crate::attributes::Attributes;
use crate::contents::Contents;
use crate::links::{FirstName, Links};
use crate::mounts::Pair;
use crate::node::{Fault, Node};
use crate::pool::lock;
use crate::report::Report;
use crate::walk::{Directory, Place, Visitor};
use rustix::fs::FileType;
use std::path::Path;

pub struct Comparer<'a> {
    pub contents: &'a Contents<'a>,
    pub links: Links,
    pub report: &'a Report,
}

impl Comparer<'_> {
    /// Returns `target` if it exists and has the type of `source`. Otherwise reports the difference.
    fn counterpart(&self, path: &Path, source: &Node, target: Option<Node>) -> Option<Node> {
        match target {
            Some(target) if target.stat().kind == source.stat().kind => return Some(target),
            Some(_) => self.report.difference("types differ", path),
            None => self.report.difference("only in the source", path),
        }
        None
    }

    fn compare_attributes(&self, path: &Path, nodes: Pair<&Node>) -> Result<(), Fault> {
        for what in Attributes::of(nodes.source)?.differences(nodes.target)? {
            self.report.difference(&format!("{what} differ"), path);
        }
        Ok(())
    }

    fn have_equal_contents(&self, path: &Path, nodes: Pair<&Node>) -> Result<bool, Fault> {
        let (source, target) = (nodes.source.stat(), nodes.target.stat());
        if source.kind != FileType::RegularFile {
            return are_equal_specials(nodes);
        }
        if source.size != target.size {
            return Ok(false);
        }
        let outcome = self.contents.compare(path, nodes)?;
        self.contents.record(nodes, &outcome)?;
        Ok(!outcome.differed)
    }
}

impl Visitor for Comparer<'_> {
    fn extra(&self, place: Place<'_>, _: Node) -> Result<(), Fault> {
        self.report.difference("only in the target", place.path);
        Ok(())
    }

    fn file(&self, Place { path, .. }: Place<'_>, source: &Node, target: Option<Node>) -> Result<(), Fault> {
        let Some(target) = self.counterpart(path, source, target) else { return Ok(()) };
        let group = self.links.group(source.stat())?;
        let mut first = lock(&group);
        let other_name = match &*first {
            Some(first) if first.target_inode == target.stat().inode => return Ok(()),
            Some(first) => Some(first.path.clone()),
            None => self.links.claim(source.stat(), target.stat(), path),
        };
        if let Some(other_name) = other_name {
            [&other_name, path].iter().for_each(|name| self.report.difference("hard links differ", name));
        }
        first.get_or_insert_with(|| FirstName { path: path.to_owned(), target_inode: target.stat().inode });
        drop(first);
        let nodes = Pair { source, target: &target };
        self.compare_attributes(path, nodes)?;
        if !self.have_equal_contents(path, nodes)? {
            self.report.difference("contents differ", path);
        }
        Ok(())
    }

    fn enter(&self, place: Place<'_>, source: &Node, target: Option<Node>) -> Result<Option<Node>, Fault> {
        Ok(self.counterpart(place.path, source, target))
    }

    fn leave(&self, directory: &Directory) -> Result<(), Fault> {
        self.compare_attributes(&directory.path, directory.nodes.as_ref())
    }
}

/// Compares the targets of two symbolic links, or the numbers of two devices. Other types have nothing to compare.
pub fn are_equal_specials(Pair { source, target }: Pair<&Node>) -> Result<bool, Fault> {
    Ok(match source.stat().kind {
        FileType::Symlink => source.link_text()? == target.link_text()?,
        FileType::BlockDevice | FileType::CharacterDevice => source.stat().device == target.stat().device,
        _ => true,
    })
}
