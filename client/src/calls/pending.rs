//! Calls that wait for their answers: numbers, resending order, deadlines, who waits. No I/O.

use crate::calls::locks::LockCall;
use crate::calls::numbers::Row;
use crate::calls::opens::OpenEffect;
use crate::types::Done;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_common::ids::SetId;
use brickfs_common::leases::FileVersion;
use brickfs_common::writeback::Queued;
use brickfs_proto::convert::fops::ClientMessage;
use brickfs_proto::v1::{self, Op};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// The limits of one call, beside the volume's timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit {
    /// It fails with EIO if it has no answer after this time.
    pub patience: Option<std::time::Duration>,
    /// See `PendingCall::resend_until`.
    pub resend_until: Option<Instant>,
    /// See `CallHeader::fence`.
    pub fence: u64,
    /// See `CallHeader::is_prefetch`.
    pub is_prefetch: bool,
    /// See `CallHeader::version`.
    pub version: Option<FileVersion>,
    /// See `CallHeader::queued`.
    pub queued: Option<Queued>,
    /// It carries `CallHeader::writeback`.
    pub has_status: bool,
}

impl Limit {
    /// No limit.
    pub const NONE: Limit = Limit {
        patience: None,
        resend_until: None,
        fence: 0,
        is_prefetch: false,
        version: None,
        queued: None,
        has_status: false,
    };
}

/// A call without an answer.
pub struct PendingCall {
    /// The call as it was sent, kept to send it again after a lost session.
    pub call: v1::Call,
    /// Who waits.
    pub done: Done,
    /// When it was submitted.
    pub since: Instant,
    /// When to give up; `None` for never.
    pub deadline: Option<Instant>,
    /// After this the call fails with ETIMEDOUT where it would be sent again.
    pub resend_until: Option<Instant>,
    /// The thread that waits for the answer, 0 if none does.
    pub pid: u32,
    /// What its success does to the objects that are open.
    pub open_effect: OpenEffect,
    /// What it asks of locks.
    pub lock: Option<Box<LockCall>>,
    /// How often it was sent on to another set.
    pub hops: u8,
}

impl PendingCall {
    /// Whether it is a read for a backup. Its caller turns to the primary after any failure.
    pub fn is_for_backup(&self) -> bool {
        self.call.version.is_some()
    }

    /// The first object of the call has got another home.
    pub fn set_home(&mut self, home: SetId) {
        self.call.home = home.0.into();
        if let OpenEffect::Opens(object) | OpenEffect::Releases(object) = &mut self.open_effect {
            object.home = home;
        }
        self.lock.iter_mut().for_each(|call| call.set_home(home));
    }
}

/// All calls without an answer, by request number.
#[derive(Default)]
pub struct PendingTable {
    calls: BTreeMap<u64, PendingCall>,
    /// Those that wait for a lock, for ever perhaps: no results are kept for their sake.
    waiting: BTreeMap<u64, PendingCall>,
    /// Of those, the ones up to this number have waited so long that an answer is not expected soon.
    settled: u64,
    row: Row,
}

impl PendingTable {
    /// Without calls, whose numbers will be of this row.
    pub fn new(row: Row) -> PendingTable {
        PendingTable { row, ..PendingTable::default() }
    }

    /// The sessions whose calls may move to this one, see `numbers`.
    pub fn set_beside(&mut self, beside: Vec<usize>) {
        self.row.set_beside(beside);
    }

    /// The next request number, and the lowest one without an answer that the node may be asked for (itself if none
    /// waits). A call is to be inserted under it.
    pub fn next_numbers(&mut self) -> (u64, u64) {
        self.row.next(self.first())
    }

    /// The lowest request number without an answer that the node may be asked for.
    pub fn lowest_unanswered(&self) -> u64 {
        self.row.lowest_unanswered(self.first())
    }

    fn first(&self) -> Option<u64> {
        self.calls.first_key_value().map(|(request, _)| *request)
    }

