//! Tracks which bricks a comparison has covered how far, and saves that on them, so that any node can continue it.

use super::SetNow;
use super::compare::Comparing;
use crate::manager::node::now_ms;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::heal::position::{Position, resume};
use brickfs_set::replication::comparison::{Ask, Reply};
use brickfs_store::walker::Walker;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Each save costs every brick two flushes.
const SAVE_EVERY: Duration = Duration::from_secs(3);
/// A comparison waits for a brick that has dropped out for ten times as long as it has run, up to this.
const RETURN_MAX: Duration = Duration::from_secs(600);
/// A command that changes the replicas does not rely on an older position.
const PRECHECK_AGE_MAX_MS: u64 = 86_400_000;

/// What a comparison has covered.
pub struct Coverage {
    /// Comparisons with the same number continue each other. Without one, no position is saved.
    pub run: Option<u64>,
    /// The bricks that have taken part in every step; `None` before the first.
    pub bricks: Option<BTreeSet<BrickId>>,
    /// Where this comparison has begun.
    pub start: (Gfid, u64),
    /// How long its predecessors have run.
    earlier: Duration,
    begun: Instant,
    saved_at: Instant,
}

impl Default for Coverage {
    fn default() -> Coverage {
        let (start, now) = ((Walker::START, 0), Instant::now());
        Coverage { run: None, bricks: None, start, earlier: Duration::ZERO, begun: now, saved_at: now }
    }
}

impl Coverage {
    /// Notes that a step has included only these bricks.
    pub fn narrow(&mut self, bricks: &[BrickId]) {
        self.bricks.get_or_insert_with(|| bricks.iter().copied().collect()).retain(|brick| bricks.contains(brick));
    }

    /// How long ago the comparison began, unless it continues an earlier one.
    pub fn age(&self) -> Option<Duration> {
        self.earlier.is_zero().then(|| self.begun.elapsed())
    }

    fn worked(&self) -> Duration {
        self.earlier.saturating_add(self.begun.elapsed())
    }
}

impl Comparing {
    /// The bricks for the next step. Going on without one spoils the result, so this first waits for those that have
    /// dropped out. A change of the replicas does not wait, because it may be what restores the redundancy.
    pub(super) fn present(&mut self) -> anyhow::Result<(SetNow, Vec<BrickId>)> {
        let is_patient = self.change.is_none() && self.session.is_kept();
        let deadline = Instant::now() + self.coverage.worked().saturating_mul(10).min(RETURN_MAX);
        loop {
            let now = self.follow_set()?;
            let bricks = self.bricks(&now);
            let is_away = |brick: &BrickId| !bricks.contains(brick) && now.set.member(*brick).is_some();
            if !is_patient || Instant::now() >= deadline || !self.coverage.bricks.iter().flatten().any(is_away) {
                if bricks.len() > 1 || self.coverage.bricks.is_some() {
                    self.coverage.narrow(&bricks);
                }
                return Ok((now, bricks));
            }
            self.wait()?;
        }
    }

    /// Takes over the position of an interrupted comparison of the same run.
    pub(super) fn resume(&mut self) -> anyhow::Result<()> {
        let Some(run) = self.coverage.run.filter(|_| self.session.is_kept()) else { return Ok(()) };
        let is_precheck = self.change.is_some();
        let is_recent = |it: &Position| !is_precheck || it.saved_ms.abs_diff(now_ms()) < PRECHECK_AGE_MAX_MS;
        let read = |reply| if let Reply::Position(saved) = reply { Some(saved.filter(is_recent)) } else { None };
        let (bricks, saved) = self.ask_in_sync(Ask::Load(run), read)?;
        let has_leftovers = saved.iter().any(Option::is_some);
        let Some(position) = resume(&bricks, saved) else {
            // They may be outdated, and the furthest position would win after the next interruption.
            let (now, delete) = (self.now()?, self.session.question(Ask::Save(run, None))?);
            if has_leftovers && self.session.ask(&now, &bricks, &delete).is_err() {
                self.coverage.run = None;
            }
            return Ok(());
        };
        let (gfid, piece) = position.place;
        tracing::info!(set = %self.report.set, %gfid, piece, "a comparison continues from its saved position");
        (self.coverage.start, self.coverage.bricks) = (position.place, Some(position.bricks));
        self.coverage.earlier = Duration::from_millis(position.worked_ms);
        self.report.objects_count = position.objects_count;
        (self.report.differences_count, self.report.healed_count) = (position.healed_count, position.healed_count);
        Ok(())
    }

    /// Notes that everything before a place has been compared. The saved position never passes a difference that is
    /// left, so that a successor finds it again.
    pub(super) fn reach(&mut self, place: (Gfid, u64)) {
        let (coverage, report) = (&mut self.coverage, &self.report);
        let is_clean =
            report.differences_count == report.healed_count && report.notes.is_empty() && self.mends.is_settled();
        let is_due = coverage.saved_at.elapsed() >= SAVE_EVERY && place > coverage.start;
        let Some(run) = coverage.run.filter(|_| is_clean && is_due) else { return };
        let Some(bricks) = coverage.bricks.clone().filter(|bricks| bricks.len() > 1) else { return };
        let (objects_count, healed_count, to) =
            (report.objects_count, report.healed_count, Vec::from_iter(bricks.clone()));
        let worked_ms = coverage.worked().as_millis() as u64;
        let position = Position { place, bricks, objects_count, healed_count, worked_ms, saved_ms: now_ms() };
        self.session.tell(&to, Ask::Save(run, Some(position)));
        coverage.saved_at = Instant::now();
    }
}
