//! The mount's queue of changes. It follows every change until it is durable or lost, and does no I/O.
//!
//! ```text
//!  buffered write ─▶ queued ─▶ sent ─▶ acknowledged ─┬─ fsync or syncfs ──────────▶ durable
//!  any other change ───────────▶│                    └─ all replicas lose power ─▶ lost ─▶ reported
//!                               └─ refused ───────────────────────────────────────────────▶ reported
//! ```
//!
//! | Part | Decides |
//! |---|---|
//! | `WriteQueues` | when a queued write is sent, merged or answered |
//! | `backlog`, `claims` | when a change is sent whose program was answered at once (`-o writeback`) |
//! | `pace` | how far a writer may run ahead of the servers |
//! | `order` | what an operation has to wait for |
//! | `durability` | whether acknowledged changes are durable or lost |
//! | `reports`, `late_failures`, `incomplete` | which call gets the error of a change that its program believes done |
//!
//! Events go in through the methods, and `next_step` gives out what the driver has to do. `W` answers a waiting caller.

mod backlog;
mod claims;
mod durability;
mod incomplete;
mod late_failures;
mod order;
mod pace;
mod reports;
mod succession;

use crate::tables::Tables;
use crate::tables::private::PrivateTrees;
use backlog::{Backlog, Event};
pub use backlog::{Entry, Guard, Place};
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::{Action, Change, Piece, PieceId, Range, Setting, Waiter, Write, WriteQueues};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_common::writeback::{Queued, Tag};
use claims::{Claims, Subject};
use durability::Durability;
pub use durability::History;
use incomplete::Incomplete;
use late_failures::LateFailures;
pub use late_failures::Reporter;
pub use order::Operation;
use order::{Backlogged, Rule};
use reports::Reports;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;
pub use succession::SavedChanges;

/// What the driver has to do.
pub enum Step<W> {
    /// Send a queued change like any other request, and then call `submitted`.
    Send(Caller, Fop, Origin),
    /// Send a change from the backlog.
    SendQueued(Caller, Fop, Origin, (SetId, Queued)),
    /// A change from the backlog has failed. The flag is set for the mount's first.
    Failed(Box<Entry>, bool),
    /// Answer a write with its length, or end a wait with 0.
    Answer(W, Result<u32, Errno>),
    /// The kernel's pages of this inode hold a write that has failed.
    Invalidate(u64),
}

/// Where a request comes from.
#[derive(Clone, Copy)]
pub enum Origin {
    /// An operation waits for it. It may have come through a descriptor.
    Direct(Option<u64>),
    /// A write from the queue.
    Write { ino: u64, handle: u64, id: PieceId },
    /// A change of attributes from the queue.
    Attributes { ino: u64, number: u64 },
    /// The unlock that follows the last close of a descriptor. No program waits for it.
    Unlock { ino: u64, owner: u64 },
    /// A change from the backlog.
    Backlog { number: u64, handle: Option<u64> },
}

/// A request between `sent` and `acknowledged`.
pub struct Ticket {
    origin: Origin,
    is_mutation: bool,
    /// No program waits for the result.
    is_unattended: bool,
    /// The file whose data it changes without a sync, the number of the change, and the session.
    unsynced: Option<(Gfid, u64, u64)>,
}

/// The changes that an fsync has to cover.
#[derive(Clone, Copy)]
pub struct SyncPoint {
    newest: u64,
    resends: u64,
}

impl SyncPoint {
    /// Whether the fsync may have overtaken a write, because requests were resent since. It then has to be repeated.
    pub fn needs_repeat(self, resends: u64) -> bool {
        self.resends != resends
    }
}

/// See the module.
pub struct Changes<W> {
    writes: WriteQueues<W>,
    pace: pace::Pace,
    actions: VecDeque<Action<W>>,
    /// By inode and lock owner: the number of unanswered unlocks, and the requests that wait for them. Each of those blocks
    /// a thread of a program, which limits their number.
    unlocks: HashMap<(u64, u64), (usize, Vec<W>)>,
    durability: Durability,
    reports: Reports,
    /// It never has a change of a file that `writes` has one of.
    backlog: Backlog<W>,
    late_failures: LateFailures,
    pub incomplete: Incomplete,
}

