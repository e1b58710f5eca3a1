//! The options of erasure coding and the refusals that protect fragments, on a volume with brick N on node N.

use super::*;
use crate::admin::{VolumeInfo, option_values, stated_options};
use crate::coding::arrange;
use crate::command::replicas::{AddReplicas, RemoveReplicas};
use crate::command::spare::{SpareAction, check_dispensable};
use crate::command::{BrickAt, ChangeSet, NewBrick, NodeLost, ReplaceBrick, Resize};
use crate::command::{SetAt, apply, elastic, replicas};
use crate::health::ObservedVolume;
use crate::released::{from_view, to_view};
use crate::restore::restored_state;
use crate::state::NodeState;
use crate::stored::read_state;
use brickfs_common::cluster::state as view;
use brickfs_common::health::{BrickStatus, Cause};
use brickfs_common::ids::{ClusterId, NodeId};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::scrub::ScrubAction;

const VOLUME: VolumeId = VolumeId([7; 16]);

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn brick(number: u8) -> BrickId {
    BrickId([number; 16])
}

fn new_brick(number: u8, on: u8) -> NewBrick {
    NewBrick { brick: brick(number), node: node(on), path: format!("/b/{number}"), weight: 1 }
}

fn at(number: u8) -> BrickAt {
    BrickAt { volume: VOLUME, brick: brick(number), now_ms: 1 }
}

/// Nine nodes, and a started volume with its bricks on these.
fn volume_on(nodes: &[u8], replica: u16, stripe: u16) -> ClusterState {
    let mut state = ClusterState::of_one_node(ClusterId([9; 16]), node(1), "n1");
    state.nodes = (1..=9).map(|i| (node(i), NodeState::first(&format!("n{i}"), Vec::new()))).collect();
    let bricks = nodes.iter().zip(1..).map(|(on, number)| new_brick(number, *on)).collect();
    let create = CreateVolume { name: "v".into(), id: VOLUME, replica, stripe, force: false, bricks };
    run(&state, &[Command::CreateVolume(create), Command::StartVolume { name: "v".into() }])
}

fn plain() -> ClusterState {
    volume_on(&[1, 2, 3, 4, 5, 6], 3, 1)
}

fn coded() -> ClusterState {
    run(&plain(), &[set(CODING, "4+2")])
}

#[track_caller]
fn run(state: &ClusterState, commands: &[Command]) -> ClusterState {
    commands.iter().fold(state.clone(), |state, command| apply(&state, command).unwrap())
}

/// Volumes are shared between states, so the old state is compared through a copy that shares nothing.
#[track_caller]
fn must_refuse(state: &ClusterState, command: &Command, words: &str) {
    let before = serde_json::to_string(state).unwrap();
    let line = apply(state, command).map(drop).unwrap_err().to_string();
    assert!(line.contains(words) && !line.contains('\n'), "{command:?}: {line}");
    assert_eq!(serde_json::to_string(state).unwrap(), before);
}

fn coding_of(state: &ClusterState) -> Option<Coding> {
    state.volumes["v"].coding
}

fn set(key: &str, value: &str) -> Command {
    Command::SetOption { name: "v".into(), key: key.into(), value: value.into() }
}

fn reset(key: Option<&str>) -> Command {
    Command::ResetOption { name: "v".into(), key: key.map(str::to_owned) }
}

fn resize(action: ResizeAction) -> Command {
    Command::Resize(Resize { volume: VOLUME, action, now_ms: 1 })
}

fn drain(sets: &[u16]) -> Command {
    resize(ResizeAction::Start { leaving: sets.iter().copied().map(SetId).collect(), weights: vec![1, 1] })
}

fn force_out() -> Command {
    resize(ResizeAction::Force { leaving: [SetId(1)].into(), weights: vec![1, 1] })
}

fn add_set() -> Command {
    resize(ResizeAction::AddSets { bricks: (7..=9).map(|i| new_brick(i, i)).collect(), weights: vec![1, 1] })
}

