//! When each set in which this mount has locks said last that it still serves it (PROTOCOL 16). A lease later the locks may be
//! another mount's. That a node answers says nothing of it: it may be cut off with this mount, while another one leads. No I/O; the
//! clock comes in.
//!
//! ```text
//!   lock granted, question answered ──▶ fresh ──a third of the lease──▶ asked ──another third──▶ silent
//! ```

use brickfs_common::ids::SetId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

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
    is_distrusted: bool,
}

/// See the file's head.
#[derive(Default)]
pub struct Vouched(HashMap<SetId, Word>);

impl Vouched {
    /// A set has granted a lock.
    pub fn granted(&mut self, set: SetId, now: Instant) {
        let word = self.0.entry(set).or_insert(Word { at: now, is_asked: false, is_distrusted: false });
        (word.at, word.is_distrusted) = (now, false);
    }

    /// A question has ended. `vouched_at`: when it was asked, if a primary has answered it.
    pub fn answered(&mut self, set: SetId, vouched_at: Option<Instant>) {
        let Some(word) = self.0.get_mut(&set) else { return };
        word.is_asked = false;
        if let Some(at) = vouched_at {
            (word.at, word.is_distrusted) = (word.at.max(at), false);
        }
    }

    /// What was due at `now` is not done, for nothing was locked in the set. It may have granted a lock since.
    pub fn forget(&mut self, set: SetId, now: Instant) {
        self.answered(set, None);
        self.0.retain(|other, word| *other != set || word.at >= now);
    }

    /// What has become due: one question at a time, and distrust once for each silence.
    pub fn take_due(&mut self, now: Instant, lease: Duration) -> Vec<(SetId, Due)> {
        let mut due = Vec::new();
        for (set, word) in &mut self.0 {
            let age = now.saturating_duration_since(word.at);
            if age >= lease / 3 && !std::mem::replace(&mut word.is_asked, true) {
                due.push((*set, Due::Ask));
            }
            if age >= lease * 2 / 3 && !std::mem::replace(&mut word.is_distrusted, true) {
                due.push((*set, Due::Distrust));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET: SetId = SetId(3);

    #[test] // PROTOCOL 16
    fn a_set_is_asked_after_a_third_of_the_lease_and_distrusted_after_two() {
        let (mut vouched, start) = (Vouched::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let due = |vouched: &mut Vouched, seconds| -> Vec<Due> {
            vouched.take_due(at(seconds), Duration::from_secs(15)).into_iter().map(|(_, due)| due).collect()
        };
        vouched.granted(SET, start);
        assert_eq!([4, 5, 9].map(|seconds| due(&mut vouched, seconds)), [vec![], vec![Due::Ask], vec![]]);
        vouched.answered(SET, Some(at(5)));
        assert_eq!(
            [10, 15, 16].map(|seconds| due(&mut vouched, seconds)),
            [vec![Due::Ask], vec![Due::Distrust], vec![]]
        );
        vouched.answered(SET, None);
        assert_eq!(due(&mut vouched, 40), [Due::Ask], "an error vouches for nothing");
        vouched.answered(SET, Some(at(40)));
        assert_eq!(due(&mut vouched, 50), [Due::Ask, Due::Distrust], "the next silence");
        vouched.granted(SET, at(51));
        vouched.forget(SET, at(50));
        assert_eq!(due(&mut vouched, 56), [Due::Ask], "locked again meanwhile");
        vouched.forget(SET, at(56));
        assert_eq!(due(&mut vouched, 100), []);
    }
}
