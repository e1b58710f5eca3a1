//! Replies that wait (R10, PROTOCOL 4): no reply that was decided on an effect that is not acked leaves the primary
//! before that effect is acked, whatever the reply says: data, attributes, an errno, an answer to another set, or the
//! result of a first try.

use super::key::Key;
use super::message::ReplyId;
use super::position::Position;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// What a reply waits for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Waits {
    /// Effects that have to be acked: its own, and those that it was decided on.
    pub on: Vec<Position>,
    /// Everything that is in doubt at this moment: who does not know what it looked at.
    pub on_all: bool,
    /// What was looked at: nothing of it may be left to be healed on a member that is needed.
    pub looked_at: Vec<Key>,
    /// All members that could take over are equal: it is the kept result of a first try, which they must have too (R6).
    pub until_equal: bool,
    /// The flush of this number is done by all members that are needed.
    pub flush: Option<u64>,
    /// So is the sync of this number, of this object.
    pub sync: Option<(u64, Gfid)>,
}

/// The replies that wait.
#[derive(Clone, Debug, Default)]
pub struct Replies {
    held: BTreeMap<ReplyId, Waits>,
    /// Syncs that have not begun (`in_place`), each with the effects before it. One without an object is a flush.
    deferred: BTreeMap<ReplyId, (Option<Gfid>, Vec<Position>)>,
}

impl Replies {
    /// Holds a reply back.
    pub fn hold(&mut self, reply: ReplyId, waits: Waits) {
        self.held.insert(reply, waits);
    }

    /// Takes out the replies that wait for nothing any more. `is_acked` judges effects, `is_clean` what was looked at.
    pub fn take_ready(
        &mut self,
        is_acked: impl Fn(Position) -> bool,
        is_clean: impl Fn(&[Key]) -> bool,
        is_equal: bool,
        flushed: u64,
        is_synced: impl Fn(u64) -> bool,
    ) -> Vec<ReplyId> {
        let mut ready = Vec::new();
        self.held.retain(|reply, waits| {
            // Each event comes here, and each reply can wait for the whole window. The newest effect is usually acked last.
            while waits.on.pop_if(|position| is_acked(*position)).is_some() {}
            let is_ready = waits.on.is_empty()
                && (is_equal || !waits.until_equal)
                && waits.flush.is_none_or(|number| number <= flushed)
                && waits.sync.is_none_or(|(number, _)| is_synced(number))
                && is_clean(&waits.looked_at);
            if is_ready {
                ready.push(*reply);
            }
            !is_ready
        });
        ready
    }

    /// Defers the sync of an object, or a flush, until these effects are acked.
    pub fn defer(&mut self, reply: ReplyId, object: Option<Gfid>, after: Vec<Position>) {
        self.deferred.insert(reply, (object, after));
    }

    /// Defers those that have begun, so that they begin again.
    pub fn defer_all(&mut self, after: &[Position]) {
        self.held.retain(|reply, waits| {
            let has_begun = waits.sync.is_some() || waits.flush.is_some();
            self.deferred.extend(has_begun.then(|| (*reply, (waits.sync.map(|(_, object)| object), after.to_vec()))));
            !has_begun
        });
    }

    /// Whether any is deferred.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The objects of the deferred syncs, oldest first. `None` stands for a flush.
    pub fn deferred_objects(&self) -> impl Iterator<Item = Option<Gfid>> + '_ {
        self.deferred.values().map(|(object, _)| *object)
    }

    /// Takes out those that may begin.
    pub fn take_deferred(
        &mut self,
        is_acked: impl Fn(Position) -> bool,
        is_healed: impl Fn(Option<Gfid>) -> bool,
    ) -> Vec<(ReplyId, Option<Gfid>)> {
        let mut ready = Vec::new();
        self.deferred.retain(|reply, (object, after)| {
            after.retain(|position| !is_acked(*position));
            let is_ready = after.is_empty() && is_healed(*object);
            ready.extend(is_ready.then_some((*reply, *object)));
            !is_ready
        });
        ready
    }

    /// The highest flush that a reply waits for.
    pub fn wanted_flush(&self) -> Option<u64> {
        self.held.values().filter_map(|waits| waits.flush).max()
    }

    /// The highest sync that a reply waits for.
    pub fn wanted_sync(&self) -> Option<u64> {
        self.held.values().filter_map(|waits| Some(waits.sync?.0)).max()
    }

    /// The syncs that replies wait for, each with its number.
    pub fn syncs(&self) -> impl Iterator<Item = (u64, Gfid)> + '_ {
        self.held.values().filter_map(|waits| waits.sync)
    }

    /// Whether none waits.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Gives all of them up.
    pub fn take_all(&mut self) -> Vec<ReplyId> {
        std::mem::take(&mut self.held).into_keys().chain(std::mem::take(&mut self.deferred).into_keys()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_reply_costs_the_same_for_any_number_of_effects() {
        for effects in [10, 1_000] {
            let (mut replies, checks) = (Replies::default(), std::cell::Cell::new(0));
            replies.hold(
                1,
                Waits { on: (0..effects).map(|seq| Position { epoch: 1, seq }).collect(), ..Waits::default() },
            );
            let is_acked = |_| {
                checks.set(checks.get() + 1);
                false
            };
            assert!(replies.take_ready(is_acked, |_| true, true, 0, |_| false).is_empty());
            assert_eq!(checks.get(), 1);
        }
    }

    #[test] // PROTOCOL 4
    fn a_reply_goes_when_all_that_it_was_decided_on_is_acked() {
        let at = |seq| Position { epoch: 1, seq };
        let mut replies = Replies::default();
        replies.hold(1, Waits { on: vec![at(1), at(2)], ..Waits::default() });
        replies.hold(2, Waits { until_equal: true, ..Waits::default() });
        replies.hold(3, Waits { flush: Some(7), ..Waits::default() });
        assert_eq!(replies.wanted_flush(), Some(7));
        assert!(replies.take_ready(|position| position == at(2), |_| true, false, 6, |_| false).is_empty());
        assert!(replies.take_ready(|_| true, |_| false, true, 9, |_| false).is_empty(), "something is to be healed");
        assert_eq!(replies.take_ready(|position| position == at(1), |_| true, true, 6, |_| false), [1, 2]);
        assert_eq!((replies.take_all(), replies.is_empty()), (vec![3], true));
    }
}
