//! The primary of a set: orders effects, knows who has them, holds replies back until they may go (R1, R3, R5, R10;
//! PROTOCOL 3, 4, 13, 18, 23).
//!
//! ```text
//!              all that are needed have reported           all of them are equal
//!   Collecting ─────────────────────────────────▶ Healing ──────────────────────▶ Whole
//!     │  ▲   nothing is decided                     │ decides; replies that        │ the acked mark goes on
//!     │  └────────── a member's stream ────────────┴── looked at what is ─────────┘
//!     │                begins again                     not equal wait
//!     └─▶ another one should lead: its host lost power and that one's did not (`adopt`, PROTOCOL 19)
//! ```
//!
//! An effect is acked when every member that is needed has answered it and has none of its keys left to be healed. Who
//! is needed says the lease: the others in sync by the last map that is known here, and from the moment that it is
//! equal also who is about to join (PROTOCOL 18). A removal that was asked for changes nothing until its commit is
//! known (R3).

use super::adopt::Adopting;
use super::base::{Admission, Base};
use super::conflict;
use super::duties::ask_listing;
use super::forwarding::Chain;
use super::full_heal::Side;
use super::key::{Key, KeySet};
use super::late_flushes::LateFlushes;
use super::message::{Action, MemberOutcome, Message, Ordered, ReplyId, Report, Request, Stream, ToMember, ToPrimary};
use super::position::Position;
use super::replies::{Replies, Waits};
use super::space::FreeSpace;
use super::stream::{MemberStream, Stage};
use super::wanted::Wanted;
use super::window::{Entry, Window};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::set::Standing;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A primary that has lost power keeps its mark while it heals others in place, so that the heal stays small if it restarts.
/// It gives that up after so many effects, because they all stay in its log and in memory.
const EFFECTS_IN_DOUBT_MAX: usize = 8_192;

/// The keys of some objects of a brick, in the order of their ids.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
    /// They are the primary's own.
    pub is_own: bool,
    /// The first object that was asked for.
    pub from: Gfid,
    /// Their keys.
    pub keys: &'a [Key],
    /// From where to go on; `None`: that is all.
    pub next: Option<Gfid>,
}

/// A member that leads.
#[derive(Debug)]
pub struct Primary {
    pub(super) streams: BTreeMap<BrickId, MemberStream>,
    streams_made: u64,
    pub(super) window: Window,
    pub(super) replies: Replies,
    /// How far it has come with making one state of what is in doubt.
    pub(super) adopting: Adopting,
    /// Reports that are not planned for yet.
    pub(super) waiting: BTreeMap<BrickId, Report>,
    /// Who should lead instead.
    pub(super) better: Option<BrickId>,
    /// Nobody should: what it has is an older copy or partly healed, and so is what the others in sync have.
    pub(super) is_unfit: bool,
    /// What each member has flushed, as far as it was heard.
    pub(super) flushed: BTreeMap<BrickId, Position>,
    /// The last flush for replies that is done here.
    pub(super) own_flush: u64,
    /// The number of the flush in `flush_as_source`.
    pub(super) source_flush: Option<u64>,
    pub(super) late_flushes: LateFlushes,
    /// The numbers of the syncs that are running here.
    pub(super) own_syncs: BTreeSet<u64>,
    pub(super) late_syncs: LateFlushes,
    /// The last tick.
    pub(super) ticked_ms: u64,
    /// When members that are out said last that they are there.
    pub(super) here: BTreeMap<BrickId, u64>,
    /// Slow members come back after a growing pause (PROTOCOL 38): how often, and not before.
    pub(super) pauses: BTreeMap<BrickId, (u32, u64)>,
    /// All later positions are of its own effects and heals.
    pub(super) leads_since: Position,
    /// The number of those effects.
    effects: usize,
    /// What waits for heals.
    pub(super) wanted: Wanted,
    /// What a compare has found to differ, of members that are to be healed of it.
    pub(super) differing: BTreeMap<BrickId, KeySet>,
    pub(super) chain: Chain,
}

