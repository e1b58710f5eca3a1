//! What can be asked of a set's membership, and what always holds of it.

use crate::cluster::map::{Incoming, MemberMap, SetMap};
use crate::ids::{BrickId, NodeId, SetId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Why a member leaves in_sync.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaveReason {
    /// Nobody reaches it.
    Lost,
    /// Its disk failed a flush, or an effect that others applied (R8). It comes back by a catch-up, or by
    /// `SetChange::Recovered`.
    Failed,
    /// It is too slow (PROTOCOL 38).
    Slow,
    /// It alone has no space left (PROTOCOL 22).
    Full,
    /// What it has is not what the primary has: found by a compare.
    Differs,
}

/// A reset by an operator who accepted a loss (PROTOCOL 23).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetReset {
    /// The epoch that began with it.
    pub epoch: u64,
    /// The member whose contents are the set's since.
    pub from: BrickId,
    /// Always none: no brick notes when its last change was acknowledged. It is part of what is stored.
    pub last_acked_ms: Option<u64>,
}

/// How a member stands to its set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// It has every acknowledged change.
    InSync,
    /// It is being brought there.
    CatchingUp,
    /// It may be any way behind.
    Out,
}

/// The epoch in which a set begins: nobody but its primary of now has led it then.
pub const FIRST_EPOCH: u64 = 1;

/// The fewest members by which a set of so many acknowledges a change: one of two, else a majority.
pub fn min_in_sync(members: usize) -> usize {
    match members {
        0..=2 => 1,
        _ => members / 2 + 1,
    }
}

impl SetMap {
    /// A new set: everybody in sync, the first member leads.
    pub fn first(id: SetId, members: Vec<MemberMap>) -> SetMap {
        SetMap::led_by(id, members, 0)
    }

    /// A new set: everybody in sync, the member of this index leads.
    pub fn led_by(id: SetId, members: Vec<MemberMap>, leader: usize) -> SetMap {
        SetMap {
            id,
            epoch: FIRST_EPOCH,
            primary: members[leader].brick,
            in_sync: members.iter().map(|member| member.brick).collect(),
            members,
            catching_up: Vec::new(),
            held: BTreeMap::new(),
            last_reset: None,
            least: None,
            left: BTreeMap::new(),
            incoming: None,
            fresh: BTreeSet::new(),
            added: BTreeSet::new(),
            recalled: None,
        }
    }

    /// Every brick that the set has to do with: the members, and the one that is to take a member's place.
    pub fn bricks(&self) -> impl Iterator<Item = &MemberMap> {
        self.members.iter().chain(self.incoming.iter().map(|incoming| &incoming.member))
    }

    /// See `bricks`.
    pub fn bricks_mut(&mut self) -> impl Iterator<Item = &mut MemberMap> {
        self.members.iter_mut().chain(self.incoming.iter_mut().map(|incoming| &mut incoming.member))
    }

    /// The brick of this id.
    pub fn member(&self, brick: BrickId) -> Option<&MemberMap> {
        self.bricks().find(|member| member.brick == brick)
    }

    /// The brick on a node: a set has one member there at most. If its replacement is there too, this is the member.
    pub fn member_on(&self, node: NodeId) -> Option<&MemberMap> {
        self.bricks().find(|member| member.node == node)
    }

    /// How a brick stands to the set, `None` if it is not of it.
    pub fn standing(&self, brick: BrickId) -> Option<Standing> {
        self.member(brick)?;
        Some(match (self.in_sync.contains(&brick), self.catching_up.contains(&brick)) {
            (true, _) => Standing::InSync,
            (false, true) => Standing::CatchingUp,
            (false, false) => Standing::Out,
        })
    }

    /// The fewest members by which this set acknowledges a change: what the volume's option says, else what is usual.
    pub fn min_in_sync(&self) -> usize {
        let count = self.members.len();
        let usual = min_in_sync(count.saturating_sub(self.added.len()));
        self.least.map_or(usual, |least| usize::from(least).clamp(1, count.max(1)))
    }

    /// Whether every member is in sync and none of them is held.
    pub fn is_whole(&self) -> bool {
        self.recalled.is_none() && self.held.is_empty() && self.in_sync.len() == self.members.len()
    }

    /// Whether the set takes no changes: a member that it needs is known to be lost or broken, or it was
    /// reset and the others are not back yet (PROTOCOL 23), or nobody knows who is in sync since a restore.
    pub fn is_read_only(&self) -> bool {
        self.recalled.is_some() || !self.held.is_empty() || self.in_sync.len() < self.min_in_sync()
    }

    /// The members that may lead after `lost`, in order of preference: in sync (R4) and not held.
    pub fn successors(&self, lost: BrickId) -> impl Iterator<Item = &MemberMap> {
        let may_lead = move |brick: &BrickId| *brick != lost && !self.held.contains_key(brick);
        self.in_sync.iter().filter(move |brick| may_lead(brick)).filter_map(|brick| self.member(*brick))
    }

    /// What always holds; a broken one is our own mistake.
    pub(super) fn check(&self) {
        let known = |brick: &BrickId| self.member(*brick).is_some();
        assert!(self.in_sync.contains(&self.primary), "the primary is in sync: {self:?}");
        assert!(self.in_sync.iter().all(known) && self.catching_up.iter().all(known), "members: {self:?}");
        assert!(!self.catching_up.iter().any(|brick| self.in_sync.contains(brick)), "one standing: {self:?}");
        assert!(self.held.keys().all(|brick| self.in_sync.contains(brick)), "held are in sync: {self:?}");
        assert!(self.fresh.iter().all(|b| known(b) && !self.in_sync.contains(b)), "fresh are not: {self:?}");
        assert!(self.added.is_subset(&self.fresh), "added members are fresh: {self:?}");
        let is_member = |brick: BrickId| self.members.iter().any(|member| member.brick == brick);
        let fits = |incoming: &Incoming| is_member(incoming.replaces) && !is_member(incoming.member.brick);
        assert!(self.incoming.as_ref().is_none_or(fits), "one place for each: {self:?}");
    }
}