fn add_replicas(replica: u16) -> Command {
    let bricks = vec![new_brick(7, 7), new_brick(8, 8)];
    Command::AddReplicas(AddReplicas { volume: VOLUME, replica, bricks, now_ms: 1 })
}

fn replacement() -> ReplaceBrick {
    ReplaceBrick { old: at(3), new: new_brick(7, 7) }
}

/// A change of the first set in its present epoch.
fn change(state: &ClusterState, change: SetChange) -> Command {
    let set = SetAt { volume: VOLUME, set: SetId(0), epoch: state.volumes["v"].map.sets[0].epoch };
    Command::ChangeSet(ChangeSet { set, change, now_ms: 1 })
}

fn lose(state: &ClusterState, number: u8) -> ClusterState {
    let lost = SetChange::RemoveMember { brick: brick(number), reason: LeaveReason::Lost, successor: None };
    run(state, &[change(state, lost)])
}

fn heal(state: &ClusterState, number: u8) -> ClusterState {
    let (brick, incarnation) = (brick(number), 1);
    let state = run(state, &[change(state, SetChange::StartCatchUp { brick, incarnation })]);
    run(&state, &[change(&state, SetChange::JoinInSync { brick, incarnation })])
}

#[test]
fn the_options_change_only_the_coding_and_the_quorum() {
    let (plain, geometry) = (plain(), Geometry::new(4, 2).unwrap());
    assert_eq!(coding_of(&coded()), Some(Coding { geometry, is_on: true, idle_ms: 60_000 }));
    let state = run(&coded(), &[set(CODING_IDLE, "300ms")]);
    let (before, after) = (&*plain.volumes["v"], &*state.volumes["v"]);
    assert!(after.map.sets.iter().all(|set| set.min_in_sync() == 1));
    let off = run(&state, &[set(CODING, "off")]);
    assert_eq!(VolumeState { coding: None, ..VolumeState::clone(&off.volumes["v"]) }, *before);
    assert!(after.differs_for_bricks(before) && after.differs_for_bricks(&coded().volumes["v"]));
    let (kind, coding, options) = ("Disperse".into(), Some("4+2".into()), stated_options(after));
    assert_eq!(VolumeInfo::from(after), VolumeInfo { kind, coding, options, ..VolumeInfo::from(before) });
}

#[test]
fn the_options_are_shown_and_reset_like_others() {
    let shown = |state: &ClusterState| {
        let value = |key| option_values(&stated_options(&state.volumes["v"]), Some(key)).unwrap().remove(0).value;
        format!("{} {}", value(CODING), value(CODING_IDLE))
    };
    let state = run(&coded(), &[set(CODING_IDLE, "300s")]);
    assert_eq!([&plain(), &coded(), &state].map(shown), ["off 1m", "4+2 1m", "4+2 5m"]);
    let after = [Some(CODING), Some(CODING_IDLE), None].map(|key| shown(&run(&state, &[reset(key)])));
    assert_eq!(after, ["off 5m", "4+2 1m", "4+2 1m"]);
    for key in [CODING, CODING_IDLE] {
        assert_eq!(reset(Some(key)).needs_version(), set(key, "off").needs_version());
    }
}

#[test]
fn a_set_gets_the_lower_quorum_once_it_is_whole_and_then_keeps_it() {
    let quorums = |state: &ClusterState| Vec::from_iter(state.volumes["v"].map.sets.iter().map(SetMap::min_in_sync));
    let degraded = run(&lose(&plain(), 3), &[set(CODING, "4+2")]);
    assert_eq!(quorums(&degraded), [2, 1]);
    let whole = heal(&degraded, 3);
    assert_eq!([&whole, &lose(&whole, 3)].map(quorums), [[1, 1], [1, 1]]);
}

