//! The session's part of cache leases (`docs/internals/leases.md`). It passes grants, terms and recalls to the mount's
//! cache, and sends acknowledgements and renewals.
//!
//! The cache is called without any lock, by the thread that drives the session.

use super::send::NewCall;
use super::state::{Renewed, Session, State};
use crate::calls::pending::{Limit, PendingCall};
use crate::clock;
use crate::mistakes::Mistake;
use crate::types::{Caller, Done};
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::leases::{Cause, Grant, Lease, LeaseKey, Recall, Report, TERM, Terms, Xattrs};
use brickfs_common::replicate::position::Position;
use brickfs_proto::convert::fops::ClientMessage;
use brickfs_proto::v1;
use std::cell::RefCell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, mpsc};
use std::time::Instant;

thread_local! {
    /// The request whose reply this thread is handing out, and its leases. The released `Done` has no place for them.
    static GRANTED: RefCell<(u64, Vec<Lease>)> = const { RefCell::new((0, Vec::new())) };
    /// The extended attributes that came with the grants of that reply.
    static XATTRS: RefCell<Vec<(Lease, Xattrs)>> = const { RefCell::new(Vec::new()) };
}

/// The leases of the reply that is being handed out.
pub(crate) fn granted_with(request: u64) -> Vec<Lease> {
    GRANTED.with_borrow(|(current, leases)| if *current == request { leases.clone() } else { Vec::new() })
}

/// The extended attributes of the same reply, once.
pub(crate) fn take_xattrs(request: u64) -> Vec<(Lease, Xattrs)> {
    if GRANTED.with_borrow(|(current, _)| *current == request) { XATTRS.take() } else { Vec::new() }
}

/// Takes the grants of a reply, and makes them available while `hand_out` runs.
pub(crate) fn with_grants(shared: &Session, request: u64, grants: Vec<v1::LeaseGrant>, hand_out: impl FnOnce()) {
    if grants.is_empty() {
        return hand_out();
    }
    let (all, mut leases, mut events) = (&shared.view.leases, Vec::new(), Vec::new());
    let (mut state, mut xattrs) = (shared.lock(), Vec::new());
    // Otherwise the server may still take an abandoned change for one that the cache will apply.
    let is_current = |asked: &v1::LeaseRequest| asked.last_abandoned == all.last_abandoned.load(Ordering::Acquire);
    let pending = state.pending.get_mut(request).filter(|pending| pending.call.lease.as_ref().is_some_and(is_current));
    if let Some(sent) = pending.map(|pending| pending.since).filter(|_| !state.needs_handshake) {
        if !state.leases.expects_recalls() {
            shared.loop_handed_over.notify_one();
        }
        for grant in grants.into_iter().filter_map(|grant| Grant::try_from(grant).ok()) {
            let is_primary = shared.view.lead(grant.set).place == shared.place;
            if is_primary && *all.sources().entry(grant.set).or_insert(shared.place) == shared.place {
                let known = grant.keys.iter().zip(&grant.xattrs);
                xattrs.extend(known.filter_map(|(key, list)| Some(((grant.set, *key), list.clone()?))));
                let (granted, term) = state.leases.terms.on_grant(grant, sent);
                leases.extend(granted);
                events.extend(term);
            }
        }
    }
    drop(state);
    events.into_iter().for_each(|event| all.tell(event));
    GRANTED.set((request, leases));
    XATTRS.set(xattrs);
    hand_out();
    GRANTED.take();
    XATTRS.take();
}

/// See `Terms::mark`. No backup would accept one of an earlier epoch.
pub(crate) fn mark(shared: &Session, set: SetId) -> Option<Position> {
    let mark = shared.lock().leases.terms.mark(set)?;
    (u64::from(mark.epoch) >= shared.view.place(set).epoch).then_some(mark)
}

/// Passes a recall to the cache, and acknowledges it.
pub(crate) fn on_recall(shared: &Session, recall: v1::LeaseRecall) {
    let Ok(recall) = Recall::try_from(recall) else { return shared.give_up_session("a lease recall is malformed") };
    let (all, Recall { set, keys, cause, .. }) = (&shared.view.leases, recall.clone());
    // The cache comes first: once `terms` has the recall, any thread's renewal acknowledges it.
    if !Mistake::IgnoresRecalls.is_planted() {
        all.tell(recall.event());
    }
    let mut state = shared.lock();
    if state.needs_handshake {
        return;
    }
    state.leases.terms.on_recall(recall);
    let is_recalled = |gfid| keys.as_ref().is_none_or(|keys| keys.contains(&LeaseKey::Object(gfid)));
    let opened = all.local_opens().report(|file| file.home == set && is_recalled(file.gfid));
    opened.iter().for_each(|(file, count)| state.opens.add(*file, *count));
    // Nobody waits for the recall of an own change, so the next tick acknowledges many at once.
    if cause != Cause::OwnChange || !opened.is_empty() {
        let opened = opened.into_iter().map(|(file, count)| (file.gfid, count)).collect();
        send_report(shared, state, set, Report { opened, ..Report::default() }, Box::new(drop));
    }
}

