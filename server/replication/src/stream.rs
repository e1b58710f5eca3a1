//! One member as the primary sees it: where its stream stands, what it owes, what of it is to be healed.
//!
//! ```text
//!            Report             Forgotten          Listing           nothing dirty       ResultsKept
//!   Asking ─────────▶ Forgetting ──────▶ Listing ──────────▶ Healing ─────────▶ Copying ─────────▶ Equal
//!     ▲                  (what did not    (only where the      effects flow                          joins, or
//!     │                   happen)          index does not      from here on                          counts again
//!     └── new epoch, or the member's       reach)
//!         process is another one
//! ```

use super::catch_up::{HealPlan, HealStep};
use super::forwarding::Expected;
use super::healing::Healing;
use super::key::{Key, KeySet};
use super::message::{Ordered, Stream};
use super::position::Position;
use super::space::{FreeSpace, InFlight};
use super::syncs::SyncProgress;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Heals of one member that are under way at once.
pub const HEALS_MAX: usize = 8;
/// A message that was not answered for so long is sent again; of effects only those that were lost.
pub const RESEND_MS: u64 = 400;
/// The longest wait before a step of a heal is sent again. Its keys are locked meanwhile.
const RESEND_MAX_MS: u64 = 3_200;
/// A key that could not be read is tried again after so long.
const UNREADABLE_MS: u64 = 60_000;
/// So long does a heal give way to those who want its keys: one that is wanted all the time has to come to its end, too.
const GIVES_WAY_MS: u64 = 100;
/// Effects that are sent at once.
const SEND_MAX: usize = 64;
/// The limit of `MemberStream::extra_steps`.
const EXTRA_STEPS_MAX: usize = 256;

/// Decides when an unanswered message is sent again. Each wait is twice as long as the one before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Resend {
    /// When it was sent first and last.
    sent_ms: Option<(u64, u64)>,
}

impl Resend {
    /// Whether to send it now, if answers have lately taken `usual_ms`.
    pub fn is_due(&self, now_ms: u64, usual_ms: u64) -> bool {
        self.sent_ms.is_none_or(|(first_ms, last_ms)| {
            now_ms >= last_ms + (RESEND_MS.max(2 * usual_ms) + last_ms.saturating_sub(first_ms)).min(RESEND_MAX_MS)
        })
    }

    /// It has been sent.
    pub fn note_sent(&mut self, now_ms: u64) {
        self.sent_ms = Some((self.first_ms().unwrap_or(now_ms), now_ms));
    }

    /// When it was sent first.
    pub fn first_ms(&self) -> Option<u64> {
        self.sent_ms.map(|(first_ms, _)| first_ms)
    }
}

/// Where a stream stands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// The member is asked what it has.
    Asking,
    /// It is told which effects did not happen.
    Forgetting,
    /// It and the primary tell every key that they have. From cluster version 8, `full_heal` does that while healing.
    Listing,
    /// Effects flow, what is dirty is healed.
    Healing,
    /// Nothing is dirty, the results that it may lack are on their way.
    Copying,
    /// It is equal, but for effects on their way.
    Equal,
}

/// An effect that the member has not answered.
#[derive(Clone, Debug)]
pub struct Owed {
    /// The effect.
    pub effect: Arc<Ordered>,
    /// It goes into the log only.
    pub is_dropped: bool,
    /// When it was last sent directly to this member, if ever.
    pub sent_ms: Option<u64>,
}