impl Primary {
    /// Begins to lead in the map's epoch.
    pub fn new(base: &mut Base, now_ms: u64) -> Primary {
        // What it knew when it led before says nothing now.
        (base.acked_to, base.lost_to) = Default::default();
        let mut primary = Primary {
            streams: BTreeMap::new(),
            streams_made: 0,
            window: Window::default(),
            replies: Replies::default(),
            adopting: Adopting::Loading,
            waiting: BTreeMap::new(),
            better: None,
            is_unfit: false,
            flushed: BTreeMap::new(),
            own_flush: 0,
            source_flush: None,
            late_flushes: LateFlushes::default(),
            own_syncs: BTreeSet::new(),
            late_syncs: LateFlushes::default(),
            ticked_ms: now_ms,
            here: BTreeMap::new(),
            pauses: BTreeMap::new(),
            leads_since: Position::new(base.map.epoch, base.next_seq.saturating_sub(1)),
            effects: 0,
            wanted: Wanted::default(),
            differing: BTreeMap::new(),
            chain: Chain::default(),
        };
        Primary::load(base);
        primary.begin_streams(base, now_ms);
        primary
    }

    /// The map is another one and this member leads on. What is in doubt stays so: its effects are sent again to who
    /// does not have them, and their replies go when they are acked in the new epoch (R6).
    pub fn on_map(&mut self, base: &mut Base, old: &SetMap, now_ms: u64) {
        let members: BTreeSet<BrickId> = others(base).collect();
        let gone: Vec<BrickId> = self.streams.keys().filter(|brick| !members.contains(brick)).copied().collect();
        for brick in gone {
            self.end_stream(base, brick);
        }
        // A member that has just left may have failed, so it must send `Here` again before it is caught up.
        self.here.retain(|brick, _| old.standing(*brick) == Some(Standing::Out));
        if base.map.epoch != old.epoch {
            (self.better, self.is_unfit) = (None, false);
            self.waiting.clear();
            self.ask_all_again();
            self.streams.keys().copied().collect::<Vec<_>>().into_iter().for_each(|b| self.end_stream(base, b));
        }
        self.begin_streams(base, now_ms);
        self.go_on(base, now_ms);
    }

    fn begin_streams(&mut self, base: &mut Base, now_ms: u64) {
        for brick in others(base).collect::<Vec<_>>() {
            if !self.streams.contains_key(&brick) && !may_have_joined(base, brick) {
                self.begin_stream(base, brick, now_ms);
            }
        }
    }

    /// Begins a member's stream anew.
    pub(super) fn begin_stream(&mut self, base: &mut Base, brick: BrickId, now_ms: u64) {
        let heard_ms = self.streams.get(&brick).map(|stream| stream.heard_ms);
        self.end_stream(base, brick);
        if may_have_joined(base, brick) {
            return;
        }
        self.streams_made += 1;
        let id = Stream { epoch: base.map.epoch, run: base.run, number: self.streams_made, member: 0 };
        let mut stream = MemberStream::new(id, now_ms);
        stream.heard_ms = heard_ms.unwrap_or(now_ms);
        self.streams.insert(brick, stream);
        base.send(brick, Message::ToMember(id, ToMember::Begin));
    }

    /// Something changed here in another way than by an effect: whoever is being caught up begins again.
    pub fn catch_up_anew(&mut self, base: &mut Base, now_ms: u64) {
        let is_out = |brick: &BrickId| !base.map.in_sync.contains(brick);
        let again: Vec<BrickId> = self.streams.keys().filter(|brick| is_out(brick)).copied().collect();
        again.into_iter().for_each(|brick| self.begin_stream(base, brick, now_ms));
    }

    fn end_stream(&mut self, base: &mut Base, brick: BrickId) {
        let Some(stream) = self.streams.remove(&brick) else { return };
        self.ask_all_again();
        self.window.forget_member(brick);
        self.waiting.remove(&brick);
        if !stream.heals.is_empty() {
            base.out.push(Action::Unlocked);
        }
    }

    /// Gives up leading: what is held back may have another end elsewhere.
    pub fn step_down(mut self, base: &mut Base) {
        base.out.extend(self.replies.take_all().into_iter().map(Action::DropReply));
        base.out.push(Action::Unlocked);
    }

    /// Every member that is needed has said what it has.
    pub(super) fn is_collected(&self, base: &Base) -> bool {
        let flows = |brick: BrickId| self.streams.get(&brick).is_some_and(MemberStream::flows);
        self.adopting == Adopting::Done && base.lease.needed().all(flows)
    }

    /// Every member that is needed is equal.
    pub(super) fn is_whole(&self, base: &Base) -> bool {
        let is_equal = |brick: BrickId| self.streams.get(&brick).is_some_and(|s| s.stage == Stage::Equal);
        self.is_collected(base) && base.lease.needed().all(is_equal)
    }