impl<W> Default for Changes<W> {
    fn default() -> Self {
        let (writes, pace, actions, unlocks, durability, reports, backlog, late_failures, incomplete) =
            Default::default();
        Changes { writes, pace, actions, unlocks, durability, reports, backlog, late_failures, incomplete }
    }
}

/// From queued to acknowledged.
impl<W> Changes<W> {
    /// Queues a write. `path_bytes` is what the network holds.
    pub fn queue_write(&mut self, write: Write<W>, path_bytes: usize, now: Instant) {
        let window = self.pace.window(&write, self.writes.queued_bytes(write.ino), path_bytes, now);
        self.actions.extend(self.writes.push_within(write, window, now));
    }

    /// See `Pace::expire`.
    pub fn expire_pace(&mut self, now: Instant) {
        self.pace.expire(now, |ino| self.writes.queued_bytes(ino));
    }

    /// Queues a change of attributes behind the writes of its file. Returns false if there is no room.
    pub fn queue_attributes(&mut self, change: Change) -> bool {
        self.writes.change(change).map(|actions| self.actions.extend(actions)).is_some()
    }

    /// Sends the write that only waits for another request to share a message with.
    pub fn unplug(&mut self) {
        self.actions.extend(self.writes.unplug());
    }

    /// Adds a change to the backlog.
    pub fn queue(&mut self, entry: Entry, now: Instant) {
        self.backlog.push(self.writes.number_other(), entry, now);
    }

    pub fn next_step(&mut self) -> Option<Step<W>> {
        let Some(event) = self.backlog.next_event() else { return self.next_write_step() };
        Some(match event {
            Event::Send { number, caller, fop, home, queued, handle } => {
                let origin = Origin::Backlog { number, handle };
                if fop.is_mutation() {
                    Step::SendQueued(caller, fop, origin, (home, queued))
                } else {
                    Step::Send(caller, fop, origin)
                }
            }
            Event::Answer(waiter, result) => Step::Answer(waiter, result),
            Event::Failed(entry, errno) => {
                let is_first = self.late_failures.first_error().is_none();
                self.late_failures.add(&entry, errno);
                self.reports.fail_mount(errno);
                entry.damaged().into_iter().for_each(|file| self.reports.fail_file(file, errno));
                Step::Failed(entry, is_first)
            }
        })
    }

    fn next_write_step(&mut self) -> Option<Step<W>> {
        loop {
            match self.actions.pop_front()? {
                Action::Answer(waiter, result) => return Some(Step::Answer(waiter, result)),
                Action::Invalidate(ino) => return Some(Step::Invalidate(ino)),
                Action::Send(Piece { ino, id, handle, object, caller, offset, data, flags }) => {
                    let (fop, origin) = (Fop::Write { object, offset, data, flags }, Origin::Write { ino, handle, id });
                    match self.check_descriptor(handle) {
                        Ok(()) => return Some(Step::Send(caller, fop, origin)),
                        Err(errno) => self.end_queued(origin, true, Err(errno)),
                    }
                }
                Action::Set(setting) => {
                    let Setting { number, change: Change { ino, handle, object, caller, set } } = setting;
                    let (origin, plugged) = (Origin::Attributes { ino, number }, self.writes.unplug());
                    if !plugged.is_empty() {
                        // Another file's write came first.
                        plugged
                            .into_iter()
                            .chain([Action::Set(setting)])
                            .rev()
                            .for_each(|it| self.actions.push_front(it));
                        continue;
                    }
                    match self.check_descriptor(handle) {
                        Ok(()) => return Some(Step::Send(caller, Fop::SetAttr { object, set }, origin)),
                        Err(errno) => self.end_queued(origin, true, Err(errno)),
                    }
                }
            }
        }
    }

