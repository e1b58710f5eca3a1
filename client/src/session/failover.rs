//! Moves a client's calls, opens and locks to another session when a set gets a new primary (PROTOCOL 16, R6).
//!
//! ```text
//!  news ─▶ unanswered calls, opens and locks move to the new primary's session ─▶ both sessions end
//!       ─▶ new handshakes announce the opens and locks ─▶ the calls are resent in order, under their old numbers
//! ```
//!
//! The move holds the locks of all sessions, in the order of their places. So a call is always in one session, no session's
//! lowest unanswered number passes a call that waits in another, and no new call overtakes the moved ones. Until its
//! handshake a session sends nothing and ignores replies: a call that ran at the old primary is in the effect log, and its
//! resend gets the stored result. The old primary's handshake tells it that nothing of the set is open there. Locks move
//! only while the lease at the old primary is known to last.

use super::state::{Session, State};
use crate::calls::locks::HeldFile;
use crate::calls::pending::PendingCall;
use crate::clock;
use crate::routing::placement::Lead;
use crate::routing::view::VolumeView;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard};

/// What a client has at the primary of a set.
#[derive(Default)]
struct Moved {
    calls: Vec<PendingCall>,
    opens: Vec<(ObjectRef, u32)>,
    locks: Vec<HeldFile>,
    /// See `State::expired`.
    expired: Vec<ObjectRef>,
}

/// How calls go from now on.
pub(crate) struct Switch {
    /// By set.
    pub leads: Arc<[Lead]>,
    /// By session: those beside it, see `numbers`.
    pub beside: Vec<Vec<usize>>,
    /// The session that takes all reads, see `stand_in`. None where leads change.
    pub stand_in: Option<usize>,
}

impl Switch {
    /// Makes it so for all sessions of a client, in the order of their places.
    pub fn make(self, all: &[&Session], view: &VolumeView) {
        let mut states: Vec<MutexGuard<'_, State>> = all.iter().map(|shared| shared.lock()).collect();
        let (before, stand_in_before) = (view.leads(), view.stand_in());
        view.set_leads(self.leads.clone(), self.stand_in);
        let mut concerned = sessions_of_changed(&before, &self.leads);
        states.iter_mut().zip(self.beside).for_each(|(state, beside)| state.pending.set_beside(beside));
        match self.stand_in {
            None => {
                concerned.extend(stand_in_before);
                move_to_leads(&mut states, &self.leads, &mut concerned);
            }
            Some(_) if self.stand_in == stand_in_before => {}
            Some(place) => {
                concerned.extend(0..states.len());
                let reads: Vec<PendingCall> = states.iter_mut().flat_map(|state| state.pending.take_reads()).collect();
                reads.into_iter().for_each(|call| states[place].add_call(call));
            }
        }
        restart_sessions(all, states, concerned);
    }
}

/// Ends these sessions, so that their nodes are told again what is open and locked.
pub(super) fn restart_sessions(all: &[&Session], mut states: Vec<MutexGuard<'_, State>>, concerned: BTreeSet<usize>) {
    let to_end: Vec<_> = concerned.into_iter().map(|place| (place, states[place].end_for_handshake())).collect();
    drop(states);
    for (place, serving) in to_end {
        // Ending the stream makes the thread that drives the session start a new handshake.
        if let Some(serving) = serving {
            serving.abort();
        }
        all[place].wake_stream();
        all[place].loop_handed_over.notify_one();
        all[place].quiet.notify_one(); // it may wait for nothing any more
    }
}

/// Gives each session all that the client has of the sets that it leads; adds those that give or take to `concerned`.
fn move_to_leads(states: &mut [MutexGuard<'_, State>], leads: &[Lead], concerned: &mut BTreeSet<usize>) {
    let place_of = |set: SetId| leads.get(usize::from(set.0)).map(|lead| lead.place);
    let mut moved = Vec::new();
    for (place, state) in states.iter_mut().enumerate() {
        let taken = state.take_moved(|set| place_of(set).is_some_and(|other| other != place));
        if !taken.is_empty() {
            concerned.insert(place);
            moved.push(taken);
        }
    }
    let mut target = |set: SetId| {
        let place = place_of(set).expect("only what sets have that are led elsewhere was taken");
        concerned.insert(place);
        place
    };
    for Moved { calls, opens, locks, expired } in moved {
        expired.into_iter().for_each(|object| states[target(object.home)].expired.push(object));
        calls.into_iter().for_each(|call| states[target(set_of(&call))].add_call(call));
        opens.into_iter().for_each(|(object, count)| states[target(object.home)].opens.add(object, count));
        locks.into_iter().for_each(|held| states[target(held.0.home)].locks.add(held));
    }
}

/// The sessions that lead sets that go otherwise now, or did.
fn sessions_of_changed(before: &[Lead], now: &[Lead]) -> BTreeSet<usize> {
    let changed = before.iter().zip(now).filter(|(before, now)| !before.goes_on_as(now));
    changed.flat_map(|(before, now)| [before.place, now.place]).collect()
}

fn set_of(pending: &PendingCall) -> SetId {
    SetId(pending.call.set as u16)
}

impl Moved {
    fn is_empty(&self) -> bool {
        self.calls.is_empty() && self.opens.is_empty() && self.locks.is_empty() && self.expired.is_empty()
    }
}

impl State {
    fn take_moved(&mut self, is_moved: impl Fn(SetId) -> bool) -> Moved {
        let calls = self.pending.take_to(&is_moved);
        for call in calls.iter().filter_map(|pending| pending.lock.as_ref()) {
            self.locks.leaves(call);
        }
        let mut locks = self.locks.take_of(&is_moved);
        let mut expired: Vec<_> = self.expired.extract_if(.., |object| is_moved(object.home)).collect();
        if !self.lease.is_zero() && self.confirmed.is_some_and(|at| clock::since(at) > self.lease) {
            // That node may have given them to others, and the next one cannot know.
            expired.extend(locks.drain(..).map(|file| self.locks.lose(&file)));
        }
        Moved { calls, opens: self.opens.take_of(&is_moved), locks, expired }
    }
}
