//! Another brick in the place of one, and another disk for one. An operator's words: they name no epoch, since they are
//! right in each in which they are not refused.

use crate::command::volume::check_new_brick;
use crate::command::{NewBrick, Refusal};
use crate::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{BrickId, VolumeId};
use brickfs_common::membership::left::note_left;
use brickfs_common::membership::replace::{begin_replace_at_version, end_replace};
use brickfs_common::membership::transition::{SetChange, SetRefusal, apply_change};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A brick that is to take the place of another one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceBrick {
    /// Whose place.
    pub old: BrickAt,
    /// The new one. Its weight does not count: slots stay where they are.
    pub new: NewBrick,
}

/// A brick of a volume as somebody who looked knew it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrickAt {
    /// The volume.
    pub volume: VolumeId,
    /// The brick.
    pub brick: BrickId,
    /// The time of the sender, in milliseconds since 1970, for what is shown of it.
    pub now_ms: u64,
}

/// Changes the set that a brick is in.
fn change_set(
    state: &mut ClusterState,
    at: &BrickAt,
    change: impl FnOnce(&VolumeState, &SetMap) -> Result<SetMap, Refusal>,
) -> Result<(), Refusal> {
    let volume = state.volumes.values_mut().find(|volume| volume.map.id == at.volume);
    let volume = volume.ok_or_else(|| Refusal::NoSuchVolume(at.volume.to_string()))?;
    let index = volume.map.sets.iter().position(|set| set.member(at.brick).is_some());
    let name = || volume.map.name.clone();
    let index = index.ok_or_else(|| Refusal::NoSuchBrick { volume: name(), brick: at.brick })?;
    let old = &volume.map.sets[index];
    if old.members.len() == 1 {
        return Err(Refusal::OneCopy(name()));
    }
    let next = change(volume, old)?;
    Arc::make_mut(volume).map.sets[index] = next;
    Ok(())
}

fn refused(volume: &VolumeState, set: &SetMap, reason: SetRefusal) -> Refusal {
    Refusal::Set { volume: volume.map.name.clone(), set: set.id, reason }
}

pub(super) fn begin(state: &mut ClusterState, replace: &ReplaceBrick) -> Result<(), Refusal> {
    check_new_brick(state, &replace.new)?;
    let NewBrick { brick, node, ref path, .. } = replace.new;
    let node_name = state.nodes.get(&node).map(|node| node.name.clone()).unwrap_or_default();
    let new = MemberMap { brick, incarnation: 1, node, node_name, path: path.clone() };
    let version = state.cluster_version;
    change_set(state, &replace.old, |volume, set| {
        if !volume.started {
            return Err(Refusal::NotStarted(volume.map.name.clone()));
        }
        super::coding::check_replacement(volume, set, replace.old.brick, &new)?;
        let next = begin_replace_at_version(version, set, replace.old.brick, new, replace.old.now_ms);
        let mut next = next.map_err(|reason| refused(volume, set, reason))?;
        note_left(set, &mut next, None, replace.old.now_ms);
        Ok(next)
    })
}

pub(super) fn end(state: &mut ClusterState, at: &BrickAt) -> Result<(), Refusal> {
    change_set(state, at, |volume, set| end_replace(set, at.brick).map_err(|reason| refused(volume, set, reason)))
}

