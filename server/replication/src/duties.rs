//! What a primary sends and asks for: effects and heals to its members, and changes of membership to the manager (R3,
//! R8; PROTOCOL 17, 18, 38).
//!
//! ```text
//!   in sync:  silent ──▶ RemoveMember(Lost)    refused what others took ──▶ RemoveMember(Failed)
//!             keeps an effect from being acked for 5 s, or a flush (`late_flushes`) ──▶ RemoveMember(Slow)
//!             has something else than this one (`compare`) ──▶ RemoveMember(Differs)
//!   out:      says that it is there ──▶ StartCatchUp, for a slow one after a growing pause
//!   catching: equal ──▶ is needed ──▶ flushed ──▶ JoinInSync, until the map shows it
//! ```
//!
//! All of them are asked again with each tick until the map shows them: asked twice they change nothing, since they name
//! their epoch.

use super::base::{Admission, Base};
use super::catch_up::HealStep;
use super::conflict;
use super::key::Key;
use super::message::{Action, Message, ToMember};
use super::position::Position;
use super::primary::{Primary, may_have_joined, others};
use super::stream::{MemberStream, RESEND_MS, Stage};
use brickfs_common::ids::BrickId;
use brickfs_common::membership::set::{LeaveReason, Standing};
use brickfs_common::membership::transition::SetChange;

/// The first pause of a slow or failed member before it may catch up again, doubled each time up to the last.
const PAUSE_MS: u64 = 10_000;
const PAUSE_DOUBLED_MAX: u32 = 6;
/// A tick that comes so late was held up.
const STALL_MS: u64 = 1_000;

impl Primary {
    /// Sends what is due in each stream and moves those on that are done.
    pub(super) fn go_on_with_streams(&mut self, base: &mut Base, now_ms: u64) {
        self.begin_deferred(base);
        let wanted_flush = self.replies.wanted_flush();
        // Where nothing can be decided yet, that may be because of what is to be healed.
        let holds_off = !self.wanted.is_empty() && self.admit(base, now_ms, &[], true) == Admission::Go;
        let wanted = std::mem::take(&mut self.wanted);
        let is_wanted = |key: &Key| holds_off && wanted.has(key);
        let mut streams = std::mem::take(&mut self.streams);
        for (&brick, stream) in &mut streams {
            match stream.stage {
                Stage::Asking | Stage::Forgetting | Stage::Listing => {
                    if !base.map.in_sync.contains(&brick) {
                        // It is sent nothing yet, so it owes nothing.
                        stream.begun_ms = now_ms;
                    }
                    ask_again(base, brick, stream, now_ms);
                }
                Stage::Healing | Stage::Copying | Stage::Equal => {
                    self.stream(base, brick, stream, is_wanted, now_ms);
                    flush(base, brick, stream, wanted_flush, now_ms);
                    self.ask_sync(base, brick, stream, now_ms);
                }
            }
        }
        (self.streams, self.wanted) = (streams, wanted);
    }

    fn stream(
        &mut self,
        base: &mut Base,
        brick: BrickId,
        stream: &mut MemberStream,
        is_wanted: impl Fn(&Key) -> bool,
        now_ms: u64,
    ) {
        let acked = (stream.stage == Stage::Equal).then(|| base.acked());
        for (effect, is_dropped) in stream.to_send(now_ms) {
            let apply = ToMember::Apply { effect: self.window.to_send(effect), is_dropped, acked };
            base.send(brick, Message::ToMember(stream.id, apply));
        }
        if stream.stage == Stage::Healing {
            super::resume::advance(base, brick, stream, now_ms);
        }
        self.steer_heal(base, brick, stream);
        stream.begin_heals(now_ms, is_wanted, || base.new_position());
        stream.plan.urgent.clear();
        for (position, step) in stream.heals_to_send(now_ms) {
            let (heal, stream) = (stream.heals.get_mut(&position), stream.id);
            match step {
                HealStep::Copy(key) => base.out.push(Action::Heal { to: brick, stream, position, key }),
                HealStep::TakeOut(keys) if base.heal_limits.is_some() => {
                    base.out.push(Action::OfferNames { to: brick, stream, position, keys });
                }
                HealStep::TakeOut(keys) => {
                    heal.into_iter().for_each(|heal| heal.note_sent(None, now_ms));
                    base.send(brick, Message::ToMember(stream, ToMember::TakeOut { position, keys }));
                }
            }
        }
        if stream.stage == Stage::Healing && stream.plan.is_complete() && stream.heals.is_empty() {
            (stream.stage, stream.asked_ms) = (Stage::Copying, 0);
            if !base.map.in_sync.contains(&brick) {
                self.differing.remove(&brick);
                // PROTOCOL 18: from now on nothing is acked, and nothing served, without the joiner.
                base.lease.expect(brick);
                base.out.extend(
                    base.lease
                        .request(now_ms)
                        .map(|request| Action::Send { to: brick, message: Message::Request(request) }),
                );
            }
        }
        if stream.stage == Stage::Copying {
            if stream.needs_results && is_due(stream, now_ms) {
                let travels = |at: &Position| *at > stream.reported_mark;
                let except = self.window.positions().into_iter().filter(travels).collect();
                let below = Position::new(base.map.epoch, base.next_seq);
                base.out.push(Action::CopyResults { to: brick, stream: stream.id, except, below });
            }
            // What was acked before it was needed has to be here too, before a mark says so.
            let owes_acked = stream.owed.keys().any(|at| !self.window.is_in_doubt(*at));
            if !stream.needs_results && !owes_acked {
                stream.stage = Stage::Equal;
            }
        }
    }

