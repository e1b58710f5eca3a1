//! Which calls report the changes that fail or are lost after their programs were told of success. As for a local disk,
//! every descriptor reports an error once.
//!
//! | Event | Reported by |
//! |---|---|
//! | a queued change fails | the next write, fsync or close of each descriptor with queued changes (`WriteQueues`), and syncfs |
//! | a change from the backlog fails | the writes and the close of each open descriptor until its next fsync, syncfs, and `late_failures` |
//! | a file's changes are lost | an fsync of each open descriptor, a close of one that wrote, or else a later descriptor's fsync |
//! | any change is lost | syncfs |
//! | a file's locks are lost | all I/O through its open descriptors |
//! | the mount's process dies | all I/O through earlier descriptors for writing, syncfs, and the calls in `state::restart` |

use brickfs_client::mistakes::Mistake;
use brickfs_client::records::{Records, Table};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};

/// Most files whose loss waits for a later descriptor.
const UNREPORTED_MAX: usize = 1 << 14;

struct Descriptor {
    file: Gfid,
    has_lost_locks: bool,
    /// A loss to report, and whether this descriptor made a lost change.
    loss: Option<bool>,
    /// The error of a change from the backlog.
    late_error: Option<Errno>,
}

/// See the module.
#[derive(Default)]
pub struct Reports {
    records: Records,
    descriptors: HashMap<u64, Descriptor>,
    /// The same descriptors by file. One failure can concern thousands of files.
    by_file: BTreeSet<(Gfid, u64)>,
    /// The files whose loss no fsync has reported.
    unreported: HashSet<Gfid>,
    /// For syncfs: the latest failure, the number of all, and the number of those that were reported.
    error: Option<Errno>,
    failures: u64,
    reported: u64,
}

/// What an upgrade keeps beside the records.
#[derive(Serialize, Deserialize)]
pub struct SavedReports {
    /// The handle, `loss` and `late_error` of each descriptor that has something to report.
    descriptors: Vec<(u64, Option<bool>, Option<Errno>)>,
    /// For the next syncfs.
    error: Option<Errno>,
}

fn fail_if(is_failed: bool) -> Result<(), Errno> {
    if is_failed { Err(Errno::EIO) } else { Ok(()) }
}

impl Reports {
    /// Takes over the losses that earlier processes have not reported, and saves later ones.
    pub fn restore(&mut self, records: &Records) {
        self.unreported.extend(records.keys(Table::UnreportedLosses).into_iter().map(|key| key.gfid));
        self.records = records.clone();
    }

    pub fn save(&self) -> SavedReports {
        let failed = self.descriptors.iter().filter(|(_, it)| it.loss.is_some() || it.late_error.is_some());
        let descriptors = failed.map(|(handle, it)| (*handle, it.loss, it.late_error)).collect();
        SavedReports { descriptors, error: self.error.filter(|_| self.failures > self.reported) }
    }

    /// To be called after the descriptors are open again.
    pub fn take_over(&mut self, SavedReports { descriptors, error }: SavedReports) {
        for (handle, loss, late_error) in descriptors {
            self.descriptors.entry(handle).and_modify(|it| (it.loss, it.late_error) = (loss, late_error));
        }
        error.into_iter().for_each(|errno| self.fail_mount(errno));
    }

    pub fn open(&mut self, handle: u64, file: Gfid) {
        self.by_file.insert((file, handle));
        self.descriptors.insert(handle, Descriptor { file, has_lost_locks: false, loss: None, late_error: None });
    }

    pub fn file_of(&self, handle: u64) -> Option<Gfid> {
        self.descriptors.get(&handle).map(|it| it.file)
    }

    pub fn release(&mut self, handle: u64) {
        if let Some(descriptor) = self.descriptors.remove(&handle) {
            self.by_file.remove(&(descriptor.file, handle));
            if descriptor.has_lost_locks {
                self.records.remove(Table::FailedDescriptors.key(descriptor.file, handle));
            }
        }
    }

    fn change_descriptors(&mut self, file: Gfid, change: impl Fn(u64, &mut Descriptor)) {
        for &(_, handle) in self.by_file.range((file, 0)..=(file, u64::MAX)) {
            self.descriptors.entry(handle).and_modify(|descriptor| change(handle, descriptor));
        }
    }

