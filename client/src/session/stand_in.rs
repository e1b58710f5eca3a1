//! Reading from a node that stands in for the only voter (PROTOCOL 24). The offer is taken by who reaches no other node and
//! knows of no later epoch, and left at the first contact with the voter.
//!
//! | meanwhile | |
//! |---|---|
//! | reads, also those that wait already | go to the stand-in |
//! | new changes, new locks | EROFS, ENOLCK, from here |
//! | changes that were on their way, data that programs have written, fsync, unlock | wait for their primary: they may have run |
//! | what was open and locked | stays with its primary's session, whose next greeting has to tell it (PROTOCOL 16) |

use super::state::{Session, State};
use crate::routing::view::VolumeView;
use std::time::{Duration, Instant};

/// A node is out of reach that has not greeted for so long, or answers no call. A node makes its offer after a longer
/// silence, so this holds up only a mount that begins then.
const OUT_OF_REACH_AFTER: Duration = Duration::from_secs(1);

/// The place of the session whose offer is to be taken now, among all of a client.
pub(crate) fn choose_stand_in(all: &[&Session], view: &VolumeView, now: Instant) -> Option<usize> {
    let epochs = view.epochs();
    let place = all.iter().position(|shared| shared.lock().offered_in.as_ref() == Some(&epochs))?;
    let is_away = |state: &State| match view.stand_in() {
        // All sessions have ended when it began.
        Some(_) => state.lost_since.is_some(),
        None => state.is_out_of_reach(now),
    };
    all.iter().all(|shared| shared.place == place || is_away(&shared.lock())).then_some(place)
}

impl State {
    fn is_out_of_reach(&self, now: Instant) -> bool {
        let is_long = |since: Instant| now.saturating_duration_since(since) >= OUT_OF_REACH_AFTER;
        // The socket of a process that stands still stays open.
        let heard = self.confirmed.max(self.answered);
        let is_silent = self.pending.waits_since().is_some_and(|since| is_long(since) && heard < Some(since));
        is_silent || self.lost_since.is_some_and(is_long)
    }
}

/// Takes an offer, or leaves it, where it is time to.
pub(super) fn review_offer(shared: &Session, now: Instant) {
    let is_offered = shared.lock().offered_in.is_some();
    if (is_offered || shared.view.stand_in().is_some())
        && let Some(peers) = shared.peers()
    {
        peers.look_at_stand_in(now);
    }
}
