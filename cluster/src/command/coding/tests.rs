//! The options of erasure coding and the refusals that protect fragments, on a volume with brick N on node N.

use super::*;
use crate::admin::{VolumeInfo, option_values};
use crate::command::replicas::{AddReplicas, RemoveReplicas};
use crate::command::{BrickAt, ChangeSet, CreateVolume, NewBrick, NodeLost, ReplaceBrick, Resize, ResizeAction};
use crate::command::{SetAt, apply, elastic, replicas};
use crate::mirror::{Link, Settings};
use crate::released::{from_view, to_view};
use crate::restore::restored_state;
use crate::snapshot::mirror::Pair;
use crate::spares::Spare;
use crate::state::NodeState;
use crate::stored::read_state;
use brickfs_common::cluster::state as view;
use brickfs_common::ids::{BrickId, ClusterId, Gfid, NodeId, SetId};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::quota::Limits;
use brickfs_common::scrub::ScrubAction;
use brickfs_common::snapshot::{Schedule, Series};
use std::collections::BTreeSet;
use std::sync::Arc;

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

fn snapshot(action: SnapshotAction) -> Command {
    Command::Snapshot { volume: VOLUME, action, now_ms: 1 }
}

fn take_snapshot(series: Option<Series>) -> Command {
    snapshot(SnapshotAction::Create { name: "s".into(), series, allows_copy: true })
}

fn keep_monthly(monthly: u16) -> Command {
    snapshot(SnapshotAction::Retain(Retention { monthly, ..Retention::default() }))
}

fn link() -> Link {
    let pair = Pair::new(VOLUME, VolumeId([8; 16]));
    Link { pair, partner: "far:/v".into(), credential: None, settings: Settings::default() }
}

fn mirror(action: MirrorAction) -> Command {
    Command::Mirror { volume: VOLUME, action, now_ms: 1 }
}

fn claim() -> Command {
    mirror(MirrorAction::Claim { link: link(), seen: None, saved: Some("s".into()), is_return: false })
}

