//! Elections while a voter's disk is slow.
//!
//! Heartbeats can wait for a slow disk, and openraft gives a voter only 400 ms to store a vote. Its timeouts cannot
//! change at run time. So while `RaftMember::allowance` is not zero its election timer is off, and this one runs instead:
//!
//! ```text
//! no leader heard, no vote changed ─▶ ask for the votes of the next term, and wait as long as the disks need
//!                                  ─▶ start openraft's election: the voters have stored that vote, and answer at once
//! ```
//!
//! The first round is an ordinary vote request whose answers are not counted, so Raft's safety does not depend on it.

use crate::manager::raft::member::RaftMember;
use crate::manager::raft::succession::compute_wait;
use crate::manager::raft::types::Vote;
use crate::manager::ticks::every;
use brickfs_common::ids::NodeId;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);

impl RaftMember {
    /// Runs the election timer until it is dropped. `is_away` tells whether a node is known to be unreachable.
    pub async fn elect_on_slow_disks(&self, is_away: impl Fn(NodeId) -> bool) {
        let mut ticks = every(INTERVAL);
        let (mut vote, mut quiet_since) = (self.vote(), Instant::now());
        loop {
            ticks.tick().await;
            // A running sync may be that of a vote which the metrics do not show yet.
            if std::mem::replace(&mut vote, self.vote()) != vote || self.db().is_syncing() {
                quiet_since = Instant::now();
            }
            let chosen = vote.leader_id.node_id;
            let leads = vote.is_committed() && chosen == self.node();
            if leads || self.allowance().is_zero() || !self.may_elect() {
                continue;
            }
            // No voter is left out of the order: the last candidate may be this member.
            let Some(turn) = compute_wait(&self.voters(), NodeId::default(), self.node(), self.lease()) else {
                continue;
            };
            let wait = if is_away(chosen) { turn } else { turn + self.lease() + self.allowance() };
            if quiet_since.max(self.last_heard()).elapsed() >= wait {
                self.campaign(vote).await;
                quiet_since = Instant::now();
            }
        }
    }

    async fn campaign(&self, before: Vote) {
        let (voters, started) = (self.voters(), Instant::now());
        let (vote, limit) = (Vote::new(before.leader_id.term + 1, self.node()), self.lease() + self.allowance());
        let others = voters.iter().filter(|voter| **voter != self.node());
        let answers: FuturesUnordered<_> = others.map(|voter| self.ask_for_vote(*voter, vote, limit)).collect();
        answers.filter(|is_granted| std::future::ready(*is_granted)).take(voters.len() / 2).count().await;
        // Also after refusals: only openraft's own election learns a higher term from them.
        if self.vote() == before && self.last_heard() < started && !self.db().is_syncing() {
            tracing::info!("no leader is heard and a voter's disk is slow: starting an election");
            self.elect().await;
        }
    }
}
