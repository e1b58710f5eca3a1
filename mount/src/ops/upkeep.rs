//! What a mount does apart from programs' requests: reference counts, ticks, lease events and unmounting.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::ledger::{Inheritance, Ledger};
use crate::promise::{Pending, wait_for};
use crate::state::{Handover, Obstacle};
use crate::tables::{pins, release_queue};
use brickfs_client::records::Reclaims;
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::leases::LeaseEvent;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A thread that has waited this long for writes is checked for a fatal signal.
const PATIENCE: Duration = Duration::from_millis(200);

impl Fs {
    /// Limits inode numbers to 32 bits. To be called before the kernel's first request.
    pub fn use_32_bit_inodes(self: &Arc<Self>) {
        self.with(|state| state.tables.use_32_bit_inodes());
    }

    /// Continues what earlier processes have left in a ledger, and keeps that up to date. To be called after the options
    /// are set, and before the kernel's first request. The result is for `Volume::resume`.
    pub fn inherit(self: &Arc<Self>, ledger: Box<dyn Ledger>, inheritance: Inheritance) -> Reclaims {
        self.with(|state| state.inherit(ledger, inheritance))
    }

    /// Like `inherit`, if the last process has handed the mount over.
    pub fn take_over(
        self: &Arc<Self>,
        ledger: Box<dyn Ledger>,
        inheritance: Inheritance,
        handover: Handover,
    ) -> Reclaims {
        self.with(|state| state.take_over(ledger, inheritance, handover))
    }

    /// Works towards a handover, without waiting. Returns what is still missing, apart from the running requests.
    pub fn prepare_handover(self: &Arc<Self>) -> Option<Obstacle> {
        self.with(|state| state.drain())
    }

    /// Gives the state to `pass_on` if the mount is drained. No request may be running. `pass_on` runs under the mount's lock,
    /// and has to end the process if it succeeds, so that no tick starts an invalidation that nobody would finish.
    pub fn hand_over<T>(self: &Arc<Self>, pass_on: impl FnOnce(Handover) -> T) -> Result<T, Obstacle> {
        self.with(|state| state.drain().map_or_else(|| Ok(pass_on(state.hand_over())), Err))
    }

    /// Whether this file or directory was open in a crash.
    pub fn is_inherited(self: &Arc<Self>, handle: u64) -> bool {
        self.with(|state| state.is_inherited(handle))
    }

    /// Does the first step of `release` at once. If the process dies before it, its successor keeps the descriptor's locks.
    pub fn note_released(self: &Arc<Self>, handle: u64) {
        self.with(|state| state.note_released(handle));
    }

    /// Counts a lookup of an object that the kernel reaches by a file handle. Returns its inode number.
    pub fn count_lookup(self: &Arc<Self>, object: ObjectRef) -> u64 {
        self.with(|state| state.tables.enter_bare(object))
    }

    /// The kernel forgets `count` lookups of an inode.
    pub fn forget(self: &Arc<Self>, ino: u64, count: u64) {
        let (has_shrunk, leaked) = self.with(|state| (state.forget(ino, count), state.leaked_descriptors(ino)));
        for handle in leaked {
            let fs = self.clone();
            spawn(async move { fs.release(ino, handle).await });
        }
        if has_shrunk {
            self.host.release_memory();
        }
    }

    /// Applies a new term or a recall. When it returns, the kernel has no attributes that a recall has outdated.
    pub(crate) fn handle_lease_event(self: &Arc<Self>, event: &LeaseEvent) {
        self.with(|state| state.handle_lease_event(event));
    }

    /// Runs several times a second.
    pub(crate) fn tick(self: &Arc<Self>, now: Instant) {
        self.with(|state| state.tick(now));
        self.watch_locks(now);
        for object in self.with(|state| state.begin_checks(now)) {
            spawn(self.clone().check_open_file(object, now));
        }
        let Some(before) = now.checked_sub(PATIENCE) else { return };
        let mut killed = self.with(|state| state.changes.waiting_threads(before));
        killed.retain(|pid| self.host.is_killed(*pid));
        if !killed.is_empty() {
            self.with(|state| state.changes.interrupt(&killed));
        }
    }

    /// Drops the pages of a file that is open for reading, if another mount has changed it. A later tick repeats a failed check.
    async fn check_open_file(self: Arc<Self>, object: ObjectRef, began: Instant) {
        if let Ok(answered) = self.call(Caller::default(), Fop::GetAttr { object }).await {
            wait_for(self.with(|state| state.apply_check(&answered))).await;
        }
        self.with(|state| state.tables.readers.end_check(object, began));
    }

    /// The first step of unmounting: waits for the backlog, and for the writes that killed programs have left. It calls
    /// `progress` for each file.
    pub async fn finish_writes(self: &Arc<Self>, progress: impl Fn()) {
        if self.has_writeback() {
            // `late_failures` has the result.
            self.drain(Caller::default(), &progress).await.ok();
        }
        self.with(|state| state.send_deferred());
        let waits: FuturesUnordered<_> =
            self.with(|state| state.barrier(Operation::FlushMount, 0)).into_iter().collect();
        waits.map(|_| progress()).for_each(ready).await;
    }

    /// The second step: releases the files that are still held open. A brick would otherwise keep them for a lease, even if
    /// they are removed.
    pub async fn release_held(self: &Arc<Self>, progress: impl Fn()) {
        self.with(|state| state.expire_pins(state.now() + pins::WINDOW));
        let mut releases = FuturesUnordered::<Pending<()>>::new();
        for (object, count) in self.with(|state| [state.holds.take_idle(), state.releases.take_waiting()].concat()) {
            for _ in 0..count {
                if releases.len() >= release_queue::SENT_MAX {
                    releases.next().await;
                    progress();
                }
                releases.push(self.call_uncached(None, Caller::default(), Fop::Release { object }));
            }
        }
        releases.map(|_| progress()).for_each(ready).await;
    }

    /// The sizes of the mount's tables, for the log and for tests.
    pub fn counts(self: &Arc<Self>) -> Vec<(&'static str, usize)> {
        self.with(|state| state.counts())
    }

    /// The cache's reply to a request, after a renewal if it needs one. Tests use this to see what is leased.
    pub async fn cached_reply(self: &Arc<Self>, set: Option<SetId>, fop: &Fop) -> Option<FopReply> {
        self.consult(set, fop).await.map(|found| found.reply)
    }
}