    /// Whether something may be decided now that looks at or changes these keys.
    pub fn admit(&self, base: &Base, now_ms: u64, keys: &[Key], is_change: bool) -> Admission {
        if is_change && base.map.is_read_only() {
            return Admission::ReadOnly; // PROTOCOL 23
        }
        let is_locked = || self.streams.values().any(|stream| stream.locks(keys));
        // R5: who decides without a lease decides what may never be.
        let can = base.lease.may_serve(now_ms) && self.is_collected(base) && !hands_over(base);
        match can && !(is_change && (self.window.is_full() || is_locked())) {
            true => Admission::Go,
            false => Admission::Wait,
        }
    }

    /// A change that `admit` lets wait: if that is for a heal, the next one of these keys comes after it.
    pub fn want(&mut self, now_ms: u64, request: Request, keys: &[Key]) {
        if self.streams.values().any(|stream| stream.locks(keys)) {
            self.wanted.insert(request, keys, now_ms);
        }
    }

    /// What an effect with these keys has to come behind.
    pub fn after(&self, keys: &[Key], stands_on: &[Key]) -> Vec<Position> {
        match stands_on {
            [] => self.window.after(keys),
            _ => self.window.after(&[keys, stands_on].concat()),
        }
    }

    /// An effect is in this member's log and applied: it goes to the others. Its reply waits for it, and for what else
    /// was looked at.
    pub fn commit(&mut self, base: &mut Base, now_ms: u64, effect: &Arc<Ordered>, waits: Waits, reply: ReplyId) {
        self.effects += 1;
        let mut owed_by = BTreeSet::new();
        for (brick, stream) in &mut self.streams {
            // Sent when effects flow; until it has reported, what it lacks is read off the logs.
            if stream.stage > Stage::Asking {
                stream.owe(effect.clone());
                owed_by.insert(*brick);
            }
        }
        self.hold(effect.keys.iter().chain(&waits.looked_at).cloned().collect(), waits, reply, Some(effect.position));
        self.window.insert(effect.clone(), now_ms, owed_by);
        self.forward(base, effect, now_ms);
        self.go_on(base, now_ms);
    }

    fn hold(&mut self, keys: Vec<Key>, waits: Waits, reply: ReplyId, own: Option<Position>) {
        let mut on = if waits.on_all { self.window.all_in_doubt() } else { self.window.in_doubt(&keys) };
        on.extend(own);
        on.extend(&waits.on);
        self.replies.hold(reply, Waits { on, looked_at: keys, ..waits });
    }

    /// A reply was decided without an effect: it waits for what it looked at (R10).
    pub fn answer(&mut self, base: &mut Base, now_ms: u64, waits: Waits, reply: ReplyId) {
        self.hold(waits.looked_at.clone(), waits, reply, None);
        self.go_on(base, now_ms);
    }

    /// Its own flush is done.
    pub fn flushed_here(&mut self, base: &mut Base, now_ms: u64, number: u64) {
        self.own_flush = self.own_flush.max(number);
        self.go_on(base, now_ms);
    }

    /// Whether every member that is needed has an effect (R1; PROTOCOL 18).
    fn is_everywhere(&self, base: &Base, entry: &Entry) -> bool {
        let has =
            |brick: BrickId| self.streams.get(&brick).is_some_and(|s| s.has(entry.effect.position, &entry.effect.keys));
        base.lease.needed().all(has)
    }

