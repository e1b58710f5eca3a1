//! The changes from the backlog that have failed. No program was waiting for them, so they are logged, told to the servers,
//! and reported by the next calls that rely on them. The mount queues nothing after the first, which limits their number.

use super::backlog::Entry;
use brickfs_client::mistakes::Mistake;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making};
use brickfs_common::ids::Gfid;
use brickfs_common::writeback::Failures;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A call that reports a failure of its object, or of anything below it, once.
#[derive(Clone, Copy)]
pub enum Reporter {
    Fsync,
    /// A rename or a link, which would put an incomplete file or tree in the place of a good one. After a lost write it
    /// fails until the file is emptied, because users repeat a command that has failed for lack of space.
    NewName,
}

/// See the module.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct LateFailures {
    /// By object, the error that each `Reporter` has yet to return.
    unreported: BTreeMap<Gfid, [Option<Errno>; 2]>,
    /// The files that lack a write.
    incomplete: BTreeSet<Gfid>,
    /// A create or a write is lost, and no sync has reported that. Any file may be the source of the failed copy.
    keeps_sources: bool,
    summary: Failures,
    first_error: Option<Errno>,
}

fn verb(fop: &Fop) -> &'static str {
    match fop {
        Fop::Make { making: Making::Directory, .. } => "mkdir",
        Fop::Make { .. } => "create",
        Fop::Write { .. } => "write",
        Fop::Unlink { .. } => "unlink",
        Fop::Rmdir { .. } => "rmdir",
        _ => "setattr",
    }
}

impl LateFailures {
    pub fn add(&mut self, entry: &Entry, errno: Errno) {
        let path = String::from_utf8_lossy(&entry.place.path);
        let reason = if errno == Errno::EBUSY { "another mount has used the file".into() } else { errno.to_string() };
        let text = format!("{} {path:?}: {reason}", verb(&entry.fop));
        tracing::error!("a queued change has failed, after its program was told of success: {text}");
        if self.first_error.is_none() {
            tracing::warn!("this mount is synchronous until it is mounted again");
            (self.summary, self.first_error) = (Failures::new(0, &text), Some(errno));
        }
        self.summary.count += 1;
        if matches!(entry.fop, Fop::Make { .. } | Fop::Write { .. }) {
            self.keep_sources();
        }
        self.incomplete.extend(matches!(entry.fop, Fop::Write { .. }).then_some(entry.object.gfid));
        for gfid in entry.place.directories.iter().chain(&entry.damaged()) {
            let errors = self.unreported.entry(*gfid).or_default();
            errors.iter_mut().for_each(|error| _ = error.get_or_insert(errno));
        }
    }

    /// An earlier process has died with a backlog, or with failures. Which changes those were is unknown.
    pub fn add_lost_backlog(&mut self) {
        let text = "the serving process died with an unknown number of changes: check all that were not synced";
        tracing::error!("{text}; this mount is synchronous until it is mounted again");
        (self.summary, self.first_error) = (Failures::new(1, text), Some(Errno::EIO));
        self.keep_sources();
    }

    fn keep_sources(&mut self) {
        if !std::mem::replace(&mut self.keeps_sources, true) {
            tracing::warn!(
                "a copy may be incomplete, so removing files fails with EIO until you run `sync MOUNTPOINT`"
            );
        }
    }

    /// The result of removing or replacing a file. The error is never that of the copy, because `rm -f` ignores some.
    pub fn check_removal(&self, file: Option<Gfid>) -> Result<(), Errno> {
        let is_kept = self.keeps_sources && file.is_none_or(|file| !self.incomplete.contains(&file));
        if is_kept && !Mistake::RemovesAfterFailedCopy.is_planted() { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Allows removals again. If they were refused, it returns the error that the caller has to report.
    /// A syncfs must not call it: sync(2) arrives as one, and discards the error.
    pub fn allow_removals(&mut self) -> Result<(), Errno> {
        if std::mem::take(&mut self.keeps_sources) { Err(Errno::EIO) } else { Ok(()) }
    }

    /// The error that a call has to return.
    pub fn take(&mut self, gfid: Gfid, reporter: Reporter) -> Result<(), Errno> {
        let Some(error) = self.unreported.get_mut(&gfid).map(|errors| &mut errors[reporter as usize]) else {
            return Ok(());
        };
        let is_lasting = matches!(reporter, Reporter::NewName) && self.incomplete.contains(&gfid);
        if is_lasting { *error } else { error.take() }.map_or(Ok(()), Err)
    }

    /// A file is being emptied, so it no longer lacks anything.
    pub fn emptied(&mut self, file: Gfid) {
        if self.incomplete.remove(&file) {
            self.take(file, Reporter::NewName).ok();
        }
    }

    pub fn summary(&self) -> &Failures {
        &self.summary
    }

    pub fn first_error(&self) -> Option<Errno> {
        self.first_error
    }
}