fn set_quota() -> Command {
    let (root, home, limits) = (Gfid([1; 16]), SetId(0), Limits::default());
    let action = QuotaAction::Set { project: 1, root, home, path: "/d".into(), parent: 0, limits };
    Command::Quota { volume: VOLUME, action }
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
fn the_options_change_nothing_but_the_coding_and_are_listed_nowhere() {
    let (plain, geometry) = (plain(), Geometry::new(4, 2).unwrap());
    assert_eq!(coding_of(&coded()), Some(Coding { geometry, is_on: true, idle_ms: 60_000 }));
    let state = run(&coded(), &[set(CODING_IDLE, "300ms")]);
    let (before, after) = (&*plain.volumes["v"], &*state.volumes["v"]);
    assert_eq!(VolumeState { coding: None, ..after.clone() }, *before);
    assert!(after.differs_for_bricks(before) && after.differs_for_bricks(&coded().volumes["v"]));
    assert_eq!(VolumeInfo::from(after), VolumeInfo::from(before));
    assert!(option_values(&after.map.options, None).unwrap().iter().all(|option| !option.key.contains(CODING)));
    assert!(!apply(&state, &set("colour", "red")).unwrap_err().to_string().contains(CODING));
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
        must_refuse(state, &reset(Some(CODING)), "there is no volume option");
        let after = run(state, &[reset(None), reset(Some(CHECKSUMS)), reset(Some(READ_CHECK))]);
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
    must_refuse(&volume_on(&[1, 2, 3], 3, 1), &enable, "has 3 bricks, but coding 4+2 needs a multiple of 6");
    must_refuse(&volume_on(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 3, 1), &enable, "has 9 bricks");
    run(&volume_on(&[1, 2, 3].repeat(4), 3, 1), &[enable]);
    run(&volume_on(&[1, 2, 3], 3, 1), &[set(CODING, "2+1")]);
    // Only the second group has three bricks on one node.
    let nodes = [[1, 2, 3], [4, 5, 6], [7, 8, 9], [1, 2, 3], [4, 5, 6], [4, 7, 8]].concat();
    run(&volume_on(&nodes, 3, 1), &[set(CODING, "7+2")]);
    let crowded = [&nodes[..9], &[1, 2, 4], &nodes[12..]].concat();
    must_refuse(&volume_on(&crowded, 3, 1), &set(CODING, "7+2"), "has 3 bricks of one group on node 'n4'");
}

#[test]
fn coding_waits_until_the_bricks_have_stopped_changing() {
    let (enable, replace) = (set(CODING, "2+1"), Command::ReplaceBrick(replacement()));
    for command in [add_set(), drain(&[]), drain(&[1]), replace.clone(), Command::RenewBrick(at(3))] {
        must_refuse(&run(&plain(), &[command]), &enable, "finish that first");
    }
    must_refuse(&run(&volume_on(&[1, 2, 3, 4], 2, 1), &[add_replicas(3)]), &enable, "finish that first");
    must_refuse(&restored_state(&plain(), node(1), Vec::new(), true, 1), &enable, "finish that first");
    must_refuse(&run(&plain(), &[force_out()]), &enable, "bricks have been removed");
    let replaced = heal(&run(&plain(), &[replace]), 7);
    must_refuse(&replaced, &enable, "replace-brick v n3:/b/3 --stop");
    run(&replaced, &[Command::Spare(SpareAction::Forget(at(3))), enable.clone()]);
    // A brick that is only absent keeps its position and its contents.
    run(&lose(&plain(), 3), &[enable]);
}

#[test]
fn coding_can_be_enabled_once_the_unsupported_features_are_gone() {
    let unmirror = mirror(MirrorAction::Remove { pair: link().pair });
    let cases = [
        (set(CHECKSUMS, "off"), "checksums on", set(CHECKSUMS, "on")),
        (set(READ_CHECK, "open"), "reset v read-check", reset(Some(READ_CHECK))),
        (take_snapshot(None), "snapshot list v", snapshot(SnapshotAction::Delete { name: "s".into() })),
        (keep_monthly(1), "snapshot schedule v", keep_monthly(0)),
        (mirror(MirrorAction::Register(link())), "mirror remove v", unmirror.clone()),
        (claim(), "mirror remove v", unmirror),
        (set_quota(), "quota v list", Command::Quota { volume: VOLUME, action: QuotaAction::Remove { project: 1 } }),
    ];
    for (uses, advice, remedy) in cases {
        let state = run(&plain(), &[uses]);
        must_refuse(&state, &set(CODING, "4+2"), advice);
        run(&state, &[remedy, set(CODING, "4+2")]);
    }
    let mut state = plain();
    Arc::make_mut(state.volumes.get_mut("v").unwrap()).pending_quotas.insert("/d".into(), Limits::default());
    must_refuse(&state, &set(CODING, "4+2"), "does not support quotas");
}

/// Commands that a volume without coding accepts, once brick 3 is out of sync and node 7 has a spare.
fn harmful_commands(state: &ClusterState) -> Vec<(Command, Feature)> {
    let epochs = state.volumes["v"].map.sets.iter().map(|set| set.epoch).collect();
    let fewer = RemoveReplicas { volume: VOLUME, replica: 2, bricks: [3, 6].map(brick).into(), epochs, now_ms: 1 };
    let fill = SpareAction::Fill { replacement: replacement(), room_bytes: 1, is_smaller: false };
    vec![
        (take_snapshot(None), Feature::Snapshots),
        (take_snapshot(Some(Series::Hourly)), Feature::Snapshots),
        (snapshot(SnapshotAction::Schedule(Schedule { hourly: 1, daily: 0, copy: false })), Feature::Snapshots),
        (keep_monthly(1), Feature::Snapshots),
        (mirror(MirrorAction::Register(link())), Feature::Mirrors),
        (claim(), Feature::Mirrors),
        (set_quota(), Feature::Quotas),
        (add_set(), Feature::Resizing),
        (drain(&[]), Feature::Resizing),
        (drain(&[1]), Feature::Resizing),
        (force_out(), Feature::Resizing),
        (add_replicas(4), Feature::ReplicaCount),
        (Command::RemoveReplicas(fewer), Feature::ReplicaCount),
        (Command::ReplaceBrick(replacement()), Feature::Replacement),
        (Command::Spare(SpareAction::Use(replacement())), Feature::Replacement),
        (Command::Spare(fill), Feature::Replacement),
        (Command::RenewBrick(at(3)), Feature::Reset),
        (change(state, SetChange::RenewBrick { brick: brick(3), incarnation: 1, successor: None }), Feature::Reset),
        (set(CHECKSUMS, "off"), Feature::ChecksumsOff),
        (set(CHECKSUMS, "0"), Feature::ChecksumsOff),
        (set(READ_CHECK, "open"), Feature::ReadCheck),
        (set(READ_CHECK, "full"), Feature::ReadCheck),
    ]
}

#[test]
fn whatever_could_lose_coded_data_is_refused_even_after_coding_off() {
    let (path, mount_point) = ("/b/7".to_owned(), "/b".to_owned());
    let spare = Spare { id: brick(17), node: node(7), path, mount_point, force: false, usage: None };
    let plain = run(&lose(&plain(), 3), &[Command::Spare(SpareAction::Add(spare.into()))]);
    let on = run(&plain, &[set(CODING, "4+2")]);
    for state in [&on, &run(&on, &[set(CODING, "off")])] {
        for (command, feature) in harmful_commands(&plain) {
            assert_eq!(apply(&plain, &command).err(), None, "{command:?}");
            must_refuse(state, &command, &CodingRefusal::Unsupported("v".into(), feature).to_string());
        }
        let reset = SetChange::ResetSet { from: brick(1), accept_loss: true, last_acked_ms: None };
        let (stuck, stuck_plain) = (lose(state, 2), lose(&plain, 2));
        run(&stuck_plain, &[change(&stuck_plain, reset)]);
        must_refuse(&stuck, &change(&stuck, reset), "does not support reset-brick or reset-set");
        must_refuse(state, &snapshot(SnapshotAction::Restore { name: "s".into() }), "does not support snapshots");
        must_refuse(state, &Command::RemoveNode { node: node(3), now_ms: 1 }, "still has bricks");
    }
}

#[test]
fn new_bricks_are_refused_before_their_disks_are_examined() {
    let state = coded();
    assert!(matches!(elastic::check_addition(&state.volumes["v"], 6), Err(Refusal::Coding(_))));
    assert!(matches!(replicas::check_addition(&state, &state.volumes["v"], 4, 2), Err(Refusal::Coding(_))));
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
    let after = run(&run(&after, &options), &[keep_monthly(0), snapshot(SnapshotAction::DropPrevious {})]);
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
    assert_eq!(stored["volumes"], serde_json::to_value(plain()).unwrap()["volumes"]);
    let old = serde_json::to_string(&ClusterState { cluster_version: 9, ..plain() }).unwrap();
    assert!(!old.contains(CODING), "{old}");
}
