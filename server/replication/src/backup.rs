//! A member that is told what to do: it takes effects of the current stream only (R2), applies them in order where
//! they touch the same keys (PROTOCOL 21), each once, and says what it did.
//!
//! ```text
//!   an effect ──▶ of another stream? ── refused: Stale
//!                 in the log already? ── answered again
//!                 behind one that is not here yet? ── parked, within bounds; else left out, and sent again
//!                 ──▶ logged and applied ──▶ answered ──▶ what waited for it
//! ```

use super::base::Base;
use super::compare::{Topic, is_at};
use super::full_heal::Side;
use super::key::{Key, TO_END};
use super::last_changes::LastChanges;
use super::message::{
    Acked, Action, Did, Flusher, MemberOutcome, Message, Offer, Ordered, Report, Stream, ToMember, ToPrimary,
};
use super::position::Position;
use super::resume;
use super::space::FreeSpace;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Effects that are parked, and their bytes; what is beyond is left out and sent again by the primary.
pub const PARKED_MAX: usize = 1024;
/// See `PARKED_MAX`.
pub const PARKED_BYTES_MAX: usize = 64 << 20;

/// The state of a stream at a member.
#[derive(Debug, Default)]
pub struct Backup {
    stream: Stream,
    parked: BTreeMap<Position, (Arc<Ordered>, bool)>,
    parked_bytes: usize,
    /// What it did before this stream is void already.
    has_forgotten: bool,
    /// How many repetitions of `Begin` get no answer, because a large report takes long to build and to arrive.
    ignored_begins: usize,
    /// Its change index begins in this stream already.
    has_listed: bool,
    /// The primary has sent a mark in this stream, which it does only once nothing is left to heal.
    pub(super) is_caught_up: bool,
    /// Complete only while `is_caught_up`. It outlasts the stream, because the driver may still hold an effect.
    pub(super) last_changes: LastChanges,
    /// Given to the driver and not back yet.
    running: BTreeSet<Position>,
    /// The last question for a flush, as long as what it is to come behind is not here.
    flush: Option<Question>,
    /// All such questions for syncs, by their numbers. Those beyond `PARKED_MAX` are sent again.
    syncs: BTreeMap<u64, Question>,
}

/// A question for a flush or a sync.
#[derive(Debug)]
struct Question {
    asked: Flusher,
    /// What it is to come behind.
    behind: BTreeSet<Position>,
    /// Of a sync.
    objects: Vec<Gfid>,
}

impl Question {
    /// The one that takes the place of `before`: one with a later number comes behind all that an earlier one does.
    fn after(
        before: Option<Question>,
        base: &Base,
        asked: Flusher,
        behind: Vec<Position>,
        objects: Vec<Gfid>,
    ) -> Question {
        let mut behind: BTreeSet<Position> = behind.into_iter().filter(|at| !base.journal.has(*at)).collect();
        if let Some(before) = before.filter(|before| before.asked == asked) {
            // Asked again: what was on its way only since then is none of its business.
            behind.retain(|position| before.behind.contains(position));
        }
        Question { asked, behind, objects }
    }
}

/// What a heal is answered with that was taken over before: the answer that was lost may have said that data are missing.
fn healed_again(base: &Base, position: Position, key: Key) -> Vec<Key> {
    match (&key, base.journal.keys_at(position)) {
        (Key::Object { .. } | Key::Touch { .. }, Some(said)) => said.to_vec(),
        (&Key::Object { gfid } | &Key::Touch { gfid }, None) => vec![key, Key::Data { gfid, start: 0, end: TO_END }],
        _ => vec![key],
    }
}

/// Whether a message repeats a heal whose answer may have named lost removals, and is no longer in the journal.
fn has_dropped_answer(base: &Base, message: &ToMember) -> bool {
    let position = match message {
        ToMember::Heal { position, key: Key::Touch { .. }, .. } => *position,
        ToMember::TakeOut { position, .. } | ToMember::Offer { position, offer: Offer::Names(_) }
            if base.journal.lost_power() =>
        {
            *position
        }
        _ => return false,
    };
    position > base.journal.mark() && base.journal.has(position) && base.journal.keys_at(position).is_none()
}

impl Backup {
    /// The stream that it is in.
    pub fn stream(&self) -> Stream {
        self.stream
    }

