//! Sends a command to the current Raft leader, and retries until its outcome is known.

use crate::manager::node::{COMMAND_TIMEOUT, CommandError, Node};
use crate::manager::peers::describe;
use crate::manager::raft::{Outcome, Proposal, ProposeError};
use crate::manager::{CommandId, hearing, node_removal};
use brickfs_cluster::command::{Command, Refusal};
use brickfs_common::ids::NodeId;
use brickfs_proto::v1::propose_reply::Result as Answer;
use brickfs_proto::v1::{ProposeReply, ProposeRequest};
use bytes::Bytes;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

impl Node {
    /// Has a command applied, whoever leads, and waits until this node's state has it. Sent again under its id until
    /// its outcome is known: it runs once.
    pub async fn run(&self, id: CommandId, command: Command) -> Result<Outcome, CommandError> {
        if let Some(refused) = self.refuse_if_too_new(&command).await {
            return Ok(refused);
        }
        let started = Instant::now();
        let mut deadline = started + self.stretched(COMMAND_TIMEOUT);
        let mut outcome = self.find_outcome(id, command.clone(), deadline).await;
        // This command may have been the first to meet a disk that has become slow.
        let extended = started + self.stretched(COMMAND_TIMEOUT);
        if matches!(outcome, Err(CommandError::Unknown(_))) && extended > deadline {
            deadline = extended;
            outcome = self.find_outcome(id, command, deadline).await.or(outcome);
        }
        let outcome = outcome?;
        let mut watched = self.member.watch();
        let has_it = watched.wait_for(|state| state.as_ref().is_some_and(|state| state.applied >= outcome.number));
        // Done is done: a node that follows too slowly answers with an older state.
        let _ = timeout(deadline.saturating_duration_since(Instant::now()), has_it).await;
        Ok(outcome)
    }

    /// Keeps a command out of the Raft log until all nodes know it. Refusing it when it is applied would be too late,
    /// because a node of an older release cannot decode the entry, and never gets past it.
    async fn refuse_if_too_new(&self, command: &Command) -> Option<Outcome> {
        let needed = command.needs_version();
        let outdated_state = || self.member.state().filter(|state| state.cluster_version < needed);
        outdated_state()?;
        // The cluster may just have raised its version.
        self.read_index().await;
        let state = outdated_state()?;
        let refusal = Refusal::NeedsVersion { needed, version: state.cluster_version };
        Some(Outcome { number: state.applied, refusal: Some(refusal.to_string()) })
    }

    async fn find_outcome(&self, id: CommandId, command: Command, deadline: Instant) -> Result<Outcome, CommandError> {
        let mut doubt = None;
        loop {
            let known_by = deadline.min(Instant::now() + LEADER_PATIENCE);
            let tried = match self.member.wait_leader(known_by).await {
                Some(leader) if leader == self.id => self.propose_here(id, command.clone(), deadline).await,
                // It is heard by way of another node, which knows the way back.
                Some(leader) if self.peers.is_known_away(leader) => {
                    self.propose_through_others(id, &command, deadline).await
                }
                Some(leader) => self.propose_there(leader, id, &command, deadline, false).await,
                None => self.propose_through_others(id, &command, deadline).await,
            };
            match tried {
                Ok(outcome) => return Ok(outcome),
                Err(Tried::NotDone) => (),
                Err(Tried::Unknown(reason)) => doubt = Some(reason),
            }
            if Instant::now() >= deadline || self.member.fault().is_some() {
                break;
            }
            sleep(TRY_AGAIN).await;
        }
        if let Some(fault) = self.member.fault() {
            return Err(CommandError::Ended(fault));
        }
        Err(doubt.map_or_else(|| self.no_leader(), CommandError::Unknown))
    }

    /// Applies a command for another node: only where this one leads.
    pub async fn propose_here(&self, id: CommandId, command: Command, deadline: Instant) -> Result<Outcome, Tried> {
        let removal = match command {
            Command::RemoveNode { node, .. } => {
                Some(node_removal::admit(self, node, deadline).await.ok_or(Tried::NotDone)?)
            }
            _ => None,
        };
        let refusal = removal.as_ref().and_then(|admitted| admitted.as_ref().err().cloned());
        if let Some(refusal) = refusal.or_else(|| hearing::refuse_command(self, &command)) {
            let number = self.member.state().map_or(0, |state| state.applied);
            return Ok(Outcome { number, refusal: Some(refusal) });
        }
        let proposal = Proposal { id, command, time_ms: running_ms() };
        match self.member.propose(proposal, deadline).await {
            Ok(outcome) => Ok(outcome),
            Err(ProposeError::NotLeader { .. }) => Err(Tried::NotDone),
            Err(error) => Err(Tried::Unknown(error.to_string())),
        }
    }