#[test]
fn the_geometry_stays_for_the_life_of_the_volume() {
    assert_eq!(run(&plain(), &[set(CODING, "off")]).volumes, plain().volumes);
    let on = run(&plain(), &[set(CODING, "4+2/64/4"), set(CODING_IDLE, "5m")]);
    let geometry = Geometry::new(4, 2).unwrap().with_sizes(64, 4).unwrap();
    assert_eq!(coding_of(&on), Some(Coding { geometry, is_on: true, idle_ms: 300_000 }));
    let off = run(&on, &[set(CODING, "off")]);
    assert_eq!(coding_of(&off), Some(Coding { geometry, is_on: false, idle_ms: 300_000 }));
    for state in [&on, &off] {
        for other in ["2+1", "4+2", "4+2/64/8"] {
            must_refuse(state, &set(CODING, other), "has the erasure code 4+2/64/4, which cannot change");
        }
        let after = run(state, &[reset(None), reset(Some(CHECKSUMS)), reset(Some(READ_CHECK)), set(CODING_IDLE, "5m")]);
        assert_eq!(after.volumes, state.volumes);
        assert_eq!(coding_of(&run(state, &[set(CODING, "4+2/64/4")])), coding_of(&on));
    }
}

#[test]
fn bad_values_and_old_clusters_are_refused() {
    for bad in ["", "on", "8+3", "4+2/", "4+2/64", "4+2/65/4", "4+2/64/0", "4+2/64/257", "4+2/64/4/1"] {
        must_refuse(&plain(), &set(CODING, bad), "option 'coding' does not take");
    }
    for bad in ["", "0ms", "300", "ms", "+1s", "1.5s", "3651d", "99999999999999999d", "off"] {
        must_refuse(&coded(), &set(CODING_IDLE, bad), "option 'coding-idle' does not take");
    }
    assert_eq!(coding_of(&run(&coded(), &[set(CODING_IDLE, "1ms")])).unwrap().idle_ms, 1);
    must_refuse(&plain(), &set(CODING_IDLE, "1s"), "set the option 'coding' first");
    // An older node refuses all of these as unknown options, and must come to the same state.
    for command in [set(CODING, "4+2"), set(CODING, "off"), set(CODING_IDLE, "1s")] {
        must_refuse(&ClusterState { cluster_version: 9, ..plain() }, &command, "needs cluster version 10");
    }
}

#[test]
fn the_bricks_must_form_groups_that_survive_the_loss_of_a_node() {
    let enable = set(CODING, "4+2");
    must_refuse(&volume_on(&[1, 2, 3, 4, 5, 6], 2, 1), &enable, "create a volume with --replica 3");
    must_refuse(&volume_on(&[1, 2, 3, 4, 5, 6], 3, 2), &enable, "is striped");
    must_refuse(&volume_on(&[1, 2, 3], 3, 1), &enable, "groups of 6 bricks in volume 'v', and 3 is not");
    must_refuse(&volume_on(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 3, 1), &enable, "9 is not a multiple");
    run(&volume_on(&[1, 2, 3].repeat(4), 3, 1), &[enable]);
    run(&volume_on(&[1, 2, 3], 3, 1), &[set(CODING, "2+1")]);
    // Only the second group has three bricks on one node.
    let nodes = [[1, 2, 3], [4, 5, 6], [7, 8, 9], [1, 2, 3], [4, 5, 6], [4, 7, 8]].concat();
    run(&volume_on(&nodes, 3, 1), &[set(CODING, "7+2")]);
    let crowded = [&nodes[..9], &[1, 2, 4], &nodes[12..]].concat();
    must_refuse(&volume_on(&crowded, 3, 1), &set(CODING, "7+2"), "cannot have 3 bricks on node 'n4'");
}