    /// Any request is about to be sent. `history` is given if it is a mutation.
    pub fn sent(&mut self, caller: Caller, fop: &Fop, origin: Origin, history: Option<History>) -> Ticket {
        let mut ticket =
            Ticket { origin, is_mutation: history.is_some(), is_unattended: caller.pid == 0, unsynced: None };
        if let Origin::Unlock { ino, owner } = origin {
            self.unlocks.entry((ino, owner)).or_default().0 += 1;
        }
        if let Some(history) = history {
            let number = match origin {
                Origin::Write { id, .. } => id.number(),
                Origin::Backlog { number, .. } => number,
                _ => self.writes.number_other(),
            };
            ticket.unsynced = self.durability.sent(fop, number, history).map(|file| (file, number, history.session));
        }
        ticket
    }

    /// A queued change is on its stream, so what has to follow it may be sent.
    pub fn submitted(&mut self, origin: Origin) {
        self.actions.extend(match origin {
            Origin::Write { ino, id, .. } => self.writes.submitted(ino, id),
            Origin::Attributes { ino, number } => self.writes.set_submitted(ino, number),
            Origin::Direct(_) | Origin::Unlock { .. } | Origin::Backlog { .. } => Vec::new(),
        });
    }

    /// A request has its reply. Returns the file if the reply shows that its earlier changes are lost.
    pub fn acknowledged(&mut self, ticket: Ticket, reply: &FopReply, losses: impl FnOnce() -> u64) -> Option<Gfid> {
        let Ticket { origin, is_mutation, is_unattended, unsynced } = ticket;
        if is_mutation {
            self.durability.answered();
        }
        let result = match (&reply.result, origin) {
            (Ok(Answer::Written { count, .. }), _) => Ok(*count),
            (Ok(_), Origin::Write { .. }) => Err(Errno::EIO),
            (other, _) => other.as_ref().map(|_| 0).map_err(|errno| *errno),
        };
        self.end_queued(origin, is_unattended, result);
        if let Origin::Backlog { number, .. } = origin {
            self.backlog.answered(number, reply);
        }
        let (file, number, session) = unsynced.filter(|_| reply.result.is_ok())?;
        let handle = match origin {
            Origin::Direct(handle) | Origin::Backlog { handle, .. } => handle,
            Origin::Write { handle, .. } => Some(handle),
            Origin::Attributes { .. } | Origin::Unlock { .. } => None,
        };
        let lost = self.durability.acknowledged(file, (handle, number), reply, History { session, losses: losses() });
        self.report_loss(file, lost)
    }

    fn end_queued(&mut self, origin: Origin, is_unattended: bool, result: Result<u32, Errno>) {
        let actions = match origin {
            Origin::Direct(_) | Origin::Backlog { .. } => return,
            Origin::Unlock { ino, owner } => return self.end_unlock((ino, owner)),
            Origin::Write { ino, id, .. } => self.writes.answered(ino, id, result),
            Origin::Attributes { ino, number } => self.writes.set(ino, number, result.map(drop)),
        };
        if let (Err(errno), Origin::Write { handle, .. }) = (result, origin)
            && actions.iter().any(|action| matches!(action, Action::Invalidate(_)))
        {
            self.lose_write(handle, errno);
        }
        self.actions.extend(actions);
        if let (Err(errno), true) = (result, is_unattended) {
            self.reports.fail_mount(errno);
        }
    }

    /// A write has failed that no program was waiting for.
    pub fn lose_write(&mut self, handle: u64, errno: Errno) {
        self.reports.file_of(handle).into_iter().for_each(|file| self.incomplete.add(file, errno));
    }

    fn end_unlock(&mut self, key: (u64, u64)) {
        match self.unlocks.get_mut(&key) {
            Some((count, _)) if *count > 1 => *count -= 1,
            _ => {
                let waiting = self.unlocks.remove(&key).into_iter().flat_map(|(_, waiting)| waiting);
                self.actions.extend(waiting.map(|waiter| Action::Answer(waiter, Ok(0))));
            }
        }
    }
}

/// What waits for what.
impl<W> Changes<W> {
    /// Sends what an operation has to follow. Returns false if the operation certainly need not wait.
    pub fn expedite(
        &mut self,
        operation: Operation<'_>,
        (tables, private): (&Tables, &PrivateTrees),
        now: impl Fn() -> Instant,
    ) -> bool {
        self.pace.observe(operation, &now);
        let is_backlogged = self.backlog.len() > 0 && self.backlogged(operation, (tables, private), now()).is_some();
        self.expedite_writes(operation, tables, now) || is_backlogged
    }

