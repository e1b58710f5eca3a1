//! What a member's effect log says above its acked mark: what is in doubt here (R9; PROTOCOL 1-3).
//!
//! The log itself is a file; this is what of it is looked at, built from it at a start and fed with each record. With
//! it goes the change index, which is fed from the same records.
//!
//! A replica's mark does not advance while it is healed, so its records pile up. The journal then drops the oldest, and
//! `summarize` reports their keys from the index. Heals and void effects have a limit of their own, because only their
//! keys matter, while an effect may have to be rolled forward.

use super::catch_up::HealPlan;
use super::change_index::ChangeIndex;
use super::full_heal::FullHeal;
use super::gathering::Gatherings;
use super::key::Key;
use super::message::{Did, Report, Reported};
use super::position::Position;
use super::position_set::PositionSet;
use brickfs_common::ids::BrickId;
use std::collections::{BTreeMap, BTreeSet};

/// Effects that are kept in memory, which is more than can be in doubt.
pub const RECORDS_MAX: usize = 64 << 10;

/// A heal counts as at most this many keys, so that the listing of a large directory does not displace all other answers.
const WEIGHT_MAX: usize = 4_096;

/// A report has to fit into one message. An index of the default size stays below this.
const SUMMARY_BYTES_MAX: usize = 128 << 20;

/// The newest positions whose records are no longer kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Omitted {
    /// Of effects.
    pub effects: Position,
    /// Of heals and void effects.
    pub heals: Position,
}

/// The in-doubt part of a member's log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Journal {
    mark: Position,
    flushed: Position,
    records: BTreeMap<Position, (Vec<Key>, Did)>,
    /// Which keys changed since when.
    pub index: ChangeIndex,
    lost_power: bool,
    scanned: Vec<Key>,
    /// A power loss has left more in doubt than `scanned` can hold.
    is_cut: bool,
    /// The records of effects that count.
    effects: BTreeSet<Position>,
    /// The other records, and their total weight.
    heals: BTreeSet<Position>,
    heals_weight: usize,
    omitted: Omitted,
    /// The omitted records that are not void.
    beyond: PositionSet,
    /// See `begin_full_copy`.
    is_full_copy: bool,
    gatherings: Gatherings,
    /// See `open_older`.
    older_since: Option<u64>,
    /// See `begin_mending`.
    is_torn: bool,
    /// The newest effect at or below the mark that was applied here.
    last_acked: Position,
}

impl Journal {
    /// What the log and the index of a brick say at a start. After a loss of power `mark` is what was flushed, and
    /// `scanned` what may have changed since (PROTOCOL 19): since the barrier before the first loss that nobody has made
    /// good, kept with the note of it, for later barriers say nothing of what survived that loss.
    pub fn open(mark: Position, flushed: Position, index: ChangeIndex, lost_power: bool, scanned: Vec<Key>) -> Journal {
        Journal { mark, flushed, index, lost_power, scanned, ..Journal::default() }
    }

    /// What an older copy of the brick says, that somebody put back in this epoch (R7). It has lost all that was acked since,
    /// on a disk too, and nobody here knows what that is: as after a loss of power that took everything. Beyond that it
    /// never leads, unless an operator has chosen it since (`Base::is_older_copy`).
    pub fn open_older(index: ChangeIndex, epoch: u64) -> Journal {
        Journal { index, lost_power: true, older_since: Some(epoch), ..Journal::default() }
    }

    /// Since which epoch this is an older copy.
    pub fn older_since(&self) -> Option<u64> {
        self.older_since
    }

    /// There is more than this knows: only a full compare helps.
    pub fn cut(&mut self) {
        self.is_cut = true;
    }

    /// Whether there is more than this knows.
    pub fn is_cut(&self) -> bool {
        self.is_cut || self.omitted.effects > self.mark
    }

    /// Whether it lacks heals or void effects above the mark.
    pub fn omits_heals(&self) -> bool {
        self.omitted.heals > self.mark
    }

    /// Says which records the log has dropped, before the first `note`.
    pub fn set_omitted(&mut self, omitted: Omitted) {
        self.omitted = omitted;
    }

    /// The whole brick is about to be copied. The index leaves those heals out.
    pub fn begin_full_copy(&mut self) {
        self.is_full_copy = true;
    }

    /// Whether the whole brick is being copied.
    pub fn is_full_copy(&self) -> bool {
        self.is_full_copy
    }

    /// Ends a full copy, if one is running, and returns the floor that the index needs to be complete again.
    pub fn end_full_copy(&mut self) -> Option<Position> {
        std::mem::take(&mut self.is_full_copy).then_some(self.index.fed_to())
    }

