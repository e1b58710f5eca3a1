//! Files in which members were found to differ (`read-check`): which are being compared in full, which are not read until an
//! operator has decided, and when members may be healed of them. It is bounded, and a process's own.

use brickfs_common::ids::Gfid;
use brickfs_replication::heal::verdict::Aspect;
use brickfs_replication::key::Key;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// Files that are remembered of each kind.
const FILES_MAX: usize = 100;
/// What has come to nothing is not tried again before.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Between two turns: a member that is an old copy leaves in_sync now and then, and not for each of its files.
const TURN_EVERY: Duration = Duration::from_secs(10);

/// What is done about a file in which members differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Looking {
    /// All of it is to be compared, by who asks, after so long.
    Begun(Duration),
    /// That is being done.
    UnderWay,
    /// That has come to nothing.
    InVain,
}

/// A file that is not read.
struct Undecided {
    /// Where members differ, if that is in its data.
    at: Option<u64>,
    has: Aspect,
}

/// See the file's head.
#[derive(Default)]
pub struct Differing {
    /// Files that are compared in full; with a time: that came to nothing, and they are let alone until then.
    looked: HashMap<Gfid, Option<Instant>>,
    undecided: BTreeMap<Gfid, Undecided>,
    /// The last turns, or the next ones: to give up the lead, and to heal others.
    turns: [Option<Instant>; 2],
}

/// How long to wait for the next turn. All who ask before it begins share it.
fn wait_for_turn(turn: &mut Option<Instant>, now: Instant) -> Duration {
    let at = match *turn {
        Some(at) if at > now => at,
        Some(at) if at + TURN_EVERY > now => at + TURN_EVERY,
        Some(_) | None => now,
    };
    *turn = Some(at);
    at.saturating_duration_since(now)
}

impl Differing {
    /// Members differ in a file. `is_right`: what is here is right as far as it was compared.
    pub fn begin(&mut self, now: Instant, gfid: Gfid, is_right: bool) -> Looking {
        self.looked.retain(|_, until| until.is_none_or(|until| until > now));
        // What cannot be read before that comes first.
        let room = if is_right { FILES_MAX } else { 2 * FILES_MAX };
        match self.looked.get(&gfid) {
            Some(None) => Looking::UnderWay,
            Some(Some(_)) => Looking::InVain,
            None if self.looked.len() >= room => Looking::InVain,
            None => {
                self.looked.insert(gfid, None);
                Looking::Begun(wait_for_turn(&mut self.turns[usize::from(is_right)], now))
            }
        }
    }

    /// All of a file was compared, and what follows is done or, `in_vain`, cannot be.
    pub fn end(&mut self, now: Instant, gfid: Gfid, in_vain: bool) {
        if in_vain {
            self.looked.insert(gfid, Some(now + AGAIN_AFTER));
        } else {
            self.looked.remove(&gfid);
        }
    }

    /// A file is not read until an operator has decided. `at`: members differ there, and nowhere outside its data.
    pub fn note_undecided(&mut self, gfid: Gfid, at: Option<u64>, has: Aspect) {
        let is_known = self.undecided.contains_key(&gfid);
        if !is_known {
            tracing::error!(%gfid, ?has, "the replicas of a file differ: it is unreadable until an operator chooses the correct one");
        }
        if is_known || self.undecided.len() < FILES_MAX {
            self.undecided.insert(gfid, Undecided { at, has });
        }
    }

    /// Members have the same of these bytes, and outside the data.
    pub fn note_equal(&mut self, gfid: &Gfid, bytes: &Range<u64>) {
        let is_over = |file: &Undecided| file.at.is_none_or(|at| bytes.contains(&at));
        if self.undecided.get(gfid).is_some_and(is_over) {
            self.undecided.remove(gfid);
        }
    }

    /// An operator has these keys healed. What differs all the same is found when it is read.
    pub fn note_decided(&mut self, keys: &[Key]) {
        for key in keys {
            if let Key::Object { gfid } | Key::Data { gfid, .. } = key {
                self.undecided.remove(gfid);
                // Who compares it ends that itself.
                self.looked.retain(|file, until| file != gfid || until.is_none());
            }
        }
    }

    /// The files that wait for an operator, as far as they are still there.
    pub fn undecided(&mut self, mut is_there: impl FnMut(&Gfid) -> bool) -> Vec<(Gfid, Aspect)> {
        self.undecided.retain(|gfid, _| is_there(gfid));
        self.undecided.iter().map(|(gfid, file)| (*gfid, file.has.clone())).collect()
    }

    /// Nothing is known any more of any file.
    pub fn forget(&mut self) {
        self.looked.clear();
        self.undecided.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: Gfid = Gfid([1; 16]);
    const G: Gfid = Gfid([2; 16]);

    fn has() -> Aspect {
        Aspect { what: "contents".to_owned(), values: Vec::new() }
    }

    #[test]
    fn a_file_is_compared_once_at_a_time_and_not_again_where_that_is_in_vain() {
        let (mut differing, now) = (Differing::default(), Instant::now());
        assert_eq!(differing.begin(now, F, true), Looking::Begun(Duration::ZERO));
        assert_eq!(differing.begin(now, F, false), Looking::UnderWay);
        differing.end(now, F, true);
        assert_eq!(differing.begin(now, F, true), Looking::InVain);
        assert!(matches!(differing.begin(now + AGAIN_AFTER, F, true), Looking::Begun(_)));
        differing.end(now, F, true);
        differing.note_decided(&[Key::Object { gfid: F }]);
        assert!(matches!(differing.begin(now, F, true), Looking::Begun(_)));
        for number in 0..2 * FILES_MAX as u128 {
            differing.begin(now, Gfid(number.to_be_bytes()), true);
        }
        assert_eq!(differing.looked.len(), FILES_MAX);
    }

    #[test]
    fn members_are_healed_of_many_files_at_once_and_not_all_the_time() {
        let (mut turn, now) = (None, Instant::now());
        let second = Duration::from_secs(1);
        assert_eq!(wait_for_turn(&mut turn, now), Duration::ZERO);
        assert_eq!(wait_for_turn(&mut turn, now + second), TURN_EVERY - second);
        assert_eq!(wait_for_turn(&mut turn, now + 2 * second), TURN_EVERY - 2 * second);
        assert_eq!(wait_for_turn(&mut turn, now + 3 * TURN_EVERY), Duration::ZERO);
    }

    #[test]
    fn what_nobody_can_decide_is_told_until_it_is_the_same_again() {
        let mut differing = Differing::default();
        differing.note_undecided(F, Some(5), has());
        differing.note_undecided(G, None, has());
        differing.note_equal(&F, &(0..5));
        differing.note_equal(&G, &(0..0));
        assert_eq!(differing.undecided(|_| true), [(F, has())]);
        differing.note_equal(&F, &(5..6));
        assert!(differing.undecided(|_| true).is_empty());
        differing.note_undecided(F, Some(5), has());
        assert!(differing.undecided(|gfid| *gfid != F).is_empty(), "it was removed");
        differing.note_undecided(F, Some(5), has());
        differing.note_decided(&[Key::Data { gfid: F, start: 0, end: 9 }]);
        assert!(differing.undecided(|_| true).is_empty());
    }
}
