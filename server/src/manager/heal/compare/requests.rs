//! Sends the questions of a comparison to the bricks, and repeats them while the set changes its members or its primary.

use super::{Comparing, States};
use anyhow::Context as _;
use brickfs_common::ids::BrickId;
use brickfs_replication::heal::agreement::loses_nothing;
use brickfs_replication::heal::verdict::KeyState;
use brickfs_replication::key::Key;
use brickfs_set::replication::comparison::{Ask, Reply};
use brickfs_set::replication::inspect::{Answer, Question};
use std::time::{Duration, Instant};

/// How long a set may give no answers: longer than a change of its primary takes.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// The states in the primary's answer, unless it leaves out an in-sync brick. The primary may learn later than this node
/// that a brick has joined.
fn states_of_all(answer: Answer, in_sync: &[BrickId]) -> Option<Vec<(BrickId, Vec<KeyState>)>> {
    let Answer::Exactly(Some(states)) = answer else { return None };
    let is_complete = in_sync.iter().all(|brick| states.iter().any(|(of, _)| of == brick));
    is_complete.then_some(states)
}

impl Comparing {
    /// Asks the same of all bricks in sync, until all have answered; a member that is gone leaves in_sync meanwhile.
    pub(in crate::manager::heal) fn ask_in_sync<R>(
        &mut self,
        ask: Ask,
        read: impl Fn(Reply) -> Option<R>,
    ) -> anyhow::Result<(Vec<BrickId>, Vec<R>)> {
        self.ask_some(&self.session.question(ask)?, |_| true, read)
    }

    /// Like `ask_in_sync`, but only for the bricks that `is_asked` selects.
    pub(in crate::manager::heal) fn ask_some<R>(
        &mut self,
        question: &Question,
        is_asked: impl Fn(&BrickId) -> bool,
        read: impl Fn(Reply) -> Option<R>,
    ) -> anyhow::Result<(Vec<BrickId>, Vec<R>)> {
        let mut failing_for = Duration::ZERO;
        loop {
            self.job.note(|_| ())?;
            let ((now, mut bricks), begun) = (self.present()?, Instant::now());
            bricks.retain(&is_asked);
            match self.session.ask(&now, &bricks, question) {
                Ok(replies) => {
                    let read: Option<Vec<R>> = replies.into_iter().map(&read).collect();
                    return Ok((bricks, read.context("unexpected reply from a brick")?));
                }
                // A host that dies during a step uses up the patience at once, but it also starts an epoch.
                Err(_) if self.now()?.set.epoch != now.set.epoch => continue,
                Err(error) if failing_for + begun.elapsed() > PATIENCE => return Err(error),
                Err(_) => self.wait()?,
            }
            failing_for += begun.elapsed();
        }
    }

    pub(in crate::manager::heal) fn wait(&self) -> anyhow::Result<()> {
        std::thread::sleep(RETRY_EVERY);
        self.job.note(|_| ())
    }

    /// Asks the current primary, and repeats the question until it gets an answer or `PATIENCE` has passed.
    pub(in crate::manager::heal) fn ask_primary<R>(
        &self,
        question: &Question,
        read: impl Fn(Answer) -> Option<R>,
    ) -> anyhow::Result<R> {
        let begun = Instant::now();
        loop {
            let now = self.now()?;
            let why = match self.asker.ask(&now, now.set.primary, question.clone()).map(&read) {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => anyhow::anyhow!("the replicas do not answer their primary: check 'brickctl volume status'"),
                Err(error) => error,
            };
            if begun.elapsed() > PATIENCE {
                return Err(why);
            }
            self.wait()?;
        }
    }

    /// What the members in sync have of each key, at one place of the order of effects.
    pub(in crate::manager::heal) fn compare_exactly(&mut self, keys: &[Key]) -> anyhow::Result<Vec<States>> {
        let read = |answer| states_of_all(answer, &self.now().ok()?.set.in_sync);
        let members = match &self.idle {
            Some(bricks) => self.ask_states(bricks, keys)?,
            None => self.ask_primary(&Question::Exactly(keys.to_vec()), read)?,
        };
        let answered: Vec<BrickId> = members.iter().map(|(brick, _)| *brick).collect();
        if self.coverage.bricks.iter().flatten().any(|brick| !answered.contains(brick)) {
            let in_sync = self.present()?.1;
            if in_sync.iter().any(|brick| !answered.contains(brick)) {
                return self.compare_exactly(keys);
            }
        }
        let of_key =
            |at: usize| members.iter().filter_map(move |(brick, states)| Some((*brick, states.get(at)?.clone())));
        let states: Vec<States> = (0..keys.len()).map(|at| of_key(at).collect()).collect();
        if self.change.is_some() && states.iter().any(|states| !loses_nothing(states, |_| true)) {
            // Whether the change may ignore this depends on the roles of the bricks, so the position stays before it.
            self.coverage.run = None;
        }
        Ok(states)
    }

    /// Asks each brick by itself, which is exact while the set takes no writes.
    fn ask_states(&self, bricks: &[BrickId], keys: &[Key]) -> anyhow::Result<Vec<(BrickId, Vec<KeyState>)>> {
        let answers = self.asker.ask_all(&self.now()?, bricks, &Question::States(keys.to_vec()));
        let read = |(brick, answer): (&BrickId, anyhow::Result<Answer>)| match answer? {
            Answer::States(states) => Ok((*brick, states)),
            _ => anyhow::bail!("unexpected reply from a brick"),
        };
        bricks.iter().zip(answers).map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRICKS: [BrickId; 3] = [BrickId([0; 16]), BrickId([1; 16]), BrickId([2; 16])];

    #[test]
    fn an_answer_without_a_brick_that_has_just_joined_is_not_taken() {
        let answer = |count: usize| Answer::Exactly(Some(BRICKS[..count].iter().map(|it| (*it, Vec::new())).collect()));
        assert_eq!([2, 3].map(|count| states_of_all(answer(count), &BRICKS).is_some()), [false, true]);
    }
}