    /// Notes a record of the log.
    pub fn note(&mut self, position: Position, keys: &[Key], did: Did) {
        // With a lower floor, `summarize` would take the index for complete.
        let is_copied = self.is_full_copy && did == Did::Healed && self.index.floor() > self.mark;
        self.index.note(position, if is_copied { &[] } else { keys });
        self.gatherings.note(keys);
        if position <= self.mark {
            if did == Did::Applied {
                self.last_acked = self.last_acked.max(position);
            }
            return;
        }
        self.remove(position);
        while self.heals_weight >= self.index.limits().healed_keys
            && let Some(&oldest) = self.heals.first()
        {
            self.omitted.heals = self.omitted.heals.max(oldest);
            self.omit(oldest);
        }
        self.insert(position, keys.to_vec(), did);
        if self.effects.len() > RECORDS_MAX
            && let Some(&oldest) = self.effects.first()
        {
            self.omitted.effects = self.omitted.effects.max(oldest);
            self.omit(oldest);
        }
    }

    fn insert(&mut self, position: Position, keys: Vec<Key>, did: Did) {
        if matches!(did, Did::Applied | Did::Dropped) {
            self.effects.insert(position);
        } else {
            self.heals.insert(position);
            self.heals_weight += keys.len().clamp(1, WEIGHT_MAX);
        }
        self.records.insert(position, (keys, did));
    }

    fn remove(&mut self, position: Position) -> Option<(Vec<Key>, Did)> {
        let (keys, did) = self.records.remove(&position)?;
        self.effects.remove(&position);
        if self.heals.remove(&position) {
            self.heals_weight -= keys.len().clamp(1, WEIGHT_MAX);
        }
        Some((keys, did))
    }

    fn omit(&mut self, position: Position) {
        if self.remove(position).is_some_and(|(_, did)| did != Did::Void) {
            self.beyond.insert(position);
        }
    }

    /// Whether the log has this position and it counts, or it is so old that everybody has it.
    pub fn has(&self, position: Position) -> bool {
        position <= self.mark
            || self.did(position).is_some_and(|did| did != Did::Void)
            || self.beyond.contains(position)
    }

    /// What is above the mark counts no more; its keys stay known until they are healed.
    pub fn void(&mut self) {
        self.void_these(&Vec::from_iter(self.records.keys().copied()));
        (self.beyond, self.is_full_copy) = (PositionSet::default(), false);
    }

    /// What was done at a position above the mark.
    pub fn did(&self, position: Position) -> Option<Did> {
        Some(self.records.get(&position)?.1)
    }

    /// What the record at a position touched, if it is kept.
    pub fn keys_at(&self, position: Position) -> Option<&[Key]> {
        Some(&self.records.get(&position)?.0)
    }

    /// These records count no more.
    pub fn void_these(&mut self, positions: &[Position]) {
        for position in positions {
            if let Some((keys, _)) = self.remove(*position) {
                self.insert(*position, keys, Did::Void);
            }
        }
    }

    /// The acked mark.
    pub fn mark(&self) -> Position {
        self.mark
    }

    /// What of it is on the disk.
    pub fn flushed(&self) -> Position {
        self.flushed
    }

    /// The last acked effect or barrier. The mark also rises without either.
    pub(super) fn last_logged(&self) -> Position {
        self.last_acked.max(self.flushed)
    }

    /// Whether a loss of power has taken what nobody has made good since.
    pub fn lost_power(&self) -> bool {
        self.lost_power
    }

    /// Everything up to here is applied by every member in sync, this one included: nothing of it is in doubt.
    pub fn set_mark(&mut self, mark: Position) {
        if mark > self.mark {
            self.mark = mark;
            let applied = self.records.range(..=mark).rev().find(|(_, (_, did))| *did == Did::Applied);
            self.last_acked = applied.map_or(self.last_acked, |(position, _)| *position);
            while let Some(&position) = self.records.keys().next().filter(|position| **position <= mark) {
                self.remove(position);
            }
            self.beyond.forget(mark);
            self.is_cut &= self.lost_power;
        }
    }

    /// The primary has made this member equal: what a loss of power took is here again.
    pub fn is_equal_now(&mut self) {
        self.is_cut &= !self.lost_power;
        self.lost_power = false;
        self.older_since = None;
        self.is_torn = false;
        self.scanned.clear();
    }

    /// What a loss of power took begins to be made good: keys are of different times until all of it is. The driver knows it
    /// after a restart too, until the brick was flushed since.
    pub fn begin_mending(&mut self) {
        self.is_torn = self.lost_power;
    }

    /// Whether that is so.
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// A flush that began when the mark was here is done.
    pub fn set_flushed(&mut self, flushed: Position) {
        self.flushed = self.flushed.max(flushed);
    }