    /// Number of calls that wait.
    pub fn len(&self) -> usize {
        self.calls.len() + self.waiting.len()
    }

    /// Number of calls whose answers are expected soon.
    pub fn due_len(&self) -> usize {
        self.calls.len() + self.waiting.range(self.settled + 1..).count()
    }

    /// The locks that are waited for now are somebody else's.
    pub fn settle(&mut self) {
        self.settled = self.row.last();
    }

    /// Whether locks are waited for of which that is known.
    pub fn has_settled(&self) -> bool {
        self.waiting.first_key_value().is_some_and(|(request, _)| *request <= self.settled)
    }

    /// Whether locks are waited for of which that is not known.
    pub fn has_unsettled(&self) -> bool {
        self.waiting.last_key_value().is_some_and(|(request, _)| *request > self.settled)
    }

    /// Since when the first of the calls waits whose answers are expected soon.
    pub fn waits_since(&self) -> Option<Instant> {
        self.calls.first_key_value().map(|(_, pending)| pending.since)
    }

    /// Adds a call under its number.
    pub fn insert(&mut self, pending: PendingCall) {
        let request = pending.call.request;
        let waits = pending.lock.as_ref().is_some_and(|call| call.waits);
        if waits {
            self.waiting.insert(request, pending);
        } else {
            self.calls.insert(request, pending);
        }
        if self.calls.len() <= 1 || self.row.told_lowest() > request {
            self.row.waits_for(self.first());
        }
    }

    /// Takes the call that a reply belongs to; `None` if it was given up or answered before.
    pub fn take(&mut self, request: u64) -> Option<PendingCall> {
        let taken = self.calls.remove(&request);
        if taken.is_some() && self.row.told_lowest() >= request {
            self.row.waits_for(self.first());
        }
        taken.or_else(|| self.waiting.remove(&request))
    }

    /// A call that waits.
    pub fn get_mut(&mut self, request: u64) -> Option<&mut PendingCall> {
        self.calls.get_mut(&request).or_else(|| self.waiting.get_mut(&request))
    }

    /// All waiting calls in number order, to be sent again: to a set as of that epoch, whatever it was when they were
    /// numbered.
    pub fn resend(&mut self, epoch_of: impl Fn(SetId) -> u64) -> impl Iterator<Item = &v1::Call> {
        let lowest = self.lowest_unanswered();
        let all = self.calls.values_mut().chain(self.waiting.values_mut());
        let mut calls: Vec<&mut v1::Call> = all.map(|pending| &mut pending.call).collect();
        calls.sort_unstable_by_key(|call| call.request);
        calls.into_iter().map(move |call| {
            // It may have been numbered for another node, which may not be asked for as much.
            call.lowest_unanswered = call.lowest_unanswered.min(lowest);
            call.epoch = epoch_of(SetId(call.set as u16));
            &*call
        })
    }

    /// Takes the calls to these sets, which go to another node from now on.
    pub fn take_to(&mut self, is_to: impl Fn(SetId) -> bool) -> Vec<PendingCall> {
        // A sign of life is the node's, not a set's.
        self.take_where(|pending| {
            pending.call.op() != Op::Renew && !pending.is_for_backup() && is_to(SetId(pending.call.set as u16))
        })
    }

    /// Takes the reads for backups.
    pub fn take_backup_reads(&mut self) -> Vec<PendingCall> {
        self.take_where(|pending| pending.is_for_backup())
    }

    /// Takes the calls that tell a write-back status.
    pub fn take_statuses(&mut self) -> Vec<PendingCall> {
        self.take_where(|pending| pending.call.writeback.is_some())
    }

    /// Takes the calls that any copy can answer.
    pub fn take_reads(&mut self) -> Vec<PendingCall> {
        self.take_where(|pending| {
            matches!(ClientMessage::try_from(pending.call.clone()), Ok(ClientMessage::Call(_, fop)) if fop.only_reads())
        })
    }

