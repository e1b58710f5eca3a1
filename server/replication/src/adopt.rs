//! How a new primary makes one state of what is in doubt (PROTOCOL 3, 19), before it decides anything.
//!
//! ```text
//!              what is in doubt here      all in sync have reported         all that is missing is here
//!   Loading ───────────────────────▶ Asking ───────────────────▶ Fetching ────────────────────────▶ Done
//!              is the window again    ▲ │    (effects that only others have)
//!              (sent to who lacks it) │ └─▶ another one has more after a loss of power: it should lead
//!                                     └── another epoch, or a member's process is another one
//! ```
//!
//! Members that are out are caught up meanwhile: a set that waits for one that it cannot drop goes on once another one
//! has joined.

use super::base::Base;
use super::full_heal::FullHeal;
use super::message::{Action, Did, Flusher, Message, Ordered, Report, ToMember};
use super::outage::{self, Outage};
use super::position::Position;
use super::primary::{Primary, others, somebody_may_have_joined};
use super::stream::{RESEND_MS, Stage};
use super::takeover::{can_use_index, choose_source, counts, plan_member, plan_missing};
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::set::LeaveReason;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How far a new primary has come.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Adopting {
    /// The driver loads what is in doubt here.
    Loading,
    /// Not all members in sync have reported.
    Asking,
    /// Effects are fetched that are not in the own log.
    Fetching {
        /// Who has what is missing.
        missing: BTreeMap<Position, BTreeSet<BrickId>>,
        /// What came.
        fetched: BTreeMap<Position, Arc<Ordered>>,
        /// When it was asked for last.
        asked_ms: u64,
    },
    /// What is in doubt is in the window.
    Done,
}

impl Primary {
    pub(super) fn on_report(&mut self, base: &mut Base, from: BrickId, report: Report) {
        let known = self.flushed.entry(from).or_default();
        *known = report.flushed.max(*known);
        // Of one that lost power its mark alone counts.
        let is_cut = report.is_cut && !report.lost_power && base.map.in_sync.contains(&from);
        // A failed brick refuses to report. One that reports after such a refusal has been reopened.
        if let Some(stream) = self.streams.get_mut(&from) {
            stream.has_failed = is_cut;
        }
        if is_cut {
            // It has more in doubt than there can be: it leaves, and is compared in full.
            return;
        }
        let run = report.run;
        if self.waiting.insert(from, report).is_some_and(|former| former.run != run) {
            // What the former process had may be lost.
            self.ask_all_again();
        }
    }

    /// Goes on with what has been reported.
    pub(super) fn adopt(&mut self, base: &mut Base, now_ms: u64) {
        let is_loaded = self.adopting != Adopting::Loading && !base.journal.lost_power();
        if is_loaded && self.adopting != Adopting::Done {
            self.plan_some(base, |is_in_sync| !is_in_sync);
        }
        match &mut self.adopting {
            Adopting::Loading => (),
            Adopting::Asking => self.collect(base, now_ms),
            Adopting::Done => self.plan_some(base, |_| true),
            Adopting::Fetching { missing, fetched, asked_ms } => {
                if *asked_ms != 0 && now_ms.saturating_sub(*asked_ms) < RESEND_MS {
                    return;
                }
                *asked_ms = now_ms.max(1);
                let mut of: BTreeMap<BrickId, Vec<Position>> = BTreeMap::new();
                let lacked = missing.iter().filter(|(position, _)| !fetched.contains_key(position));
                for (position, holders) in lacked {
                    holders.iter().for_each(|brick| of.entry(*brick).or_default().push(*position));
                }
                for (brick, positions) in of {
                    if let Some(stream) = self.streams.get(&brick) {
                        base.send(brick, Message::ToMember(stream.id, ToMember::Fetch { positions }));
                    }
                }
            }
        }
    }

    /// A member began a new stream: what it had is to be asked again.
    pub(super) fn ask_all_again(&mut self) {
        if matches!(self.adopting, Adopting::Fetching { .. }) {
            self.adopting = Adopting::Asking;
        }
    }

