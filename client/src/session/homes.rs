//! Follows objects that a rebalance or a remove-brick has given another home.
//!
//! The client learns of a move from the reply to a call, or from the new home itself if it has the file open. Opens and
//! locks then go to the session of the new home, as they do after a failover (`failover`). Calls that change the object stay
//! where they were sent: the old home either has their result or sends them on, so none of them runs twice.

use super::failover::restart_sessions;
use super::state::{Session, State, answer_all};
use crate::calls::opens::OpenEffect;
use crate::calls::pending::PendingCall;
use crate::routing::view::VolumeView;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_proto::v1::Op;
use std::collections::BTreeSet;
use std::sync::MutexGuard;

/// With this many homes remembered, those of files that are not open are forgotten.
const HOMES_MAX: usize = 1 << 18;

/// Takes note of new homes in all sessions of a client. Locks come along only with `is_awaited`, or within one node.
/// Otherwise the new home has stopped waiting for this client, and may have granted them to others.
pub(crate) fn relocate(all: &[&Session], view: &VolumeView, objects: &[ObjectRef], is_awaited: bool) {
    let mut states: Vec<MutexGuard<'_, State>> = all.iter().map(|shared| shared.lock()).collect();
    let (mut concerned, mut given_up) = (BTreeSet::new(), Vec::new());
    for object in objects.iter().filter(|object| view.place(object.home).epoch != 0) {
        if view.set_home(*object) > HOMES_MAX {
            view.keep_homes(|gfid| *gfid == object.gfid || states.iter().any(|state| state.opens.is_open(gfid)));
        }
        let to = view.lead(object.home).place;
        for from in 0..states.len() {
            let is_in_place = from == to && states[from].opens.home_of(&object.gfid) == Some(object.home);
            if !is_in_place && states[from].opens.is_open(&object.gfid) {
                given_up.extend(carry_over(&mut states, (from, to), *object, is_awaited || from == to));
                concerned.extend([from, to]);
            }
        }
        if is_awaited {
            states[to].opens.acknowledge(*object);
            concerned.insert(to);
        }
    }
    if is_awaited {
        // The reply that opened the file at its old home may still be on its way. It must not be believed.
        concerned.extend((0..states.len()).filter(|place| states[*place].pending.may_open()));
    }
    restart_sessions(all, states, concerned);
    answer_all(given_up, Errno::EIO);
}

/// Returns the calls that must not reach the new home, because they were made under locks that are lost.
fn carry_over(
    states: &mut [MutexGuard<'_, State>],
    (from, to): (usize, usize),
    object: ObjectRef,
    keeps_locks: bool,
) -> Vec<PendingCall> {
    let source = &mut *states[from];
    let calls = source.pending.take_unchanging_on(&object.gfid);
    calls.iter().filter_map(|pending| pending.lock.as_ref()).for_each(|call| source.locks.leaves(call));
    let (count, locks) = (source.opens.take(&object.gfid), source.locks.take_file(&object.gfid));
    let given_up = if locks.is_some() && !keeps_locks { source.pending.take_io_on(&[object]) } else { Vec::new() };
    let target = &mut *states[to];
    target.opens.add(object, count);
    match locks {
        Some((_, held, proofs)) if keeps_locks => target.locks.add((object, held, proofs)),
        Some(lost) => {
            target.locks.lose(&lost);
            target.expired.push(object);
        }
        None => {}
    }
    for mut pending in calls {
        pending.set_home(object.home);
        pending.call.set = object.home.0.into();
        target.add_call(pending);
    }
    given_up
}

/// A reply has named new homes for the objects of its call. The call names them so from now on.
pub(super) fn follow_objects(shared: &Session, reply: &FopReply) {
    let moved: Vec<ObjectRef> = {
        let mut state = shared.lock();
        let needs_handshake = state.needs_handshake;
        let Some(pending) = state.pending.get_mut(reply.request).filter(|_| !needs_handshake) else { return };
        let gfids = [&pending.call.gfid, &pending.call.gfid2].map(|gfid| Gfid::from_slice(gfid));
        let moved = |(gfid, home): (Option<Gfid>, Option<SetId>)| Some(ObjectRef { gfid: gfid?, home: home? });
        gfids.into_iter().zip(reply.homes).filter_map(moved).collect()
    };
    shared.peers().iter().for_each(|peers| peers.relocate(&moved, false));
    let mut state = shared.lock();
    // Otherwise the call is sent here again as it was, and answered in the same way.
    let is_sent_on = !state.needs_handshake && reply.go_to.is_some_and(|set| shared.view.place(set).epoch != 0);
    if let Some(pending) = state.pending.get_mut(reply.request).filter(|_| is_sent_on) {
        reply.homes[0].into_iter().for_each(|home| pending.set_home(home));
        reply.homes[1].into_iter().for_each(|home| pending.call.home2 = home.0.into());
    }
}

/// Remembers the home that a final reply names, if later calls depend on it.
pub(super) fn note_answer(shared: &Session, pending: &PendingCall, reply: &FopReply) {
    note_opened(shared, pending, reply);
    note_redirected_create(shared, pending, reply);
}

/// A queued create has been answered. If another set has run it, the mount's further changes of the object still name the set
/// that it had predicted, which has never heard of the object.
fn note_redirected_create(shared: &Session, pending: &PendingCall, reply: &FopReply) {
    let is_create = matches!(pending.call.op(), Op::MakeFile | Op::MakeDirectory | Op::MakeSymlink | Op::MakeRecord);
    let created = reply.attr.as_ref().filter(|_| is_create && pending.call.queued.is_some() && reply.result.is_ok());
    // A server passes a call on to another set of its shard by itself.
    if let Some(attr) = created.filter(|attr| pending.hops > 0 || u32::from(attr.home.0) != pending.call.set) {
        let object = ObjectRef { gfid: attr.gfid, home: attr.home };
        shared.peers().iter().for_each(|peers| peers.relocate(&[object], false));
    }
}

/// A call has been answered. If it opened a file, later calls have to find the session that counts the open.
fn note_opened(shared: &Session, pending: &PendingCall, reply: &FopReply) {
    let Some(attr) = reply.attr.as_ref().filter(|_| reply.result.is_ok()) else { return };
    let object = ObjectRef { gfid: attr.gfid, home: attr.home };
    let counted_at = match pending.open_effect {
        OpenEffect::Opens(named) => named.home,
        OpenEffect::Makes => attr.home,
        OpenEffect::MayOpen if reply.opened => attr.home,
        OpenEffect::MayOpen | OpenEffect::None | OpenEffect::Releases(_) => return,
    };
    let placed = shared.view.place(object.home);
    // The first generation has no moves.
    if placed.generation <= 1 || placed.stand_in.is_some() {
        return;
    }
    // A result that was kept at the old home has counted the open there.
    let is_astray = counted_at != object.home || placed.lead.place != shared.place;
    let is_redirected = pending.hops > 0 && matches!(pending.open_effect, OpenEffect::Opens(_));
    if is_astray || shared.view.home(&object.gfid).map_or(is_redirected, |home| home != object.home) {
        shared.peers().iter().for_each(|peers| peers.relocate(&[object], false));
    }
}
