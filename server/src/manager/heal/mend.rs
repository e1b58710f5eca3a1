//! Heals what a comparison has found. Only a primary heals, so the brick with the correct version is first made the primary.
//!
//! A member in sync leaves in_sync for it, one at a time and only where the
//! set can do without it; it is back when all of it is equal, and then it is looked whether that is so: a change of primary
//! forgets what was to be healed.

use super::SetNow;
use super::compare::{Comparing, States};
use super::turns::Turn;
use anyhow::{Context as _, bail};
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::compare::Mending;
use brickfs_replication::heal::agreement::{choose_source, exists_anywhere};
use brickfs_replication::heal::verdict::find_differences;
use brickfs_replication::heal::vote::{correct_replicas, effect_of};
use brickfs_replication::key::{Key, TO_END};
use brickfs_set::replication::inspect::{Answer, EXACT_KEYS_MAX, Question};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Keys that are told a primary at once.
const KEYS_AT_ONCE: usize = 512;
/// Keys that wait to be healed; with more they are healed before the compare goes on.
const WAITING_MAX: usize = 32_768;
/// How often it is tried.
const ROUNDS: usize = 3;
/// A heal that stands still for so long is given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// What is to be healed.
pub struct Mends {
    /// Keys that are looked at again afterwards.
    wanted: Vec<Wanted>,
    /// By source, and by the member to heal.
    of: BTreeMap<(BrickId, BrickId), Vec<Key>>,
    /// See `Comparing::source`.
    preferred: BrickId,
    has_undecided: bool,
    /// The preferred brick breaks no ties.
    pub(super) is_unattended: bool,
    /// Copies of files that are known to be outdated or damaged. They lose the ties about the rest of that file.
    distrusted: BTreeSet<(Gfid, BrickId)>,
    /// The operator has named the preferred brick, so nothing that it holds is overwritten.
    pub(super) is_named: bool,
    /// A majority holds another version than the named brick.
    is_outvoted: bool,
    /// Restoring a missing file would give an unconfirmed version a majority. Healing its name can copy it too, so nothing
    /// more is healed in this set.
    is_blocked: bool,
}

struct Wanted {
    key: Key,
    /// How many differences it is in the report,
    count: u64,
    /// and which.
    shown: Range<usize>,
}

/// The bricks that have a readable name, object or range of data.
pub fn holders(states: &States) -> States {
    states.iter().filter(|state| exists_anywhere(std::slice::from_ref(*state))).cloned().collect()
}

impl Mends {
    /// Nothing to heal yet.
    pub fn new(preferred: BrickId) -> Mends {
        Mends {
            wanted: Vec::new(),
            of: BTreeMap::new(),
            preferred,
            has_undecided: false,
            is_unattended: false,
            distrusted: BTreeSet::new(),
            is_named: false,
            is_outvoted: false,
            is_blocked: false,
        }
    }

    /// Takes a key in which members differ.
    pub fn add(&mut self, key: &Key, states: &States, count: u64, shown: Range<usize>) {
        self.choose(key, states);
        // A key without a source may become equal too: a restored directory brings its name along.
        if !matches!(key, Key::Data { end: TO_END, .. }) {
            self.wanted.push(Wanted { key: key.clone(), count, shown });
        }
    }

    /// Notes that these bricks have a bad copy of a file.
    pub fn distrust(&mut self, file: Gfid, bricks: impl IntoIterator<Item = BrickId>) {
        self.distrusted.extend(bricks.into_iter().map(|brick| (file, brick)));
    }

    /// The same for the copies that lack an effect which the correct ones have.
    pub fn distrust_outdated(&mut self, file: Gfid, states: &States) {
        let right = correct_replicas(states);
        let newest = states.iter().find(|(brick, _)| right.contains(brick)).and_then(|(_, state)| effect_of(state));
        self.distrust(file, states.iter().filter(|(_, state)| effect_of(state) < newest).map(|(brick, _)| *brick));
    }

    /// A brick that is certainly right, and those that differ from it.
    fn certain_source(&self, key: &Key, states: &States) -> Option<(BrickId, Vec<BrickId>)> {
        let mut right = correct_replicas(states);
        if let (Key::Object { gfid } | Key::Data { gfid, .. }, []) = (key, &right[..])
            && holders(states).len() == states.len()
        {
            let trusted = states.iter().filter(|(brick, _)| !self.distrusted.contains(&(*gfid, *brick)));
            right = correct_replicas(&trusted.cloned().collect::<States>());
        }
        let source = right.into_iter().min_by_key(|brick| (*brick != self.preferred, *brick))?;
        let (_, version) = states.iter().find(|(brick, _)| *brick == source)?;
        Some((source, states.iter().filter(|(_, state)| state != version).map(|(brick, _)| *brick).collect()))
    }

