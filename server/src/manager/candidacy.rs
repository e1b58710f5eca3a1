//! Whether this node may start an election, and how long it waits for disks. Both follow from the probes of the other nodes.

use crate::manager::node::Node;
use crate::manager::peers::look::Look;
use crate::manager::raft::{RaftStatus, Role};
use std::sync::Arc;
use std::time::Duration;

/// From this sync time on, openraft's own timeouts are too short.
const SLOW_SYNC: Duration = Duration::from_millis(150);
/// A disk that takes longer counts as hanging: nobody waits for it any longer than for one with this sync time.
const SYNC_MAX: Duration = Duration::from_secs(3);
/// A voter stops leading once a sync has taken this long.
const HUNG_SYNC: Duration = Duration::from_secs(10);
/// A new leader stores its vote and its first entry before it sends anything, and each may queue behind another sync.
const SILENT_SYNCS: u32 = 4;
/// How long a starting node that is the only voter waits for the others. It needs no votes, so only their answers can show
/// that its log was restored.
const PEERS_PATIENCE: Duration = Duration::from_secs(2);

/// Whether another node has applied an entry that this log lacks. Such a candidate can win only if voters have lost entries.
pub fn is_behind(own: &RaftStatus, others: &[Look]) -> bool {
    others.iter().any(|other| other.raft.applied > own.last_log)
}

impl Node {
    /// Adapts the Raft member to the voters' disks, and returns whether it may start an election.
    pub(super) fn review_candidacy(&self, running_for: Duration) -> bool {
        let (own, others) = (self.member.status(), self.peers.last_looks());
        let voters = others.iter().filter(|other| own.voters.contains(&other.node));
        let times = voters.map(|voter| Duration::from_millis(voter.store.sync_ms));
        let slowest = times.fold(self.member.db().sync_time(), Duration::max).min(SYNC_MAX);
        self.member.allow_for(if slowest < SLOW_SYNC { Duration::ZERO } else { slowest * SILENT_SYNCS });
        let votes_alone = own.voters.len() == 1 && own.role != Role::Leader;
        let awaits_peers = votes_alone && others.len() < self.peers.others().len() && running_for < PEERS_PATIENCE;
        !(awaits_peers || self.member.is_recovering() || is_behind(&own, &others))
    }

    /// Lets the other voters elect a leader while this node's disk hangs, because it then applies no command. Ending the
    /// heartbeats would not be enough: each proposal and each read would tell the others that their leader lives.
    pub(super) fn give_way_while_disk_hangs(&self) {
        let hangs = self.member.db().has_synced_for(HUNG_SYNC) && self.member.voters().len() > 1;
        match (self.peers.mute_raft(hangs), hangs) {
            (false, true) => tracing::warn!("the disk of the state directory hangs: this node cannot lead the cluster"),
            (true, false) => tracing::info!("the disk of the state directory responds again"),
            _ => (),
        }
    }

    /// A time limit for committing a command, extended while a voter's disk is slow.
    pub fn stretched(&self, limit: Duration) -> Duration {
        limit + 2 * self.member.allowance()
    }

    /// Runs the election timer for slow disks, until it is dropped.
    pub(super) async fn elect_on_slow_disks(self: Arc<Self>) {
        self.member.elect_on_slow_disks(|node| self.peers.is_known_away(node)).await;
    }
}