    /// A message of a primary.
    pub fn on_message(&mut self, base: &mut Base, from: BrickId, stream: Stream, message: ToMember) {
        // R2: only who leads in the epoch that is in force here.
        if stream.epoch > base.map.epoch {
            base.out.push(Action::LookForMap);
            return;
        }
        let is_from_primary = stream.epoch == base.map.epoch && from == base.map.primary && from != base.me;
        let begins = message == ToMember::Begin;
        let is_over = stream.begun() < self.stream.begun();
        // An effect is the same whichever process tells it; nobody has gone on from a report yet.
        let only_asks = matches!(message, ToMember::Fetch { .. }) && stream == self.stream.begun();
        if !is_from_primary || is_over || (stream != self.stream && !begins && !only_asks) {
            answer(base, from, stream, ToPrimary::Stale { epoch: base.map.epoch });
            return;
        }
        if base.has_failed || base.is_ahead_of_map() {
            let (position, outcome) = (base.journal.mark(), MemberOutcome::Refused(Errno::EIO));
            return answer(base, from, stream, ToPrimary::Answered { position, outcome, free: None });
        }
        if !begins && !only_asks {
            // The primary has accepted this replica's report.
            base.history.clear_bounds();
        }
        if has_dropped_answer(base, &message) {
            // The next stream's report has those keys.
            return answer(base, from, stream, ToPrimary::Stale { epoch: base.map.epoch });
        }
        self.take_message(base, from, stream, message);
    }

    /// A message of the stream that it is in, or the beginning of a later one.
    fn take_message(&mut self, base: &mut Base, from: BrickId, stream: Stream, message: ToMember) {
        let topic = match &message {
            ToMember::See { .. } => Topic::Read,
            ToMember::Repair { content, .. } => Topic::Repair(content.clone()),
            _ => Topic::States,
        };
        let asked = |number| Flusher::Primary(stream, from, number);
        match message {
            ToMember::Begin if stream == self.stream.begun() && self.ignored_begins > 0 => self.ignored_begins -= 1,
            ToMember::Begin => self.begin_stream(base, from, stream),
            ToMember::Apply { effect, is_dropped, acked } => {
                acked.into_iter().for_each(|acked| take_mark(base, acked));
                self.last_changes.note(effect.position, &effect.keys);
                self.take(base, from, effect, is_dropped);
            }
            ToMember::Heal { .. } | ToMember::TakeOut { .. } | ToMember::Offer { .. } => {
                take_heal(base, from, stream, message)
            }
            ToMember::Checkpoint(checkpoint) => resume::keep(base, checkpoint),
            ToMember::ListPage { floor, request } => {
                base.raise_floor(floor);
                if !std::mem::replace(&mut self.has_listed, true) {
                    base.journal.begin_full_copy();
                }
                base.out.push(Action::ListPage { stream, peer: from, side: Side::Replica, request });
            }
            ToMember::Results { content } => base.out.push(Action::KeepResults { stream, from, content }),
            // A second one that comes late must not take what this stream has brought.
            ToMember::Forget { .. } if self.has_forgotten => answer(base, from, stream, ToPrimary::Forgotten),
            ToMember::Forget { positions } => {
                self.has_forgotten = true;
                base.journal.begin_mending();
                base.journal.void();
                base.out.push(Action::Forget { stream, from, positions });
            }
            ToMember::Fetch { positions } => base.out.push(Action::Fetch { stream, from, positions }),
            ToMember::Mark(acked) => {
                if !std::mem::replace(&mut self.is_caught_up, true) {
                    self.last_changes.note_unknown(acked.mark.max(base.journal.index.fed_to()));
                }
                take_mark(base, acked);
            }
            ToMember::Flush { number, behind, acked } => {
                take_mark(base, acked);
                self.flush = Some(Question::after(self.flush.take(), base, asked(number), behind, Vec::new()));
                self.begin_flushes(base);
            }
            ToMember::Sync { number, behind, objects } => {
                let question = Question::after(self.syncs.remove(&number), base, asked(number), behind, objects);
                self.syncs.insert(number, question);
                self.begin_flushes(base);
            }
            ToMember::List { position, from: first } => {
                if !std::mem::replace(&mut self.has_listed, true) {
                    base.raise_floor(position);
                    base.journal.begin_full_copy();
                }
                base.out.push(Action::List { stream, to: from, of: base.me, from: first });
            }
            ToMember::Compare { number, position, after, keys }
            | ToMember::See { number, position, after, keys }
            | ToMember::Repair { number, position, after, keys, .. } => {
                match is_at(&base.journal, position, &after, &keys) {
                    true => base.out.push(Action::Compare { stream, from, number, keys, topic }),
                    false => answer(base, from, stream, ToPrimary::Compared { number, content: None }),
                }
            }
        }
    }

    /// Enters the stream if it is a later one, and reports this replica's state.
    fn begin_stream(&mut self, base: &mut Base, from: BrickId, stream: Stream) {
        if stream > self.stream.begun() {
            let last_changes = std::mem::take(&mut self.last_changes);
            *self = Backup { stream: Stream { member: base.run, ..stream }, last_changes, ..Backup::default() };
        }
        let report = Report { checkpoint: resume::to_report(base), ..base.report_to_primary() };
        let keys = report.scanned.len() + report.records.iter().map(|record| record.keys.len()).sum::<usize>();
        self.ignored_begins = keys / (8 * base.journal.index.limits().step_rows);
        answer(base, from, stream, ToPrimary::Report(Box::new(report)));
    }