/// A member's stream.
#[derive(Clone, Debug)]
pub struct MemberStream {
    /// Which.
    pub id: Stream,
    /// Where it stands.
    pub stage: Stage,
    /// When the message of this stage was sent last.
    pub asked_ms: u64,
    /// When something was heard of the member.
    pub heard_ms: u64,
    /// When the stream began: what was owed before does not make a member slow.
    pub begun_ms: u64,
    /// The mark that it has reported: what is below it is not done again there, not even its result kept.
    pub reported_mark: Position,
    /// What is to be healed.
    pub plan: HealPlan,
    /// Results to be forgotten; inner `None`: all.
    pub forget: Option<Option<Vec<Position>>>,
    /// Whether results are copied in the end.
    pub needs_results: bool,
    /// It is healed while in sync, and its objects and names are done (`in_place`).
    pub lacks_only_data: bool,
    /// Of such a replica: data that clients wrote before this stream, and that it may lack. Syncs wait for it.
    pub written: KeySet,
    /// What is not listed yet, objects from here on: of the own brick, of its.
    pub unlisted: (Option<Gfid>, Option<Gfid>),
    /// Effects that it has not answered.
    pub owed: BTreeMap<Position, Owed>,
    /// Those that were not sent yet.
    unsent: BTreeSet<Position>,
    /// Those that another backup is to forward.
    pub(super) expected: Expected,
    /// When the last effect was answered, and when the newest of those that were answered was sent.
    answered: (u64, u64),
    /// When effects were looked for that were lost.
    looked_ms: u64,
    /// Heals under way, by their position.
    pub heals: BTreeMap<Position, Healing>,
    /// Keys that could not be read, until they are tried again.
    unreadable: Vec<(Key, u64)>,
    /// Since when names or data were not healed because somebody waited for them.
    held_back_ms: Option<u64>,
    /// How many are done.
    pub steps_done: u64,
    /// How long the replica took to answer the last one.
    answer_ms: u64,
    /// No heal begins before this time, which keeps to the disk budget.
    pub rests_until_ms: u64,
    /// Steps that may begin during a rest: one for each clean key that clients have made dirty. Otherwise a busy client would
    /// keep a heal with a small budget from ever ending.
    extra_steps: usize,
    /// The error with which it has refused an effect or a heal.
    pub refusal: Option<Errno>,
    /// It refused what others took: it has to leave (R8).
    pub has_failed: bool,
    /// The cause is a missing name or object, not its disk (`conflict`).
    pub lacks_something: bool,
    /// The owed effects that it has vetoed.
    pub vetoed: BTreeSet<Position>,
    /// The last question for a flush: number, and when it was sent.
    pub flush_asked: (u64, u64),
    /// The last such question that it answered.
    pub flush_done: u64,
    /// The syncs that it was asked for.
    pub(super) syncs: SyncProgress,
    /// Of a joiner: the question whose answer says that all it was healed with is on its disk.
    pub join_flush: Option<u64>,
    /// Its space.
    pub free: FreeSpace,
    /// The space that the effects in `owed` will take.
    pub in_flight: InFlight,
}

impl MemberStream {
    /// A stream that begins.
    pub fn new(id: Stream, now_ms: u64) -> MemberStream {
        MemberStream {
            id,
            stage: Stage::Asking,
            asked_ms: now_ms,
            heard_ms: now_ms,
            begun_ms: now_ms,
            reported_mark: Position::default(),
            plan: HealPlan::default(),
            forget: None,
            needs_results: false,
            lacks_only_data: false,
            written: KeySet::default(),
            unlisted: (None, None),
            owed: BTreeMap::new(),
            unsent: BTreeSet::new(),
            expected: Expected::default(),
            answered: (now_ms, 0),
            looked_ms: 0,
            heals: BTreeMap::new(),
            unreadable: Vec::new(),
            held_back_ms: None,
            steps_done: 0,
            answer_ms: 0,
            rests_until_ms: 0,
            extra_steps: 0,
            refusal: None,
            has_failed: false,
            lacks_something: false,
            vetoed: BTreeSet::new(),
            flush_asked: (0, 0),
            flush_done: 0,
            syncs: SyncProgress::default(),
            join_flush: None,
            free: FreeSpace::UNKNOWN,
            in_flight: InFlight::default(),
        }
    }

    /// Whether it has said what it has, and effects flow.
    pub fn flows(&self) -> bool {
        self.stage >= Stage::Healing
    }

    /// Whether an effect with these keys is here as far as this member is concerned (R1): answered, and nothing of it
    /// left to be healed.
    pub fn has(&self, position: Position, keys: &[Key]) -> bool {
        self.flows() && !self.has_failed && !self.owed.contains_key(&position) && !self.lacks_change(keys)
    }

    /// Whether keys are to be healed.
    pub fn is_dirty(&self, keys: &[Key]) -> bool {
        self.plan.is_dirty(keys)
    }

