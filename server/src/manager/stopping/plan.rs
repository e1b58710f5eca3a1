//! How a stopping node leaves one replica set. No I/O.
//!
//! ```text
//! primary ── PromotePrimary ─▶ backup ── the new primary serves ── RemoveMember ─▶ out
//! ```
//!
//! It takes two changes because the old primary must still be a member to grant a lease to the new one. That grant frees the
//! new primary from waiting out the old lease. A set that cannot spare the node is left as it is.

use crate::brick::host::status::Readiness;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, NodeId};
use brickfs_common::membership::set::{LeaveReason, Standing};
use brickfs_common::membership::transition::SetChange;
use std::collections::BTreeMap;

/// What a brick's node has just reported.
pub struct Condition {
    /// It is open, and has not failed.
    pub is_intact: bool,
    /// Some of its files are damaged or unreadable. It can hand over, but nothing is left to it.
    pub is_damaged: bool,
    /// It has found that the set's replicas differ, so any of them may have the only good version.
    pub knows_differences: bool,
    /// It has found that some of its fragments are missing or damaged.
    pub lacks_fragments: bool,
    /// It is recovering from a power loss.
    pub is_recovering: bool,
    /// The replicas that this primary has not yet brought up to date.
    pub behind: Vec<BrickId>,
    /// Releases before 0.3.0 do not report it.
    pub readiness: Option<Readiness>,
}

/// A brick whose node did not answer is missing.
pub type Conditions = BTreeMap<BrickId, Condition>;

/// What the stopping node does next about a set.
#[derive(PartialEq, Eq, Debug)]
pub enum Step {
    /// Nothing: it has left.
    Done,
    /// Nothing: it cannot leave, and the others treat its exit like a crash.
    Stay,
    /// It keeps serving, and asks again.
    Wait,
    /// It proposes this.
    Change(SetChange),
}

/// Why the set cannot rely on a brick, if so.
pub fn fault_of(set: &SetMap, brick: BrickId, conditions: &Conditions) -> Option<&'static str> {
    match conditions.get(&brick) {
        _ if set.recalled.is_some() || !set.in_sync.contains(&brick) => Some("is out of sync"),
        _ if set.held.contains_key(&brick) => Some("is held"),
        None => Some("does not answer"),
        Some(it) if !it.is_intact => Some("is offline"),
        Some(it) if it.is_damaged => Some("is damaged"),
        Some(_) if set.in_sync.iter().filter_map(|other| conditions.get(other)).any(|it| it.knows_differences) => {
            Some("may differ from the other replicas")
        }
        Some(it) if it.is_recovering => Some("is recovering from a power loss"),
        Some(it) if it.readiness.is_some_and(|it| it.is_stopping) => Some("is stopping"),
        Some(_) => None,
    }
}

/// The replicas that the set can rely on without `leaving`.
pub fn remaining(set: &SetMap, leaving: BrickId, conditions: &Conditions) -> Vec<BrickId> {
    let others = set.in_sync.iter().copied().filter(|brick| *brick != leaving);
    others.filter(|brick| fault_of(set, *brick, conditions).is_none()).collect()
}

/// Whether the primary holds its lease, and has verified that the in-sync replicas are up to date.
pub fn is_served(set: &SetMap, conditions: &Conditions) -> bool {
    conditions.get(&set.primary).is_some_and(|primary| {
        let are_current = !primary.behind.iter().any(|brick| set.in_sync.contains(brick));
        primary.is_intact && are_current && primary.readiness.is_none_or(|it| it.serves)
    })
}

