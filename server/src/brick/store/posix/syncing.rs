//! Some objects of a brick on its disk, without all else that was written to its file system.
//!
//! Their names, and the directories above, come along where one journal keeps all changes in their order (PROTOCOL 8): the
//! times of the log are set first, so its fsync commits the journal up to now. Elsewhere the file system is flushed.

use super::{PosixStore, errno, open_dir};
use crate::brick::store::BrickStore as _;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_host::page_cache;
use rustix::fs::{Timespec, Timestamps};
use std::fs::{self, File};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// With more objects than this one flush of the file system is sooner done than one for each.
const OBJECTS_MAX: usize = 64;

/// What a brick's syncs need to know of its file system.
pub(super) struct Syncing {
    keeps_order: bool,
    /// Opened for them alone: the kernel tells an error once for each open file, and a flush may run beside them.
    root: Arc<OwnedFd>,
}

impl Syncing {
    pub(super) fn of(root: &OwnedFd, device: u64) -> Result<Syncing, Errno> {
        let keeps_order = match rustix::fs::fstatfs(root).map_err(errno)?.f_type {
            libc::XFS_SUPER_MAGIC | libc::TMPFS_MAGIC => true,
            libc::EXT4_SUPER_MAGIC => has_journal(device).unwrap_or(false),
            _ => false,
        };
        Ok(Syncing { keeps_order, root: Arc::new(open_dir(root.as_fd(), b".")?) })
    }

    /// Whether an fsync of one file also makes all earlier changes of names on this file system durable. That holds
    /// with a journal, but not on btrfs, whose log tree takes the one file alone.
    pub fn fsync_commits_all_names(&self) -> bool {
        self.keeps_order
    }
}

/// Whether the ext4 on a device has one, as sysfs says.
fn has_journal(device: u64) -> Option<bool> {
    let block =
        fs::read_link(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device))).ok()?;
    let task = fs::read_to_string(Path::new("/sys/fs/ext4").join(block.file_name()?).join("journal_task")).ok()?;
    Some(task.trim() != "<none>")
}

fn sync(objects: &[Arc<OwnedFd>], log: &File) -> rustix::io::Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
    rustix::fs::futimens(log, &Timestamps { last_access: now, last_modification: now })?;
    // Then one commit of the journal is for all of them.
    page_cache::start_writeback(log);
    objects.iter().skip(1).for_each(|object| page_cache::start_writeback(&**object));
    objects.iter().try_for_each(|object| rustix::fs::fsync(&**object))?;
    rustix::fs::fsync(log)
}

/// Work that puts objects on the disk as they are now, with their names and the log; may sleep.
pub fn syncer(store: &mut PosixStore, objects: &[Gfid]) -> Box<dyn FnOnce() -> Result<(), Errno> + Send> {
    let (opened, root) = (open_to_sync(store, objects), store.syncing.root.clone());
    Box::new(move || match opened {
        Some((objects, log)) => sync(&objects, &log).map_err(errno),
        None => rustix::fs::syncfs(&*root).map_err(errno),
    })
}

/// The objects and the log. `None`: that will not do, or one of them cannot be opened.
fn open_to_sync(store: &mut PosixStore, objects: &[Gfid]) -> Option<(Vec<Arc<OwnedFd>>, File)> {
    if objects.len() > OBJECTS_MAX || !store.syncing.keeps_order {
        return None;
    }
    let open = |gfid| match store.meta(gfid).ok()?.kind {
        Kind::File => store.file(gfid).ok(),
        Kind::Directory => store.dir(gfid).ok(),
        Kind::Symlink | Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => None,
    };
    Some((objects.iter().map(open).collect::<Option<_>>()?, store.log.file().ok()?))
}
