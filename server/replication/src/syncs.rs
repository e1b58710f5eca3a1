//! What an fsync asks of a set: one object on the disks of all members that are needed (R1; PROTOCOL 35). A flush would do, but
//! it waits for all that anybody has written to their file systems. So syncs go beside flushes, with numbers of their own, and
//! move no barrier: after a loss of power their objects are in doubt like all others, and the same on whoever leads.
//!
//! ```text
//!   sync n ─▶ here, and to each equal member: "this object, behind these effects" ─▶ Synced n
//! ```
//!
//! Each sync is asked for and answered separately, so a small one can overtake a large one. A replica of release 0.3.0 answers
//! only the latest question. So before cluster version 8 questions are *cumulative*: each names the objects of all unanswered
//! ones, and its answer is theirs too. A replica that is healed in place is also asked in this way.

use super::base::Base;
use super::message::{Action, Flusher, Message, ReplyId, ToMember};
use super::primary::Primary;
use super::replies::Waits;
use super::stream::{MemberStream, RESEND_MS, Stage};
use brickfs_common::ids::{BrickId, Gfid};
use std::collections::{BTreeMap, BTreeSet};

/// No object has this ID, and a replica that cannot sync an object flushes its brick. Unlike `ToMember::Flush`, such a sync
/// does not tell it that it is equal.
const WHOLE_BRICK: Gfid = Gfid([0; 16]);

/// The syncs of one backup in one stream.
#[derive(Clone, Debug, Default)]
pub(super) struct SyncProgress {
    /// The number and the time of the last cumulative question.
    asked: (u64, u64),
    /// The last cumulative question that was answered.
    done_through: u64,
    /// The separate questions that replies wait for. `None` while questions are cumulative, and never again afterwards,
    /// because a late answer would then count for other syncs.
    separate: Option<BTreeMap<u64, Asked>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Asked {
    AtMs(u64),
    Answered,
}

impl SyncProgress {
    pub fn note_answer(&mut self, number: u64) {
        match &mut self.separate {
            Some(separate) => _ = separate.entry(number).and_modify(|asked| *asked = Asked::Answered),
            None => self.done_through = self.done_through.max(number),
        }
    }

    pub fn is_done(&self, number: u64) -> bool {
        number <= self.done_through || self.separate.as_ref().and_then(|it| it.get(&number)) == Some(&Asked::Answered)
    }

    /// The separate questions that have to be sent, or sent again.
    fn due_separately(&mut self, wanted: &BTreeMap<u64, Gfid>, now_ms: u64) -> Vec<(u64, Vec<Gfid>)> {
        let (separate, mut due) = (self.separate.get_or_insert_default(), Vec::new());
        separate.retain(|number, _| wanted.contains_key(number));
        for (&number, &object) in wanted {
            let is_overdue = |asked: &Asked| matches!(*asked, Asked::AtMs(at_ms) if now_ms >= at_ms + RESEND_MS);
            if separate.get(&number).is_none_or(is_overdue) {
                separate.insert(number, Asked::AtMs(now_ms));
                due.push((number, vec![object]));
            }
        }
        due
    }

    /// The same for the cumulative question.
    fn due_together(&mut self, wanted: &BTreeMap<u64, Gfid>, now_ms: u64) -> Option<(u64, Vec<Gfid>)> {
        let (number, (asked, asked_ms)) = (*wanted.last_key_value()?.0, self.asked);
        (asked < number || now_ms >= asked_ms + RESEND_MS).then(|| {
            self.asked = (number, now_ms);
            (number, wanted.values().copied().collect::<BTreeSet<_>>().into_iter().collect())
        })
    }
}

impl Primary {
    /// The reply goes when every member that is needed has on its disk what was decided of an object up to now. Without an
    /// object it is a flush of the whole set.
    pub fn sync(&mut self, base: &mut Base, now_ms: u64, object: Option<Gfid>, reply: ReplyId) {
        let is_in_heal =
            |stream: &MemberStream| stream.stage != Stage::Equal && (stream.needs_results || stream.lacks_only_data);
        match base.map.in_sync.iter().filter_map(|brick| self.streams.get(brick)).any(is_in_heal) {
            true => self.replies.defer(reply, object, self.window.all_in_doubt()),
            false => self.begin_sync(base, object, reply),
        }
        self.go_on(base, now_ms);
    }

    /// Numbers a sync or a flush, and starts it on this brick.
    pub(super) fn begin_sync(&mut self, base: &mut Base, object: Option<Gfid>, reply: ReplyId) {
        base.flushes_asked += 1;
        let (number, asked) = (base.flushes_asked, Flusher::Own(base.flushes_asked));
        let (sync, flush) = (object.map(|object| (number, object)), object.is_none().then_some(number));
        self.replies.hold(reply, Waits { sync, flush, ..Waits::default() });
        self.own_syncs.extend(object.map(|_| number));
        base.out.push(match object {
            Some(object) => Action::Sync { asked, objects: vec![object] },
            None => Action::Flush { asked, mark: base.journal.mark() },
        });
    }

    /// Its own sync is done.
    pub fn synced_here(&mut self, base: &mut Base, now_ms: u64, number: u64) {
        self.own_syncs.remove(&number);
        self.go_on(base, now_ms);
    }

    /// The number up to which a replica has finished all syncs that replies wait for.
    pub(super) fn synced_through(&self, is_done: impl Fn(u64) -> bool) -> u64 {
        let oldest = self.replies.syncs().map(|(number, _)| number).filter(|number| !is_done(*number)).min();
        oldest.map(|number| number - 1).or(self.replies.wanted_sync()).unwrap_or(0)
    }

    /// Asks a member for the syncs that replies wait for. One that is healed in place gets the flushes this way too.
    pub(super) fn ask_sync(&self, base: &mut Base, brick: BrickId, stream: &mut MemberStream, now_ms: u64) {
        let (is_equal, done) = (stream.stage == Stage::Equal, stream.syncs.done_through);
        let mut wanted: BTreeMap<u64, Gfid> = self.replies.syncs().filter(|(number, _)| *number > done).collect();
        if !is_equal {
            stream.flush_done = stream.flush_done.max(done);
            let flush = self.replies.wanted_flush().filter(|number| *number > stream.flush_done);
            wanted.extend(flush.map(|number| (number, WHOLE_BRICK)));
        }
        if !stream.allows_service() {
            return;
        }
        let has_version_8 = base.heal_limits.is_some();
        let due = match is_equal && has_version_8 {
            true => stream.syncs.due_separately(&wanted, now_ms),
            false => Vec::from_iter(stream.syncs.due_together(&wanted, now_ms)),
        };
        for (number, objects) in due {
            let behind = stream.owed.keys().copied().collect();
            base.send(brick, Message::ToMember(stream.id, ToMember::Sync { number, behind, objects }));
        }
    }
}
