//! Decides whether a set may add to one quota.
//!
//! A *survey* asks all sets for their usage. Afterwards the set may add its *slack* while the sum stays within the limit.
//! No set has added more than its slack since the latest survey of any set began, so the overshoot is less than the sum
//! of the slacks at any rate of writing. A change that does not fit into the slack is first *reserved*: the other sets see
//! it as usage before this set's next survey begins.

use brickfs_common::quota::{Limits, Usage};
use std::time::Duration;
use tokio::time::Instant;

/// How long the result of a survey is used. Without this, an idle set would spend its slack on a quota that is long full.
const SURVEY_LASTS: Duration = Duration::from_secs(1);
/// The same while a change waits for space to be freed.
const FREEING_LASTS: Duration = Duration::from_millis(100);
/// Longer than a survey takes and then lasts.
const RESERVATION_LASTS: Duration = Duration::from_secs(3);

/// What the set knew when a survey began.
#[derive(Clone, Copy)]
pub struct Start {
    number: u64,
    grown: Usage,
    reserved: Usage,
    /// Whether any set was about to free space (`freeing`). The sets are asked only after a change did not fit.
    is_freeing: Option<bool>,
}

struct Survey {
    start: Start,
    /// The usage of all sets, and the reservations of the others.
    used: Usage,
    ended: Instant,
}

/// The answer for one change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    Allow,
    /// The change waits for the next survey.
    Survey,
    /// The change does not fit, but space may be freed soon. No survey is needed yet.
    Wait,
    Refuse,
}

/// See the file's header.
#[derive(Default)]
pub struct Allowance {
    /// The sum of all growth that was allowed.
    grown: Usage,
    /// The value of `grown` at which the reservation is used up, and when it was made.
    reservation: Option<(Usage, Instant)>,
    /// A request waits for the reservation, so the next survey renews it.
    is_awaited: bool,
    /// A change has not fitted, and none has been counted since.
    is_short: bool,
    survey: Option<Survey>,
}

impl Allowance {
    /// What the other sets have to count beyond this set's usage.
    pub fn reserved(&self) -> Usage {
        let reservation = self.reservation.filter(|(_, made)| made.elapsed() < RESERVATION_LASTS);
        reservation.map_or(Usage::NONE, |(end, _)| end - self.grown)
    }

    /// Decides on growth. Only a survey from the number `fresh_from` on has begun after the request arrived, and so
    /// shows all that its program has deleted.
    pub fn decide(&mut self, (limits, slack): (Limits, Usage), growth: Usage, fresh_from: u64) -> Decision {
        let Some(survey) = self.survey.as_ref().filter(|survey| survey.ended.elapsed() < SURVEY_LASTS) else {
            return Decision::Survey;
        };
        let (since, is_fresh) = (self.grown - survey.start.grown, survey.start.number >= fresh_from);
        if !limits.allow(survey.used + since, growth) {
            self.is_short = true;
            return match survey.start.is_freeing.filter(|_| is_fresh) {
                Some(false) => Decision::Refuse,
                Some(true) if survey.ended.elapsed() < FREEING_LASTS => Decision::Wait,
                _ => Decision::Survey,
            };
        }
        if (since + growth).is_within(slack + survey.start.reserved) {
            return Decision::Allow;
        }
        if is_fresh && !growth.is_within(self.reserved()) {
            self.reservation = Some((self.grown + growth, Instant::now()));
        }
        self.is_awaited |= is_fresh;
        Decision::Survey
    }

    /// Whether the next survey has to know if space is being freed.
    pub fn is_short(&self) -> bool {
        self.is_short
    }

    /// The usage of all sets, if a recent survey shows it.
    pub fn used(&self) -> Option<Usage> {
        let survey = self.survey.as_ref().filter(|survey| survey.ended.elapsed() < SURVEY_LASTS)?;
        Some(survey.used + (self.grown - survey.start.grown))
    }

    /// Whether the next survey has to begin now for `used` to stay known.
    pub fn is_due(&self) -> bool {
        self.survey.as_ref().is_none_or(|survey| survey.ended.elapsed() > SURVEY_LASTS / 2)
    }

    /// Gives up the reservation, because the request that may have made it is refused.
    pub fn cancel(&mut self) {
        self.reservation = None;
        self.survey.iter_mut().for_each(|survey| survey.start.reserved = Usage::NONE);
    }