pub(super) fn renew(state: &mut ClusterState, at: &BrickAt) -> Result<(), Refusal> {
    change_set(state, at, |volume, set| {
        let incarnation = set.member(at.brick).map_or(0, |member| member.incarnation);
        let successor = set.successors(at.brick).next().map(|member| member.brick);
        let change = SetChange::RenewBrick { brick: at.brick, incarnation, successor };
        let mut next = apply_change(set, set.epoch, &change).map_err(|reason| refused(volume, set, reason))?;
        note_left(set, &mut next, Some(&change), at.now_ms);
        Ok(next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CreateVolume, apply};
    use crate::state::NodeState;
    use brickfs_common::ids::{ClusterId, NodeId};
    use brickfs_common::membership::set::Standing;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn brick(number: u8, on: u8) -> NewBrick {
        NewBrick { brick: BrickId([number; 16]), node: node(on), path: format!("/b/{number}"), weight: 1 }
    }

    /// Three nodes, and a started volume with copies on the first two.
    fn state(replica: u16) -> ClusterState {
        let mut state = ClusterState::of_one_node(ClusterId([9; 16]), node(1), "n1");
        state.nodes = (1..=3).map(|i| (node(i), NodeState::first(&format!("n{i}"), Vec::new()))).collect();
        let bricks = (1..=replica as u8).map(|i| brick(i, i)).collect();
        let create = CreateVolume { name: "v".into(), id: VOLUME, replica, stripe: 1, force: false, bricks };
        let made = apply(&state, &Command::CreateVolume(create)).unwrap();
        apply(&made, &Command::StartVolume { name: "v".into() }).unwrap()
    }

    fn at(number: u8) -> BrickAt {
        BrickAt { volume: VOLUME, brick: BrickId([number; 16]), now_ms: 5 }
    }

    fn replace(old: u8, new: NewBrick) -> Command {
        Command::ReplaceBrick(ReplaceBrick { old: at(old), new })
    }

    #[test] // R7
    fn an_operators_words_are_refused_with_nothing_changed_where_they_cannot_be_done() {
        let state = state(2);
        let refused = |state: &ClusterState, command: &Command| apply(state, command).unwrap_err().to_string();
        assert!(refused(&state, &replace(9, brick(3, 3))).contains("no brick"));
        assert!(refused(&state, &replace(1, brick(3, 2))).contains("has no brick of this set"));
        assert!(refused(&state, &replace(1, brick(2, 3))).contains("in use already"));
        assert!(refused(&state, &replace(1, NewBrick { path: "/b/2/x".into(), ..brick(3, 2) })).contains("is in"));
        assert!(refused(&state, &Command::EndReplace(at(1))).contains("not being replaced"));
        let stopped = apply(&state, &Command::StopVolume { name: "v".into() }).unwrap();
        assert!(refused(&stopped, &replace(1, brick(3, 3))).contains("not started"));
        let one = self::state(1);
        assert!(refused(&one, &replace(1, brick(3, 3))).contains("not replicated"));
        assert!(refused(&one, &Command::RenewBrick(at(1))).contains("not replicated"));
        let old = ClusterState { cluster_version: 3, ..state };
        assert!(refused(&old, &Command::RenewBrick(at(1))).contains("cluster version"));
    }

    #[test]
    fn a_brick_stays_in_sync_while_its_own_node_fills_its_replacement() {
        let at_version =
            |cluster_version| apply(&ClusterState { cluster_version, ..state(2) }, &replace(1, brick(3, 1)));
        assert!(at_version(8).unwrap_err().to_string().contains("cluster version 9"));
        let next = at_version(9).unwrap();
        let set = &next.volumes["v"].map.sets[0];
        assert!(set.is_whole() && set.incoming.is_some());
        assert_eq!(set.member_on(node(1)).unwrap().brick, BrickId([1; 16]));
    }

    #[test]
    fn a_brick_on_its_way_counts_as_one_of_its_node() {
        let state = apply(&state(2), &replace(1, brick(3, 3))).unwrap();
        assert_eq!(state.bricks().count(), 3);
        let set = &state.volumes["v"].map.sets[0];
        assert_eq!((set.standing(BrickId([3; 16])), set.epoch, set.is_whole()), (Some(Standing::Out), 1, true));
        assert!(apply(&state, &Command::RemoveNode { node: node(3), now_ms: 1 }).is_err());
        let renamed = apply(&state, &Command::RenameNode { node: node(3), name: "other".into() }).unwrap();
        assert_eq!(renamed.volumes["v"].map.sets[0].incoming.as_ref().unwrap().member.node_name, "other");
        assert!(apply(&state, &replace(2, brick(4, 3))).unwrap_err().to_string().contains("one at a time"));
        let ended = apply(&state, &Command::EndReplace(at(1))).unwrap();
        assert_eq!((ended.bricks().count(), ended.volumes["v"].map.sets[0].epoch), (2, 2));
    }

    #[test] // R7
    fn another_disk_begins_a_new_incarnation_and_hands_over_the_lead() {
        let state = apply(&state(2), &Command::RenewBrick(at(1))).unwrap();
        let set = &state.volumes["v"].map.sets[0];
        assert_eq!((set.primary, set.epoch), (BrickId([2; 16]), 2));
        assert_eq!(set.left[&BrickId([1; 16])].at_ms, 5);
        assert!(set.fresh.contains(&BrickId([1; 16])));
        let last = apply(&state, &Command::RenewBrick(at(2))).unwrap_err().to_string();
        assert!(last.contains("cannot be dropped"), "{last}");
        // Once more, before it was filled.
        let again = apply(&state, &Command::RenewBrick(at(1))).unwrap();
        let set = &again.volumes["v"].map.sets[0];
        assert_eq!((set.member(BrickId([1; 16])).unwrap().incarnation, set.epoch), (3, 3));
    }
}