    /// Called every `RENEW_MS` or more often.
    pub fn tick(&mut self, base: &mut Base, now_ms: u64) {
        if now_ms.saturating_sub(self.ticked_ms) > STALL_MS.min(base.options.lost_ms * 2 / 3) {
            // This process stood still: what others said meanwhile may not have been read.
            self.streams.values_mut().for_each(|stream| (stream.heard_ms, stream.begun_ms) = (now_ms, now_ms));
            (self.late_flushes, self.late_syncs) = Default::default();
        }
        self.ticked_ms = now_ms;
        self.wanted.forget_gone(now_ms);
        if let Some(request) = base.lease.request(now_ms) {
            for brick in others(base) {
                base.send(brick, Message::Request(request));
            }
        }
        self.go_on(base, now_ms);
        if let Some(brick) = self.better {
            base.ask(SetChange::PromotePrimary { brick });
            return;
        }
        if self.is_unfit {
            // The set takes no changes until an operator has chosen (PROTOCOL 23).
            base.ask(SetChange::RemoveMember { brick: base.me, reason: LeaveReason::Failed, successor: None });
            return;
        }
        base.raise_floor(self.all_flushed(base));
        for (brick, stream) in self.streams.iter().filter(|(_, stream)| stream.stage == Stage::Equal) {
            let message = Message::ToMember(stream.id, ToMember::Mark(base.acked()));
            base.out.push(Action::Send { to: *brick, message });
        }
        self.mind_flushes(base, now_ms);
        self.watch_chain(base, now_ms);
        self.ask_removals(base, now_ms);
        self.ask_returns(base, now_ms);
        self.shed(base, now_ms);
    }

    /// What every member has on its disk, those that are away too (PROTOCOL 19). For a new disk, its checkpoint counts,
    /// also if it replaces a brick and is no member yet.
    fn all_flushed(&self, base: &Base) -> Position {
        let of = |brick: BrickId| match brick == base.me {
            true => base.journal.flushed(),
            false => self.flushed.get(&brick).copied().unwrap_or_default(),
        };
        let counted =
            base.map.bricks().filter(|member| base.heal_limits.is_some() || !base.map.fresh.contains(&member.brick));
        counted.map(|member| of(member.brick)).min().unwrap_or_default()
    }

    /// Looks who keeps a flush or a sync from ending. If that is this member, it leaves the set to one that has flushed.
    fn mind_flushes(&mut self, base: &mut Base, now_ms: u64) {
        // Only who is equal is asked to flush.
        let done = |own: u64, of: &dyn Fn(&MemberStream) -> u64| -> Vec<(BrickId, u64)> {
            let asked = self.streams.iter().filter(|(_, stream)| stream.stage == Stage::Equal);
            asked.map(|(brick, stream)| (*brick, of(stream))).chain([(base.me, own)]).collect()
        };
        let flushes = done(self.own_flush, &|stream| stream.flush_done);
        let own_sync = self.synced_through(|number| !self.own_syncs.contains(&number));
        let syncs = done(own_sync, &|stream| self.synced_through(|number| stream.syncs.is_done(number)));
        self.late_flushes.look(&flushes, self.replies.wanted_flush(), now_ms);
        self.late_syncs.look(&syncs, self.replies.wanted_sync(), now_ms);
        let is_slow = self.late_ms(base.me, now_ms) > base.options.slow_ms;
        if !is_slow || !self.is_whole(base) || base.map.in_sync.len() <= base.map.min_in_sync() {
            return;
        }
        let is_behind = |brick| self.late_flushes.is_behind(brick) || self.late_syncs.is_behind(brick);
        let has_flushed = |brick: &BrickId| !is_behind(*brick) && !self.differing.contains_key(brick);
        let successor = base.map.successors(base.me).map(|member| member.brick).find(has_flushed);
        if successor.is_some() {
            base.ask(SetChange::RemoveMember { brick: base.me, reason: LeaveReason::Slow, successor });
        }
    }