    /// The changes in the backlog that an operation has to wait for now: their claims, and the number that they are below.
    fn backlogged(
        &self,
        operation: Operation<'_>,
        (tables, private): (&Tables, &PrivateTrees),
        now: Instant,
    ) -> Option<(Option<Claims>, u64)> {
        let (claims, before) = match operation.backlogged(tables, private)? {
            Backlogged::Conflicting(claims) => (Some(claims), self.backlog.end_number()),
            Backlogged::Trees(tops) => (Some(self.backlog.claims_of_trees(tops)), self.backlog.end_number()),
            Backlogged::All => (None, self.backlog.end_number()),
            Backlogged::Overflow if !self.backlog.is_full(now) => return None,
            Backlogged::Overflow | Backlogged::Oldest => (None, self.backlog.oldest_end()),
        };
        self.backlog.blocks(claims.as_ref(), before).then_some((claims, before))
    }

    /// Whether a request conflicts with a change in the backlog. `tag` is that of the mount's permit.
    pub fn delays(&self, fop: &Fop, tag: Option<Tag>) -> bool {
        self.backlog.len() > 0 && self.backlog.blocks(Some(&claims::of_request(fop, tag)), u64::MAX)
    }

    /// Makes a request wait that it `delays`.
    pub fn delay(&mut self, (fop, tag): (&Fop, Option<Tag>), since: (u32, Instant), waiter: W) {
        self.backlog.wait((Some(claims::of_request(fop, tag)), self.backlog.end_number()), since, waiter);
    }

    fn expedite_writes(&mut self, operation: Operation<'_>, tables: &Tables, now: impl FnOnce() -> Instant) -> bool {
        if self.writes.busy().next().is_none() && self.unlocks.is_empty() {
            return false;
        }
        match operation.rule(tables, now()) {
            Rule::Ignore => return false,
            Rule::Wait(ino, _) => return self.is_busy(ino),
            Rule::Follow(ino) => self.actions.extend(self.writes.send_queued(ino)),
            Rule::SendAll => self.actions.extend(self.writes.send_held()),
            Rule::WaitForNames(_) | Rule::WaitForAll | Rule::WaitForUnlocks(_) => {}
        }
        true
    }

