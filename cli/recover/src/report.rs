//! Counts what a recovery has done, and passes its problems on as they occur.

use serde::Serialize;
use std::fmt::Display;
use std::path::Path;

/// The counts of a recovery.
#[derive(Default, Debug, Serialize)]
pub struct Summary {
    /// The restored names other than directories.
    pub files: u64,
    /// The restored directories.
    pub directories: u64,
    /// The sizes of the restored files.
    pub bytes: u64,
    /// The restored files that have data for which there was no checksum.
    pub unverified_files: u64,
    /// The files, directories and sets that could not be restored completely.
    pub failures: u64,
    /// The findings because of which something that was restored may be wrong.
    pub doubts: u64,
}

pub struct Report<'a> {
    pub summary: Summary,
    say: &'a dyn Fn(&str),
}

impl<'a> Report<'a> {
    pub fn new(say: &'a dyn Fn(&str)) -> Report<'a> {
        Report { summary: Summary::default(), say }
    }

    pub fn note(&self, line: impl Display) {
        (self.say)(&line.to_string());
    }

    pub fn doubt(&mut self, path: &Path, reason: impl Display) {
        self.summary.doubts += 1;
        self.note(format_args!("warning: {}: {reason:#}", path.display()));
    }

    pub fn fail(&mut self, path: &Path, reason: impl Display) {
        self.summary.failures += 1;
        self.note(format_args!("not restored: {}: {reason:#}", path.display()));
    }
}