#[test]
fn coding_waits_until_the_bricks_have_stopped_changing() {
    let (enable, replace) = (set(CODING, "2+1"), Command::ReplaceBrick(replacement()));
    for command in [add_set(), drain(&[]), drain(&[1]), replace.clone(), Command::RenewBrick(at(3))] {
        must_refuse(&run(&plain(), &[command]), &enable, "finish that first");
    }
    must_refuse(&run(&volume_on(&[1, 2, 3, 4], 2, 1), &[add_replicas(3)]), &enable, "finish that first");
    must_refuse(&restored_state(&plain(), node(1), Vec::new(), true, 1), &enable, "finish that first");
    must_refuse(&run(&plain(), &[force_out()]), &set(CODING, "4+2"), "has lost a part of a group");
    run(&heal(&run(&plain(), &[replace]), 7), std::slice::from_ref(&enable));
    // A brick that is only absent keeps its position and its contents.
    run(&lose(&plain(), 3), &[enable]);
}

#[test]
fn options_and_replica_counts_that_could_lose_coded_data_are_refused_even_after_coding_off() {
    for (uses, advice) in [(set(CHECKSUMS, "off"), "checksums on"), (set(READ_CHECK, "open"), "reset v read-check")] {
        must_refuse(&run(&plain(), &[uses]), &set(CODING, "4+2"), advice);
    }
    let fewer =
        RemoveReplicas { volume: VOLUME, replica: 2, bricks: [3, 6].map(brick).into(), epochs: vec![1, 1], now_ms: 1 };
    let commands = [
        (add_replicas(4), Feature::ReplicaCount),
        (Command::RemoveReplicas(fewer), Feature::ReplicaCount),
        (set(CHECKSUMS, "0"), Feature::ChecksumsOff),
        (set(READ_CHECK, "full"), Feature::ReadCheck),
    ];
    for state in [coded(), run(&coded(), &[set(CODING, "off")])] {
        for (command, feature) in &commands {
            assert_eq!(apply(&plain(), command).err(), None, "{command:?}");
            must_refuse(&state, command, &CodingRefusal::Unsupported("v".into(), *feature).to_string());
        }
        assert!(matches!(replicas::check_addition(&state, &state.volumes["v"], 4, 2), Err(Refusal::Coding(_))));
    }
}

#[test]
fn groups_come_and_go_only_as_a_whole() {
    let state = coded();
    assert!(matches!(elastic::check_addition(&state.volumes["v"], 3), Err(Refusal::Coding(_))));
    for command in [drain(&[1]), force_out()] {
        must_refuse(&state, &command, "also give n1:/b/1 n2:/b/2 n3:/b/3");
    }
    let bricks = (7..=12).map(|number| new_brick(number, number - 6)).collect();
    let grown = run(&state, &[resize(ResizeAction::AddSets { bricks, weights: vec![1, 1] })]);
    let volume = &grown.volumes["v"];
    assert!(volume.rebuilding.is_empty() && volume.map.sets.iter().all(|set| set.min_in_sync() == 1));
    assert_eq!(volume.type_name(), "Distributed-Disperse");
}

fn rebuilding(state: &ClusterState) -> Vec<u8> {
    state.volumes["v"].rebuilding.keys().map(|brick| brick.0[0]).collect()
}

fn rebuilt(state: &ClusterState, number: u8) -> Command {
    Command::Rebuilt { volume: VOLUME, brick: brick(number), since: state.volumes["v"].rebuilding[&brick(number)] }
}

#[test]
fn a_brick_stays_until_its_replacement_has_its_fragments_unless_its_set_has_lost_another() {
    let (new, incarnation) = (brick(7), 1);
    let begun = run(&coded(), &[Command::ReplaceBrick(replacement())]);
    let healed = run(&begun, &[change(&begun, SetChange::StartCatchUp { brick: new, incarnation })]);
    let join = |state: &ClusterState| change(state, SetChange::JoinInSync { brick: new, incarnation });
    must_refuse(&healed, &join(&healed), "does not have all its fragments");
    let done = run(&healed, &[rebuilt(&healed, 7), join(&healed)]);
    assert_eq!((done.volumes["v"].map.sets[0].members[2].brick, rebuilding(&done)), (new, vec![]));
    let lost = lose(&healed, 3);
    must_refuse(&lost, &join(&lost), "does not have all its fragments");
    let lost = lose(&lost, 2);
    assert_eq!(rebuilding(&run(&lost, &[join(&lost)])), [7]);
    assert!(rebuilding(&run(&begun, &[Command::EndReplace(at(3))])).is_empty());
}

