//! What the leader of the cluster decides of one set by who is heard: whom it loses, who leads, who is back. Its tests are
//! those of `cluster::set_care`, which decides for all sets, and the histories of `sim`.
//!
//! The leader's own ear is one of several. A cut need not be whole: it may not hear a member that the set's primary hears
//! well, or hear one that the primary does not. Whether a set goes on is decided by what its primary hears, so where the
//! leader hears the primary, the primary's word counts:
//!
//! | leader hears the member | leader hears the primary, which hears the member | |
//! |---|---|---|
//! | yes or no | yes | it stays; it is back if it was held |
//! | no, and for long enough | no | it leaves, or is held where the set cannot do without it |
//! | yes | no | the primary asks for its removal (`ChangeSet`); it is not back before the primary hears it |
//! | yes | the primary is not heard | it is back if it was held |
//!
//! A primary that the leader does not hear is lost, whoever else hears it: nobody can tell whether its set knows what is
//! committed. Where nobody can take over it is held, and the other members stay as they are.

use crate::cluster::map::SetMap;
use crate::ids::{BrickId, NodeId};
use crate::membership::set::LeaveReason;
use crate::membership::transition::{SetChange, apply_change};
use std::collections::{BTreeMap, BTreeSet};

/// Who hears whom. A node that is in neither `heard` nor `lost` is looked at again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Heard {
    /// The nodes that answer the leader, itself counted while it serves.
    pub heard: BTreeSet<NodeId>,
    /// Those that have been silent for so long that they count as lost.
    pub lost: BTreeSet<NodeId>,
    /// Whom each node that is heard hears, as it said last.
    pub hears: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// Bricks whose nodes answer, but say that the disk is missing or hangs.
    pub unserved: BTreeSet<BrickId>,
}

impl Heard {
    /// What the set's primary says of another member's node; none if the leader does not hear the primary, or where the
    /// node is the primary's own.
    fn primary_hears(&self, set: &SetMap, node: NodeId) -> Option<bool> {
        let primary = set.member(set.primary)?.node;
        let says = primary != node && self.heard.contains(&primary);
        says.then(|| self.hears.get(&primary).is_some_and(|hears| hears.contains(&node)))
    }

    /// Whether the set is to lose its members on a node that is lost. Where the primary is lost and nobody can take over, the
    /// others stay: the set does not go on without one of them, and each that is in sync may be the one that comes back
    /// (R4).
    pub fn loses(&self, set: &SetMap, node: NodeId) -> bool {
        let leads = set.member(set.primary).is_some_and(|primary| primary.node == node);
        self.lost.contains(&node) && (leads || self.primary_hears(set, node) == Some(false))
    }

    /// Whether a member on this node can be there for the set.
    pub fn is_there(&self, set: &SetMap, node: NodeId) -> bool {
        self.primary_hears(set, node).unwrap_or_else(|| self.heard.contains(&node))
    }
}

/// What brings a set on whose members are held, if anything does.
/// `may_return` says of a member that was held whether it has waited long enough.
pub fn choose_change(set: &SetMap, heard: &Heard, may_return: impl Fn(BrickId) -> bool) -> Option<SetChange> {
    // A brick without a disk would drop out again at once, and each change of primary starts an epoch.
    let is_served = |brick: &&BrickId| !heard.unserved.contains(*brick);
    // The primary first: it goes on with what it has.
    let mut held: Vec<BrickId> = set.held.keys().filter(is_served).copied().collect();
    held.sort_by_key(|brick| *brick != set.primary);
    let is_there = |brick: &BrickId| set.member(*brick).is_some_and(|member| heard.is_there(set, member.node));
    let is_back =
        |brick: &&BrickId| set.held.get(brick) == Some(&LeaveReason::Lost) && is_there(brick) && may_return(**brick);
    if let Some(brick) = held.iter().find(is_back) {
        return Some(SetChange::MemberBack { brick: *brick });
    }
    if !set.held.contains_key(&set.primary) {
        return None;
    }
    let hears_leader = |brick: &&BrickId| set.member(**brick).is_some_and(|member| heard.heard.contains(&member.node));
    let mut fit: Vec<BrickId> = set.in_sync.iter().filter(hears_leader).filter(is_served).copied().collect();
    fit.sort_by_key(|brick| set.held.contains_key(brick));
    let promotes = |brick| SetChange::PromotePrimary { brick };
    fit.into_iter().map(promotes).find(|change| apply_change(set, set.epoch, change).is_ok())
}