/// See the file's header. `choose` picks the successor of a primary among the nodes that can take over.
pub fn next_step(
    set: &SetMap,
    leaving: BrickId,
    conditions: &Conditions,
    choose: impl FnOnce(Vec<NodeId>) -> Option<NodeId>,
) -> Step {
    let leave = Step::Change(SetChange::RemoveMember { brick: leaving, reason: LeaveReason::Lost, successor: None });
    match set.standing(leaving) {
        None | Some(Standing::Out) => return Step::Done,
        // The primary already waits for a replica that is about to join.
        Some(Standing::CatchingUp) => return leave,
        Some(Standing::InSync) => (),
    }
    let mut remaining = remaining(set, leaving, conditions);
    let is_intact = |brick| conditions.get(&brick).is_some_and(|it| it.is_intact);
    if remaining.len() < set.min_in_sync() || !is_intact(leaving) || !is_intact(set.primary) {
        return Step::Stay;
    }
    if !is_served(set, conditions) {
        return Step::Wait;
    }
    if set.primary != leaving {
        return leave;
    }
    remaining.retain(|brick| conditions[brick].readiness.is_none_or(|it| it.can_take_over));
    let able = || remaining.iter().filter_map(|brick| set.member(*brick));
    let chosen = choose(able().map(|member| member.node).collect());
    match able().find(|member| Some(member.node) == chosen) {
        Some(member) => Step::Change(SetChange::PromotePrimary { brick: member.brick }),
        None => Step::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::cluster::map::MemberMap;
    use brickfs_common::ids::SetId;
    use brickfs_common::membership::transition::apply_change;

    const A: BrickId = BrickId([0; 16]);
    const B: BrickId = BrickId([1; 16]);
    const READY: Readiness = Readiness { serves: true, can_take_over: true, is_stopping: false };

    fn well(readiness: Readiness) -> Condition {
        Condition {
            is_intact: true,
            is_damaged: false,
            knows_differences: false,
            lacks_fragments: false,
            is_recovering: false,
            behind: Vec::new(),
            readiness: Some(readiness),
        }
    }

    /// A is the primary.
    fn pair() -> SetMap {
        let (node_name, path) = (String::new(), String::new());
        let a = MemberMap { brick: A, incarnation: 1, node: NodeId(A.0), node_name, path };
        SetMap::first(SetId(0), vec![a.clone(), MemberMap { brick: B, node: NodeId(B.0), ..a }])
    }

    fn step_of_a(set: &SetMap, b: Condition) -> Step {
        next_step(set, A, &[(A, well(Readiness { is_stopping: true, ..READY })), (B, b)].into(), |mut nodes| {
            nodes.pop()
        })
    }

    fn advance(set: &SetMap) -> SetMap {
        let Step::Change(change) = step_of_a(set, well(READY)) else { panic!("no change of {set:?}") };
        apply_change(set, set.epoch, &change).unwrap()
    }

    #[test]
    fn a_primary_leaves_only_after_its_successor_serves() {
        assert_eq!(step_of_a(&pair(), well(Readiness { can_take_over: false, ..READY })), Step::Wait);
        let promoted = advance(&pair());
        assert_eq!((promoted.primary, promoted.in_sync.len()), (B, 2));
        assert_eq!(step_of_a(&promoted, well(Readiness { serves: false, ..READY })), Step::Wait);
        assert_eq!(step_of_a(&promoted, Condition { behind: vec![A], readiness: None, ..well(READY) }), Step::Wait);
        let left = advance(&promoted);
        assert_eq!((step_of_a(&left, well(READY)), left.in_sync), (Step::Done, vec![B]));
    }

    #[test]
    fn a_damaged_primary_hands_over_unless_the_replicas_are_known_to_differ() {
        let step = |a| next_step(&pair(), A, &[(A, a), (B, well(READY))].into(), |mut nodes| nodes.pop());
        let promotion = Step::Change(SetChange::PromotePrimary { brick: B });
        assert_eq!(step(Condition { is_damaged: true, ..well(READY) }), promotion);
        assert_eq!(step(Condition { knows_differences: true, ..well(READY) }), Step::Stay);
    }

    #[test]
    fn a_set_is_never_left_to_a_doubtful_replica() {
        for set in [pair(), advance(&pair())] {
            assert_eq!(next_step(&set, A, &[(A, well(READY))].into(), |_| None), Step::Stay);
            assert_eq!(step_of_a(&set, Condition { is_intact: false, ..well(READY) }), Step::Stay);
            assert_eq!(step_of_a(&set, Condition { is_damaged: true, ..well(READY) }), Step::Stay);
            assert_eq!(step_of_a(&set, Condition { is_recovering: true, ..well(READY) }), Step::Stay);
            assert_eq!(step_of_a(&set, well(Readiness { is_stopping: true, ..READY })), Step::Stay);
            assert_eq!(step_of_a(&SetMap { least: Some(2), ..set }, well(READY)), Step::Stay);
        }
    }
}
