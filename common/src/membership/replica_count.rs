//! Adds members to a replica set and removes members from it.
//!
//! A new member starts out of sync and `fresh`, so the ordinary catch-up copies everything to it before `JoinInSync` admits it.
//! Until then it is also in `SetMap::added` and does not count for the default quorum. Otherwise a set that grows from one
//! replica to three would refuse writes for as long as the first copy takes. Each join raises the quorum by at most one and adds
//! one member in sync, so a join never blocks a writable set.
//!
//! Both changes start a new epoch. A removed member therefore stops being needed, and hands over the lead, under the same lease
//! rules as a member that `RemoveMember` takes out.

use crate::cluster::map::{MemberMap, SetMap};
use crate::ids::BrickId;
use crate::membership::left::{Left, LeftReason, note_left};
use crate::membership::refusal::SetRefusal;
use crate::membership::transition::settle;
use std::collections::BTreeSet;

fn check_steady(set: &SetMap) -> Result<(), SetRefusal> {
    set.check();
    if set.recalled.is_some() {
        return Err(SetRefusal::Restored);
    }
    match &set.incoming {
        Some(incoming) => Err(SetRefusal::ReplacingAlready { old: incoming.replaces, new: incoming.member.brick }),
        None => Ok(()),
    }
}

/// The members that are in sync and not known to be lost or broken.
pub fn good_members(set: &SetMap) -> impl Iterator<Item = &MemberMap> {
    set.members.iter().filter(|member| set.in_sync.contains(&member.brick) && !set.held.contains_key(&member.brick))
}

/// The set with more members, none of which is in sync yet.
pub fn add_members(set: &SetMap, new: &[MemberMap], now_ms: u64) -> Result<SetMap, SetRefusal> {
    check_steady(set)?;
    if good_members(set).next().is_none() {
        return Err(SetRefusal::NobodyToCopyFrom);
    }
    let mut next = SetMap { epoch: set.epoch + 1, ..set.clone() };
    for member in new {
        if let Some(other) = next.member_on(member.node) {
            return Err(SetRefusal::SameNode(other.brick));
        }
        next.members.push(member.clone());
        next.fresh.insert(member.brick);
        next.added.insert(member.brick);
        // Older mounts parse the map, so it holds only reasons that they know. The status report shows `Added`.
        next.left.insert(member.brick, Left { reason: LeftReason::Renewed, at_ms: now_ms, epoch: next.epoch });
    }
    next.check();
    Ok(next)
}

