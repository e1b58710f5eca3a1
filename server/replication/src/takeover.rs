//! What a primary makes of what the others say when it begins to lead, and of what one says at the beginning of a
//! stream: data in, plan out (PROTOCOL 1-3, 17, 19).
//!
//! ```text
//!   in sync, above the highest mark      own log     another's
//!     both have it                          1            1      it is in doubt no more when all have it
//!     own alone                             4                   sent to the other
//!     another's alone                                    3      adopted: logged and applied here, then as above
//! ```
//!
//! What members in sync have in doubt is rolled forward. That is always possible: an effect is applied behind all that it
//! overlaps, so the union of what they have is a state that a primary decided. The other way, taking back what the
//! primary does not have by copying its keys, is not: a rename is several keys, and a member that got one of them may
//! have to lead before it gets the other. Nothing is copied over a member that may be asked to lead.
//!
//! Of a member that catches up, or whose host lost power, counts its mark alone: everything changed since is dirty, and
//! so is everything that it did itself; what it did is void, and results of what did not happen are dropped.

use super::journal::Journal;
use super::key::KeySet;
use super::message::{Did, Report, Reported};
use super::position::Position;
use brickfs_common::ids::BrickId;
use std::collections::{BTreeMap, BTreeSet};

/// Whether what was done makes an effect one that its member has.
pub fn counts(did: Did, lost_power: bool) -> bool {
    match did {
        Did::Applied => true,
        // Who is in sync has been healed since, unless it lost that again.
        Did::Dropped => !lost_power,
        Did::Healed | Did::Void => false,
    }
}

/// Effects that other members in sync have in doubt and the own log does not hold, with who has them: together with those
/// of the own log they are the one state that is made of it (PROTOCOL 3). Those whose hosts lost power are left out: what
/// only they have was never acked.
pub fn plan_missing<'a>(
    own: &Journal,
    reports: impl IntoIterator<Item = (BrickId, &'a Report)>,
) -> BTreeMap<Position, BTreeSet<BrickId>> {
    let reports: Vec<(BrickId, &Report)> = reports.into_iter().filter(|(_, report)| !report.lost_power).collect();
    let above = reports.iter().map(|(_, report)| report.mark).fold(own.mark(), Position::max);
    let is_missing =
        |record: &&Reported| record.position > above && counts(record.did, false) && !own.has(record.position);
    let mut missing: BTreeMap<Position, BTreeSet<BrickId>> = BTreeMap::new();
    for (brick, report) in reports {
        for record in report.records.iter().filter(is_missing) {
            missing.entry(record.position).or_default().insert(brick);
        }
    }
    missing
}

/// What is to be done about a member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Keys of which it may have another state, besides those of `Journal::gather`.
    pub dirty: KeySet,
    /// Effects of the window that its log has: they need not be sent.
    pub has: BTreeSet<Position>,
    /// It may have done what did not happen: that is void, and the results of these effects go; inner `None`: all go.
    pub forget: Option<Option<Vec<Position>>>,
    /// It may lack results.
    pub needs_results: bool,
    /// The index does not reach back to its mark: everything is to be compared.
    pub is_full: bool,
}

/// Whether the change index and the report together name all keys in which a replica may differ.
pub fn can_use_index(own: &Journal, report: &Report) -> bool {
    let has_summary = report.records.first().is_some_and(|record| record.position == report.mark);
    // A primary that lost power may lack what the replica has flushed, or may not know all that it lost.
    let knows_own_loss =
        !own.lost_power() || super::outage::is_bridged(report) || (!own.is_cut() && report.mark <= own.mark());
    own.index.floor() <= report.mark && (!report.is_cut || has_summary) && knows_own_loss
}

