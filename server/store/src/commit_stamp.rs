//! Detects that `xfs_repair -L` has discarded the journal of a brick without replicas, which logs no barriers (`barrier_stamp`).
//!
//! A counter is stored as metadata before a journal commit, and as file data after it, in the header of the effect log. A power
//! loss can only leave the second copy behind the first. If it is ahead, committed metadata was lost.
//!
//! Both copies name the inode of `.brickfs`, so they say nothing in a copy of the brick.

use crate::fs::{self, File};
use crate::log::STAMP_OFFSET;
use brickfs_common::errno::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// On `.brickfs`: its identity and the counter, little endian.
const XATTR: &str = "trusted.brickfs.commit";
/// Each stamp writes a page, so commits that follow each other faster go without.
const INTERVAL: Duration = Duration::from_millis(100);

/// The counter of one brick.
pub(crate) struct CommitStamp {
    dot: File,
    identity: [u8; 8],
    count: u64,
    raised_at: Option<Instant>,
}

impl CommitStamp {
    /// Also returns whether the journal was discarded. `None` on other file systems than XFS, and after an error.
    pub fn open(dot: File, log: &[Arc<File>; 2]) -> Option<(CommitStamp, bool)> {
        fs::fstatfs(&dot).ok().filter(|it| it.f_type == libc::XFS_SUPER_MAGIC)?;
        let (inode, birth) = (fs::fstat(&dot).ok()?.st_ino, fs::size_and_birth(&dot).ok()?.1?);
        let identity = xxh3_64(format!("{inode} {birth}").as_bytes()).to_le_bytes();
        let mut copies = [[0; 16]; 3];
        if fs::fgetxattr(&dot, XATTR, &mut copies[0][..]).is_err_and(|error| error != rustix::io::Errno::NODATA) {
            return None;
        }
        log.iter().zip(&mut copies[1..]).try_for_each(|(file, copy)| file.read_exact_at(copy, STAMP_OFFSET)).ok()?;
        let decode = |copy: [u8; 16]| Some(u64::from_le_bytes(copy.strip_prefix(&identity)?.try_into().ok()?));
        let [journaled, older, newer] = copies.map(|copy| decode(copy).unwrap_or(0));
        let count = journaled.max(older).max(newer);
        Some((CommitStamp { dot, identity, count, raised_at: None }, journaled < count))
    }

    /// Runs a journal commit. A stamp that the disk refuses only leaves that commit unwatched.
    pub fn around(&mut self, segment: &File, commit: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
        if self.raised_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return commit();
        }
        (self.count, self.raised_at) = (self.count.saturating_add(1), Some(Instant::now()));
        let stamp = [self.identity, self.count.to_le_bytes()].concat();
        let is_raised = fs::fsetxattr(&self.dot, XATTR, &stamp).is_ok();
        commit()?;
        if is_raised && segment.write_all_at(&stamp, STAMP_OFFSET).is_ok() {
            fs::start_writeback(segment);
        }
        Ok(())
    }
}
