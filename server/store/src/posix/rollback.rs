//! Notices `zfs rollback` and `zfs receive -F`, which replace the contents of a brick while it is open.
//!
//! Both make ZFS invalidate every open file that has no name. So the brick keeps one such file open.

use crate::fs::{self, File};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::sync::Arc;

/// The file without a name.
pub(super) struct RollbackWatch {
    /// The brick's `.brickfs`, while the file still has to be created there. `None` on other file systems.
    dot_dir: Option<Arc<File>>,
    file: Option<File>,
}

impl RollbackWatch {
    pub(super) fn open(dot_dir: &Arc<File>) -> RollbackWatch {
        let mut watch = RollbackWatch { dot_dir: dot_dir.is_on_zfs().then(|| dot_dir.clone()), file: None };
        watch.start();
        watch
    }

    /// Creates the file if that is still due. A full dataset refuses it, and must open all the same.
    pub(super) fn start(&mut self) {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        if let Some(Ok(file)) = self.dot_dir.as_ref().map(|dir| fs::openat(dir, c".", flags, Mode::RUSR)) {
            (self.dot_dir, self.file) = (None, Some(file));
        }
    }

    /// Reads no disk.
    pub(super) fn has_happened(&self) -> bool {
        self.file.as_ref().is_some_and(|file| matches!(fs::fstat(file), Err(Errno::IO)))
    }
}