    pub(super) fn late_ms(&self, brick: BrickId, now_ms: u64) -> u64 {
        self.late_flushes.late_ms(brick, now_ms).max(self.late_syncs.late_ms(brick, now_ms))
    }

    fn ask_removals(&mut self, base: &mut Base, now_ms: u64) {
        let map = base.map.clone();
        for brick in self.leaving(base) {
            base.ask(SetChange::RemoveMember { brick, reason: LeaveReason::Lost, successor: None });
        }
        if let Some(removal) = conflict::resolve(base, &self.streams) {
            return base.ask(removal);
        }
        let may_lose = |brick: &BrickId| !map.in_sync.contains(brick) || map.in_sync.len() > map.min_in_sync();
        for (brick, stream) in &self.streams {
            let keeps = |at_ms: u64| now_ms.saturating_sub(at_ms.max(stream.begun_ms)) > base.options.slow_ms;
            let owes_old = |position: &Position| self.window.get(*position).is_some_and(|entry| keeps(entry.since_ms));
            let is_slow = stream.owed.keys().next().is_some_and(owes_old)
                || self.late_ms(*brick, now_ms) > base.options.slow_ms
                || (base.map.in_sync.contains(brick)
                    && self.window.unacked().any(|e| keeps(e.since_ms) && stream.is_dirty(&e.effect.keys)));
            // Another backup may have caused the delay.
            let is_slow = is_slow && !stream.expected.is_recent(now_ms, base.options.slow_ms);
            let reason = if stream.lacks_something && may_lose(brick) {
                LeaveReason::Differs
            } else if stream.has_failed {
                LeaveReason::Failed
            } else if now_ms.saturating_sub(stream.heard_ms) > base.options.lost_ms {
                LeaveReason::Lost
            } else if is_slow && may_lose(brick) {
                LeaveReason::Slow
            } else if self.differing.contains_key(brick) && map.in_sync.contains(brick) && may_lose(brick) {
                LeaveReason::Differs
            } else {
                continue;
            };
            let has_heal_failed = stream.has_failed && !map.in_sync.contains(brick);
            if has_heal_failed || matches!(reason, LeaveReason::Slow | LeaveReason::Failed) {
                let pause = self.pauses.entry(*brick).or_default();
                // Asked once in a pause, however often until the map shows it.
                if now_ms >= pause.1 {
                    let pause_ms = PAUSE_MS << pause.0.min(PAUSE_DOUBLED_MAX);
                    *pause = (pause.0 + 1, now_ms + pause_ms);
                }
            }
            // Whose host lost power may not drop who has more: it leaves itself (`Member::tick`).
            if base.journal.lost_power() && base.map.in_sync.contains(brick) {
                continue;
            }
            base.ask(SetChange::RemoveMember { brick: *brick, reason, successor: None });
        }
    }