    /// Takes the calls on a file that change nothing, and so may run twice.
    pub fn take_unchanging_on(&mut self, gfid: &Gfid) -> Vec<PendingCall> {
        self.take_where(|pending| {
            pending.call.gfid == gfid.0[..]
                && matches!(ClientMessage::try_from(pending.call.clone()), Ok(ClientMessage::Call(_, fop)) if !fop.is_mutation())
        })
    }

    /// Whether a call waits that may open a file.
    pub fn may_open(&self) -> bool {
        self.all().any(|pending| !matches!(pending.open_effect, OpenEffect::None | OpenEffect::Releases(_)))
    }

    fn all(&self) -> impl Iterator<Item = &PendingCall> {
        self.calls.values().chain(self.waiting.values())
    }

    /// Takes the calls whose deadline has passed.
    pub fn take_expired(&mut self, now: Instant) -> Vec<PendingCall> {
        self.take_where(|pending| pending.deadline.is_some_and(|deadline| deadline <= now))
    }

    /// Takes those of the calls that `is_due` to be sent again for which it is too late.
    pub fn take_too_late(&mut self, now: Instant, is_due: impl Fn(u64) -> bool) -> Vec<PendingCall> {
        self.take_where(|pending| {
            pending.resend_until.is_some_and(|until| until <= now) && is_due(pending.call.request)
        })
    }

    /// Takes the calls that somebody waits for; a release is owed for as long as it takes.
    pub fn take_all_but_releases(&mut self) -> Vec<PendingCall> {
        self.take_where(|pending| pending.call.op() != Op::Release)
    }

    /// Takes the calls that wait for locks.
    pub fn take_waiting_for_locks(&mut self) -> Vec<PendingCall> {
        self.take_where(|pending| pending.lock.as_ref().is_some_and(|call| call.waits))
    }

    /// Takes the calls that read, change or lock the contents of these objects.
    pub fn take_io_on(&mut self, objects: &[ObjectRef]) -> Vec<PendingCall> {
        let is_io = |op| matches!(op, Op::Read | Op::Write | Op::Fallocate | Op::CopyRange | Op::Setattr | Op::Lock);
        // A copy has its source as the second one; the others have none.
        let names = |call: &v1::Call, gfid: &[u8]| call.gfid == gfid || call.gfid2 == gfid;
        let is_on = |call: &v1::Call| objects.iter().any(|object| names(call, &object.gfid.0));
        self.take_where(|pending| is_io(pending.call.op()) && is_on(&pending.call))
    }

    /// The threads that have waited since `before` or longer.
    pub fn waiting_pids(&self, before: Instant) -> BTreeSet<u32> {
        // Not in the order of numbers: what another session gave up has waited longer than its number says.
        self.all().filter(|pending| pending.since <= before && pending.pid != 0).map(|pending| pending.pid).collect()
    }

    /// Takes the calls that these threads have waited for since `before` or longer.
    pub fn take_of(&mut self, pids: &[u32], before: Instant) -> Vec<PendingCall> {
        self.take_where(|pending| pending.since <= before && pids.contains(&pending.pid))
    }

    /// Like `take_of`, but only the waits for a lock.
    pub fn take_lock_waits_of(&mut self, pids: &[u32], before: Instant) -> Vec<PendingCall> {
        let is_wait = |pending: &PendingCall| pending.lock.as_ref().is_some_and(|call| call.waits);
        self.take_where(|pending| is_wait(pending) && pending.since <= before && pids.contains(&pending.pid))
    }

    /// Takes all calls.
    pub fn take_all(&mut self) -> Vec<PendingCall> {
        let (calls, waiting) = (std::mem::take(&mut self.calls), std::mem::take(&mut self.waiting));
        self.row.waits_for(None);
        calls.into_values().chain(waiting.into_values()).collect()
    }