    /// This node hears of no leader or does not reach it; another one that it reaches may (a cut need not be whole).
    async fn propose_through_others(
        &self,
        id: CommandId,
        command: &Command,
        deadline: Instant,
    ) -> Result<Outcome, Tried> {
        for node in self.peers.others().into_iter().filter(|node| self.peers.is_reachable(*node)) {
            match self.propose_there(node, id, command, deadline, true).await {
                Err(Tried::NotDone) => (),
                known => return known,
            }
        }
        Err(Tried::NotDone)
    }

    /// Passes a command of a node that knows no leader on to the one that this node knows.
    pub async fn pass_on(&self, id: CommandId, command: Command, deadline: Instant) -> Result<Outcome, Tried> {
        match self.member.leader() {
            Some(leader) if leader == self.id => self.propose_here(id, command, deadline).await,
            Some(leader) => self.propose_there(leader, id, &command, deadline, false).await,
            None => Err(Tried::NotDone),
        }
    }

    async fn propose_there(
        &self,
        leader: NodeId,
        id: CommandId,
        command: &Command,
        deadline: Instant,
        may_pass_on: bool,
    ) -> Result<Outcome, Tried> {
        let Some(mut client) = self.peers.client(leader) else { return Err(Tried::NotDone) };
        let left = deadline.saturating_duration_since(Instant::now());
        let json = serde_json::to_vec(command).map_err(|error| Tried::Unknown(error.to_string()))?;
        let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        let request = ProposeRequest { id: Bytes::copy_from_slice(&id), command: json.into(), timeout_ms, may_pass_on };
        match timeout(left, client.propose(request)).await {
            Ok(Ok(reply)) => read_reply(reply.into_inner()),
            Ok(Err(status)) => Err(Tried::Unknown(describe(&status))),
            Err(_) => Err(Tried::Unknown("the leader did not answer in time".to_owned())),
        }
    }

    fn no_leader(&self) -> CommandError {
        let voters = self.member.voters();
        let is_reachable = |voter: &&NodeId| **voter == self.id || self.peers.is_reachable(**voter);
        CommandError::NoLeader { reachable: voters.iter().filter(is_reachable).count(), voters: voters.len() }
    }
}

/// How long a leader is waited for before others are asked whether they know one.
pub(super) const LEADER_PATIENCE: Duration = Duration::from_millis(2_500);

/// Between two tries, while the nodes agree on a new leader.
pub(super) const TRY_AGAIN: Duration = Duration::from_millis(50);

/// Why one try gave no outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Tried {
    /// Another node leads: nothing was done.
    NotDone,
    /// It may be done: the next try, under the same id, finds out.
    Unknown(String),
}

/// The answer of the leader to another node.
pub fn write_reply(outcome: Result<Outcome, Tried>) -> ProposeReply {
    match outcome {
        Ok(Outcome { number, refusal }) => {
            ProposeReply { result: Answer::Applied.into(), number, refusal, reason: String::new() }
        }
        Err(Tried::NotDone) => ProposeReply { result: Answer::NotLeader.into(), ..ProposeReply::default() },
        Err(Tried::Unknown(reason)) => {
            ProposeReply { result: Answer::Unknown.into(), reason, ..ProposeReply::default() }
        }
    }
}

pub(super) fn read_reply(reply: ProposeReply) -> Result<Outcome, Tried> {
    match reply.result() {
        Answer::Applied => Ok(Outcome { number: reply.number, refusal: reply.refusal }),
        Answer::NotLeader => Err(Tried::NotDone),
        Answer::Unknown | Answer::Unspecified => Err(Tried::Unknown(reply.reason)),
    }
}

/// Milliseconds since this machine was started, those included for which it slept: a clock that nobody sets.
pub(super) fn running_ms() -> u64 {
    let since = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    // Neither is negative.
    since.tv_sec as u64 * 1_000 + since.tv_nsec as u64 / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_is_read_as_the_leader_wrote_it() {
        let refused = Outcome { number: 7, refusal: Some("no".to_owned()) };
        for outcome in [Ok(refused), Ok(Outcome { number: 0, refusal: None }), Err(Tried::NotDone)] {
            assert_eq!(read_reply(write_reply(outcome.clone())), outcome);
        }
        let doubt = Err(Tried::Unknown("late".to_owned()));
        assert_eq!(read_reply(write_reply(doubt.clone())), doubt);
        assert!(matches!(read_reply(ProposeReply::default()), Err(Tried::Unknown(_))), "of another release");
    }
}
