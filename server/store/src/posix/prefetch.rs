//! Finds out whether the metadata for a lookup is in memory, and reads it without the store if it is not.
//!
//! One walk does both. As a probe, it stops at the first path that is not in the kernel's dentry cache. The walk only fills
//! caches, so it ignores errors and concurrent changes: the lookup that follows deals with them.

use super::dirs::limbo_gfid;
use super::records::read_dir_handle;
use super::{LARGE_DIR_BYTES, PosixStore, dir_handle_path, handle_path, open_dir, read_meta, read_names};
use crate::Metadata;
use crate::checksums::Checksums;
use crate::fs::{self, File};
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::META_XATTR;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use std::sync::Arc;

/// Deeper directories are not prefetched. Damaged handles can form a cycle.
const DEPTH_MAX: usize = 64;

/// A probe has met something that only the disk has.
struct Uncached;

/// A walk over the metadata of one brick.
#[derive(Clone)]
pub(super) struct Walk {
    root: Arc<File>,
    dot: Arc<File>,
    checksums: Checksums,
    is_probe: bool,
}

/// See `BrickStore::prefetcher`.
pub(super) fn prefetcher(store: &mut PosixStore, wanted: Metadata<'_>) -> Option<Box<dyn FnOnce() + Send>> {
    let (probe, Metadata { object, names }) = (store.probe.as_ref()?, wanted);
    if store.files.contains(&object) && store.checksums.is_row_cached(&object) {
        return None;
    }
    let dir = store.dirs.get(&object).cloned();
    // Probing every name would double the cost of a cached listing.
    probe.visit(object, dir.clone(), names.last().copied()).err()?;
    let (walk, writeback) = (Walk { is_probe: false, ..probe.clone() }, store.writeback.clone());
    let names = Vec::from_iter(names.iter().map(|name| name.to_vec()));
    Some(Box::new(move || _ = writeback.foreground(|| walk.visit(object, dir, names.iter().map(Vec::as_slice)))))
}

/// See `BrickStore::listing_prefetcher`.
pub(super) fn listing_prefetcher(store: &mut PosixStore, gfid: &Gfid) -> Option<Box<dyn FnOnce() + Send>> {
    store.probe.as_ref()?;
    let (dir, writeback) = (store.dir_if_here(gfid).ok()??, store.writeback.clone());
    fs::fstat(&dir).ok().filter(|stat| stat.st_blocks > 0 && stat.st_size <= LARGE_DIR_BYTES)?;
    Some(Box::new(move || _ = writeback.foreground(|| read_names(&dir, OFlags::NOATIME, false, usize::MAX))))
}

impl Walk {
    /// `dot` is the brick's `.brickfs`.
    pub fn probe(root: Arc<File>, dot: Arc<File>, checksums: Checksums) -> Walk {
        Walk { root, dot, checksums, is_probe: true }
    }

    /// Visits an object, and these names if it is a directory. `dir` is its descriptor, if the store has one.
    fn visit<'a>(
        &self,
        object: Gfid,
        dir: Option<Arc<File>>,
        names: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), Uncached> {
        let mut names = names.into_iter().peekable();
        if dir.is_none() && object != Gfid::ROOT && names.peek().is_none() && self.file(&object)? {
            return Ok(());
        }
        let dir = if dir.is_some() { dir } else { self.directory(object, DEPTH_MAX)? };
        for name in names {
            if !dir.as_ref().map_or(Ok(false), |dir| self.entry(dir, name))? {
                self.claim(&object, name)?;
            }
        }
        Ok(())
    }

    /// Whether a path exists. Before Linux 5.12 a probe cannot tell, and finds nothing.
    fn reach(&self, at: &File, path: &[u8]) -> Result<bool, Uncached> {
        if !self.is_probe {
            return Ok(fs::statat(at, path, AtFlags::SYMLINK_NOFOLLOW).is_ok());
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match at.as_linux().and_then(|at| rustix::fs::openat2(at, path, flags, Mode::empty(), ResolveFlags::CACHED)) {
            Err(rustix::io::Errno::AGAIN) => Err(Uncached),
            opened => Ok(opened.is_ok()),
        }
    }

    /// Visits the handle and the ledger's row of anything but a directory, and returns whether it exists.
    fn file(&self, gfid: &Gfid) -> Result<bool, Uncached> {
        let exists = self.reach(&self.dot, format!("handles/{}", handle_path(gfid)).as_bytes())?;
        if exists && !self.checksums.is_row_cached(gfid) {
            if self.is_probe {
                return Err(Uncached);
            }
            self.checksums.cache_row(gfid);
        }
        Ok(exists)
    }

    /// The parent and the name in a directory's handle.
    fn place(&self, gfid: &Gfid) -> Result<Option<(Gfid, Vec<u8>)>, Uncached> {
        let path = format!("handles/{}", dir_handle_path(gfid));
        let text = self.reach(&self.dot, path.as_bytes())?.then(|| fs::readlinkat(&self.dot, path.as_str()));
        Ok(text.and_then(|text| read_dir_handle(&text.ok()?)))
    }

    fn directory(&self, gfid: Gfid, depth_left: usize) -> Result<Option<Arc<File>>, Uncached> {
        if gfid == Gfid::ROOT {
            return Ok(Some(self.root.clone()));
        }
        if depth_left > 0
            && gfid != limbo_gfid()
            && let Some((parent, name)) = self.place(&gfid)?
            && let Some(parent) = self.directory(parent, depth_left - 1)?
            && self.reach(&parent, &name)?
        {
            return Ok(open_dir(&parent, &name).ok().map(Arc::new));
        }
        Ok(None)
    }

    /// Visits a name and its object, and returns whether they exist.
    fn entry(&self, dir: &File, name: &[u8]) -> Result<bool, Uncached> {
        match self.reach(dir, name)?.then(|| read_meta(|bytes| fs::getxattrat(dir, name, META_XATTR, bytes))) {
            Some(Ok(Some(meta))) if meta.kind == Kind::Directory => Ok(self.place(&meta.gfid)?.is_some()),
            Some(Ok(Some(meta))) => self.file(&meta.gfid),
            _ => Ok(false),
        }
    }

    fn claim(&self, parent: &Gfid, name: &[u8]) -> Result<(), Uncached> {
        self.reach(&self.dot, &[format!("claims/{}/", parent.hex()).as_bytes(), name].concat()).map(drop)
    }
}
