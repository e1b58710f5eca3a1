//! When each set in which this mount has locks last *vouched* for them: its primary answered a call, which renews the mount's
//! lease there (PROTOCOL 16). A lease later the locks may be another mount's. That the node answers is not enough: it may be cut off
//! together with this mount, while another one leads the set. No I/O; the clock comes in.
//!
//! ```text
//!   lock granted, question answered ──▶ fresh ──a third of the lease──▶ asked ──another third──▶ distrusted
//! ```

use brickfs_common::ids::SetId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The pause between repeats while a set does not confirm the lease. Reads from a stand-in may refill the cache
/// meanwhile, and errors come at once.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// What is to be done about the locked files of a set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Due {
    /// The set is asked about one of them; its answer goes into `Vouched::answered`.
    Ask,
    /// What is cached of them is not to be read any more.
    Distrust,
}

struct Word {
    at: Instant,
    is_asked: bool,
    /// When each was due last.
    asked_at: Option<Instant>,
    distrusted_at: Option<Instant>,
    /// It has granted a lock since `Vouched::take_due`.
    has_granted: bool,
}

/// See the file's head.
#[derive(Default)]
pub struct Vouched(BTreeMap<SetId, Word>);

/// Whether what was done `last` is to be done again; then it is `now`.
fn take_turn(last: &mut Option<Instant>, now: Instant) -> bool {
    let is_due = last.is_none_or(|last| now.saturating_duration_since(last) >= AGAIN_AFTER);
    if is_due {
        *last = Some(now);
    }
    is_due
}

impl Vouched {
    /// A set has granted a lock. Its first one counts from `now`, for it may have been waited for for long.
    pub fn granted(&mut self, set: SetId, asked_at: Instant, now: Instant) {
        let first = Word { at: now, is_asked: false, asked_at: None, distrusted_at: None, has_granted: true };
        let word = self.0.entry(set).or_insert(first);
        (word.at, word.has_granted) = (word.at.max(asked_at), true);
    }

    /// A question has ended. `vouched_at`: when it was asked, if a primary has answered it.
    pub fn answered(&mut self, set: SetId, vouched_at: Option<Instant>) {
        if let Some(word) = self.0.get_mut(&set) {
            (word.at, word.is_asked) = (vouched_at.map_or(word.at, |at| word.at.max(at)), false);
        }
    }

    /// What was due is not done, for nothing was locked in the set.
    pub fn forget(&mut self, set: SetId) {
        self.answered(set, None);
        self.0.retain(|other, word| *other != set || word.has_granted);
    }

    /// When each set last vouched.
    pub fn times(&self) -> impl Iterator<Item = (SetId, Instant)> {
        self.0.iter().map(|(set, word)| (*set, word.at))
    }

    /// Takes such a time from the process that had the locks before.
    pub fn backdate(&mut self, set: SetId, at: Instant) {
        self.0.entry(set).and_modify(|word| word.at = word.at.min(at));
    }

    /// What has become due; one question at a time.
    pub fn take_due(&mut self, now: Instant, lease: Duration) -> Vec<(SetId, Due)> {
        let mut due = Vec::new();
        for (set, word) in &mut self.0 {
            let age = now.saturating_duration_since(word.at);
            word.has_granted = false;
            if age >= lease / 3 && !word.is_asked && take_turn(&mut word.asked_at, now) {
                word.is_asked = true;
                due.push((*set, Due::Ask));
            }
            if age >= lease * 2 / 3 && take_turn(&mut word.distrusted_at, now) {
                due.push((*set, Due::Distrust));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::Due::{Ask, Distrust};
    use super::*;

    const SET: SetId = SetId(3);

    #[test] // PROTOCOL 16
    fn a_set_is_asked_after_a_third_of_the_lease_and_distrusted_from_two_on() {
        let (mut vouched, start) = (Vouched::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let due = |vouched: &mut Vouched, seconds| -> Vec<Due> {
            vouched.take_due(at(seconds), Duration::from_secs(15)).into_iter().map(|(_, due)| due).collect()
        };
        vouched.granted(SET, start, start);
        assert_eq!([4, 5, 9].map(|seconds| due(&mut vouched, seconds)), [vec![], vec![Ask], vec![]]);
        vouched.answered(SET, Some(at(5)));
        let silent = [10, 15, 16, 17].map(|seconds| due(&mut vouched, seconds));
        assert_eq!(silent, [vec![Ask], vec![Distrust], vec![], vec![Distrust]]);
        vouched.answered(SET, None);
        assert_eq!(due(&mut vouched, 40), [Ask, Distrust], "an error vouches for nothing");
        vouched.answered(SET, None);
        assert_eq!(due(&mut vouched, 41), [], "nor is it asked for at each tick");
        vouched.granted(SET, at(40), at(42));
        vouched.forget(SET);
        assert_eq!([44, 45].map(|seconds| due(&mut vouched, seconds)), [vec![], vec![Ask]], "locked again meanwhile");
        vouched.forget(SET);
        assert_eq!(due(&mut vouched, 100), []);
    }
}