/// Plans what a member needs to be equal to `own`. `window` are the effects that are in doubt; `is_in_sync`: it is in the
/// committed in_sync, so what was acked it has had.
pub fn plan_member(own: &Journal, window: &BTreeSet<Position>, report: &Report, is_in_sync: bool) -> Plan {
    let mut plan = Plan::default();
    // Also where this host lost power and leads all the same: then who did not, has been made equal since.
    if is_in_sync && !report.lost_power {
        let counted = report.records.iter().filter(|record| counts(record.did, false)).map(|record| record.position);
        plan.has = counted.filter(|position| window.contains(position)).collect();
        plan.has.extend(window.range(..=report.mark));
        return plan;
    }
    plan.is_full = !can_use_index(own, report);
    report.records.iter().for_each(|record| plan.dirty.extend(&record.keys));
    plan.dirty.extend(&report.scanned);
    plan.dirty.extend(own.scanned());
    // Not by what `own` has: its mark has passed also what never happened here. The results of what did happen come back.
    let reported = || report.records.iter().map(|record| record.position).collect();
    plan.forget = Some((is_in_sync && !report.is_cut).then(reported));
    plan.needs_results = true;
    plan
}

/// Who should lead instead of a member whose host lost power: one in sync that did not lose any, or, if all did, who
/// had flushed most, rather one that was not healed in part meanwhile. `None`: this one, whose state counts then (PROTOCOL
/// 19), unless it is an older copy (`is_older`): then nobody is fit (R7).
pub fn choose_source<'a>(
    own: &Journal,
    is_older: bool,
    reports: impl IntoIterator<Item = (BrickId, &'a Report)>,
) -> Option<BrickId> {
    if !own.lost_power() {
        return None;
    }
    let others: Vec<(BrickId, &Report)> = reports.into_iter().filter(|(_, report)| !report.is_older_copy).collect();
    let whole = others.iter().filter(|(_, report)| !report.lost_power).max_by_key(|(_, report)| report.mark);
    if whole.is_some() {
        return whole.map(|(brick, _)| *brick);
    }
    let rank = |report: &Report| (!report.is_torn, report.flushed);
    let own_rank = (!own.is_torn(), own.flushed());
    let best = others.iter().max_by_key(|(_, report)| rank(report));
    best.filter(|(_, report)| is_older || rank(report) > own_rank).map(|(brick, _)| *brick)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change_index::ChangeIndex;
    use crate::key::Key;
    use brickfs_common::ids::Gfid;

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    fn key(id: u8) -> Key {
        Key::Object { gfid: Gfid([id; 16]) }
    }

    /// A log with effects at these numbers, each on the key of its number, above a mark.
    fn journal(mark: u64, effects: &[u64]) -> Journal {
        let mut journal = Journal::open(at(mark), at(0), ChangeIndex::starting_at(at(0)), false, Vec::new());
        effects.iter().for_each(|seq| journal.note(at(*seq), &[key(*seq as u8)], Did::Applied));
        journal
    }

    fn dirty(plan: &Plan) -> Vec<Key> {
        plan.dirty.iter().collect()
    }

    fn report(mark: u64, effects: &[u64]) -> Report {
        journal(mark, effects).report()
    }

    const A: BrickId = BrickId([1; 16]);
    const B: BrickId = BrickId([2; 16]);

    #[test] // PROTOCOL 3: its trace; B1 has 7, B2 has 6
    fn what_members_in_sync_have_in_doubt_is_rolled_forward() {
        let (own, b) = (journal(5, &[7]), report(5, &[6]));
        assert_eq!(plan_missing(&own, [(B, &b)]), [(at(6), [B].into())].into());
        let window = [at(6), at(7)].into();
        let plan = plan_member(&own, &window, &b, true);
        assert_eq!(plan, Plan { has: [at(6)].into(), ..Plan::default() }, "nothing is copied over who may lead");
        // Below the highest mark nothing is in doubt.
        let missing = plan_missing(&journal(5, &[6, 9]), [(A, &report(8, &[9, 10])), (B, &report(3, &[4, 7]))]);
        assert_eq!(missing, [(at(10), [A].into())].into());
    }

    #[test] // PROTOCOL 3, 17, 19
    fn only_what_counts_is_rolled_forward() {
        let mut other = journal(5, &[]);
        [(6, Did::Dropped), (7, Did::Healed), (8, Did::Void), (9, Did::Applied)]
            .into_iter()
            .for_each(|(seq, did)| other.note(at(seq), &[key(1)], did));
        let missing = plan_missing(&journal(5, &[]), [(B, &other.report())]);
        assert_eq!(missing.into_keys().collect::<Vec<_>>(), [at(6), at(9)]);
        let lost = Report { lost_power: true, ..other.report() };
        assert!(plan_missing(&journal(5, &[]), [(B, &lost)]).is_empty());
    }

    #[test] // PROTOCOL 2
    fn of_a_returning_member_counts_its_mark_and_all_that_it_did_is_dirty() {
        let own = journal(8, &[5, 6, 7, 8, 9]);
        let mut returning = journal(4, &[5, 105]);
        returning.note(Position { epoch: 0, seq: 9 }, &[key(77)], Did::Applied);
        let plan = plan_member(&own, &[at(9)].into(), &returning.report(), false);
        assert_eq!(dirty(&plan), [5, 105].map(key));
        let gathered = own.clone().gather(B, &mut returning.report(), None).unwrap();
        assert!(gathered.dirty().iter().eq([5, 6, 7, 8, 9].map(key)));
        assert!(plan.forget == Some(None) && plan.needs_results && !plan.is_full && plan.has.is_empty());
    }

    #[test] // PROTOCOL 1
    fn where_the_index_does_not_reach_everything_is_compared() {
        let mut own = journal(8, &[9]);
        own.index.trim(at(6));
        assert!(plan_member(&own, &BTreeSet::new(), &journal(5, &[]).report(), false).is_full);
        assert!(!plan_member(&own, &BTreeSet::new(), &journal(6, &[]).report(), false).is_full);
        let cut = Report { is_cut: true, ..report(8, &[]) };
        assert!(plan_member(&own, &BTreeSet::new(), &cut, false).is_full);
    }

    #[test] // PROTOCOL 19
    fn after_a_loss_of_power_what_was_flushed_counts_and_who_has_most_leads() {
        let lost = |flushed, effects: &[u64]| {
            let index = ChangeIndex::starting_at(at(0));
            let mut journal = Journal::open(at(flushed), at(flushed), index, true, vec![key(99)]);
            effects.iter().for_each(|seq| journal.note(at(*seq), &[key(*seq as u8)], Did::Applied));
            journal
        };
        let own = journal(8, &[5, 6, 7, 8]);
        let plan = plan_member(&own, &BTreeSet::new(), &lost(6, &[]).report(), true);
        assert_eq!((dirty(&plan), plan.forget.clone()), ([99].map(key).to_vec(), Some(Some(Vec::new()))));
        // Below the own mark lies also what never happened here: its result goes.
        let plan = plan_member(&own, &BTreeSet::new(), &lost(6, &[7]).report(), true);
        assert_eq!(plan.forget, Some(Some(vec![at(7)])));
        let (a, b) = (A, B);
        let (whole, less, more) = (report(3, &[]), lost(4, &[]).report(), lost(7, &[]).report());
        let me = lost(5, &[]);
        assert_eq!(choose_source(&own, false, [(a, &more)]), None);
        assert_eq!(choose_source(&me, false, [(a, &more), (b, &whole)]), Some(b));
        assert_eq!(choose_source(&me, false, [(a, &more), (b, &less)]), Some(a));
        assert_eq!(choose_source(&me, false, [(b, &less)]), None);
        // Who was healed in part gives way, however much it has flushed.
        let mut torn = lost(9, &[]);
        torn.begin_mending();
        assert_eq!(choose_source(&me, false, [(b, &torn.report())]), None);
        assert_eq!(choose_source(&torn, false, [(b, &less)]), Some(b));
        torn.is_equal_now();
        assert!(!torn.is_torn());
        // R7: an older copy gives way to whoever is none, and is nobody's source.
        let older = Journal::open_older(ChangeIndex::default(), 3);
        assert_eq!(choose_source(&older, true, [(b, &less)]), Some(b));
        assert_eq!(choose_source(&older, true, [(b, &older.report())]), None);
        assert_eq!(choose_source(&me, false, [(a, &older.report()), (b, &less)]), None);
    }
}