    /// Makes the thread `pid` wait, once the steps of `expedite` are done. The operation may go on when every waiter that
    /// this has made is answered. While files move between sets, a write may be refused and resent behind a later request.
    pub fn barrier(
        &mut self,
        (operation, pid): (Operation<'_>, u32),
        (tables, private, files_move): (&Tables, &PrivateTrees, bool),
        now: Instant,
        mut waiter: impl FnMut() -> W,
    ) {
        if let Some(changes) = self.backlogged(operation, (tables, private), now) {
            self.backlog.wait(changes, (pid, now), waiter());
        }
        let all = Range::ALL;
        let (inodes, range): (Vec<u64>, _) = match operation.rule(tables, now) {
            Rule::Ignore | Rule::SendAll => return,
            Rule::Follow(ino) if self.writes.is_sent(ino) && !files_move => return,
            Rule::Follow(ino) => (vec![ino], all),
            Rule::Wait(ino, range) => (vec![ino], range),
            Rule::WaitForNames(known) => {
                (self.writes.busy().filter(|ino| known.contains(&Some(*ino)) || tables.is_linked(*ino)).collect(), all)
            }
            Rule::WaitForAll => (self.writes.busy().collect(), all),
            Rule::WaitForUnlocks(key) => {
                return self.unlocks.get_mut(&key).into_iter().for_each(|(_, waiting)| waiting.push(waiter()));
            }
        };
        for ino in inodes {
            self.actions.extend(self.writes.wait(ino, Waiter { range, pid, since: now, answer: waiter() }));
        }
    }

    /// Whether a file has changes that are queued or unanswered. The servers' data and attributes may then be outdated.
    pub fn is_busy(&self, ino: u64) -> bool {
        self.writes.is_busy(ino)
    }

    /// Whether the backlog has a change of an object, or of a name in it.
    pub fn is_queued(&self, gfid: Gfid) -> bool {
        self.backlog.is_busy(gfid)
    }

    pub fn has_queued_name(&self, directory: Gfid, name: &Name) -> bool {
        self.backlog.has(&Subject::Name(directory, name.clone()))
    }

    pub fn unanswered_bytes(&self) -> usize {
        self.writes.unanswered_bytes()
    }

    pub fn backlog_len(&self) -> usize {
        self.backlog.len()
    }

    /// See `Backlog::note_move`.
    pub fn note_move(&mut self, moved: Gfid, above: &[Gfid]) {
        self.backlog.note_move(moved, above);
    }

    pub fn is_backlog_full(&self, now: Instant) -> bool {
        self.backlog.is_full(now)
    }

    /// Fails the programs that have waited for the backlog since `before` or longer. Its changes never time out.
    pub fn time_out(&mut self, before: Instant) {
        self.backlog.fail_waits(Errno::EIO, |_, since| since <= before);
    }

    /// The size of a file's plugged write, if nothing else is queued for it.
    pub fn plugged_bytes(&self, ino: u64) -> Option<usize> {
        self.writes.plugged_bytes(ino)
    }

    /// The threads that have waited since `before` or longer.
    pub fn waiting_threads(&self, before: Instant) -> Vec<u32> {
        self.writes.waiting_pids(before).into_iter().chain(self.backlog.waiting_threads(before)).collect()
    }

    /// Ends the waits of these threads with EINTR.
    pub fn interrupt(&mut self, pids: &[u32]) {
        self.actions.extend(self.writes.interrupt(pids));
        self.backlog.fail_waits(Errno::EINTR, |pid, _| pids.contains(&pid));
    }

    /// The numbers of busy files and of unsynced ones.
    pub fn counts(&self) -> [usize; 2] {
        [self.writes.busy().count(), self.durability.file_count()]
    }
}

/// From acknowledged to durable or lost, and the errors that follow.
impl<W> Changes<W> {
    pub fn open(&mut self, handle: u64, file: Gfid) {
        self.reports.open(handle, file);
        self.incomplete.open(handle, file);
    }

    /// The locks on a file are lost, so nothing more may be read or written through its present descriptors.
    pub fn lose_locks(&mut self, file: Gfid) {
        self.reports.lose_locks(file);
    }

    /// The same for one descriptor.
    pub fn fail_descriptor(&mut self, handle: u64) {
        self.reports.fail_descriptor(handle);
    }

    /// Makes the next fsync of a file fail.
    pub fn keep_unreported(&mut self, file: Gfid) {
        self.reports.lose_changes(file, &[]);
    }

    /// EIO if a descriptor's locks are lost.
    pub fn check_descriptor(&self, handle: u64) -> Result<(), Errno> {
        self.reports.check_descriptor(handle)
    }

    /// Whether a file still has a descriptor that has lost its locks.
    pub fn has_lost_locks(&self, file: Gfid) -> bool {
        self.reports.has_lost_locks(file)
    }

    /// Fails a write with the error of an earlier one.
    pub fn check_write(&mut self, handle: u64) -> Result<(), Errno> {
        self.writes.take_error(handle).map_or_else(|| self.reports.show_late_error(handle), Err)
    }

    pub fn late_failures(&self) -> &LateFailures {
        &self.late_failures
    }

    /// See `LateFailures::allow_removals`.
    pub fn allow_removals(&mut self) -> Result<(), Errno> {
        self.late_failures.allow_removals()
    }

    /// See `LateFailures::emptied`.
    pub fn emptied(&mut self, file: Gfid) {
        self.late_failures.emptied(file);
        self.incomplete.forget(file);
    }

    /// Fails a call if a change from the backlog has failed that concerns its object, or anything below it.
    pub fn take_late_failure(&mut self, gfid: Gfid, reporter: Reporter) -> Result<(), Errno> {
        self.late_failures.take(gfid, reporter)
    }