    /// Counts growth. Returns whether the next survey should begin now, so that no request has to wait for it.
    pub fn count(&mut self, slack: Usage, growth: Usage) -> bool {
        self.grown += growth;
        self.is_short = false;
        self.survey.as_ref().is_some_and(|survey| {
            let since = self.grown - survey.start.grown;
            !(since + since).is_within(slack) || survey.ended.elapsed() > SURVEY_LASTS / 2
        })
    }

    pub fn begin_survey(&mut self, number: u64, is_freeing: Option<bool>) -> Start {
        let reserved = if std::mem::take(&mut self.is_awaited) { self.reserved() } else { Usage::NONE };
        if reserved != Usage::NONE {
            self.reservation = Some((self.grown + reserved, Instant::now()));
        }
        Start { number, grown: self.grown, reserved, is_freeing }
    }

    pub fn end_survey(&mut self, mut start: Start, used: Usage) {
        if self.reservation.is_none() {
            start.reserved = Usage::NONE;
        }
        if self.survey.as_ref().is_none_or(|survey| survey.start.number < start.number) {
            self.survey = Some(Survey { start, used, ended: Instant::now() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(bytes: u64) -> Usage {
        Usage { bytes, inodes: 0 }
    }

    const QUOTA: (Limits, Usage) = (Limits { bytes: Some(100), inodes: None }, Usage { bytes: 10, inodes: u64::MAX });

    fn survey(allowance: &mut Allowance, number: u64, used: u64) {
        let start = allowance.begin_survey(number, Some(false));
        allowance.end_survey(start, bytes(used));
    }

    #[tokio::test(start_paused = true)]
    async fn a_set_adds_its_slack_and_refuses_only_after_a_fresh_survey() {
        let mut allowance = Allowance::default();
        assert_eq!(allowance.decide(QUOTA, bytes(1), 1), Decision::Survey);
        survey(&mut allowance, 1, 85);
        assert_eq!(allowance.decide(QUOTA, bytes(10), 1), Decision::Allow);
        assert!(allowance.count(QUOTA.1, bytes(10)));
        assert_eq!(allowance.decide(QUOTA, bytes(1), 2), Decision::Survey);
        survey(&mut allowance, 2, 95);
        assert_eq!(allowance.decide(QUOTA, bytes(6), 3), Decision::Survey);
        assert_eq!(allowance.decide(QUOTA, bytes(6), 2), Decision::Refuse);
        tokio::time::sleep(SURVEY_LASTS).await;
        assert_eq!(allowance.decide(QUOTA, bytes(1), 2), Decision::Survey);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_change_is_shown_to_the_other_sets_before_it_is_allowed() {
        let mut allowance = Allowance::default();
        survey(&mut allowance, 1, 0);
        assert_eq!(allowance.decide(QUOTA, bytes(60), 1), Decision::Survey);
        assert_eq!(allowance.reserved(), bytes(60));
        survey(&mut allowance, 2, 0);
        assert_eq!(allowance.decide(QUOTA, bytes(60), 1), Decision::Allow);
        allowance.count(QUOTA.1, bytes(60));
        assert_eq!(allowance.reserved(), Usage::NONE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_that_nobody_waits_for_ends_despite_further_surveys() {
        let mut allowance = Allowance::default();
        survey(&mut allowance, 1, 0);
        assert_eq!(allowance.decide(QUOTA, bytes(60), 1), Decision::Survey);
        for number in 2..5 {
            survey(&mut allowance, number, 0);
            tokio::time::sleep(SURVEY_LASTS).await;
        }
        assert_eq!(allowance.reserved(), Usage::NONE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_refused_only_when_no_set_is_freeing_space() {
        let mut allowance = Allowance::default();
        let mut decide = |number, is_freeing| {
            let start = allowance.begin_survey(number, is_freeing);
            allowance.end_survey(start, bytes(99));
            allowance.decide(QUOTA, bytes(5), 1)
        };
        assert_eq!([decide(1, None), decide(2, Some(false))], [Decision::Survey, Decision::Refuse]);
        assert_eq!(decide(3, Some(true)), Decision::Wait);
        tokio::time::sleep(FREEING_LASTS).await;
        assert_eq!(allowance.decide(QUOTA, bytes(5), 1), Decision::Survey);
    }
}