    fn collect(&mut self, base: &mut Base, now_ms: u64) {
        let in_sync: BTreeSet<BrickId> = others(base).filter(|brick| base.map.in_sync.contains(brick)).collect();
        let of_in_sync = || self.waiting.iter().filter(|(b, _)| in_sync.contains(b)).map(|(b, report)| (*b, report));
        let have_all = in_sync.iter().all(|brick| self.waiting.contains_key(brick));
        self.is_unfit = false;
        // The cluster never promotes a replica that is held as failed. If that one lost power too, the others have all that
        // was synced. Otherwise it has more than they do, and the set waits for its restart or for an operator.
        let may_lead = |brick: &BrickId| base.map.held.get(brick) != Some(&LeaveReason::Failed);
        self.better = self.better.filter(may_lead);
        // One that lost nothing is enough to know; who has flushed most is known when all have said it.
        if self.better.is_none() && (have_all || of_in_sync().any(|(_, report)| !report.lost_power)) {
            let candidates = of_in_sync().filter(|(brick, report)| may_lead(brick) || !report.lost_power);
            self.better = choose_source(&base.journal, base.is_older_copy(), candidates);
        }
        if self.better.is_some() || !have_all {
            return;
        }
        if base.is_older_copy() || base.is_partly_healed() {
            // Nobody is fit to lead (R7, PROTOCOL 19).
            self.is_unfit = true;
            return;
        }
        if base.journal.lost_power() && somebody_may_have_joined(base) {
            // That one has what is lost here (PROTOCOL 18).
            return;
        }
        if base.journal.lost_power() {
            // What it was to be healed of did not happen: nobody has it.
            let mark = base.journal.mark();
            let of = |(at, _, did): (Position, &[_], Did)| (did != Did::Applied).then_some(at);
            let positions: Vec<Position> = base.journal.above(mark).filter_map(of).collect();
            base.journal.void_these(&positions);
            base.out.push(Action::ForgetOwn { positions });
        }
        let missing = plan_missing(&base.journal, of_in_sync());
        self.adopting = Adopting::Fetching { missing, fetched: BTreeMap::new(), asked_ms: 0 };
        self.fetched(base, now_ms, Vec::new());
    }

    /// Effects that only another member had. When all are here they are applied in their order and are in doubt here too.
    pub(super) fn fetched(&mut self, base: &mut Base, now_ms: u64, effects: Vec<Ordered>) {
        let Adopting::Fetching { missing, fetched, .. } = &mut self.adopting else { return };
        let wanted = effects.into_iter().filter(|effect| missing.contains_key(&effect.position));
        fetched.extend(wanted.map(|effect| (effect.position, Arc::new(effect))));
        if fetched.len() < missing.len() {
            return;
        }
        let adopted = std::mem::take(fetched);
        self.adopting = Adopting::Done;
        let has_adopted = !adopted.is_empty();
        if has_adopted {
            // What is being healed must not change.
            self.catch_up_anew(base, now_ms);
        }
        for effect in adopted.into_values() {
            base.out.push(Action::Adopt { effect: effect.clone(), follows: base.journal.index.fed_to() });
            base.journal.note(effect.position, &effect.keys, Did::Applied);
            self.window.insert(effect, now_ms, BTreeSet::new());
        }
        if has_adopted {
            self.window.order_anew();
        }
        if base.journal.lost_power() {
            // Members in sync are healed from what was flushed; who was away may have what is lost here, and nobody knows
            // any more what that is: it is compared in full, unless `outage` can tell.
            base.lost_to = base.new_position();
            base.outage = Outage::of(&base.journal, base.lost_to);
            self.plan_some(base, |is_in_sync| is_in_sync);
        }
    }

    /// Members that leave before they are healed. They ask for it themselves; one that is cut off from the manager cannot.
    pub(super) fn leaving(&self, base: &Base) -> Vec<BrickId> {
        let leaving = self.waiting.iter().filter(|(brick, report)| leaves_first(base, **brick, report));
        leaving.map(|(brick, _)| *brick).filter(|_| self.adopting == Adopting::Done).collect()
    }

    /// Asks the driver for what is in doubt here. After a power loss that would be seconds of effects with their data. The
    /// heal brings all of them, with their results, so none is sent.
    pub(super) fn load(base: &mut Base) {
        let mark = base.journal.mark();
        let lost_power = base.journal.lost_power();
        let counted = base.journal.above(mark).filter(|(_, _, did)| !lost_power && counts(*did, false));
        let positions = counted.map(|(position, _, _)| position).collect();
        base.out.push(Action::Load { positions });
    }

    /// What is in doubt here is loaded from the log: it is the window of this primary.
    pub fn loaded(&mut self, base: &mut Base, now_ms: u64, effects: Vec<Ordered>) {
        if self.adopting == Adopting::Loading {
            self.adopting = Adopting::Asking;
            effects.into_iter().for_each(|effect| self.window.insert(Arc::new(effect), now_ms, BTreeSet::new()));
            self.window.order_anew();
            self.go_on(base, now_ms);
        }
    }

