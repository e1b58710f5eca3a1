//! The commands that were run, so that a repeated one is answered as the first time and not run again: for as long as one
//! may be repeated. Pure, and the same on every member: time is what the entries say.
//!
//! Bounded: where more commands come than can be remembered for so long, the next ones are refused; none is forgotten early.

use crate::manager::CommandId;
use crate::manager::raft::types::{LeaderId, Outcome};
use brickfs_common::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// How long a command is remembered at least, in milliseconds. `brickctl` begins its last try 10 s after the first
/// (`RETRY_FOR`), and the node that got it tries for 10 s more (`COMMAND_TIMEOUT`).
pub const REMEMBERED_MS: u64 = 30_000;
/// So many are remembered for any time.
pub const REMEMBERED_MIN: usize = 16_384;
/// Most that are remembered: 2,184 a second for all of that time, more than three nodes in memory take.
pub const REMEMBERED_MAX: usize = 65_536;

/// A command that was run, refused or not.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Done {
    /// Index of its entry.
    pub index: u64,
    /// Its id.
    pub id: CommandId,
    /// What every repetition is answered.
    pub outcome: Outcome,
    /// When it was run, by `Clock::passed_ms`; 0 of a release that did not note it.
    #[serde(default)]
    pub at_ms: u64,
}

/// A leader's commands may come into the log in another order than it read its clock for them, by less than this. A clock
/// that is further back is that of a machine that was started again.
const OVERTAKEN_MAX_MS: u64 = 10_000;

/// Time as the entries tell it: what passes between two commands of one leader, by its own clock, which is never set. It
/// never goes back and never runs ahead of the real one: what passes between two leaders, whose clocks nobody compares,
/// does not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clock {
    /// Who led at the last command.
    #[serde(default = "no_leader")]
    leader: LeaderId,
    /// The highest that its clock has shown, milliseconds since its machine was started.
    told_ms: u64,
    /// What has passed since the first command.
    passed_ms: u64,
}

fn no_leader() -> LeaderId {
    LeaderId { term: 0, node_id: NodeId::default() }
}

impl Default for Clock {
    fn default() -> Clock {
        Clock { leader: no_leader(), told_ms: 0, passed_ms: 0 }
    }
}

impl Clock {
    fn tell(&mut self, leader: LeaderId, time_ms: u64) {
        if leader != self.leader || time_ms.saturating_add(OVERTAKEN_MAX_MS) < self.told_ms {
            (self.leader, self.told_ms) = (leader, time_ms);
        }
        self.passed_ms = self.passed_ms.saturating_add(time_ms.saturating_sub(self.told_ms));
        self.told_ms = self.told_ms.max(time_ms);
    }
}

/// What is remembered.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Memory {
    clock: Clock,
    /// Oldest first.
    done: VecDeque<Arc<Done>>,
    by_id: HashMap<CommandId, Arc<Done>>,
}

impl Memory {
    /// What was stored of it, oldest first.
    pub fn of(clock: Clock, done: impl IntoIterator<Item = Done>) -> Memory {
        let done: VecDeque<Arc<Done>> = done.into_iter().map(Arc::new).collect();
        let by_id = done.iter().map(|done| (done.id, done.clone())).collect();
        Memory { clock, done, by_id }
    }

