//! Builds a heal plan from the change index in bounded steps, while the set keeps changing (PROTOCOL 2).

use super::catch_up::HealPlan;
use super::change_index::{ChangeIndex, Cursor};
use super::full_heal::{self, FullHeal};
use super::key::Key;
use super::message::Report;
use super::position::Position;
use brickfs_common::ids::BrickId;
use std::collections::BTreeMap;

/// The unfinished plans, by replica, by its mark, and by the frontier of the full heal that they resume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Gatherings(BTreeMap<(BrickId, Position, Option<full_heal::Cursor>), (Cursor, HealPlan)>);

impl Gatherings {
    /// Adds a new change to every plan, because the cursors may have passed its keys.
    pub fn note(&mut self, keys: &[Key]) {
        self.0.values_mut().for_each(|(_, plan)| plan.add(keys));
    }

    /// Moves some keys of the index and of the report's summary into a replica's plan, and returns it once it has all.
    pub fn step(
        &mut self,
        index: &ChangeIndex,
        brick: BrickId,
        report: &mut Report,
        resumed: Option<FullHeal>,
    ) -> Option<HealPlan> {
        let mark = report.mark;
        let id = (brick, mark, resumed.as_ref().map(|full| full.frontier().clone()));
        let (cursor, plan) = self.0.entry(id.clone()).or_insert_with(|| {
            let mut plan = HealPlan::default();
            resumed.into_iter().for_each(|full| plan.begin_full_heal(full));
            (Cursor::default(), plan)
        });
        plan.add(&index.next_since(mark, cursor));
        if let Some(summary) = report.records.first_mut().filter(|record| record.position == mark) {
            let left = summary.keys.len().saturating_sub(index.limits().step_rows);
            plan.add(&summary.keys.split_off(left));
            if left > 0 {
                return None;
            }
        }
        if cursor.is_done() { self.0.remove(&id).map(|(_, plan)| plan) } else { None }
    }

    /// Drops the plans whose reports no longer wait.
    pub fn retain(&mut self, waiting: &BTreeMap<BrickId, Report>) {
        self.0.retain(|(brick, ..), _| waiting.contains_key(brick));
    }
}
