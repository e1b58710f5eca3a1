//! Reads a directory tree through descriptors, so that no link is followed and no path becomes too long.

use crate::fs::{self, Entry, File};
use brickfs_common::attr::{Kind, Timestamp};
use rustix::fs::{AtFlags, OFlags, Statx, StatxFlags, StatxTimestamp, Timespec, Timestamps};
use rustix::io::{Errno, Result};

/// The entries of a directory that are sorted at a time.
const BATCH_ENTRIES: usize = 1 << 16;
/// A longer path is shown without its beginning.
const SHOWN_CHARS_MAX: usize = 300;

/// A name in the tree, with the attributes that its object had when it was found.
pub struct Object<'a> {
    /// The directory that holds the name.
    pub dir: &'a File,
    pub name: &'a [u8],
    /// That directory as an object; `None` for the root.
    pub parent: Option<&'a Object<'a>>,
    pub stat: Statx,
    /// The path for calls that take no descriptor.
    path: Vec<u8>,
}

impl<'a> Object<'a> {
    pub fn root(root: &'a File) -> Result<Object<'a>> {
        Object::at(root, b".", None)
    }

    pub fn at(dir: &'a File, name: &'a [u8], parent: Option<&'a Object<'a>>) -> Result<Object<'a>> {
        // The last two flags keep a nested mount from being triggered, and a dead one from blocking.
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
        let stat = rustix::fs::statx(dir.as_linux()?, name, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME)?;
        Ok(Object { dir, name, parent, stat, path: fs::proc_path(dir, name) })
    }

    pub fn kind(&self) -> Kind {
        Kind::from_mode(self.stat.stx_mode.into()).unwrap_or(Kind::File)
    }

    /// The path from the root, as one line.
    pub fn shown(&self) -> String {
        self.shown_with(b"")
    }

    /// The same for an entry of this directory.
    pub fn shown_with(&self, entry: &[u8]) -> String {
        let objects = std::iter::successors(Some(self), |object| object.parent);
        let mut names: Vec<&[u8]> = std::iter::once(entry).chain(objects.map(|object| object.name)).collect();
        names.retain(|name| !name.is_empty());
        names.reverse();
        one_line(&names.join(&b'/'))
    }

    /// Opens this directory.
    pub fn open(&self) -> Result<File> {
        fs::open_beneath(self.dir, self.name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME)
    }

    /// Whether the entry `path` of `dir` is a link to this object.
    pub fn is_at(&self, dir: &File, path: &str) -> Result<bool> {
        match fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
            found => Ok(found?.st_ino == self.stat.stx_ino),
        }
    }

    pub fn xattr_names(&self) -> Result<Vec<Vec<u8>>> {
        let list = fs::read_growing(|buffer| fs::llistxattr(&self.path[..], buffer))?;
        Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
    }

    pub fn xattr(&self, name: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        match fs::read_growing(|buffer| fs::lgetxattr(&self.path[..], name.as_ref(), buffer)) {
            Err(Errno::NODATA) => Ok(None),
            value => value.map(Some),
        }
    }

    pub fn set_xattr(&self, name: impl AsRef<[u8]>, value: &[u8]) -> Result<()> {
        fs::lsetxattr(&self.path[..], name.as_ref(), value)
    }

    pub fn remove_xattr(&self, name: impl AsRef<[u8]>) -> Result<()> {
        fs::lremovexattr(&self.path[..], name.as_ref())
    }

    pub fn set_times(&self, atime: Timestamp, mtime: Timestamp) -> Result<()> {
        fs::lutimens(&self.path[..], &times(atime, mtime))
    }
}

/// The entries of an open directory. Each batch is in the order of the inodes, which saves a hard disk most seeks.
pub fn entries(dir: &File) -> Result<impl Iterator<Item = Result<Entry>> + use<>> {
    let mut listing = fs::entries(fs::dup(dir)?)?;
    let batches = std::iter::from_fn(move || {
        let mut batch: Vec<Result<Entry>> = listing.by_ref().take(BATCH_ENTRIES).collect();
        batch.sort_unstable_by_key(|entry| entry.as_ref().map_or(0, |entry| entry.inode));
        (!batch.is_empty()).then_some(batch)
    });
    Ok(batches.fuse().flatten())
}

/// Whether a path below a directory exists.
pub fn has_entry(dir: &File, path: &str) -> Result<bool> {
    match fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
        found => found.map(|_| true),
    }
}

/// Whether an entry is a directory without entries.
pub fn is_empty_dir(dir: &File, name: &[u8]) -> Result<bool> {
    match fs::open_beneath(dir, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(false),
        opened => Ok(fs::entries(opened?)?.next().transpose()?.is_none()),
    }
}

pub fn timestamp(time: StatxTimestamp) -> Timestamp {
    Timestamp { sec: time.tv_sec, nsec: time.tv_nsec }
}

pub fn times(atime: Timestamp, mtime: Timestamp) -> Timestamps {
    let timespec = |time: Timestamp| Timespec { tv_sec: time.sec, tv_nsec: time.nsec.into() };
    Timestamps { last_access: timespec(atime), last_modification: timespec(mtime) }
}

/// Users' text without control characters, and of limited length.
pub fn one_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).replace(char::is_control, "?");
    match text.chars().count().checked_sub(SHOWN_CHARS_MAX) {
        Some(excess) => format!("...{}", text.chars().skip(excess).collect::<String>()),
        None => text,
    }
}