    fn choose(&mut self, key: &Key, states: &States) {
        let holders = holders(states);
        let chosen = match holders.iter().find(|(brick, _)| self.is_named && *brick == self.preferred) {
            None if self.is_unattended => self.certain_source(key, states),
            None if self.is_named => choose_source(self.preferred, states),
            // A foreign file is moved aside, which loses nothing.
            None if matches!(key, Key::Entry { .. }) && holders.is_empty() => {
                let mut sources = std::iter::once(self.preferred).chain(states.iter().map(|(brick, _)| *brick));
                sources.find_map(|source| choose_source(source, states))
            }
            None => self.certain_source(key, states).or_else(|| choose_source(self.preferred, states)),
            // Bricks that lack the name or object have no vote against the named brick.
            Some((named, own)) if choose_source(*named, &holders).is_some_and(|(source, _)| source == *named) => {
                Some((*named, states.iter().filter(|(_, state)| state != own).map(|(brick, _)| *brick).collect()))
            }
            Some(_) => {
                self.is_outvoted = true;
                return;
            }
        };
        let Some((source, bricks)) = chosen else {
            self.has_undecided = true;
            return;
        };
        bricks.into_iter().for_each(|brick| self.of.entry((source, brick)).or_default().push(key.clone()));
    }

    /// Some brick lacks a file, and the bricks that have it differ in its data.
    pub fn note_disputed_file(&mut self, holders: &[BrickId]) {
        self.is_blocked |= !self.is_named || !holders.contains(&self.preferred) || self.is_outvoted;
    }

    /// Whether nothing waits to be healed, and nothing was left.
    pub fn is_settled(&self) -> bool {
        self.wanted.is_empty() && self.of.is_empty() && !(self.has_undecided || self.is_outvoted || self.is_blocked)
    }

    /// Whether they are to be healed before more are found.
    pub fn are_many(&self) -> bool {
        self.wanted.len() > WAITING_MAX
    }
}

impl Comparing {
    /// Heals what has been found until now. What cannot be healed gets a note.
    pub(super) fn mend_all(&mut self) -> anyhow::Result<()> {
        for _ in 0..ROUNDS {
            let mut of: Vec<_> = std::mem::take(&mut self.mends.of).into_iter().collect();
            // The preferred brick is repaired before anything is copied from it.
            of.sort_by_key(|((_, brick), _)| *brick != self.source);
            if of.is_empty() || self.mends.is_blocked {
                break;
            }
            let mut failed = Vec::new();
            for ((source, brick), keys) in of {
                if let Err(error) = self.mend_member(source, brick, &keys) {
                    failed.push(format!("{} is not healed: {error:#}", self.now()?.name(brick)));
                }
            }
            self.look_again()?;
            if !failed.is_empty() {
                self.report.notes.append(&mut failed);
                break;
            }
        }
        self.mends.of.clear();
        self.mends.wanted.clear();
        // Files are compared in ascending order, and only the last one may be unfinished.
        let last = self.mends.distrusted.last().map(|(file, _)| *file);
        self.mends.distrusted.retain(|(file, _)| Some(*file) == last);
        Ok(())
    }

    /// Says why differences were left, and what to do about them.
    pub(super) fn note_unhealed(&mut self) -> anyhow::Result<()> {
        let (preferred, notes) = (self.now()?.name(self.source), &mut self.report.notes);
        let again = "Run this again with '--from BRICK' for the brick that is correct";
        if self.mends.is_blocked {
            notes.push(format!(
                "the repair was stopped: a brick lacks a file, and the others differ in its data. {again}"
            ));
        }
        if self.mends.has_undecided && self.report.healed_count < self.report.differences_count {
            notes.push(format!(
                "{preferred} holds the wrong version or the only copy, or has dropped out: those differences were left. {again}"
            ));
        }
        if self.mends.is_outvoted {
            notes.push(format!(
                "a majority disagrees with {preferred}: those differences were left. Run this without '--from' to take the \
                 majority's version, or copy the files from the brick and write them back through a mount"
            ));
        }
        Ok(())
    }

    /// Counts what is equal now; the rest is to be healed once more.
    fn look_again(&mut self) -> anyhow::Result<()> {
        let wanted = std::mem::take(&mut self.mends.wanted);
        for some in wanted.chunks(EXACT_KEYS_MAX / 4) {
            let keys: Vec<Key> = some.iter().map(|wanted| wanted.key.clone()).collect();
            for (wanted, states) in some.iter().zip(self.compare_exactly(&keys)?) {
                // The member that was healed has to be among them.
                if states.len() > 1 && find_differences(&states).is_empty() {
                    self.note_healed(wanted.count, wanted.shown.clone());
                } else {
                    self.mends.add(&wanted.key, &states, wanted.count, wanted.shown.clone());
                }
            }
        }
        Ok(())
    }

