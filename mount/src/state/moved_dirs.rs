//! Directories that another mount has moved to a new parent.
//!
//! The kernel allows one dentry per directory. If a lookup finds a directory that has a dentry elsewhere, the kernel moves
//! that dentry, for which it needs the mount's rename lock. A rename looks up its names with that lock held, so it fails with
//! ESTALE, and so does its retry. Therefore the old dentry is invalidated before such a lookup is answered. That frees it,
//! unless a process is using it. It also detaches what is mounted below it, so it is done for renames only.
//!
//! The invalidation locks the old parent, which the caller may have locked too. So a thread of its own sends it, and the
//! lookup waits only for `PATIENCE`. The rename then fails and unlocks, the invalidation proceeds, and the lookups of the
//! kernel's retry wait for it.

use super::{Effect, Order, State};
use crate::kernel::Lane;
use crate::promise::{Pending, Wake, promise};
use brickfs_common::attr::Attr;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_millis(200);
/// Most dentries that wait to be invalidated. Further lookups are answered at once.
const QUEUE_MAX: usize = 1024;

/// The pending invalidations, in order. Each has the thread whose lookup caused it, and the lookups that wait.
pub type MovedDirs = VecDeque<(u32, Vec<(Instant, Wake)>)>;

impl State {
    /// A thread has found an object in `parent`. Returns the end of the invalidations that its lookups have caused.
    pub fn after_moved_dirs(&mut self, pid: u32, parent: u64, found: Option<&Attr>) -> Option<Pending<()>> {
        let old = found.and_then(|attr| self.tables.moved_from(attr, parent));
        if let Some((old_parent, name)) = old.filter(|_| self.moved_dirs.len() < QUEUE_MAX) {
            self.moved_dirs.push_back((pid, Vec::new()));
            self.notify(Lane::MovedDirs, old_parent, Order::DropEntry(pid, name), None);
        }
        let (_, waiting) = self.moved_dirs.iter_mut().rfind(|(cause, _)| *cause == pid)?;
        let (promise, done) = promise();
        waiting.push((self.host.now(), promise.bind(Ok(()))));
        Some(done)
    }

    pub(super) fn end_moved_dir(&mut self) {
        let waiting = self.moved_dirs.pop_front().into_iter().flat_map(|(_, waiting)| waiting);
        self.effects.extend(waiting.map(|(_, wake)| Effect::Wake(wake)));
    }

    pub(super) fn expire_moved_dirs(&mut self, now: Instant) {
        for (_, waiting) in &mut self.moved_dirs {
            let due = waiting.extract_if(.., |(since, _)| now.saturating_duration_since(*since) >= PATIENCE);
            self.effects.extend(due.map(|(_, wake)| Effect::Wake(wake)));
        }
    }
}