    pub fn lose_locks(&mut self, file: Gfid) {
        let handles: Vec<u64> = self.by_file.range((file, 0)..=(file, u64::MAX)).map(|(_, handle)| *handle).collect();
        handles.into_iter().for_each(|handle| self.fail_descriptor(handle));
    }

    /// Fails all later I/O through a descriptor, also after a restart.
    pub fn fail_descriptor(&mut self, handle: u64) {
        if let Some(descriptor) = self.descriptors.get_mut(&handle) {
            descriptor.has_lost_locks = true;
            self.records.put(Table::FailedDescriptors.key(descriptor.file, handle), ());
        }
    }

    pub fn check_descriptor(&self, handle: u64) -> Result<(), Errno> {
        fail_if(self.descriptors.get(&handle).is_some_and(|it| it.has_lost_locks))
    }

    pub fn has_lost_locks(&self, file: Gfid) -> bool {
        self.by_file.range((file, 0)..=(file, u64::MAX)).any(|(_, handle)| self.check_descriptor(*handle).is_err())
    }

    /// A change of a file from the backlog has failed.
    pub fn fail_file(&mut self, file: Gfid, errno: Errno) {
        self.change_descriptors(file, |_, it| it.late_error = Some(errno));
    }

    /// That error, for a write or a close.
    pub fn show_late_error(&self, handle: u64) -> Result<(), Errno> {
        self.descriptors.get(&handle).and_then(|it| it.late_error).map_or(Ok(()), Err)
    }

    /// The same for an fsync.
    pub fn take_late_error(&mut self, handle: u64) -> Result<(), Errno> {
        self.descriptors.get_mut(&handle).and_then(|it| it.late_error.take()).map_or(Ok(()), Err)
    }

    /// The changes that `writers` made to a file are lost.
    pub fn lose_changes(&mut self, file: Gfid, writers: &[u64]) {
        if Mistake::HidesPowerLoss.is_planted() {
            return;
        }
        self.change_descriptors(file, |handle, it| *it.loss.get_or_insert_default() |= writers.contains(&handle));
        if self.unreported.len() < UNREPORTED_MAX {
            self.unreported.insert(file);
            self.records.put(Table::UnreportedLosses.key(file, 0), ());
        }
    }

    /// The result of an fsync that the servers have completed.
    pub fn end_fsync(&mut self, file: Gfid, handle: u64) -> Result<(), Errno> {
        let own = self.descriptors.get_mut(&handle).and_then(|it| it.loss.take());
        let was_unreported = self.unreported.remove(&file);
        if was_unreported {
            self.records.remove(Table::UnreportedLosses.key(file, 0));
        }
        fail_if(was_unreported || own.is_some())
    }

    pub fn end_close(&self, handle: u64) -> Result<(), Errno> {
        self.show_late_error(handle)?;
        fail_if(self.descriptors.get(&handle).is_some_and(|it| it.loss == Some(true)))
    }

    /// Records a failure for syncfs.
    pub fn fail_mount(&mut self, errno: Errno) {
        (self.error, self.failures) = (Some(errno), self.failures + 1);
    }

    pub fn reported_failures(&self) -> u64 {
        self.reported
    }

    /// A failure goes to every syncfs that began before it was reported.
    pub fn end_syncfs(&mut self, reported_before: u64) -> Result<(), Errno> {
        self.reported = self.failures;
        self.error.filter(|_| self.failures > reported_before).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_descriptor_reports_a_loss_once() {
        let (mut reports, file, eio) = (Reports::default(), Gfid([7; 16]), Err(Errno::EIO));
        let (writer, closer, reader, later) = (1, 2, 3, 4);
        [writer, closer, reader].into_iter().for_each(|handle| reports.open(handle, file));
        reports.lose_changes(file, &[writer, closer]);
        reports.open(later, file);
        assert_eq!((reports.end_close(closer), reports.end_close(closer)), (eio, eio), "a duplicate, then itself");
        assert_eq!(reports.end_close(reader), Ok(()), "it wrote nothing");
        for handle in [later, writer, reader] {
            assert_eq!((reports.end_fsync(file, handle), reports.end_fsync(file, handle)), (eio, Ok(())));
        }
        reports.lose_changes(file, &[writer]);
        reports.release(writer);
        assert_eq!(reports.end_close(writer), Ok(()));
    }
}