    /// The clock, to be stored with it.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// All of it, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Done> {
        self.done.iter().map(Arc::as_ref)
    }

    /// The index of the newest.
    pub fn last_index(&self) -> Option<u64> {
        self.done.back().map(|done| done.index)
    }

    /// What a command that was run gave.
    pub fn find(&self, id: &CommandId) -> Option<&Outcome> {
        self.by_id.get(id).map(|done| &done.outcome)
    }

    /// An entry tells the time of its leader: forgets what cannot be repeated any more, and answers their indexes.
    pub fn tell_time(&mut self, leader: LeaderId, time_ms: u64) -> Vec<u64> {
        self.clock.tell(leader, time_ms);
        let mut forgotten = Vec::new();
        while self.done.len() > REMEMBERED_MIN {
            let is_over = |done: &&Arc<Done>| self.clock.passed_ms - done.at_ms >= REMEMBERED_MS;
            let Some(oldest) = self.done.front().filter(is_over) else { break };
            forgotten.push(oldest.index);
            self.by_id.remove(&oldest.id);
            self.done.pop_front();
        }
        forgotten
    }

    /// Whether one more command would have to push out one that may still be repeated.
    pub fn is_full(&self) -> bool {
        self.done.len() >= REMEMBERED_MAX
    }

    /// A command was run.
    pub fn add(&mut self, index: u64, id: CommandId, outcome: Outcome) {
        let done = Arc::new(Done { index, id, outcome, at_ms: self.clock.passed_ms });
        self.by_id.insert(id, done.clone());
        self.done.push_back(done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::node::COMMAND_TIMEOUT;
    use brickfs_cluster::admin::RETRY_FOR;

    const START: u64 = 86_400_000;

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: NodeId::from(term) }
    }

    fn id(number: usize) -> CommandId {
        (number as u128).to_be_bytes()
    }

    fn add(memory: &mut Memory, number: usize) {
        memory.add(number as u64, id(number), Outcome { number: number as u64, refusal: None });
    }

    /// So many commands at one time.
    fn filled(count: usize, time_ms: u64) -> Memory {
        let mut memory = Memory::default();
        memory.tell_time(leader(1), time_ms);
        (0..count).for_each(|number| add(&mut memory, number));
        memory
    }

    #[test]
    fn a_command_is_remembered_for_longer_than_it_may_be_repeated() {
        let may_be_repeated = (RETRY_FOR + COMMAND_TIMEOUT).as_millis();
        assert!(u128::from(REMEMBERED_MS) >= may_be_repeated * 3 / 2);
        let mut memory = filled(REMEMBERED_MIN + 2, START);
        assert!(memory.tell_time(leader(1), START + REMEMBERED_MS - 1).is_empty());
        assert!(memory.find(&id(0)).is_some());
        assert_eq!(memory.tell_time(leader(1), START + REMEMBERED_MS), [0, 1]);
        assert!(memory.find(&id(1)).is_none());
        assert_eq!(memory.find(&id(2)).map(|outcome| outcome.number), Some(2), "the last ones stay for any time");
        assert!(memory.tell_time(leader(1), START + 1_000 * REMEMBERED_MS).is_empty());
        assert_eq!(memory.iter().next().map(|done| done.index), Some(2));
    }

    #[test]
    fn it_is_full_before_anything_is_forgotten_early_and_has_room_again_then() {
        let mut memory = filled(REMEMBERED_MAX, START);
        assert!(memory.is_full() && memory.tell_time(leader(1), START + 1_000).is_empty());
        assert!(memory.is_full() && memory.find(&id(0)).is_some());
        assert_eq!(memory.tell_time(leader(1), START + REMEMBERED_MS).len(), REMEMBERED_MAX - REMEMBERED_MIN);
        assert!(!memory.is_full());
    }

    #[test]
    fn clocks_of_leaders_that_differ_make_no_time_pass() {
        let mut memory = filled(REMEMBERED_MIN + 1, START);
        let hour = 3_600_000;
        // Leaders whose machines run for longer and shorter take turns.
        for term in 2..200 {
            let time_ms = if term % 2 == 0 { START + hour } else { START - hour };
            assert!(memory.tell_time(leader(term), time_ms).is_empty(), "in term {term}");
        }
        assert!(memory.tell_time(leader(200), hour).is_empty());
        assert!(memory.tell_time(leader(200), hour + REMEMBERED_MS - 1).is_empty());
        assert_eq!(memory.tell_time(leader(200), hour + REMEMBERED_MS), [0], "time goes on with each of them");
    }

    #[test]
    fn commands_that_overtake_each_other_make_no_time_pass() {
        let mut memory = filled(REMEMBERED_MIN + 1, START);
        for _ in 0..REMEMBERED_MS {
            assert!(memory.tell_time(leader(1), START + 5).is_empty() && memory.tell_time(leader(1), START).is_empty());
        }
        assert!(memory.tell_time(leader(1), START + REMEMBERED_MS - 1).is_empty());
        assert_eq!(memory.tell_time(leader(1), START + REMEMBERED_MS), [0]);
    }

    #[test]
    fn a_leader_whose_machine_was_started_again_does_not_stop_the_time() {
        // It may go on leading in the same term.
        let mut memory = filled(REMEMBERED_MAX, START);
        assert!(memory.tell_time(leader(1), 1_000).is_empty() && memory.is_full());
        assert!(memory.tell_time(leader(1), 1_000 + REMEMBERED_MS - 1).is_empty());
        assert_eq!(memory.tell_time(leader(1), 1_000 + REMEMBERED_MS).len(), REMEMBERED_MAX - REMEMBERED_MIN);
    }

    #[test]
    fn what_is_stored_makes_the_same_memory() {
        let mut memory = filled(3, START);
        memory.tell_time(leader(1), START + 5_000);
        add(&mut memory, 3);
        let again = Memory::of(memory.clock(), memory.iter().cloned());
        assert_eq!(again, memory);
        assert_eq!(again.last_index(), Some(3));
        let of_before = r#"{"index":7,"id":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],"outcome":{"number":5,"refusal":null}}"#;
        let done: Done = serde_json::from_str(of_before).unwrap();
        let mut memory = Memory::of(Clock::default(), [done]);
        assert_eq!(memory.find(&[1; 16]).map(|outcome| outcome.number), Some(5));
        assert!(memory.tell_time(leader(1), START).is_empty(), "it stays among the last ones");
    }
}