    fn take(&mut self, base: &mut Base, from: BrickId, effect: Arc<Ordered>, is_dropped: bool) {
        let position = effect.position;
        if base.journal.has(position) {
            let done = ToPrimary::Answered { position, outcome: MemberOutcome::Done, free: None };
            answer(base, from, self.stream, done);
        } else if self.running.contains(&position) || self.parked.contains_key(&position) {
            // Twice: the first one is answered.
        } else if is_next(base, &effect) {
            // Also what is only logged: having it says that all before it is here.
            self.running.insert(position);
            base.out.push(Action::Apply { stream: self.stream, from, effect, is_dropped });
        } else if self.parked.len() < PARKED_MAX && self.parked_bytes + effect.payload.len() <= PARKED_BYTES_MAX {
            self.parked_bytes += effect.payload.len();
            self.parked.insert(position, (effect, is_dropped));
        }
    }

    fn begin_flushes(&mut self, base: &mut Base) {
        if let Some(Question { asked, .. }) = self.flush.take_if(|question| question.behind.is_empty()) {
            base.out.push(Action::Flush { asked, mark: base.journal.mark() });
        }
        self.syncs.retain(|_, Question { asked, behind, objects }| {
            if behind.is_empty() {
                base.out.push(Action::Sync { asked: *asked, objects: std::mem::take(objects) });
            }
            !behind.is_empty()
        });
        if self.syncs.len() > PARKED_MAX {
            self.syncs.pop_last();
        }
    }

    /// The driver has logged and applied an effect, or could not.
    pub fn applied(
        &mut self,
        base: &mut Base,
        (stream, from): (Stream, BrickId),
        effect: &Ordered,
        did: Did,
        outcome: MemberOutcome,
        free: FreeSpace,
    ) {
        self.running.remove(&effect.position);
        if outcome == MemberOutcome::Done {
            base.journal.note(effect.position, &effect.keys, did);
            for question in self.flush.iter_mut().chain(self.syncs.values_mut()) {
                question.behind.remove(&effect.position);
            }
        }
        let free = Some(free);
        answer(base, from, stream, ToPrimary::Answered { position: effect.position, outcome, free });
        if stream != self.stream {
            return;
        }
        let ready: Vec<Position> =
            self.parked.iter().filter(|(_, (parked, _))| is_next(base, parked)).map(|(at, _)| *at).collect();
        for position in ready {
            let Some((effect, is_dropped)) = self.parked.remove(&position) else { continue };
            self.parked_bytes -= effect.payload.len();
            self.running.insert(position);
            base.out.push(Action::Apply { stream, from, effect, is_dropped });
        }
        self.begin_flushes(base);
    }
}

/// Passes a step of a heal to the driver, or answers a repeated one.
fn take_heal(base: &mut Base, from: BrickId, stream: Stream, message: ToMember) {
    match message {
        ToMember::Heal { position, key, .. } if base.journal.has(position) => {
            let keys = healed_again(base, position, key);
            answer(base, from, stream, ToPrimary::Healed { position, keys });
        }
        ToMember::Heal { position, key, content } => {
            base.out.push(Action::TakeOver { stream, from, position, key, content });
        }
        ToMember::TakeOut { position, keys } if base.journal.has(position) => {
            let keys = base.journal.keys_at(position).map_or(keys, <[Key]>::to_vec);
            answer(base, from, stream, ToPrimary::Healed { position, keys });
        }
        ToMember::TakeOut { position, keys } => {
            base.out.push(Action::TakeOut { stream, from, position, keys });
        }
        // The answer has been lost. The primary heals the names one by one.
        ToMember::Offer { position, offer: Offer::Names(names) } if base.journal.has(position) => {
            let keys = names.into_iter().map(|(key, _)| key).collect();
            take_heal(base, from, stream, ToMember::TakeOut { position, keys });
        }
        ToMember::Offer { position, offer } => base.out.push(Action::Match { stream, from, position, offer }),
        _ => {}
    }
}

/// Whether everything that an effect comes behind is in the log here (PROTOCOL 21).
fn is_next(base: &Base, effect: &Ordered) -> bool {
    effect.after.iter().all(|before| base.journal.has(*before))
}

/// What is acked is in doubt no more; only a member that is equal is told so.
fn take_mark(base: &mut Base, Acked { mark, floor }: Acked) {
    if base.has_failed {
        return;
    }
    let copied_to = base.journal.end_full_copy().unwrap_or_default();
    base.raise_floor(floor.max(copied_to));
    let lost_power = base.journal.lost_power();
    base.journal.is_equal_now();
    if mark > base.journal.mark() {
        base.journal.set_mark(mark);
        base.out.push(Action::KeepMark { mark });
    } else if lost_power {
        base.out.push(Action::KeepMark { mark: base.journal.mark() });
    }
}

/// Answers a primary.
pub(super) fn answer(base: &mut Base, to: BrickId, stream: Stream, message: ToPrimary) {
    base.send(to, Message::ToPrimary(stream, message));
}