    /// A message of a member.
    pub fn on_message(&mut self, base: &mut Base, now_ms: u64, from: BrickId, id: Stream, message: ToPrimary) {
        let Some(stream) = self.streams.get_mut(&from).filter(|stream| stream.id == id) else { return };
        stream.heard_ms = now_ms;
        match message {
            ToPrimary::Report(report) if stream.stage == Stage::Asking => self.on_report(base, from, *report),
            ToPrimary::Fetched { effects } => self.fetched(base, now_ms, effects),
            ToPrimary::Report(_) => (),
            ToPrimary::Answered { position, outcome, free } => {
                stream.free = free.unwrap_or(stream.free);
                match outcome {
                    MemberOutcome::Done => {
                        stream.answered(position, now_ms);
                        self.window.answered(from, position);
                        self.chain.note_answer(from, position, now_ms);
                    }
                    MemberOutcome::Refused(conflict::VETO) => {
                        stream.vetoed.extend(stream.owed.contains_key(&position).then_some(position));
                    }
                    MemberOutcome::Refused(error) => {
                        (stream.has_failed, stream.lacks_something) = (true, conflict::is_missing(error));
                        stream.refusal = Some(error);
                    }
                }
            }
            ToPrimary::Healed { position, keys } => {
                if stream.healed(position, &keys, now_ms) {
                    base.out.push(Action::Unlocked);
                }
            }
            ToPrimary::Matched { position, equal, other } => {
                base.out.extend(stream.matched(position, &equal, &other, now_ms).then_some(Action::Unlocked));
            }
            ToPrimary::Page(page) => stream.plan.take_page(Side::Replica, *page),
            ToPrimary::Forgotten if stream.stage == Stage::Forgetting => {
                stream.forget = None;
                self.next_stage(base, from);
            }
            ToPrimary::Listing { from: first, keys, next } => {
                self.listed(base, now_ms, from, Listed { is_own: false, from: first, keys: &keys, next });
            }
            ToPrimary::ResultsKept if stream.stage == Stage::Copying => stream.needs_results = false,
            ToPrimary::Forgotten | ToPrimary::ResultsKept => (),
            ToPrimary::Flushed { number, flushed } => {
                stream.flush_done = stream.flush_done.max(number);
                let known = self.flushed.entry(from).or_default();
                *known = flushed.max(*known);
            }
            ToPrimary::Synced { number } => stream.syncs.note_answer(number),
            ToPrimary::Compared { number, content } => base.out.push(Action::Compared { from, number, content }),
            // Its process is another one, or it does not know the epoch yet.
            ToPrimary::Stale { epoch } if epoch == base.map.epoch => self.begin_stream(base, from, now_ms),
            ToPrimary::Stale { epoch } if epoch > base.map.epoch => base.out.push(Action::LookForMap),
            ToPrimary::Stale { .. } => (),
        }
        self.go_on(base, now_ms);
    }

    /// Keys that are on the compared member, or here: all of them are dirty. What was told twice counts once.
    fn listed(&mut self, base: &mut Base, now_ms: u64, of: BrickId, listed: Listed<'_>) {
        let Some(stream) = self.streams.get_mut(&of).filter(|stream| stream.stage == Stage::Listing) else {
            return;
        };
        let unlisted = if listed.is_own { &mut stream.unlisted.0 } else { &mut stream.unlisted.1 };
        if *unlisted != Some(listed.from) {
            return;
        }
        *unlisted = listed.next;
        stream.plan.add(listed.keys);
        stream.asked_ms = now_ms.max(1);
        match stream.unlisted {
            (None, None) => self.next_stage(base, of),
            _ => ask_listing(base, of, stream, listed.is_own),
        }
    }

    /// What was listed here for a stream.
    pub fn listed_here(&mut self, base: &mut Base, now_ms: u64, of: BrickId, id: Stream, listed: Listed<'_>) {
        if self.streams.get(&of).is_some_and(|stream| stream.id == id) {
            self.listed(base, now_ms, of, listed);
            self.go_on(base, now_ms);
        }
    }

    /// The first stage in which something is still to be done, before effects flow.
    pub(super) fn next_stage(&mut self, base: &mut Base, brick: BrickId) {
        let Some(stream) = self.streams.get_mut(&brick) else { return };
        stream.asked_ms = 0;
        if stream.forget.is_some() {
            stream.stage = Stage::Forgetting;
        } else if stream.unlisted != (None, None) {
            stream.stage = Stage::Listing;
        } else {
            let was_listed = std::mem::replace(&mut stream.stage, Stage::Healing) == Stage::Listing;
            // What was ordered before is dirty where its keys turned out to be (PROTOCOL 17). A member that catches up gets all
            // that is in doubt into its log, also what it was to be healed of meanwhile: it may have to lead by it.
            let owed = stream.take_owed();
            let effects = match base.map.in_sync.contains(&brick) {
                true => owed.into_values().map(|owed| owed.effect).collect(),
                false => self.window.owe(brick, &BTreeSet::new()),
            };
            if was_listed {
                // What was removed meanwhile is in no listing, and the member may never have had it.
                stream.plan.add(effects.iter().flat_map(|effect| &effect.keys));
            }
            effects.into_iter().for_each(|effect| stream.owe(effect));
        }
    }