    fn ask_returns(&mut self, base: &mut Base, now_ms: u64) {
        let map = base.map.clone();
        let lost_ms = base.options.lost_ms;
        let is_silent = |at_ms: u64| now_ms.saturating_sub(at_ms) > lost_ms;
        for member in map.bricks() {
            let (brick, incarnation) = (member.brick, member.incarnation);
            match map.standing(brick) {
                Some(Standing::Out) if self.pauses.get(&brick).is_some_and(|(_, until_ms)| now_ms < *until_ms) => (),
                // Of a brick that does not open nothing would come but one epoch after the other.
                Some(Standing::Out) if self.here.get(&brick).is_none_or(|at_ms| is_silent(*at_ms)) => (),
                Some(Standing::Out) => base.ask(SetChange::StartCatchUp { brick, incarnation }),
                Some(Standing::CatchingUp) if may_have_joined(base, brick) && !self.streams.contains_key(&brick) => {
                    base.ask(SetChange::RemoveMember { brick, reason: LeaveReason::Lost, successor: None });
                }
                Some(Standing::CatchingUp) => {
                    let stream = self.streams.get(&brick);
                    let has_flushed = |s: &MemberStream| s.join_flush.is_some_and(|number| s.flush_done >= number);
                    if stream.is_some_and(|s| s.stage == Stage::Equal && has_flushed(s)) {
                        base.ask(SetChange::JoinInSync { brick, incarnation });
                    }
                }
                Some(Standing::InSync) => {
                    // What it was held for is over.
                    let is_well = self.streams.get(&brick).is_some_and(|s| s.stage == Stage::Equal && !s.has_failed);
                    // Who is lost the manager hears of itself.
                    let held = map.held.get(&brick);
                    if is_well && matches!(held, Some(LeaveReason::Slow | LeaveReason::Differs)) {
                        base.ask(SetChange::MemberBack { brick });
                    }
                }
                None => (),
            }
        }
    }

    /// A member that catches up does not hold up the others: where the window is full because of it, its stream begins
    /// again, and what it owed is dirty. Before effects flow that alone is enough: a listing may take long.
    fn shed(&mut self, base: &mut Base, now_ms: u64) {
        if !self.window.is_full() {
            return;
        }
        let is_idle = |(brick, stream): (&BrickId, &MemberStream)| {
            (!base.lease.needs(*brick) && !stream.owed.is_empty()).then_some(*brick)
        };
        let behind: Vec<BrickId> = self.streams.iter().filter_map(is_idle).collect();
        for brick in behind {
            match self.streams.get_mut(&brick).filter(|stream| !stream.flows()) {
                Some(stream) => {
                    stream.heal_owed();
                    self.window.forget_member(brick);
                }
                None => self.begin_stream(base, brick, now_ms),
            }
        }
    }
}

fn is_due(stream: &mut MemberStream, now_ms: u64) -> bool {
    let is_due = stream.asked_ms == 0 || now_ms.saturating_sub(stream.asked_ms) >= RESEND_MS;
    if is_due {
        stream.asked_ms = now_ms.max(1);
    }
    is_due
}

fn ask_again(base: &mut Base, brick: BrickId, stream: &mut MemberStream, now_ms: u64) {
    if !is_due(stream, now_ms) {
        return;
    }
    let message = match stream.stage {
        Stage::Asking => ToMember::Begin,
        Stage::Forgetting => ToMember::Forget { positions: stream.forget.clone().flatten() },
        _ => {
            ask_listing(base, brick, stream, true);
            ask_listing(base, brick, stream, false);
            return;
        }
    };
    base.send(brick, Message::ToMember(stream.id, message));
}

/// Asks for the next keys of a full compare, of this brick or of the member's.
pub(super) fn ask_listing(base: &mut Base, brick: BrickId, stream: &MemberStream, is_own: bool) {
    if is_own && let Some(from) = stream.unlisted.0 {
        // Listed once, however often it is asked for meanwhile.
        base.out.push(Action::List { stream: stream.id, to: base.me, of: brick, from });
    } else if !is_own && let Some(from) = stream.unlisted.1 {
        let list = ToMember::List { position: base.new_position(), from };
        base.send(brick, Message::ToMember(stream.id, list));
    }
}

/// Asks an equal member to flush, for the replies that wait for it and for its own joining.
fn flush(base: &mut Base, brick: BrickId, stream: &mut MemberStream, wanted: Option<u64>, now_ms: u64) {
    if stream.stage != Stage::Equal {
        return;
    }
    let joins = !base.map.in_sync.contains(&brick);
    if joins && stream.join_flush.is_none() {
        // Any number does: its answer can only come after the question.
        stream.join_flush = Some(stream.flush_asked.0.max(wanted.unwrap_or(0)).max(1));
        stream.flush_done = 0;
        stream.flush_asked = (0, 0);
    }
    let wanted = wanted.max(stream.join_flush);
    let (asked, asked_ms) = stream.flush_asked;
    if let Some(number) = wanted.filter(|number| *number > stream.flush_done)
        && (asked < number || now_ms.saturating_sub(asked_ms) >= RESEND_MS)
    {
        stream.flush_asked = (number, now_ms);
        let behind = stream.owed.keys().copied().collect();
        base.send(brick, Message::ToMember(stream.id, ToMember::Flush { number, behind, acked: base.acked() }));
    }
}