#[test]
fn a_brick_is_rebuilt_again_after_another_reset_or_a_return_even_if_an_earlier_report_comes_late() {
    let first = run(&coded(), &[Command::RenewBrick(at(3))]);
    let second = run(&first, &[Command::RenewBrick(at(3))]);
    must_refuse(&second, &rebuilt(&first, 3), "has got another disk");
    assert!(rebuilding(&run(&second, &[rebuilt(&second, 3)])).is_empty());

    let replaced = heal(&run(&lose(&lose(&coded(), 2), 3), &[Command::ReplaceBrick(replacement())]), 7);
    let back = SpareAction::Readmit { old: at(7), former: brick(3), purpose: crate::command::spare::Purpose::Return };
    assert_eq!(rebuilding(&run(&replaced, &[Command::Spare(back)])), [3, 7]);
}

#[test]
fn no_replacement_crowds_a_node_and_no_spare_takes_a_brick_whose_fragments_are_needed() {
    let state = run(&volume_on(&[1, 2, 3, 4, 5, 6, 4, 5, 6], 3, 1), &[set(CODING, "7+2")]);
    let crowding = ReplaceBrick { old: at(3), new: new_brick(10, 4) };
    must_refuse(&state, &Command::ReplaceBrick(crowding), "cannot have 3 bricks on node 'n4'");

    let may_take =
        |state: &ClusterState| check_dispensable(&state.volumes["v"], &state.volumes["v"].map.sets[0], brick(3));
    let one = run(&coded(), &[Command::RenewBrick(at(5))]);
    assert_eq!(may_take(&one), Ok(()));
    assert!(may_take(&run(&one, &[Command::RenewBrick(at(6))])).is_err());
    assert!(may_take(&lose(&one, 2)).is_err(), "an absent brick may never return");
}

#[test]
fn the_verdict_counts_absent_and_incomplete_bricks() {
    let judge = |state: &ClusterState, absent: &[u8]| {
        let mut observed = ObservedVolume::new(state.volumes["v"].clone());
        let present = state.bricks().map(|(_, member)| member).filter(|it| !absent.contains(&it.brick.0[0]));
        observed.bricks.extend(present.map(|member| (member.brick, BrickStatus::new(SetId(0), member))));
        let faults = Group::of(&observed.state, SetId(0)).unwrap().faults(&observed);
        (crate::coding::CodingStatus::of(&observed).unwrap().failures_left, faults.first().map(|fault| fault.cause))
    };
    let (whole, reset) = (coded(), run(&coded(), &[Command::RenewBrick(at(3))]));
    assert_eq!([judge(&whole, &[]), judge(&whole, &[1])], [(2, None), (1, Some(Cause::LessRedundancy))]);
    assert_eq!(judge(&reset, &[4]), (0, Some(Cause::LessRedundancy)));
    assert_eq!(judge(&lose(&whole, 3), &[4]).0, 0, "a dropped brick must not count, whatever its node reports");
    assert_eq!(judge(&reset, &[1, 4]), (0, Some(Cause::TooFewFragments)));
}

#[test]
fn bricks_that_are_given_node_by_node_are_spread_over_the_sets() {
    let arranged = |text: &str| {
        let mut bricks = Vec::from_iter(text.chars());
        arrange(&mut bricks, Geometry::new(4, 2).unwrap(), |brick| brick.to_lowercase().to_string());
        String::from_iter(bricks)
    };
    assert_eq!(["aAbBcC", "cbaCBA", "fedcbaaAbBcd"].map(arranged), ["abcABC", "cbaCBA", "fedcbaabcABd"]);
}

