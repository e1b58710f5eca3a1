//! Ties a brick's path to the directory that was opened there.
//!
//! A mount, an unmount or a rename can make a path lead elsewhere at any time. So every call of `fs` that takes a path
//! looks it up in a table of this process, and reaches anything below an anchored directory through its descriptor.
//! Callers keep and print the operator's path. They own no descriptor, so they cannot keep a released disk mounted.
//!
//! ```text
//!              Anchor::new           the last anchor is dropped, and the path leads elsewhere
//! not listed ──────────────▶ open ────────────────────────────────────────────────────────────▶ displaced
//!     ▲                        │ it is dropped, and the path is unchanged                           │
//!     └────────────────────────┴──────────────── the brick is at its path again, or `forget` ───────┘
//! ```
//!
//! Calls below a displaced path fail with ENODEV. Background work that outlives its brick therefore neither writes to
//! another disk, nor takes that disk's contents for the brick's. Nothing can cover a simulated disk, so it has no anchors.

use super::{File, Stat};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, Result};
use rustix::path::Arg as _;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

const OPEN_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Has at most one entry for each brick path. No disk is used and no `Opened` is dropped under this lock.
static TABLE: Mutex<BTreeMap<PathBuf, Entry>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The path whose entry this thread ignores.
    static BYPASSED: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

#[derive(Clone)]
struct Entry {
    /// Dead if the path is displaced.
    opened: Weak<Opened>,
    /// Recognises the brick when it returns. Its device number may have changed by then.
    is_wanted: Arc<dyn Fn(&File) -> bool + Send + Sync>,
}

struct Opened {
    path: PathBuf,
    dir: File,
    /// From the opening, because a file system that has shut down answers no fstat(2).
    stat: Stat,
}

fn table() -> MutexGuard<'static, BTreeMap<PathBuf, Entry>> {
    TABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes the entry of a path, unless a later anchor has replaced it.
fn remove(path: &Path, opened: *const Opened) {
    let mut table = table();
    if table.get(path).is_some_and(|entry| entry.opened.as_ptr() == opened) {
        table.remove(path);
    }
}

fn opened_at(path: &Path) -> Option<Arc<Opened>> {
    table().get(path)?.opened.upgrade()
}

fn open_by_path(path: &Path) -> Result<File> {
    bypass(path, || super::open(path, OPEN_FLAGS, Mode::empty()))
}

impl Opened {
    fn is(&self, found: &Stat) -> bool {
        (found.st_dev, found.st_ino) == (self.stat.st_dev, self.stat.st_ino)
    }

    fn is_displaced(&self) -> bool {
        let leads_elsewhere = match bypass(&self.path, || super::lstat(&self.path)) {
            Ok(found) => !self.is(&found),
            // Other errors do not say whose disk has failed. A test write through the anchor finds that out.
            Err(error) => matches!(error, Errno::NOENT | Errno::NOTDIR),
        };
        // A directory that was deleted cannot return.
        leads_elsewhere && !super::fstat(&self.dir).is_ok_and(|own| own.st_nlink == 0)
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        if !self.is_displaced() {
            remove(&self.path, self);
        }
    }
}

/// While it exists, its path means the directory that was there when it was created.
pub struct Anchor {
    _opened: Option<Arc<Opened>>,
}

impl Anchor {
    /// Anchors the directory that is at a path now. ENODEV unless that `is_wanted`, and while another directory is
    /// anchored there: a copy of an open brick must not take its place.
    pub fn new(path: &Path, is_wanted: impl Fn(&File) -> bool + Send + Sync + 'static) -> Result<Anchor> {
        let dir = open_by_path(path)?;
        if dir.as_linux().is_err() {
            return Ok(Anchor { _opened: None });
        }
        if !is_wanted(&dir) {
            return Err(Errno::NODEV);
        }
        let stat = super::fstat(&dir)?;
        let mut table = table();
        let earlier = table.get(path).and_then(|entry| entry.opened.upgrade());
        let opened = match &earlier {
            Some(earlier) if earlier.is(&stat) => earlier.clone(),
            Some(_) => {
                drop(table);
                return Err(Errno::NODEV);
            }
            None => Arc::new(Opened { path: path.to_owned(), dir, stat }),
        };
        table.insert(path.to_owned(), Entry { opened: Arc::downgrade(&opened), is_wanted: Arc::new(is_wanted) });
        drop(table);
        Ok(Anchor { _opened: Some(opened) })
    }

    /// A further anchor of the directory that is anchored at exactly this path, if there is one.
    pub fn share(path: &Path) -> Option<Anchor> {
        opened_at(path).map(|opened| Anchor { _opened: Some(opened) })
    }
}

/// Whether a path no longer leads to the directory that is anchored there, or was when its last anchor was dropped.
/// This may wait for a disk.
pub fn is_displaced(path: &Path) -> bool {
    match opened_at(path) {
        Some(opened) => opened.is_displaced(),
        None => table().contains_key(path),
    }
}

/// Frees a path for a new use, after a displaced brick at or above it has left the cluster.
pub fn forget(path: &Path) {
    table().retain(|anchored, entry| entry.opened.strong_count() > 0 || !path.starts_with(anchored));
}

/// Runs work on whatever is at a brick's path now, such as looking for the brick or preparing a new disk for it.
pub fn bypass<T>(path: &Path, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<PathBuf>);
    impl Drop for Restore {
        fn drop(&mut self) {
            BYPASSED.set(self.0.take());
        }
    }
    let _restore = Restore(BYPASSED.replace(Some(path.to_owned())));
    work()
}

/// Runs a call with a path that leads through the anchor above `path`, if there is one. The call must not keep that path.
/// Code outside `fs` needs this only to hand a path to a library.
pub fn follow<T>(path: &Path, call: impl FnOnce(&Path) -> T) -> Result<T> {
    // The store's most frequent calls have such paths, see `proc_path`.
    if path.as_os_str().as_bytes().starts_with(b"/proc/") {
        return Ok(call(path));
    }
    let found = BYPASSED.with_borrow(|bypassed| {
        let table = table();
        let mut tops = path.ancestors().filter(|top| bypassed.as_deref() != Some(*top));
        tops.find_map(|top| Some((top, table.get(top)?.clone())))
    });
    let Some((top, entry)) = found else { return Ok(call(path)) };
    let through = |dir: &File| {
        let below = path.strip_prefix(top).ok().filter(|below| !below.as_os_str().is_empty());
        let name = below.unwrap_or(Path::new(".")).as_os_str().as_bytes();
        call(&PathBuf::from(OsString::from_vec(super::proc_path(dir, name))))
    };
    // This reference keeps the descriptor's number from being reused during the call.
    if let Some(opened) = entry.opened.upgrade() {
        return Ok(through(&opened.dir));
    }
    let returned = open_by_path(top).ok().filter(|dir| (entry.is_wanted)(dir)).ok_or(Errno::NODEV)?;
    remove(top, entry.opened.as_ptr());
    Ok(through(&returned))
}

/// `follow` for a system call.
pub(super) fn follow_call<T>(path: &CStr, call: impl FnOnce(&CStr) -> Result<T>) -> Result<T> {
    follow(Path::new(OsStr::from_bytes(path.to_bytes())), |path| path.into_with_c_str(call))?
}

#[cfg(test)]
mod tests;