    /// Records above a position.
    pub fn above(&self, position: Position) -> impl Iterator<Item = (Position, &[Key], Did)> {
        let above = self.records.iter().filter(move |(at, _)| **at > position);
        above.map(|(at, (keys, did))| (*at, keys.as_slice(), *did))
    }

    /// What may differ here after a loss of power, whatever the log says.
    pub fn scanned(&self) -> &[Key] {
        &self.scanned
    }

    /// Adds the keys of the omitted records to a report, as a void first record at the mark itself. Without them the
    /// report counts as cut.
    pub fn summarize(&self, report: &mut Report) {
        if self.is_cut || self.omitted.effects.max(self.omitted.heals) <= self.mark {
            return;
        }
        let mut bytes = 0;
        let fits = |key: Key| {
            bytes += 40 + if let Key::Entry { name, .. } = &key { name.len() } else { 0 };
            (bytes <= SUMMARY_BYTES_MAX).then_some(key)
        };
        match self.index.since(self.mark).and_then(|keys| keys.map(fits).collect::<Option<Vec<Key>>>()) {
            Some(keys) => report.records.insert(0, Reported { position: self.mark, keys, did: Did::Void }),
            None => report.is_cut = true,
        }
    }

    /// On a primary: one step towards the plan with all changes since a replica's mark.
    pub fn gather(&mut self, brick: BrickId, report: &mut Report, resumed: Option<FullHeal>) -> Option<HealPlan> {
        self.gatherings.step(&self.index, brick, report, resumed)
    }

    /// Frees what is no longer needed. `waiting` has the reports for which a plan is still to be made.
    pub fn tick(&mut self, waiting: &BTreeMap<BrickId, Report>) {
        self.gatherings.retain(waiting);
        self.index.tick();
    }

    /// What this member says when a stream begins (PROTOCOL 2).
    pub fn report(&self) -> Report {
        let reported = |(at, (keys, did)): (&Position, &(Vec<Key>, Did))| Reported {
            position: *at,
            keys: keys.clone(),
            did: *did,
        };
        Report {
            run: 0,
            mark: self.mark,
            flushed: self.flushed,
            records: self.records.iter().map(reported).collect(),
            lost_power: self.lost_power,
            scanned: self.scanned.clone(),
            is_cut: self.is_cut(),
            is_older_copy: self.older_since.is_some(),
            is_torn: self.is_torn,
            last_acked: self.last_acked,
            primary_barrier: Position::default(),
            checkpoint: None,
            primary_synced: Position::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::Gfid;

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    #[test] // PROTOCOL 2
    fn a_report_has_what_is_above_the_mark_and_names_the_mark() {
        let key = [Key::Object { gfid: Gfid([1; 16]) }];
        let mut journal = Journal::default();
        (1..=4).for_each(|seq| journal.note(at(seq), &key, if seq == 4 { Did::Dropped } else { Did::Applied }));
        journal.set_mark(at(2));
        journal.set_mark(at(1));
        let report = journal.report();
        assert_eq!((report.mark, report.records.len(), report.lost_power), (at(2), 2, false));
        assert_eq!(report.records[1], Reported { position: at(4), keys: key.to_vec(), did: Did::Dropped });
        assert!(journal.has(at(1)) && journal.has(at(3)) && !journal.has(at(5)));
        assert_eq!((journal.did(at(4)), journal.did(at(2))), (Some(Did::Dropped), None));
        journal.note(at(2), &key, Did::Applied);
        assert_eq!(journal.above(at(3)).count() + journal.above(at(0)).count(), 3);
    }

    #[test] // PROTOCOL 2, 21
    fn what_is_beyond_the_limit_is_had_and_said_to_be_more_than_is_known() {
        let mut journal = Journal::default();
        let last = RECORDS_MAX as u64 + 5;
        (1..=last).for_each(|seq| journal.note(at(seq), &[], Did::Applied));
        assert!(journal.has(at(last)) && !journal.has(at(last + 1)), "what comes behind it can be applied");
        assert!(journal.report().is_cut && journal.report().records.len() == RECORDS_MAX);
        journal.set_mark(at(4));
        assert!(journal.is_cut());
        journal.set_mark(at(last));
        assert!(!journal.is_cut() && journal.has(at(last)));
    }

    #[test] // PROTOCOL 19
    fn after_a_loss_of_power_it_says_so_until_it_is_made_equal() {
        let key = Key::Object { gfid: Gfid([1; 16]) };
        let mut journal = Journal::open(at(5), at(5), ChangeIndex::default(), true, vec![key.clone()]);
        let report = journal.report();
        assert!(report.lost_power && report.scanned == [key]);
        journal.is_equal_now();
        assert_eq!((journal.report().lost_power, journal.scanned().len()), (false, 0));
    }
}
