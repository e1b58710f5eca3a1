//! The files that have lost a write after its program was told of success. Shells ignore the result of a close, so such a
//! file may not replace another one until it is emptied, or until an fsync has reported the loss. A descriptor that is opened
//! afterwards does that at its first fsync, even if a write or a close has reported the loss before.

use brickfs_client::mistakes::Mistake;
use brickfs_client::records::{Records, Table};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::{BTreeMap, BTreeSet};

/// The mount remembers at least this many of the latest files, and at most twice as many.
const FILES_MAX: usize = 16_384;

/// See the module.
#[derive(Default)]
pub struct Incomplete {
    newer: BTreeMap<Gfid, Errno>,
    older: BTreeMap<Gfid, Errno>,
    /// The descriptors that were opened on such a file. Earlier ones report only their own errors (PROTOCOL 32).
    later_handles: BTreeSet<u64>,
    records: Records,
}

impl Incomplete {
    /// Takes over the files of earlier processes, and saves later ones.
    pub fn restore(&mut self, records: &Records) {
        self.records = records.clone();
        records.load::<Errno>(Table::IncompleteFiles).into_iter().for_each(|(key, errno)| self.add(key.gfid, errno));
    }

    pub fn add(&mut self, file: Gfid, errno: Errno) {
        if self.newer.len() >= FILES_MAX {
            for oldest in self.older.keys().filter(|it| !self.newer.contains_key(*it)) {
                self.records.remove(Table::IncompleteFiles.key(*oldest, 0));
            }
            self.older = std::mem::take(&mut self.newer);
        }
        if !Mistake::ForgetsLostWrite.is_planted() {
            let first = *self.newer.entry(file).or_insert(errno);
            self.records.put(Table::IncompleteFiles.key(file, 0), first);
        }
    }

    pub fn forget(&mut self, file: Gfid) {
        if [self.newer.remove(&file), self.older.remove(&file)].iter().any(Option::is_some) {
            self.records.remove(Table::IncompleteFiles.key(file, 0));
        }
    }

    pub fn open(&mut self, handle: u64, file: Gfid) {
        self.later_handles.extend(self.errno_of(file).map(|_| handle));
    }

    pub fn release(&mut self, handle: u64) {
        self.later_handles.remove(&handle);
    }

    /// Adds the loss to the result of an fsync. Any failure counts as its report.
    pub fn end_fsync(&mut self, (file, handle): (Gfid, u64), result: Result<(), Errno>) -> Result<(), Errno> {
        let is_told = self.later_handles.remove(&handle) && !Mistake::HidesPowerLoss.is_planted();
        let loss = self.errno_of(file).filter(|_| is_told);
        result.and(loss.map_or(Ok(()), Err)).inspect_err(|_| self.forget(file))
    }

    fn errno_of(&self, file: Gfid) -> Option<Errno> {
        self.newer.get(&file).or(self.older.get(&file)).copied()
    }

    pub fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }

    /// The result of a rename that would put this file in the place of another one.
    pub fn check(&self, file: Gfid) -> Result<(), Errno> {
        let Some(errno) = self.errno_of(file) else { return Ok(()) };
        tracing::warn!(gfid = %file,
            "a file that has lost a write may not replace another one; write it again, or repair it and run 'sync FILE', which \
             reports the loss once: {errno}"
        );
        Err(errno)
    }
}