    fn take_where(&mut self, is_wanted: impl Fn(&PendingCall) -> bool) -> Vec<PendingCall> {
        let requests: Vec<u64> = self.all().filter(|pending| is_wanted(pending)).map(|p| p.call.request).collect();
        requests.into_iter().filter_map(|request| self.take(request)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::fop::Fop;
    use brickfs_common::ids::Gfid;
    use brickfs_common::locks::{LockKind, LockRange};
    use std::time::Duration;

    fn add(table: &mut PendingTable, pid: u32, since: Instant, deadline: Option<Instant>) -> u64 {
        let (request, _) = table.next_numbers();
        let call = v1::Call { request, ..v1::Call::default() };
        table.insert(PendingCall {
            call,
            done: Box::new(|_| ()),
            since,
            deadline,
            pid,
            open_effect: OpenEffect::None,
            lock: None,
            resend_until: None,
            hops: 0,
        });
        request
    }

    fn numbers(taken: &[PendingCall]) -> Vec<u64> {
        taken.iter().map(|pending| pending.call.request).collect()
    }

    #[test] // PROTOCOL 13
    fn calls_are_sent_again_in_order_and_the_lowest_unanswered_moves_on() {
        let mut table = PendingTable::default();
        for expected in 1..=4 {
            assert_eq!(add(&mut table, 0, Instant::now(), None), expected);
        }
        assert!(table.take(2).is_some());
        assert!(table.take(2).is_none(), "a second reply belongs to nobody");
        assert_eq!(table.resend(|_| 7).map(|c| (c.request, c.epoch)).collect::<Vec<_>>(), [(1, 7), (3, 7), (4, 7)]);
        assert_eq!(table.lowest_unanswered(), 1);
        table.take(1);
        assert_eq!(table.next_numbers(), (5, 3));
        table.take_all();
        assert_eq!((table.len(), table.lowest_unanswered()), (0, 6));
    }

    #[test]
    fn a_lock_that_is_waited_for_is_not_due_for_ever() {
        let mut table = PendingTable::default();
        let wait = |table: &mut PendingTable| {
            let request = add(table, 0, Instant::now(), None);
            let mut pending = table.take(request).unwrap();
            let object = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
            let kind = Some(LockKind::Exclusive);
            let fop = Fop::Lock { object, owner: 1, range: LockRange::ALL, kind, pid: 0, waits: true };
            pending.lock = LockCall::of(&fop).map(Box::new);
            table.insert(pending);
        };
        wait(&mut table);
        assert_eq!((table.due_len(), table.has_unsettled(), table.has_settled()), (1, true, false));
        table.settle();
        assert_eq!((table.due_len(), table.len(), table.has_unsettled(), table.has_settled()), (0, 1, false, true));
        wait(&mut table);
        add(&mut table, 0, Instant::now(), None);
        assert_eq!((table.due_len(), table.len(), table.has_unsettled(), table.has_settled()), (2, 3, true, true));
    }

    #[test]
    fn only_calls_past_their_deadline_expire() {
        let now = Instant::now();
        let mut table = PendingTable::default();
        add(&mut table, 0, now, Some(now));
        add(&mut table, 0, now, None);
        add(&mut table, 0, now, Some(now + Duration::from_secs(1)));
        assert_eq!(numbers(&table.take_expired(now)), [1]);
        assert_eq!(table.len(), 2);
    }

    #[test]
    fn only_calls_that_have_waited_are_given_up_for_a_signal() {
        let now = Instant::now();
        let old = now - Duration::from_secs(1);
        let mut table = PendingTable::default();
        for (pid, since) in [(7, old), (0, old), (8, old), (7, old), (7, now), (9, now)] {
            add(&mut table, pid, since, None);
        }
        assert_eq!(table.waiting_pids(old), BTreeSet::from([7, 8]));
        assert_eq!(numbers(&table.take_of(&[7], old)), [1, 4]);
        assert_eq!(table.len(), 4);
    }
}