    /// Flushes this brick before it heals an in-sync replica, and returns whether that is done. Its own heal may not be
    /// durable yet, and another power loss would then leave every in-sync replica partly healed.
    fn flush_as_source(&mut self, base: &mut Base) -> bool {
        if base.journal.lost_power() {
            // It has checked that it is not partly healed.
            return true;
        }
        let number = *self.source_flush.get_or_insert_with(|| {
            base.flushes_asked += 1;
            base.out.push(Action::Flush { asked: Flusher::Own(base.flushes_asked), mark: base.journal.mark() });
            base.flushes_asked
        });
        self.own_flush >= number
    }

    /// Whether no in-sync replica may lead, so that an operator has to choose one.
    pub fn is_unfit(&self) -> bool {
        self.is_unfit
    }

    fn plan_some(&mut self, base: &mut Base, is_wanted: impl Fn(bool) -> bool) {
        for (brick, mut report) in std::mem::take(&mut self.waiting) {
            let is_in_sync = base.map.in_sync.contains(&brick);
            let waits = !is_wanted(is_in_sync) || leaves_first(base, brick, &report);
            if waits || (is_in_sync && report.lost_power && !self.flush_as_source(base)) {
                self.waiting.insert(brick, report);
                continue;
            }
            outage::drop_known_regions(&base.journal, self.leads_since, &mut report);
            let history = outage::take_history(&mut report);
            if let Some(outage) = &base.outage {
                outage.bridge(&mut report, history);
            }
            let (resumed, mut remainder) = super::resume::resumed(base, brick, &report).unzip();
            let known = remainder.as_mut().unwrap_or(&mut report);
            let uses_index = (!is_in_sync || known.lost_power) && can_use_index(&base.journal, known);
            let gathered =
                if uses_index { base.journal.gather(brick, known, resumed) } else { Some(Default::default()) };
            let Some(gathered) = gathered else {
                // Asking again would only bring the same large report.
                self.streams.entry(brick).and_modify(|stream| stream.asked_ms = stream.asked_ms.max(self.ticked_ms));
                self.waiting.insert(brick, report);
                continue;
            };
            let known = remainder.as_ref().unwrap_or(&report);
            let plan = plan_member(&base.journal, &self.window.positions(), known, is_in_sync);
            let Some(stream) = self.streams.get_mut(&brick).filter(|s| s.stage == Stage::Asking) else { continue };
            stream.id.member = report.run;
            stream.plan = gathered;
            stream.plan.add(&plan.dirty.iter().collect::<Vec<_>>());
            if let Some(differing) = self.differing.get(&brick).filter(|_| !is_in_sync) {
                stream.plan.add(&differing.iter().collect::<Vec<_>>());
            }
            stream.plan.lost_removals.on_replica = report.lost_power;
            stream.plan.lost_removals.on_primary = base.journal.lost_power() || outage::is_bridged(&report);
            if is_in_sync && report.lost_power {
                stream.written = super::in_place::written_since(base, report.flushed);
            }
            stream.needs_results = plan.needs_results;
            stream.reported_mark = if outage::is_bridged(&report) { report.flushed } else { report.mark };
            let is_full = plan.is_full || (!is_in_sync && known.mark < base.lost_to);
            if is_full && let Some(limits) = base.heal_limits {
                stream.plan.begin_full_heal(FullHeal::new(limits, base.new_position()));
            }
            let from = (is_full && base.heal_limits.is_none()).then_some(Gfid([0; 16]));
            stream.unlisted = (from, from);
            stream.forget = plan.forget;
            for effect in self.window.owe(brick, &plan.has) {
                // A checkpoint can be ahead of this primary's mark. The replica must not apply such an effect again.
                if remainder.is_some() {
                    stream.plan.add(&effect.keys);
                }
                stream.owe(effect);
            }
            self.next_stage(base, brick);
        }
    }
}

/// Whether a member has to leave in_sync before it is healed: whose host lost power, as long as the set can do without it.
/// Half healed it must not be what the set is left with, and a change that makes it lead may be on its way (R4).
fn leaves_first(base: &Base, brick: BrickId, report: &Report) -> bool {
    let may_leave = base.map.in_sync.len() > base.map.min_in_sync();
    report.lost_power && may_leave && base.map.in_sync.contains(&brick)
}