fn send_report(shared: &Session, mut state: MutexGuard<'_, State>, set: SetId, report: Report, done: Done) {
    let is_held = shared.view.leases.holds_acknowledgements.load(Ordering::Acquire);
    let acknowledged = report.acknowledged.max(if is_held { 0 } else { state.leases.terms.acknowledge(set) });
    state.leases.report = Some(Report { session: shared.session(), acknowledged, ..report });
    let new = NewCall { set, placed: shared.view.place(set), caller: Caller::default(), fop: Fop::Renew };
    let waker = shared.push(&mut state, new, Limit { patience: shared.options.timeout, ..Limit::NONE }, done);
    drop(state);
    waker.into_iter().for_each(std::task::Waker::wake);
}

/// Asks a set for a new term, unless that is under way.
pub(crate) fn renew(shared: &Arc<Session>, set: SetId, done: Renewed) {
    let mut state = shared.lock();
    if state.is_shut_down || !state.outgoing.is_open() {
        drop(state);
        return done();
    }
    if let Some((_, waiting)) = state.leases.renewals.get_mut(&set) {
        return waiting.push(done);
    }
    let (sent, session) = (clock::now(), Arc::downgrade(shared));
    state.leases.renewals.insert(set, (sent, vec![done]));
    let answered = move |_| session.upgrade().iter().for_each(|it| end_renewals(it, |of, at| (of, at) == (set, sent)));
    send_report(shared, state, set, Report { wants_term: true, ..Report::default() }, Box::new(answered));
}

fn end_renewals(shared: &Session, has_ended: impl Fn(SetId, Instant) -> bool) {
    let mut ended = Vec::new();
    shared.lock().leases.renewals.retain(|set, (sent, waiting)| {
        if has_ended(*set, *sent) {
            ended.append(waiting);
        }
        !waiting.is_empty()
    });
    ended.into_iter().for_each(|done| done());
}

/// Sends the acknowledgements that are owed, and stops waiting for renewals whose term would be over.
pub(super) fn tick(shared: &Session, now: Instant) {
    end_renewals(shared, |_, sent| sent + TERM <= now);
    let owed = shared.lock().leases.terms.unacknowledged();
    owed.into_iter().for_each(|set| send_report(shared, shared.lock(), set, Report::default(), Box::new(drop)));
}

/// Nobody waits for these calls any more. A change among them may have run without a recall, or may still run.
pub(super) fn abandon(shared: &Session, calls: &[PendingCall]) {
    let is_change = |call: &&v1::Call| matches!(ClientMessage::try_from((*call).clone()), Ok(ClientMessage::Call(_, fop)) if fop.is_mutation());
    if let Some(last) = calls.iter().map(|pending| &pending.call).filter(is_change).map(|call| call.request).max() {
        shared.view.leases.last_abandoned.fetch_max(last, Ordering::AcqRel);
        shared.view.leases.void(|_, place| place == shared.place);
    }
}

/// The session's stream has ended, so recalls may have been lost.
pub(crate) fn end_session(shared: &Session) {
    let all = &shared.view.leases;
    all.void(|_, place| place == shared.place);
    all.sources().retain(|_, place| *place != shared.place);
    shared.lock().leases.terms = Terms::default();
    end_renewals(shared, |_, _| true);
}

/// Locks a session for its handshake, with the local opens of its sets among the files to announce.
pub(super) fn lock_for_handshake(shared: &Session) -> MutexGuard<'_, State> {
    let (all, is_led_here) = (&shared.view.leases, |set| shared.view.lead(set).place == shared.place);
    // The session with a former primary may not have ended yet, and its leases would allow further local opens.
    all.void(|set, _| is_led_here(set));
    let mut state = shared.lock();
    let opened = all.local_opens().report(|file: ObjectRef| is_led_here(file.home));
    opened.into_iter().for_each(|(file, count)| state.opens.add(file, count));
    state
}

/// Gives up all leases, so that nobody waits for a mount that has ended. `sent` is dropped when the sets have answered.
pub(crate) fn give_up(shared: &Session, sent: &mpsc::Sender<()>) {
    shared.view.leases.void(|_, place| place == shared.place);
    let sets: Vec<SetId> = shared.lock().leases.terms.sets().collect();
    for set in sets {
        let (report, sent) = (Report { acknowledged: u64::MAX, ..Report::default() }, sent.clone());
        send_report(shared, shared.lock(), set, report, Box::new(move |_| drop(sent)));
    }
}
