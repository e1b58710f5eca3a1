//! Passes a mount to another program without any effect on its users (`brickfs --upgrade`).
//!
//! The ledger and the records already have what must survive a crash. A handover adds what a crash loses, and certifies that
//! no change was queued. So the successor keeps writers and cached pages. It starts without cache leases, like a mount that
//! has reconnected.

use super::State;
use super::pages::SavedPages;
use crate::changes::SavedChanges;
use crate::ledger::{Inheritance, InodeRecord, Ledger, marks};
use crate::tables::copy_up::CopyUps;
use crate::tables::handles::Numbering;
use crate::tables::saved::SavedTables;
use brickfs_client::records::Reclaims;
use brickfs_common::ids::SetId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The state of a drained mount. Later releases read it, so a change needs a new `STATE_VERSION` in `client-fuse`.
#[derive(Serialize, Deserialize)]
pub struct Handover {
    files: Numbering,
    dirs: Numbering,
    /// Handles and inodes. A listing continues at the kernel's offset.
    open_dirs: Vec<(u64, u64)>,
    tables: SavedTables,
    changes: SavedChanges,
    pages: SavedPages,
    copy_ups: CopyUps,
    /// When each set last confirmed the locks, since the origin of the records.
    vouched: Vec<(SetId, Duration)>,
}

/// What a mount is waiting for, so that it cannot be handed over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// An invalidation. It may depend on a request that is still in the kernel's queue.
    Kernel,
    /// The replies to queued changes.
    Servers,
}

impl State {
    /// Sends all that is queued, and takes back what the kernel has under leases. Returns what is still missing.
    pub fn drain(&mut self) -> Option<Obstacle> {
        self.end_permit();
        self.send_deferred();
        self.revoke_timeouts();
        if self.waits_for_kernel() {
            return Some(Obstacle::Kernel);
        }
        (!self.changes.is_drained()).then_some(Obstacle::Servers)
    }

    /// No request may be running, and `drain` must have found no obstacle.
    pub fn hand_over(&mut self) -> Handover {
        // No `..`: a new field needs a decision.
        #[rustfmt::skip]
        let State {
            changes, tables, files, copy_ups, vouched, dirs, inherited, pages, host,
            // The successor rebuilds these from the records.
            holds: _, lock_owners: _, appends: _,
            // These are empty, or its handshake ends them.
            releases: _, pins: _, writeback: _, moved_dirs: _, timeouts: _, accesses: _, effects: _, notices: _,
            // Caches, and the outside world.
            planner: _, contents: _, opens_for_reading: _, backend: _,
        } = self;
        let origin = inherited.records.origin();
        Handover {
            files: files.numbering(),
            dirs: dirs.numbering(),
            open_dirs: dirs.numbered().map(|(handle, dir)| (handle, dir.ino)).collect(),
            tables: tables.save(host.now()),
            changes: changes.save(),
            pages: pages.save(),
            copy_ups: copy_ups.clone(),
            vouched: vouched
                .times()
                .filter_map(|(set, at)| Some((set, at.saturating_duration_since(origin?))))
                .collect(),
        }
    }

    /// Like `inherit`, after a handover. If this process ends before its first request, another can use the same handover.
    pub fn take_over(&mut self, ledger: Box<dyn Ledger>, inheritance: Inheritance, handover: Handover) -> Reclaims {
        let Inheritance { inodes, records, .. } = inheritance;
        let Handover { files, dirs, open_dirs, tables, changes, pages, copy_ups, vouched } = handover;
        self.files.continue_numbering(files);
        self.dirs.continue_numbering(dirs);
        let written = |inode: InodeRecord| InodeRecord { marks: inode.marks & !marks::QUEUED, ..inode };
        self.tables.inodes().inherit(ledger, inodes.into_iter().map(written));
        self.tables.restore(tables, self.host.now());
        self.changes.restore(&records);
        let reclaims = self.restore_descriptors(&records);
        self.changes.take_over(changes);
        self.take_over_pages(pages);
        self.copy_ups = copy_ups;
        for (handle, ino) in open_dirs {
            self.new_dir(ino).into_iter().for_each(|dir| self.dirs.restore(handle, dir));
        }
        for (set, since) in vouched {
            records.origin().into_iter().for_each(|origin| self.vouched.backdate(set, origin + since));
        }
        self.invalidate_failed_files();
        if self.writeback.is_on {
            self.set_status();
        }
        reclaims
    }

    /// The locks of a file may have been lost after the handover was saved.
    fn invalidate_failed_files(&mut self) {
        let failed = self
            .files
            .numbered()
            .filter(|(handle, _)| !self.is_inherited(*handle) && self.check_descriptor(*handle).is_err());
        let inodes: Vec<u64> = failed.map(|(_, file)| self.tables.ino(&file.object.gfid)).collect();
        inodes.into_iter().for_each(|ino| self.invalidate(ino));
    }
}
