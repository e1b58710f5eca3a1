//! The files that have lost a write after its program was told of success. Shells ignore the result of a close, so such a
//! file may not replace another one until it is emptied, or until an fsync has reported the loss. The next fsync does that,
//! even if a write or a close has reported it before.

use brickfs_client::mistakes::Mistake;
use brickfs_client::records::{Records, Table};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// The mount remembers at least this many of the latest files, and at most twice as many.
const FILES_MAX: usize = 16_384;

/// See the module.
#[derive(Default)]
pub struct Incomplete {
    newer: BTreeMap<Gfid, Errno>,
    older: BTreeMap<Gfid, Errno>,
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

    /// The result of an fsync. It fails once.
    pub fn take(&mut self, file: Gfid) -> Result<(), Errno> {
        let errno = self.errno_of(file);
        self.forget(file);
        errno.map_or(Ok(()), Err)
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
