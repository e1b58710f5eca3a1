//! Who follows a leader that has died, at once. openraft waits for the leader's lease and then for each member's own
//! timeout; two members whose timeouts are close outvote each other, which costs seconds. Where it is known that the
//! leader does not answer, the members ask for votes as soon as the lease is over, one after the other in the order of
//! their ids: a later one outvotes an earlier one that lacked entries. openraft's own timeouts stay, for a leader of
//! which nothing is known.

use crate::manager::raft::member::{Raft, RaftMember};
use brickfs_common::ids::NodeId;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Another member may have heard the leader so much later.
const LEASE_MARGIN: Duration = Duration::from_millis(50);
/// How long each member has for its election: a vote is written to two disks and travels twice.
const TURN: Duration = Duration::from_millis(150);

/// How long after the leader was last heard a member asks for votes; none if it has none itself.
pub(super) fn compute_wait(
    voters: &BTreeSet<NodeId>,
    leader: NodeId,
    own: NodeId,
    lease: Duration,
) -> Option<Duration> {
    let place = voters.iter().filter(|node| **node != leader).position(|node| *node == own)?;
    Some(lease + LEASE_MARGIN + TURN * place as u32)
}

/// Makes a leader give way once it has lost its vote, until the member ends. openraft would let it lead as a learner, but
/// only voters have the CA key.
pub(super) async fn give_way_without_vote(raft: Raft) {
    let mut metrics = raft.metrics();
    let mut given_up = None;
    loop {
        let seen = metrics.borrow_and_update().clone();
        let voters: Vec<NodeId> = seen.committed_membership_config.membership().voter_ids().collect();
        let is_due = seen.state == ServerState::Leader
            && seen.membership_config == seen.committed_membership_config
            && !voters.contains(&seen.id);
        if let Some(voter) = voters.first()
            && is_due
            && given_up.replace(seen.vote) != Some(seen.vote)
        {
            // This ends its writes and heartbeats. The voters are not told, and elect one of themselves as after a failure.
            raft.trigger().transfer_leader(*voter).await.ok();
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

impl RaftMember {
    /// Starts an election at the request of a stopping leader, unless its term is over. Returns whether it did.
    pub async fn take_over(&self, term: u64) -> bool {
        let is_able = self.may_elect() && !self.is_retiring() && self.allowance().is_zero();
        let elects = is_able && self.status().term <= term;
        if elects {
            tracing::info!("the leader is stopping: starting an election");
            self.elect().await;
        }
        elects
    }

    /// This leader does not answer: asks for votes when it is this member's turn, unless the leader was heard again or
    /// another has asked.
    pub async fn succeed(&self, leader: NodeId) {
        let Some(wait) = compute_wait(&self.voters(), leader, self.node(), self.lease()) else { return };
        tokio::time::sleep_until((self.last_heard() + wait).into()).await;
        let is_silent = self.last_heard() + wait <= Instant::now();
        // openraft does what it is told to, also where it may not elect by itself.
        if is_silent && self.may_elect() && self.allowance().is_zero() && self.leader() == Some(leader) {
            tracing::info!(%leader, "the leader is unreachable: starting an election");
            self.elect().await;
            // Not twice: the election takes as long.
            tokio::time::sleep(TURN).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_ask_for_votes_one_after_the_other_when_the_lease_is_over() {
        let node = |number: u64| NodeId::from(number);
        let (voters, lease) = ((1..=4).map(node).collect(), Duration::from_millis(700));
        let wait = |own| compute_wait(&voters, node(2), node(own), lease).map(|wait| wait.as_millis());
        assert_eq!([1, 2, 3, 4, 5].map(wait), [Some(750), None, Some(900), Some(1050), None]);
    }
}
