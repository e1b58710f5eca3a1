//! What a compare has found is healed from the primary. A member in sync leaves in_sync for it, one at a time and only where the
//! set can do without it; it is back when all of it is equal, and then it is looked whether that is so: a change of primary
//! forgets what was to be healed.

use super::SetNow;
use super::compare::{Comparing, States};
use crate::brick::volume::replication::compare::{Answer, EXACT_KEYS_MAX, Question};
use anyhow::{Context as _, bail};
use brickfs_common::heal::verdict::{Mend, choose_to_mend, find_differences};
use brickfs_common::ids::BrickId;
use brickfs_common::replicate::compare::Mending;
use brickfs_common::replicate::key::{Key, TO_END};
use std::collections::BTreeMap;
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
#[derive(Default)]
pub struct Mends {
    /// Keys that are looked at again afterwards.
    wanted: Vec<Wanted>,
    /// By member.
    of: BTreeMap<BrickId, Vec<Key>>,
    is_primary_wrong: bool,
}

struct Wanted {
    key: Key,
    /// How many differences it is in the report,
    count: u64,
    /// and which.
    shown: Range<usize>,
}

impl Mends {
    /// Takes a key in which members differ. The first of them is the primary.
    pub fn add(&mut self, key: &Key, states: &States, count: u64, shown: Range<usize>) {
        if self.choose(key, states) && !matches!(key, Key::Data { end: TO_END, .. }) {
            self.wanted.push(Wanted { key: key.clone(), count, shown });
        }
    }

    fn choose(&mut self, key: &Key, states: &States) -> bool {
        let mend = states.first().map(|(primary, _)| choose_to_mend(*primary, states));
        let Some(Mend::These(bricks)) = mend else {
            self.is_primary_wrong = true;
            return false;
        };
        bricks.into_iter().for_each(|brick| self.of.entry(brick).or_default().push(key.clone()));
        true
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
            let of = std::mem::take(&mut self.mends.of);
            if of.is_empty() {
                break;
            }
            let mut failed = Vec::new();
            for (brick, keys) in of {
                if let Err(error) = self.mend_member(brick, &keys) {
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
        if std::mem::take(&mut self.mends.is_primary_wrong) {
            let primary = self.now()?;
            self.report.notes.push(format!(
                "{} is the primary and holds the wrong version: its differences were not copied to the other \
                 replicas. Restart its brickd so that another brick becomes the primary, then run this again",
                primary.name(primary.set.primary)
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
                    self.report.healed_count += wanted.count;
                    self.report.differences[wanted.shown.clone()].iter_mut().for_each(|shown| shown.is_healed = true);
                } else {
                    self.mends.add(&wanted.key, &states, wanted.count, wanted.shown.clone());
                }
            }
        }
        Ok(())
    }

    /// Has a member healed of these keys, and waits until it is in sync again.
    fn mend_member(&self, brick: BrickId, keys: &[Key]) -> anyhow::Result<()> {
        let set = self.now()?.set;
        if brick == self.source && set.in_sync.len() <= 2 {
            bail!(
                "it was the primary when this began, and the primary has changed: use 'check' to see which replica \
                 is correct"
            );
        }
        let epoch = set.epoch;
        for some in keys.chunks(KEYS_AT_ONCE) {
            let read = |answer| match answer {
                Answer::Mending(Mending::NotPrimary) => None,
                Answer::Mending(mending) => Some(mending),
                _ => None,
            };
            match self.ask_primary(&Question::Mend(brick, some.to_vec()), read)? {
                Mending::Begun | Mending::NotPrimary => {}
                Mending::Needed => bail!(
                    "healing takes it out of sync, and the set cannot spare it now: bring the other bricks back first"
                ),
                Mending::NotInSync => bail!("it is out of sync now: run this again when it is back"),
            }
        }
        self.wait_until_back(brick, epoch)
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