    /// Whether a file's servers may have lost power since they last answered for it. A close has to ask them then.
    pub fn is_file_in_doubt(&self, file: Gfid, session: u64) -> bool {
        self.durability.is_file_in_doubt(file, session)
    }

    /// Takes their answer. Returns the file if its changes are lost.
    pub fn resolve_doubt(&mut self, file: Gfid, reply: &FopReply, history: History) -> Option<Gfid> {
        let lost = reply.result.is_ok().then(|| self.durability.heard(file, reply, history)).flatten();
        self.report_loss(file, lost)
    }

    /// The result of a close. An error stays, because this may be the close of a duplicate, whose result nobody reads.
    pub fn end_close(&mut self, handle: u64) -> Result<(), Errno> {
        self.writes.show_error(handle).map_or_else(|| self.reports.end_close(handle), Err)
    }

    /// A descriptor is gone.
    pub fn release(&mut self, ino: u64, handle: u64, file: Gfid) {
        if let Some(errno) = self.writes.forget_handle(ino, handle) {
            tracing::error!(gfid = %file, "a write failed after its file was closed, so no program saw the error: {errno}");
        }
        self.durability.forget_writer(file, handle);
        self.reports.release(handle);
        self.incomplete.release(handle);
    }

    pub fn begin_fsync(&self, resends: u64) -> SyncPoint {
        SyncPoint { newest: self.writes.newest(), resends }
    }

    /// Returns the result of an fsync, and the file if its changes are lost.
    pub fn end_fsync(
        &mut self,
        (file, handle): (Gfid, u64),
        point: SyncPoint,
        reply: &FopReply,
        losses: u64,
    ) -> (Result<(), Errno>, Option<Gfid>) {
        let lost = self.durability.synced(file, point.newest, reply, losses);
        let lost = self.report_loss(file, lost);
        let synced = reply.result.clone().and_then(|_| self.reports.end_fsync(file, handle));
        let late = self.reports.take_late_error(handle).and(self.late_failures.take(file, Reporter::Fsync));
        let result = late.and(self.check_write(handle)).and(synced);
        (self.incomplete.end_fsync((file, handle), result), lost)
    }

    /// Whether a set may have lost power since a directory was changed. Its fsync has to hear from every set then.
    pub fn is_directory_in_doubt(
        &self,
        directory: Gfid,
        session: u64,
        reaches_all_sets: impl FnOnce() -> bool,
    ) -> bool {
        self.durability.directory_session(directory).is_some_and(|first| first != session || !reaches_all_sets())
    }

    /// The result of a directory's fsync that the servers have completed. `losses` is given if it was in doubt.
    pub fn end_directory_fsync(&mut self, directory: Gfid, losses: Option<u64>) -> Result<(), Errno> {
        if self.durability.directory_synced(directory, losses) {
            return Ok(());
        }
        tracing::error!(gfid = %directory, "the servers lost power: directory changes that were not synced may be lost");
        Err(Errno::EIO)
    }

    /// Returns a mark for `end_syncfs`.
    pub fn begin_syncfs(&self) -> u64 {
        self.reports.reported_failures()
    }

    /// The number of acknowledged changes, and whether a flush of the volume would make any of them durable.
    pub fn unflushed(&self) -> (u64, bool) {
        self.durability.unflushed()
    }

    /// The result of a syncfs that has flushed the first `covered` acknowledged changes.
    pub fn end_syncfs(&mut self, mark: u64, covered: u64, losses: u64) -> Result<(), Errno> {
        if !self.durability.flushed(covered, losses) {
            self.reports.fail_mount(Errno::EIO);
        }
        self.reports.end_syncfs(mark)
    }

    fn report_loss(&mut self, file: Gfid, writers: Option<Vec<u64>>) -> Option<Gfid> {
        writers.iter().for_each(|writers| self.reports.lose_changes(file, writers));
        self.durability.save_file(file);
        writers?;
        self.incomplete.add(file, Errno::EIO);
        tracing::error!(gfid = %file, "this file's servers lost power: data that was not synced may be lost");
        Some(file)
    }
}