    /// Takes an effect that is to be sent. What touches a dirty key is dropped there, and all its keys are dirty
    /// (PROTOCOL 17). So is the removal of a directory that is not empty there yet, and the move of one while others may
    /// lie in old places.
    pub fn owe(&mut self, effect: Arc<Ordered>) {
        let mut is_dropped = self.is_dirty(&effect.keys) || effect.keys.iter().any(|key| self.plan.may_fail(key));
        for heal in self.heals.values_mut() {
            heal.disturb(&effect.keys);
            is_dropped |= heal.lock_removed_parent(&effect.keys);
        }
        if is_dropped {
            let before = self.plan.dirty().len();
            self.plan.add_missing(&effect.keys);
            self.extra_steps = EXTRA_STEPS_MAX.min(self.extra_steps + self.plan.dirty().len().saturating_sub(before));
        }
        self.unsent.insert(effect.position);
        self.owed.insert(effect.position, Owed { effect, is_dropped, sent_ms: None });
    }

    /// The caller sends an owed effect itself, directly at this time or else through another backup. Returns the effect.
    pub(super) fn note_sent(&mut self, position: Position, sent_ms: Option<u64>) -> Option<Arc<Ordered>> {
        self.unsent.remove(&position);
        let owed = self.owed.get_mut(&position)?;
        owed.sent_ms = sent_ms;
        Some(owed.effect.clone())
    }

    /// It has answered an effect.
    pub fn answered(&mut self, position: Position, now_ms: u64) {
        self.unsent.remove(&position);
        self.expected.note_answer(position, now_ms);
        self.vetoed.remove(&position);
        self.in_flight.remove(position);
        let sent_ms = self.owed.remove(&position).and_then(|owed| owed.sent_ms);
        self.answered = (now_ms, self.answered.1.max(sent_ms.unwrap_or(0)));
    }

    /// Whether a key is locked because it is being healed here.
    pub fn locks(&self, keys: &[Key]) -> bool {
        self.heals.values().any(|heal| heal.locks(keys))
    }

    /// Effects that are to be sent now: new ones, and those that were lost. Messages arrive in their order, so what was
    /// sent well before an effect that is answered was lost; a slow way alone loses nothing, and must not get it twice.
    pub fn to_send(&mut self, now_ms: u64) -> Vec<(Arc<Ordered>, bool)> {
        if !self.flows() {
            return Vec::new();
        }
        let mut due = self.lost(now_ms);
        while due.len() < SEND_MAX
            && let Some(position) = self.unsent.pop_first()
        {
            due.push(position);
        }
        let mut send = |position: Position| {
            let owed = self.owed.get_mut(&position)?;
            owed.sent_ms = Some(now_ms);
            Some((owed.effect.clone(), owed.is_dropped))
        };
        due.into_iter().filter_map(&mut send).collect()
    }

    fn lost(&mut self, now_ms: u64) -> Vec<Position> {
        if now_ms.saturating_sub(self.looked_ms) < RESEND_MS / 4 {
            return Vec::new();
        }
        let (answered_ms, newest_ms) = self.answered;
        let is_lost = |owed: &Owed| owed.sent_ms.is_some_and(|sent_ms| sent_ms + RESEND_MS <= newest_ms);
        let lost = self.owed.iter().filter(|(_, owed)| is_lost(owed));
        let mut lost: Vec<Position> = lost.map(|(position, _)| *position).take(SEND_MAX).collect();
        if lost.is_empty() {
            self.looked_ms = now_ms;
            // Nothing comes back: one alone finds out.
            let is_silent = |sent_ms: u64| now_ms.saturating_sub(sent_ms.max(answered_ms)) >= RESEND_MS;
            let oldest = self.owed.iter().next().filter(|(_, owed)| owed.sent_ms.is_some_and(is_silent));
            lost.extend(oldest.map(|(position, _)| *position));
        }
        lost
    }

