//! What the queue of changes passes to the mount's next process, after a crash or in an upgrade.

use super::Changes;
use super::durability::SavedDurability;
use super::late_failures::LateFailures;
use super::reports::SavedReports;
use brickfs_client::mistakes::Mistake;
use brickfs_client::records::Records;
use brickfs_common::errno::Errno;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// What an upgrade keeps beside the records: the errors that programs have yet to get, and what they have not synced.
#[derive(Serialize, Deserialize)]
pub struct SavedChanges {
    write_errors: HashMap<u64, (Errno, bool)>,
    durability: SavedDurability,
    reports: SavedReports,
    late_failures: LateFailures,
}

impl<W> Changes<W> {
    /// Takes over the unsynced changes and unreported losses of earlier processes, and saves later ones.
    pub fn restore(&mut self, records: &Records) {
        if !Mistake::RestartForgetsUnsynced.is_planted() {
            self.durability.restore(records);
        }
        self.reports.restore(records);
        self.incomplete.restore(records);
    }

    /// An earlier process has died with its queues and its unreported errors. The next syncfs flushes the volume and fails.
    pub fn inherit(&mut self, had_backlog: bool) {
        self.durability.assume_unflushed();
        self.reports.fail_mount(Errno::EIO);
        if had_backlog {
            self.late_failures.add_lost_backlog();
        }
    }

    /// Whether the servers have answered every queued change and unlock.
    pub fn is_drained(&self) -> bool {
        self.writes.busy().next().is_none() && self.backlog.len() == 0 && self.unlocks.is_empty()
    }

    /// The queue must be drained.
    pub fn save(&mut self) -> SavedChanges {
        // No `..`: a new field needs a decision. The records have `incomplete`.
        let Changes {
            writes,
            durability,
            reports,
            late_failures,
            pace: _,
            actions: _,
            unlocks: _,
            backlog: _,
            incomplete: _,
        } = self;
        SavedChanges {
            write_errors: writes.errors().clone(),
            durability: durability.save(),
            reports: reports.save(),
            late_failures: late_failures.clone(),
        }
    }

    /// To be called after `restore`, once the descriptors are open again.
    pub fn take_over(&mut self, SavedChanges { write_errors, durability, reports, late_failures }: SavedChanges) {
        (*self.writes.errors(), self.late_failures) = (write_errors, late_failures);
        self.durability.take_over(durability);
        self.reports.take_over(reports);
    }
}