#[test]
fn failover_heals_scrubs_and_other_volumes_keep_working() {
    let (state, name) = (coded(), || "v".to_owned());
    let reachable = BTreeSet::from([2, 3].map(node));
    let failed = run(&state, &[Command::NodeLost(NodeLost::of(&state, node(1), reachable, 1, |_| true))]);
    assert_ne!(failed.volumes["v"].map.sets[0].primary, brick(1));
    let healed = heal(&failed, 1);
    let scrub = Command::Scrub { name: name(), action: ScrubAction::Start, seen: None, now_ms: 1 };
    let options = [set(CHECKSUMS, "on"), set(READ_CHECK, "off"), set("min-in-sync", "1")];
    let after = run(&healed, &[change(&healed, SetChange::PromotePrimary { brick: brick(1) }), scrub]);
    let after = run(&after, &options);
    assert!(after.volumes["v"].members().eq(state.volumes["v"].members()) && coding_of(&after) == coding_of(&state));

    let (id, bricks) = (VolumeId([8; 16]), vec![new_brick(9, 9)]);
    let other = CreateVolume { name: "w".into(), id, replica: 1, stripe: 1, force: false, bricks };
    let unchecked = Command::SetOption { name: "w".into(), key: CHECKSUMS.into(), value: "off".into() };
    run(&after, &[Command::CreateVolume(other), unchecked]);

    let (start, stop) = (Command::StartVolume { name: name() }, Command::StopVolume { name: name() });
    assert!(run(&after, &[stop.clone(), start, stop, Command::DeleteVolume { name: name() }]).volumes.is_empty());
}

#[test]
fn every_stored_form_keeps_the_coding_and_an_older_release_refuses_it() {
    let state = coded();
    let mut stored = serde_json::to_value(&state).unwrap();
    assert_eq!(read_state(stored.to_string().as_bytes()).unwrap(), state);
    assert_eq!(from_view(to_view(&state).unwrap()).unwrap(), state);
    assert_eq!(coding_of(&restored_state(&state, node(1), Vec::new(), true, 1)), coding_of(&state));
    assert!(stored["version"] == 4 && serde_json::from_value::<view::ClusterState>(stored.clone()).is_err());

    let coding = stored["volumes"]["v"].as_object_mut().unwrap().remove("coding").unwrap();
    let geometry = serde_json::json!({ "data": 4, "parity": 2, "cell_bytes": 65_536, "segment_rows": 256 });
    assert_eq!(coding, serde_json::json!({ "geometry": geometry, "is_on": true, "idle_ms": 60_000 }));
    let old = serde_json::to_string(&ClusterState { cluster_version: 9, ..plain() }).unwrap();
    assert!(!old.contains(CODING), "{old}");
}

#[test]
fn a_brick_that_drops_out_during_its_replacement_is_awaited_if_the_group_needs_it() {
    let (new, incarnation) = (brick(7), 1);
    let replace = Command::ReplaceBrick(ReplaceBrick { old: BrickAt { now_ms: 0, ..at(3) }, ..replacement() });
    let begun = run(&coded(), &[replace, Command::RenewBrick(at(5)), Command::RenewBrick(at(6))]);
    let state = lose(&run(&begun, &[change(&begun, SetChange::StartCatchUp { brick: new, incarnation })]), 3);
    must_refuse(&state, &change(&state, SetChange::JoinInSync { brick: new, incarnation }), "all its fragments");
}

#[test]
fn the_restore_of_a_snapshot_leaves_the_bricks_complete() {
    let (old, mut new) = (coded(), coded());
    let map = &mut Arc::make_mut(new.volumes.get_mut("v").unwrap()).map;
    map.id = VolumeId([8; 16]);
    map.sets.iter_mut().flat_map(|set| set.bricks_mut()).for_each(|member| member.incarnation += 1);
    follow(&old, &mut new);
    assert!(rebuilding(&new).is_empty());
}
