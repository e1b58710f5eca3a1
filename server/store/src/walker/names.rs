//! Lists a directory in bounded steps. A name that exists throughout is returned once. Access times do not change.

use super::damage::list_readable;
use super::list;
use super::window::Window;
use crate::format::DOT_DIR;
use crate::fs::{self, Entries, File};
use crate::posix::records::read_dir_handle;
use crate::posix::{errno, handle_path};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::META_XATTR;
use rustix::fs::{Mode, OFlags};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Deeper directories are not read ahead.
const DEPTH_MAX: usize = 256;

/// Reads the inode and the record of a directory entry into the kernel's cache.
pub(super) fn warm(dir: &File, path: &[u8]) {
    fs::getxattrat(dir, path, META_XATTR, &mut []).ok();
}

/// Follows a directory's handles to the root and its path back, which caches both. A rename can make it fail or go astray.
pub fn find_dir(brick: &Path, dot: &File, gfid: &Gfid) -> Option<File> {
    let (mut names, mut at) = (Vec::new(), *gfid);
    while at != Gfid::ROOT {
        let text = fs::readlinkat(dot, format!("handles/{}.d", handle_path(&at))).ok()?;
        let (parent, name) = read_dir_handle(&text).filter(|_| names.len() < DEPTH_MAX)?;
        names.push(name);
        at = parent;
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // The parent of `dot` would be the root of a mount that covers the brick.
    let root = fs::open(brick, flags, Mode::empty()).ok()?;
    names.iter().rev().try_fold(root, |dir, name| {
        warm(&dir, name);
        fs::open_beneath(&dir, &name[..], flags).ok()
    })
}

/// The names of a directory in the order of the disk. It reads the directory once, but has no position.
pub struct Names {
    gfid: Gfid,
    dir: Option<Arc<File>>,
    claims: Option<PathBuf>,
    unread: Option<Vec<Entries>>,
    skips_damage: bool,
}

impl Names {
    /// The physical names of a directory that `HealStore::dir_to_list` has opened. This does not use the disk.
    pub fn new(gfid: Gfid, dir: Option<Arc<File>>) -> Names {
        Names { gfid, dir, claims: None, unread: None, skips_damage: false }
    }

    /// Says whether damaged blocks are left out instead of failing the listing.
    pub fn skipping_damage(self, skips_damage: bool) -> Names {
        Names { skips_damage, ..self }
    }

    /// Adds the names that have claims. A name that has both comes twice, unless the names are `sorted`.
    pub fn with_claims(self, brick: &Path) -> Names {
        Names { claims: Some(brick.join(DOT_DIR).join("claims")), ..self }
    }

    /// The names that follow `after` in byte order. The empty name precedes all.
    pub fn sorted(self, after: Vec<u8>) -> SortedNames {
        SortedNames { names: self, after, window: Window::new() }
    }

    /// Up to `max` further names; `None` at the end. After an error, the listing starts again.
    pub fn step(&mut self, max: usize) -> Result<Option<Vec<Vec<u8>>>, Errno> {
        let (mut unread, mut names) = (self.unread.take().map_or_else(|| self.open(), Ok)?, Vec::new());
        while let Some(listing) = unread.last_mut().filter(|_| names.len() < max) {
            match listing.next().transpose().map_err(errno)? {
                Some(entry) => names.extend(Some(entry.name).filter(|name| self.is_listed(name))),
                None => drop(unread.pop()),
            }
        }
        self.unread = Some(unread);
        Ok(Some(names).filter(|names| !names.is_empty()))
    }

    /// Reads what these names lead to into the kernel's cache, so that the store does not wait for it under the lock.
    pub fn warm(&self, names: &[Vec<u8>]) {
        let claims = self.claims.as_ref().and_then(|claims| File::open(claims.join(self.gfid.hex())).ok());
        for dir in self.dir.as_deref().into_iter().chain(&claims) {
            names.iter().for_each(|name| warm(dir, name));
        }
    }

    fn is_listed(&self, name: &[u8]) -> bool {
        self.gfid != Gfid::ROOT || name != DOT_DIR.as_bytes()
    }

    fn open(&self) -> Result<Vec<Entries>, Errno> {
        let claims = self.claims.as_ref().map(File::open).transpose()?;
        let list = if self.skips_damage { list_readable } else { list };
        let listings =
            [claims.map(|claims| list(&claims, &self.gfid.hex())), self.dir.as_ref().map(|dir| list(dir, "."))];
        listings.into_iter().flatten().filter(|listing| !matches!(listing, Err(Errno::ENOENT))).collect()
    }
}

/// The names of a directory in byte order, so that the last one is a position on any replica. It reads the directory once
/// for every half million names.
pub struct SortedNames {
    names: Names,
    after: Vec<u8>,
    window: Window<Vec<u8>>,
}

impl SortedNames {
    /// Leaves out damaged blocks from now on.
    pub fn skip_damage(&mut self) {
        self.names.skips_damage = true;
    }

    /// The last name that was returned.
    pub fn position(&self) -> &[u8] {
        &self.after
    }

    /// Up to `max` further names, perhaps none; `None` at the end. After an error it can be repeated.
    pub fn step(&mut self, max: usize) -> Result<Option<Vec<Vec<u8>>>, Errno> {
        let is_next = |name: &Vec<u8>| *name > self.after && self.names.is_listed(name);
        if self.window.fill(|| self.names.open(), |_, name| Some(name).filter(is_next))?
            && self.window.first().is_none()
        {
            return Ok(None);
        }
        let mut names = Vec::new();
        while names.len() < max
            && let Some(name) = self.window.pop()
        {
            if name > self.after {
                self.after.clone_from(&name);
                names.push(name);
            }
        }
        Ok(Some(names))
    }

    /// See `Names::warm`.
    pub fn warm(&self, names: &[Vec<u8>]) {
        self.names.warm(names);
    }
}