    /// Has a member healed of these keys, and waits until it is in sync again.
    fn mend_member(&self, source: BrickId, brick: BrickId, keys: &[Key]) -> anyhow::Result<()> {
        let mut first_epoch = None;
        for some in keys.chunks(KEYS_AT_ONCE) {
            let (epoch, mending) = self.ask_to_mend(source, &Question::Mend(brick, some.to_vec()))?;
            first_epoch.get_or_insert(epoch);
            match mending {
                Mending::Begun | Mending::NotPrimary => {}
                Mending::Needed => bail!(
                    "healing takes it out of sync, and the set cannot spare it now: bring the other bricks back first, \
                     or lower the option min-in-sync for the repair"
                ),
                Mending::NotInSync => bail!("it is out of sync now: run this again when it is back"),
            }
        }
        first_epoch.map_or(Ok(()), |epoch| self.wait_until_back(brick, epoch))
    }

    /// Makes `source` the primary and gives it the order. Returns the epoch before the order, and the answer.
    fn ask_to_mend(&self, source: BrickId, order: &Question) -> anyhow::Result<(u64, Mending)> {
        let begun = Instant::now();
        let mut turn = Turn::begin(begun);
        loop {
            let now = self.now()?;
            if !now.set.in_sync.contains(&source) || begun.elapsed() > PATIENCE {
                bail!(
                    "{} has the correct version, but is unavailable: run this again when it is back",
                    now.name(source)
                );
            }
            // A new primary answers an ordered query only once it has taken over.
            let has_taken_over =
                || matches!(self.asker.ask(&now, source, Question::Exactly(Vec::new())), Ok(Answer::Exactly(Some(_))));
            if now.set.primary != source {
                if turn.take(Instant::now(), now.set.epoch, !now.set.catching_up.is_empty()) {
                    self.asker.promote(&now, source)?;
                }
            } else if has_taken_over()
                && let Ok(Answer::Mending(mending)) = self.asker.ask(&now, source, order.clone())
                && mending != Mending::NotPrimary
            {
                return Ok((now.set.epoch, mending));
            }
            self.wait()?;
        }
    }

    /// It leaves, which ends the epoch, and joins, which ends another one.
    fn wait_until_back(&self, brick: BrickId, epoch: u64) -> anyhow::Result<()> {
        let (mut seen, mut since) = (None, Instant::now());
        loop {
            let now = self.now()?;
            if now.set.epoch >= epoch + 2 && now.set.in_sync.contains(&brick) {
                return Ok(());
            }
            let stands = self.stands_at(&now, brick);
            let name = now.name(brick);
            if seen.as_ref() != Some(&stands) {
                (seen, since) = (Some(stands.clone()), Instant::now());
            }
            if since.elapsed() > PATIENCE {
                bail!("no progress ({stands}): see 'brickctl volume heal'");
            }
            self.note_progress(1_000, Some(format!("healing {name}: {stands}")))?;
            self.wait()?;
        }
    }

    fn stands_at(&self, now: &SetNow, brick: BrickId) -> String {
        let health = self.asker.ask(now, now.set.primary, Question::Health).context("its primary does not answer");
        let Ok(Answer::Health(health)) = health else { return format!("epoch {}", now.set.epoch) };
        let member = health.others.into_iter().find(|(of, _)| *of == brick).map(|(_, member)| member);
        match member.and_then(|member| member.left) {
            Some(left) => format!("{} names, {} objects, {} bytes left", left.names, left.objects, left.bytes),
            None => "its state is being queried".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_replication::heal::verdict::{KeyState, NOTHING};

    #[test]
    fn a_foreign_file_is_healed_away_even_if_it_is_on_the_preferred_brick() {
        let (edited, other) = (BrickId([0; 16]), BrickId([1; 16]));
        let state = |value: &str, is_damaged| KeyState { aspects: vec![("name".into(), value.into())], is_damaged };
        let states = vec![(edited, state("a foreign file", true)), (other, state(NOTHING, false))];
        let key = Key::Entry { parent: Gfid([7; 16]), name: b"extra".to_vec() };
        for preferred in [edited, other] {
            let mut mends = Mends::new(preferred);
            mends.add(&key, &states, 1, 0..1);
            assert_eq!(mends.of, BTreeMap::from([((other, edited), vec![key.clone()])]));
        }
    }
}
