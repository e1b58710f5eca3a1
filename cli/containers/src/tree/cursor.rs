//! Resolving paths in a tree under construction, one component at a time from open directories. The kernel never follows
//! a symbolic link here, so no path can lead outside the tree.

use super::DEPTH_MAX;
use anyhow::{Context as _, bail, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

/// The kernel's limit for one path.
const SYMLINKS_MAX: usize = 40;

/// The components of a path that stays inside the tree.
pub fn names_of(path: &Path) -> anyhow::Result<Vec<&OsStr>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name),
            Component::CurDir => {}
            Component::ParentDir => bail!("a path with '..' could lead outside the image"),
            Component::RootDir | Component::Prefix(_) => bail!("an absolute path leads outside the image"),
        }
    }
    ensure!(names.len() <= DEPTH_MAX, "it is nested more than {DEPTH_MAX} directories deep");
    Ok(names)
}

/// The open directories from the root down to the one that was used last.
pub struct Cursor {
    root: OwnedFd,
    open: Vec<(OsString, OwnedFd)>,
    /// Whether symbolic links are resolved as if the tree were `/`. Otherwise one that leaves the tree is an error.
    pub is_chroot: bool,
}

impl Cursor {
    /// A cursor at `root`.
    pub fn new(root: OwnedFd) -> Cursor {
        Cursor { root, open: Vec::new(), is_chroot: false }
    }

    /// The directory that was entered last.
    pub fn current(&self) -> BorrowedFd<'_> {
        self.open.last().map_or(self.root.as_fd(), |(_, directory)| directory.as_fd())
    }

    /// Its path in the tree, without symbolic links.
    pub fn path(&self) -> PathBuf {
        self.open.iter().map(|(name, _)| name).collect()
    }

    /// Opens a directory, creating it and its parents where they are missing.
    pub fn enter(&mut self, names: &[&OsStr]) -> anyhow::Result<BorrowedFd<'_>> {
        let shared = self.open.iter().zip(names).take_while(|((open, _), name)| open == *name).count();
        self.open.truncate(shared);
        let mut links = 0;
        names[shared..].iter().try_for_each(|name| self.descend(name, &mut links))?;
        Ok(self.current())
    }

    fn descend(&mut self, name: &OsStr, links: &mut usize) -> anyhow::Result<()> {
        ensure!(self.open.len() < DEPTH_MAX, "it is nested more than {DEPTH_MAX} directories deep");
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = || rustix::fs::openat(self.current(), name, flags, Mode::empty());
        let directory = match open() {
            Err(Errno::NOENT) => {
                let mode = Mode::from_raw_mode(0o755);
                rustix::fs::mkdirat(self.current(), name, mode)?;
                let directory = open()?;
                rustix::fs::fchmod(&directory, mode)?; // whatever the umask is
                directory
            }
            Err(Errno::NOTDIR | Errno::LOOP) => return self.follow(name, links),
            opened => opened?,
        };
        self.open.push((name.to_owned(), directory));
        Ok(())
    }

    fn follow(&mut self, link: &OsStr, links: &mut usize) -> anyhow::Result<()> {
        let target = rustix::fs::readlinkat(self.current(), link, Vec::new());
        let target = target.ok().with_context(|| format!("{link:?} is not a directory"))?;
        *links += 1;
        ensure!(*links <= SYMLINKS_MAX, "the symbolic link {link:?} forms a loop");
        for component in Path::new(OsStr::from_bytes(target.as_bytes())).components() {
            match component {
                Component::Normal(name) => self.descend(name, links)?,
                Component::CurDir => {}
                Component::ParentDir if !self.open.is_empty() => drop(self.open.pop()),
                _ if self.is_chroot => self.open.clear(),
                _ => bail!("a path through the symbolic link {link:?} could lead outside the image"),
            }
        }
        Ok(())
    }
}
