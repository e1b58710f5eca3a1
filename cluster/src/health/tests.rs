//! The verdict on one set in various states.

use super::*;
use crate::command::{Command, CreateVolume, NewBrick, apply};
use crate::report::NoMajority;
use crate::state::{ClusterState, NodeState};
use brickfs_common::health::{BrickStatus, Fault, Readiness};
use brickfs_common::ids::{BrickId, ClusterId, NodeId, VolumeId};

/// A healthy volume `v` of one set, whose primary is brick 1.
pub(crate) fn healthy(replica: u8) -> Observed {
    let mut state = ClusterState::of_one_node(ClusterId([9; 16]), NodeId([1; 16]), "n1");
    state.nodes.extend((2..=3).map(|i| (NodeId([i; 16]), NodeState::first(&format!("n{i}"), Vec::new()))));
    let new = |i| NewBrick { brick: BrickId([i; 16]), node: NodeId([i; 16]), path: "/b".to_owned(), weight: 1 };
    let (id, bricks) = (VolumeId([7; 16]), (1..=replica).map(new).collect());
    let create = CreateVolume { name: "v".into(), id, replica: replica.into(), stripe: 1, force: false, bricks };
    for command in [Command::CreateVolume(create), Command::StartVolume { name: "v".into() }] {
        state = apply(&state, &command).unwrap();
    }
    let mut volume = ObservedVolume::new(state.volumes["v"].clone());
    volume.bricks.extend(state.bricks().map(|(_, member)| (member.brick, BrickStatus::new(SetId(0), member))));
    let raft = ObservedRaft { leader: Some("n1".into()), is_confirmed: true, ..Default::default() };
    Observed { raft, nodes: Vec::new(), volumes: vec![volume], spare_faults: Vec::new(), now_ms: 0 }
}

pub(crate) fn brick(observed: &mut Observed, number: u8) -> &mut BrickStatus {
    observed.volumes[0].bricks.get_mut(&BrickId([number; 16])).unwrap()
}

pub(crate) fn found(observed: &Observed) -> Vec<(Cause, Impact)> {
    let verdict = judge(observed);
    assert_eq!(verdict.cluster().problems(), verdict.volume("v").problems());
    verdict.cluster().problems().iter().map(|problem| (problem.cause, problem.impact)).collect()
}

#[test]
fn the_impact_of_a_failed_disk_depends_on_the_replicas_that_remain() {
    let (degraded, unavailable) = (Impact::Degraded, Impact::Unavailable);
    for (replica, failed, impact) in [(1, 1, unavailable), (2, 1, degraded), (2, 2, unavailable), (3, 2, unavailable)] {
        let mut observed = healthy(replica);
        assert_eq!(found(&observed), []);
        (1..=failed).for_each(|i| brick(&mut observed, i).take_offline(Fault::new(Cause::DiskFailed, "EIO")));
        assert_eq!(found(&observed), vec![(Cause::DiskFailed, impact); failed.into()]);
        for set in judge(&observed).sets("v") {
            assert_eq!(set.state, if impact == degraded { "degraded" } else { "read-only" });
            assert_eq!(set.working_count(), usize::from(replica - failed));
        }
    }
}

#[test]
fn without_a_majority_a_set_cannot_spare_a_brick() {
    let mut observed = healthy(2);
    observed.raft.no_majority = Some(NoMajority::new(1, vec!["n2".into()], None));
    brick(&mut observed, 2).take_offline(Fault::new(Cause::NodeUnreachable, "refused"));
    assert_eq!(found(&observed)[0].1, Impact::Unavailable);
    observed.volumes[0].stands_in = true;
    assert_eq!(found(&observed)[0].1, Impact::ReadOnly);
}

#[test]
fn missing_information_is_never_healthy() {
    let mut observed = healthy(1);
    observed.raft.is_confirmed = false;
    assert_eq!(found(&observed), [(Cause::Unconfirmed, Impact::Unknown)]);
    observed.volumes[0].bricks.clear();
    observed.volumes[0].silent.insert(NodeId([1; 16]), Fault::new(Cause::NoAnswer, "timeout"));
    assert_eq!(found(&observed), [(Cause::NoAnswer, Impact::Unknown)]);
}

#[test]
fn a_whole_set_is_not_healthy_before_its_primary_serves_and_its_replicas_are_equal() {
    let mut observed = healthy(2);
    brick(&mut observed, 1).readiness = Some(Readiness { serves: false, can_take_over: true, is_stopping: false });
    brick(&mut observed, 1).left = vec![(BrickId([2; 16]), 5)];
    assert_eq!(found(&observed), [(Cause::NoPrimary, Impact::Unavailable), (Cause::OutOfSync, Impact::Degraded)]);
}

#[test]
fn a_heal_that_has_counted_nothing_yet_has_no_known_backlog() {
    let (mut observed, primary, healed) = (healthy(2), BrickId([1; 16]), BrickId([2; 16]));
    for (count, backlog) in [(0, None), (5, Some(5))] {
        brick(&mut observed, 1).left = vec![(healed, count)];
        assert_eq!(observed.volumes[0].backlog(primary, healed), backlog);
    }
}

#[test]
fn faults_from_older_and_newer_releases_count() {
    let mut observed = healthy(1);
    brick(&mut observed, 1).error = Some("a flush failed".into());
    brick(&mut observed, 1).faults = serde_json::from_str(r#"[{"cause":"new","message":"x"}]"#).unwrap();
    assert_eq!(found(&observed), [(Cause::Other, Impact::Unavailable), (Cause::Other, Impact::Degraded)]);
}

#[test]
fn only_a_full_brick_that_is_in_sync_is_said_to_fail_writes() {
    for is_in_sync in [true, false] {
        let mut observed = healthy(2);
        let set = &mut std::sync::Arc::make_mut(&mut observed.volumes[0].state).map.sets[0];
        set.in_sync.retain(|brick| is_in_sync || *brick != BrickId([2; 16]));
        brick(&mut observed, 2).is_full = true;
        let verdict = judge(&observed);
        let health = verdict.cluster();
        let full = health.problems().iter().find(|problem| problem.cause == Cause::Full).unwrap();
        assert_eq!(full.message.contains("fail with ENOSPC"), is_in_sync, "{}", full.message);
        assert_eq!(full.impact, if is_in_sync { Impact::ReadOnly } else { Impact::Degraded });
    }
}
