//! Notices nodes that answer, but have stopped following the Raft log. That happens if the disk of a state directory
//! hangs, or if a node cannot decode an entry. Such a voter no longer counts towards the majority.

use crate::manager::raft::{RaftStatus, Role};
use brickfs_common::ids::NodeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A node may apply nothing for this long while it is behind. The installation of a snapshot takes 10 s at most.
const PATIENCE: Duration = Duration::from_secs(15);

/// The nodes that are behind, each with its last applied entry and the time since which it has been behind at that entry.
#[derive(Default)]
pub(super) struct LogProgress(BTreeMap<NodeId, (Option<u64>, Instant)>);

impl LogProgress {
    /// Takes the statuses of all reachable nodes.
    pub(super) fn note(&mut self, statuses: &[RaftStatus], now: Instant) {
        let last = last_entry(statuses);
        let behind = statuses.iter().filter(|status| status.role != Role::Stopped && status.applied < last);
        let entry = |status: &RaftStatus| {
            let unchanged = self.0.get(&status.node).filter(|(applied, _)| *applied == status.applied);
            (status.node, unchanged.copied().unwrap_or((status.applied, now)))
        };
        self.0 = behind.map(entry).collect();
    }

    /// Whether the node with this status has been behind for too long without applying an entry.
    pub(super) fn is_stuck(&self, status: &RaftStatus, now: Instant) -> bool {
        self.0.get(&status.node).is_some_and(|(applied, since)| *applied == status.applied && now - *since >= PATIENCE)
    }
}

/// The last entry that the newest leader has proposed. The followers count because the leader's own disk may be the one
/// that hangs. Other nodes do not, because they may have a longer log that the cluster has given up.
fn last_entry(statuses: &[RaftStatus]) -> Option<u64> {
    let leader = statuses.iter().filter(|status| status.leader == Some(status.node)).max_by_key(|it| it.term)?;
    let led = statuses.iter().filter(|status| (status.term, status.leader) == (leader.term, leader.leader));
    led.filter_map(|status| status.last_log).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A node that follows node 1 in term 1.
    fn status(node: u8, applied: u64) -> RaftStatus {
        RaftStatus {
            node: NodeId([node; 16]),
            term: 1,
            voted_for: None,
            leader: Some(NodeId([1; 16])),
            leader_age_ms: None,
            role: if node == 1 { Role::Leader } else { Role::Follower },
            last_log: Some(applied),
            last_log_term: Some(1),
            committed: Some(applied),
            applied: Some(applied),
            snapshot: None,
            purged: None,
            voters: BTreeSet::new(),
            learners: BTreeSet::new(),
            is_changing_voters: false,
            quorum_age_ms: None,
            followers: BTreeMap::new(),
            fault: None,
        }
    }

    /// The nodes that are stuck after these rounds, between which the whole patience passes.
    fn stuck_after(rounds: &[&[RaftStatus]]) -> Vec<u8> {
        let (mut progress, mut now) = (LogProgress::default(), Instant::now());
        for statuses in rounds {
            now += PATIENCE;
            progress.note(statuses, now);
        }
        let stuck = rounds[rounds.len() - 1].iter().filter(|status| progress.is_stuck(status, now));
        stuck.map(|status| status.node.0[0]).collect()
    }

    #[test]
    fn a_node_is_stuck_once_it_has_been_behind_without_progress() {
        let (level, behind) = (&[status(1, 5), status(2, 5)], &[status(1, 9), status(2, 5)]);
        assert!(stuck_after(&[level, level, behind]).is_empty(), "idle time counts as time behind");
        assert_eq!(stuck_after(&[level, behind, behind]), [2]);
        assert!(stuck_after(&[behind, &[status(1, 20), status(2, 6)]]).is_empty(), "a slow node counts as stuck");
        assert!(stuck_after(&[behind, &[status(1, 9)], behind]).is_empty(), "an outage counts as time behind");
    }

    #[test]
    fn a_leader_that_applies_nothing_is_stuck() {
        let round = &[status(1, 5), status(2, 9), status(3, 9)];
        assert_eq!(stuck_after(&[round, round]), [1]);
    }

    #[test]
    fn the_longer_log_of_another_term_leaves_nobody_behind() {
        let round = &[status(1, 5), status(2, 5), RaftStatus { term: 0, ..status(3, 9) }];
        assert!(stuck_after(&[round, round]).is_empty());
    }
}
