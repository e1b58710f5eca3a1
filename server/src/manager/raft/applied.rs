//! The replicated state and how one entry changes it: pure, so that all members come to the same.

use crate::manager::raft::memory::{Memory, REMEMBERED_MS};
use crate::manager::raft::types::{Change, Entry, LogId, Outcome, Proposal, StoredMembership};
use brickfs_cluster::command::apply;
use brickfs_cluster::state::ClusterState;
use openraft::EntryPayload;
use std::sync::Arc;

/// Everything that the applied entries made.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Applied {
    /// The cluster state; none before the cluster was founded or this node has heard of it.
    pub state: Option<Arc<ClusterState>>,
    /// The last entry in it.
    pub last: Option<LogId>,
    /// The members that the entries up to `last` set.
    pub membership: StoredMembership,
    /// The commands that may be repeated.
    pub memory: Memory,
    /// Indexes of the commands that were forgotten and may still be stored.
    pub forgotten: Vec<u64>,
}

impl Applied {
    /// Applies the next entry.
    pub fn apply(&mut self, entry: Entry) -> Outcome {
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => (),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            EntryPayload::Normal(Change::Found(state)) => {
                if self.state.is_none() {
                    self.state = Some(Arc::new(*state));
                }
            }
            EntryPayload::Normal(Change::Run(proposal)) => return self.run(&entry.log_id, proposal),
        }
        self.done_outcome()
    }

    fn run(&mut self, at: &LogId, proposal: Proposal) -> Outcome {
        self.forgotten.extend(self.memory.tell_time(at.leader_id, proposal.time_ms));
        if let Some(outcome) = self.memory.find(&proposal.id) {
            return outcome.clone();
        }
        let refused = |number: u64, why: String| Outcome { number, refusal: Some(why) };
        let number = self.state.as_ref().map_or(0, |state| state.applied);
        if self.memory.is_full() {
            // Not remembered: the same command may be sent again.
            let why = format!(
                "too many changes at once: the cluster remembers each for {} s, and that table is full; try again \
                 in a few seconds",
                REMEMBERED_MS / 1_000
            );
            return refused(number, why);
        }
        let outcome = match &self.state {
            None => refused(number, "the cluster has no state yet: try again".to_owned()),
            Some(state) => match apply(state, &proposal.command) {
                Ok(next) => {
                    self.state = Some(Arc::new(next));
                    self.done_outcome()
                }
                Err(refusal) => refused(number, refusal.to_string()),
            },
        };
        self.memory.add(at.index, proposal.id, outcome.clone());
        outcome
    }

    fn done_outcome(&self) -> Outcome {
        Outcome { number: self.state.as_ref().map_or(0, |state| state.applied), refusal: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::raft::memory::{REMEMBERED_MAX, REMEMBERED_MIN};
    use crate::manager::raft::types::Types;
    use brickfs_cluster::command::Command;
    use brickfs_common::ids::{ClusterId, NodeId};
    use openraft::testing::log_id;

    fn entry(index: u64, change: Change) -> Entry {
        let log_id = log_id::<Types>(1, NodeId::from(1), index);
        Entry { log_id, payload: EntryPayload::Normal(change) }
    }

    fn rename(id: u64, name: &str) -> Change {
        let command = Command::RenameNode { node: NodeId::from(1), name: name.to_owned() };
        Change::Run(Proposal { id: u128::from(id).to_be_bytes(), command, time_ms: 5 })
    }

    fn founded() -> Applied {
        let state = ClusterState::of_one_node(ClusterId([9; 16]), NodeId::from(1), "node-1");
        let mut applied = Applied::default();
        applied.apply(entry(1, Change::Found(Box::new(state))));
        applied
    }

    #[test]
    fn a_repeated_command_is_answered_as_the_first_time_and_not_run() {
        let mut applied = founded();
        let first = applied.apply(entry(2, rename(1, "alpha")));
        assert_eq!(first, Outcome { number: 1, refusal: None });
        let refused = applied.apply(entry(3, rename(2, "a:b")));
        assert!(refused.refusal.is_some() && refused.number == 1);
        applied.apply(entry(4, rename(3, "beta")));
        assert_eq!(applied.apply(entry(5, rename(1, "alpha"))), first);
        assert_eq!(applied.apply(entry(6, rename(2, "a:b"))), refused);
        let state = applied.state.clone().unwrap();
        assert_eq!((state.nodes[&NodeId::from(1)].name.as_str(), state.applied), ("beta", 2));
    }

    #[test]
    fn a_command_of_long_ago_is_forgotten_and_the_next_one_too_many_is_refused() {
        let mut applied = founded();
        let max = REMEMBERED_MAX as u64;
        for i in 0..max {
            applied.apply(entry(2 + i, rename(i, "alpha")));
        }
        let full = applied.apply(entry(max + 2, rename(max, "alpha")));
        assert!(full.refusal.as_ref().is_some_and(|why| why.starts_with("too many changes at once")), "{full:?}");
        assert_eq!(applied.apply(entry(max + 3, rename(0, "alpha"))).number, 1, "none is forgotten for it");
        assert!(applied.forgotten.is_empty());
        let later = |id| {
            let Change::Run(proposal) = rename(id, "alpha") else { panic!("a command") };
            Change::Run(Proposal { time_ms: 5 + REMEMBERED_MS, ..proposal })
        };
        // The refused one was not run, so it may come again.
        assert_eq!(applied.apply(entry(max + 4, later(max))), Outcome { number: max + 1, refusal: None });
        assert_eq!(applied.forgotten.len(), REMEMBERED_MAX - REMEMBERED_MIN);
        assert_eq!(applied.apply(entry(max + 5, later(0))).number, max + 2, "forgotten, and so run again");
    }

    #[test]
    fn a_second_first_state_changes_nothing_and_a_command_before_it_is_refused() {
        let mut applied = Applied::default();
        assert!(applied.apply(entry(1, rename(1, "alpha"))).refusal.is_some());
        let mut applied = founded();
        let state = applied.state.clone();
        let other = ClusterState::of_one_node(ClusterId([8; 16]), NodeId::from(2), "other");
        applied.apply(entry(2, Change::Found(Box::new(other))));
        assert_eq!(applied.state, state);
    }
}
