//! Counts the files that are set aside, and deletes those that have expired or whose space is needed. A sweep runs outside
//! the shard's lock. The limit on the number of files bounds its work, so it saves no position.

use super::{Aside, LIMIT_MARKER, PATH_DEPTH_MAX, Room, Totals, days_kept, open_dir, stat, top_path};
use crate::fs::{self, File, Stat};
use brickfs_replication::absence::Doubt;
use rustix::fs::{AtFlags, FileType, OFlags};
use rustix::io::{Errno, Result};
use std::sync::Arc;

const PAUSE_SECONDS: u64 = 2;
/// The pause grows by a second for so many files.
const INODES_PER_SECOND: u64 = 50;

/// When the next sweep is due.
#[derive(Default)]
pub(super) struct Schedule {
    is_running: bool,
    /// In seconds of the file clock.
    ended_at: i64,
    /// The last sweep could not read or delete something, so hurrying would not help.
    has_failed: bool,
}

/// One pass over the files.
pub struct Sweep {
    aside: Arc<Aside>,
    room: Room,
    is_refilled: bool,
    pub(super) now: i64,
    error: Option<Errno>,
}

impl Aside {
    /// The sweep that is due, if any. `is_refilled` says that a full heal is going to remove all stale names.
    pub fn begin_sweep(self: &Arc<Self>, room: Room, is_refilled: bool) -> Option<Sweep> {
        let (now, state) = (fs::file_clock(&self.dot).tv_sec, &mut *self.lock());
        let totals = |doubt: Doubt| state.accounts[doubt as usize].totals();
        let is_urgent =
            |doubt| totals(doubt).files > 0 && (room.is_short() || stat(&self.dot, top_path(doubt)).is_err());
        let pause = PAUSE_SECONDS + Doubt::ALL.iter().map(|it| totals(*it).inodes()).sum::<u64>() / INODES_PER_SECOND;
        let Schedule { is_running, ended_at, has_failed } = state.schedule;
        if is_running || (now.abs_diff(ended_at) < pause && (has_failed || !Doubt::ALL.into_iter().any(is_urgent))) {
            return None;
        }
        state.schedule.is_running = true;
        Some(Sweep { aside: self.clone(), room, is_refilled, now, error: None })
    }
}

impl Sweep {
    /// Does the work, which waits for the disk.
    pub fn run(mut self) {
        let aside = self.aside.clone();
        for doubt in Doubt::ALL {
            {
                let account = &mut aside.lock().accounts[doubt as usize];
                (account.counted, account.added) = (account.totals(), Totals::default());
                if account.owes_marker {
                    aside.note_limit(account, doubt);
                }
            }
            let found = self.visit(doubt, &aside.dot, top_path(doubt).as_bytes(), 0);
            aside.lock().accounts[doubt as usize].counted = found;
        }
        let schedule = &mut aside.lock().schedule;
        if let Some(error) = self.error.filter(|_| !schedule.has_failed) {
            tracing::warn!("cannot read or delete a file in .brickfs/aside: {error}");
        }
        *schedule = Schedule {
            is_running: false,
            ended_at: fs::file_clock(&aside.dot).tv_sec,
            has_failed: self.error.is_some(),
        };
    }

    /// Returns what is left of an entry. One that fails counts as a file, so that later sweeps try again.
    fn visit(&mut self, doubt: Doubt, dir: &File, name: &[u8], depth: usize) -> Totals {
        let left = stat(dir, name).and_then(|found| match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory if depth > PATH_DEPTH_MAX + 1 => Err(Errno::LOOP),
            FileType::Directory => self.visit_dir(doubt, dir, name, depth),
            _ => self.visit_file(doubt, (dir, name), found, depth == 1 && name == LIMIT_MARKER.as_bytes()),
        });
        left.unwrap_or_else(|error| {
            let failure = Some(error).filter(|error| *error != Errno::NOENT);
            self.error = self.error.or(failure);
            Totals { files: failure.is_some().into(), ..Totals::default() }
        })
    }

    fn visit_dir(&mut self, doubt: Doubt, parent: &File, name: &[u8], depth: usize) -> Result<Totals> {
        let (dir, mut left) = (open_dir(parent, name)?, Totals::default());
        for entry in fs::entries(open_dir(&dir, ".")?)? {
            left = left.plus(self.visit(doubt, &dir, &entry?.name, depth + 1));
        }
        if left != Totals::default() {
            return Ok(Totals { dirs: left.dirs + 1, ..left });
        }
        let _no_new_files = self.aside.lock();
        match fs::unlinkat(parent, name, AtFlags::REMOVEDIR) {
            // A file has moved behind the listing. Unless something is counted, no sweep would follow.
            Err(Errno::NOTEMPTY) => Ok(Totals { files: 1, ..left }),
            removed => removed.map(|()| left),
        }
    }

    fn visit_file(
        &mut self,
        doubt: Doubt,
        (dir, name): (&File, &[u8]),
        found: Stat,
        is_marker: bool,
    ) -> Result<Totals> {
        let bytes = found.st_blocks as u64 * 512;
        // Setting a file aside has changed its ctime.
        if self.now.saturating_sub(found.st_ctime) < days_kept(doubt) * 86_400 {
            if is_marker {
                return Ok(Totals { reached_limit: true, ..Totals::default() });
            }
            if !self.room.is_short() {
                return Ok(Totals { files: 1, bytes, ..Totals::default() });
            }
            self.aside.note_limit(&mut self.aside.lock().accounts[doubt as usize], doubt);
        }
        // Its stale name goes only after all new data has arrived, and would hold the space until then.
        if self.is_refilled && found.st_nlink > 1 && FileType::from_raw_mode(found.st_mode).is_file() {
            fs::ftruncate(&fs::open_beneath(dir, name, OFlags::WRONLY)?, 0)?;
        }
        fs::unlinkat(dir, name, AtFlags::empty())?;
        self.room.lacking_bytes = self.room.lacking_bytes.saturating_sub(bytes);
        self.room.lacking_inodes = self.room.lacking_inodes.saturating_sub(1);
        Ok(Totals::default())
    }
}