    /// Begins as many heals as may be under way, of what nobody waits for (`is_wanted`); their keys are locked from now on.
    /// Numbers come from `position`.
    pub fn begin_heals(
        &mut self,
        now_ms: u64,
        is_wanted: impl Fn(&Key) -> bool,
        mut position: impl FnMut() -> Position,
    ) {
        self.unreadable.retain(|(_, until_ms)| now_ms < *until_ms);
        while self.flows() && self.heals.len() < HEALS_MAX && (now_ms >= self.rests_until_ms || self.extra_steps > 0) {
            let gives_way = self.held_back_ms.is_none_or(|since_ms| now_ms.saturating_sub(since_ms) < GIVES_WAY_MS);
            if self.heals.values().any(|heal| heal.holds(&is_wanted)) {
                // Who wants it waits for that one, and has its time after it.
                self.held_back_ms = None;
            }
            let is_held_back = Cell::new(false);
            let is_unreadable = |key: &Key| self.unreadable.iter().any(|(held, _)| held.overlaps(key));
            let is_wanted = |key: &Key| {
                let is_wanted = is_wanted(key);
                is_held_back.set(is_held_back.get() || is_wanted);
                gives_way && is_wanted
            };
            let is_busy = |key: &Key| self.locks(std::slice::from_ref(key)) || is_unreadable(key) || is_wanted(key);
            let in_flight: Vec<&Key> = self.heals.values().filter_map(|heal| heal.step.keys().first()).collect();
            let step = self.plan.next(&in_flight, is_busy);
            if is_held_back.get() {
                self.held_back_ms.get_or_insert(now_ms);
            }
            let Some(step) = step else { return };
            if !matches!(step, HealStep::Copy(Key::Object { .. })) {
                // Its turn among those who want things all the time; an object alone is no end, for it gets dirty again.
                self.held_back_ms = None;
            }
            self.extra_steps = self.extra_steps.saturating_sub(1);
            self.heals.insert(position(), Healing::new(step));
        }
    }

    /// It has taken over what was sent of a heal. False: there is no such heal.
    pub fn healed(&mut self, position: Position, keys: &[Key], now_ms: u64) -> bool {
        let Some(heal) = self.end_heal(position, now_ms) else { return false };
        self.plan.done(&heal.step, &heal.healed(keys));
        true
    }

    /// The same for `ToPrimary::Matched`.
    pub fn matched(&mut self, position: Position, equal: &[Key], other: &[Key], now_ms: u64) -> bool {
        let Some(heal) = self.end_heal(position, now_ms) else { return false };
        self.plan.matched(&heal.step, &heal.healed(equal), other);
        true
    }

    fn end_heal(&mut self, position: Position, now_ms: u64) -> Option<Healing> {
        let heal = self.heals.remove(&position)?;
        self.answer_ms = heal.resend.first_ms().map_or(0, |sent_ms| now_ms.saturating_sub(sent_ms));
        self.steps_done += 1;
        Some(heal)
    }

    /// Whether the primary has lately failed to read a dirty key.
    pub fn has_unreadable(&self) -> bool {
        !self.unreadable.is_empty()
    }

    /// What a heal is to bring cannot be read: its keys are free, and not tried again for a while.
    pub fn heal_failed(&mut self, position: Position, now_ms: u64) {
        let keys = self.heals.remove(&position).map(|heal| heal.step.keys().to_vec()).unwrap_or_default();
        self.unreadable.extend(keys.into_iter().map(|key| (key, now_ms + UNREADABLE_MS)));
    }

    /// Takes all effects that the member has not answered.
    pub(super) fn take_owed(&mut self) -> BTreeMap<Position, Owed> {
        self.in_flight = InFlight::default();
        std::mem::take(&mut self.owed)
    }

    /// Takes back what was to be sent: it is to be healed instead.
    pub fn heal_owed(&mut self) {
        for owed in self.take_owed().into_values() {
            self.plan.add(&owed.effect.keys);
        }
        self.unsent.clear();
    }

    /// Heals whose message is to be sent now: no effect on what they lock is on its way, and none comes. What is read of it
    /// is therefore what the member's copy has to be.
    pub fn heals_to_send(&mut self, now_ms: u64) -> Vec<(Position, HealStep)> {
        let owed = &self.owed;
        let is_free = |heal: &Healing| !owed.values().any(|owed| heal.locks(&owed.effect.keys));
        let is_due = |heal: &Healing| !heal.is_reading && heal.resend.is_due(now_ms, self.answer_ms);
        let due = self.heals.iter_mut().filter(|(_, heal)| is_due(heal) && is_free(heal));
        due.map(|(at, heal)| {
            heal.begin_to_read(owed.values().filter(|owed| !owed.is_dropped).map(|owed| owed.effect.keys.as_slice()));
            heal.is_reading = true;
            (*at, heal.step.clone())
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resends_back_off_and_follow_the_time_that_answers_take() {
        let times = |usual_ms| {
            let mut resend = Resend::default();
            Vec::from_iter(
                (0..10_000).filter(|at| resend.is_due(*at, usual_ms).then(|| resend.note_sent(*at)).is_some()),
            )
        };
        assert_eq!(times(0), [0, 400, 1_200, 2_800, 6_000, 9_200]);
        assert_eq!(times(1_000), [0, 2_000, 5_200, 8_400]);
    }
}
