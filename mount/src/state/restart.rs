//! Continues a mount whose process has died (`ledger`).

use super::State;
use crate::ledger::{Inheritance, InodeRecord, Ledger, marks};
use brickfs_client::records::Reclaims;
use brickfs_common::errno::Errno;

impl State {
    /// Takes over the inodes and descriptors of the earlier processes, and keeps the ledger up to date from now on.
    pub fn inherit(&mut self, ledger: Box<dyn Ledger>, inheritance: Inheritance) -> Reclaims {
        inheritance.stale_inodes().into_iter().for_each(|ino| self.invalidate(ino));
        let Inheritance { generation, inodes, had_backlog, records } = inheritance;
        self.changes.restore(&records);
        self.note_lost_buffers(&inodes, &records);
        self.files.start_generation(generation);
        self.dirs.start_generation(generation);
        if generation > 0 {
            self.changes.inherit(had_backlog);
        }
        let retiring = self.inodes_to_retire(&records);
        let of_all = if had_backlog { marks::LOST_BACKLOG | marks::MAYBE_INCOMPLETE } else { 0 };
        let with_losses = |inode: InodeRecord| {
            let own = if inode.marks & marks::QUEUED != 0 { marks::LOST_WRITES } else { 0 };
            let retired = if retiring.contains(&inode.ino) { marks::RETIRED } else { 0 };
            InodeRecord { marks: inode.marks & !marks::QUEUED | own | of_all | retired, ..inode }
        };
        self.tables.inodes().inherit(ledger, inodes.into_iter().map(with_losses));
        if had_backlog {
            self.set_status();
        }
        self.restore_descriptors(&records)
    }

    /// Whether this file or directory was open in a crash.
    pub fn is_inherited(&self, handle: u64) -> bool {
        self.files.is_inherited(handle)
    }

    /// EIO if a descriptor's locks are lost, or if it has not survived a restart.
    pub fn check_descriptor(&self, handle: u64) -> Result<(), Errno> {
        let is_unknown = self.is_inherited(handle) && self.files.get(handle).is_none();
        if is_unknown { Err(Errno::EIO) } else { self.changes.check_descriptor(handle) }
    }

    /// Records that a crash would lose no write of a file, if that is so.
    pub fn note_written(&mut self, ino: u64) {
        if self.tables.object(ino).is_some_and(|it| !self.changes.is_busy(ino) && !self.changes.is_queued(it.gfid)) {
            self.tables.inodes().take_marks(ino, marks::QUEUED);
        }
    }

    /// For an fsync: fails once if changes of an inode may have died with an earlier process.
    pub fn report_inherited_loss(&mut self, ino: u64) -> Result<(), Errno> {
        let result = self.report_marks(ino, marks::LOST_WRITES | marks::LOST_BACKLOG);
        if let Some(object) = self.tables.object(ino).filter(|_| result.is_err()) {
            self.changes.incomplete.forget(object.gfid);
        }
        result
    }

    /// The same for a rename or a link.
    pub fn report_incomplete(&mut self, ino: u64) -> Result<(), Errno> {
        self.report_marks(ino, marks::MAYBE_INCOMPLETE)
    }

    fn report_marks(&mut self, ino: u64, marks: u8) -> Result<(), Errno> {
        if self.tables.inodes().take_marks(ino, marks) { Err(Errno::EIO) } else { Ok(()) }
    }

    pub(super) fn record_backlog(&mut self) {
        let has_backlog = self.changes.backlog_len() > 0 || self.changes.late_failures().first_error().is_some();
        self.tables.inodes().record_backlog(has_backlog);
    }
}