    /// What the last event has made possible: streams go on, effects are acked, replies go.
    pub(super) fn go_on(&mut self, base: &mut Base, now_ms: u64) {
        self.adopt(base, now_ms);
        self.go_on_with_streams(base, now_ms);
        let mut window = std::mem::take(&mut self.window);
        window.ack(|entry| self.is_everywhere(base, entry));
        self.window = window;
        if self.replies.has_deferred() {
            // They may have waited for these acks.
            self.go_on_with_streams(base, now_ms);
        }
        let is_in_service = self.is_in_service(base);
        if self.adopting == Adopting::Done {
            let most = base.heal_limits.map_or(usize::MAX, |limits| limits.keys).min(EFFECTS_IN_DOUBT_MAX);
            let ends_loss = is_in_service && (self.effects > most || self.is_whole(base));
            self.raise_mark(base, ends_loss);
        }
        // The lease is looked at behind everything that was read (PROTOCOL 15).
        if self.replies.is_empty() || !base.lease.may_serve(now_ms) || !self.is_collected(base) || hands_over(base) {
            return;
        }
        let needed: Vec<&MemberStream> = base.lease.needed().filter_map(|b| self.streams.get(&b)).collect();
        let flushed = needed.iter().map(|stream| stream.flush_done).fold(self.own_flush, u64::min);
        let is_synced =
            |number: u64| !self.own_syncs.contains(&number) && needed.iter().all(|stream| stream.syncs.is_done(number));
        let is_clean = |keys: &[Key]| !needed.iter().any(|stream| stream.is_dirty(keys));
        let is_acked = |position| !self.window.is_in_doubt(position);
        let ready = self.replies.take_ready(is_acked, is_clean, is_in_service, flushed, is_synced);
        base.out.extend(ready.into_iter().map(Action::Reply));
    }

    /// Everything below the first effect in doubt is acked. Told to members that are equal only.
    fn raise_mark(&mut self, base: &mut Base, ends_loss: bool) {
        let last = Position::new(base.map.epoch, base.next_seq.saturating_sub(1));
        let mark = self.window.first_in_doubt().map_or(last, Position::below);
        let lost_power = base.journal.lost_power();
        if base.has_failed {
            return;
        }
        // What has left the window, who joins later knows of by this alone.
        base.acked_to = mark;
        if lost_power && !ends_loss {
            return;
        }
        if lost_power {
            base.raise_floor(base.lost_to);
        }
        base.journal.is_equal_now();
        if lost_power || mark > base.journal.mark() {
            base.journal.set_mark(mark);
            base.out.push(Action::KeepMark { mark });
        }
    }

    /// Members that are being healed, with how many keys are left of each.
    pub fn left(&self) -> impl Iterator<Item = (BrickId, usize)> + '_ {
        let healed = self.streams.iter().filter(|(_, stream)| stream.stage < Stage::Equal);
        healed.map(|(brick, stream)| (*brick, super::progress::keys_left(&stream.plan)))
    }

    /// The other members that must apply every change, with their space after the effects that are in flight.
    pub fn space<'a>(&'a self, base: &'a Base) -> impl Iterator<Item = (BrickId, FreeSpace)> + 'a {
        let streams = base.lease.needed().filter_map(|brick| Some((brick, self.streams.get(&brick)?)));
        streams.map(|(brick, stream)| (brick, stream.in_flight.subtract_from(stream.free)))
    }
}

/// Whether a member that catches up may be in sync already: its join was asked for, by this process or, for all that it
/// knows, by a former one (PROTOCOL 18). Nothing may be copied over it then; it is given up, which ends the epoch and the
/// join with it, and caught up anew.
pub(super) fn may_have_joined(base: &Base, brick: BrickId) -> bool {
    base.lease.needs(brick) && !base.map.in_sync.contains(&brick)
}

/// Whether somebody may be in sync whom the map here does not show so: the next epoch tells.
pub(super) fn somebody_may_have_joined(base: &Base) -> bool {
    others(base).any(|brick| may_have_joined(base, brick))
}

/// Whether its disk has failed and another member can lead: what this one has may be less than was acked (R8).
fn hands_over(base: &Base) -> bool {
    base.has_failed && base.map.successors(base.me).next().is_some()
}

/// The other members in sync, and those that catch up.
pub(super) fn others(base: &Base) -> impl Iterator<Item = BrickId> + use<> {
    let (me, map) = (base.me, base.map.clone());
    let all: Vec<BrickId> = map.in_sync.iter().chain(&map.catching_up).copied().filter(|b| *b != me).collect();
    all.into_iter()
}