/// The set without these members. Refused unless a good member remains and a writable set stays writable.
pub fn remove_members(set: &SetMap, removed: &BTreeSet<BrickId>, now_ms: u64) -> Result<SetMap, SetRefusal> {
    check_steady(set)?;
    let stays = |brick: &BrickId| !removed.contains(brick);
    let needed = set.in_sync.iter().copied().find(|brick| !stays(brick));
    let Some(successor) = good_members(set).map(|member| member.brick).find(stays) else {
        return Err(needed.map_or(SetRefusal::NobodyToCopyFrom, SetRefusal::LastGoodReplica));
    };
    let mut next = SetMap { epoch: set.epoch + 1, ..set.clone() };
    next.members.retain(|member| stays(&member.brick));
    next.in_sync.retain(stays);
    next.catching_up.retain(stays);
    next.held.retain(|brick, _| stays(brick));
    next.fresh.retain(stays);
    if !stays(&set.primary) {
        next.primary = successor;
    }
    settle(&mut next);
    if let Some(brick) = needed.filter(|_| next.is_read_only() && !set.is_read_only()) {
        return Err(SetRefusal::QuorumNeeds(brick));
    }
    note_left(set, &mut next, None, now_ms);
    next.check();
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::membership::recall::begin_recall;
    use crate::membership::set::LeaveReason;
    use crate::membership::transition::{SetChange, apply_change, apply_least};
    use crate::sim::new_set;

    fn id(number: u8) -> BrickId {
        BrickId([number; 16])
    }

    fn grown(set: &SetMap, numbers: &[u8]) -> SetMap {
        let member = |n: &u8| MemberMap { brick: id(*n), node: NodeId([100 + n; 16]), ..set.members[0].clone() };
        add_members(set, &numbers.iter().map(member).collect::<Vec<_>>(), 5).unwrap()
    }

    fn run(set: &SetMap, change: SetChange) -> SetMap {
        apply_change(set, set.epoch, &change).unwrap()
    }

    fn joined(set: &SetMap, number: u8) -> SetMap {
        let (brick, incarnation) = (id(number), set.member(id(number)).unwrap().incarnation);
        run(&run(set, SetChange::StartCatchUp { brick, incarnation }), SetChange::JoinInSync { brick, incarnation })
    }

    fn lost(set: &SetMap, number: u8) -> SetMap {
        run(set, SetChange::RemoveMember { brick: id(number), reason: LeaveReason::Lost, successor: None })
    }

    fn without(set: &SetMap, numbers: &[u8]) -> Result<SetMap, SetRefusal> {
        remove_members(set, &numbers.iter().copied().map(id).collect(), 5)
    }

    #[test]
    fn the_quorum_grows_as_new_members_join() {
        let mut set = grown(&new_set(1), &[1, 2, 3, 4]);
        let promote = SetChange::PromotePrimary { brick: id(1) };
        assert_eq!(apply_change(&set, set.epoch, &promote), Err(SetRefusal::CannotLead(id(1))));
        for (number, quorum) in [(1, 1), (2, 1), (3, 2), (4, 3)] {
            assert_eq!((set.min_in_sync(), set.is_read_only(), set.is_whole()), (quorum, false, false));
            set = joined(&set, number);
        }
        assert!(set.is_whole() && set.min_in_sync() == 3 && set.added.is_empty() && set.fresh.is_empty());
    }

    #[test]
    fn an_explicit_minimum_is_not_lowered_by_members_that_have_not_joined() {
        let set = grown(&apply_least(&new_set(2), Some(2)), &[2]);
        assert_eq!(without(&set, &[1]), Err(SetRefusal::QuorumNeeds(id(1))));
        assert!(apply_least(&set, Some(3)).is_read_only());
        assert!(without(&set, &[2]).unwrap().added.is_empty());
    }

    #[test]
    fn a_removal_keeps_a_good_replica_and_the_quorum() {
        assert_eq!(without(&lost(&new_set(2), 1), &[0]), Err(SetRefusal::LastGoodReplica(id(0))));
        assert_eq!(without(&grown(&new_set(1), &[1]), &[0]), Err(SetRefusal::LastGoodReplica(id(0))));
        assert_eq!(without(&lost(&lost(&new_set(5), 4), 3), &[2]), Err(SetRefusal::QuorumNeeds(id(2))));
        let shrunk = without(&new_set(3), &[0]).unwrap();
        assert_eq!((shrunk.primary, shrunk.epoch, shrunk.is_whole()), (id(1), 2, true));
        let blocked = lost(&lost(&new_set(3), 2), 1);
        assert_eq!(without(&blocked, &[0]), Err(SetRefusal::LastGoodReplica(id(0))));
        assert!(blocked.is_read_only() && !without(&blocked, &[2]).unwrap().is_read_only());
    }

    #[test]
    fn a_restore_does_not_take_an_unused_new_member_for_a_copy() {
        let mut set = grown(&new_set(1), &[1]);
        begin_recall(&mut set);
        for brick in [id(0), id(1)] {
            let incarnation = set.member(brick).unwrap().incarnation;
            set = run(&set, SetChange::Recall { brick, incarnation, epoch: 0, in_sync: Some(0) });
        }
        assert_eq!((set.recalled, set.in_sync), (None, vec![id(0)]));
    }
}
