//! The leader's decisions together with the commands, on a pair with brick 1 on node 1 and brick 2 on node 2.

use super::Spare;
use super::downtime::Downtimes;
use super::fit::{SpareDisk, SpareDisks};
use super::former::Former;
use super::plan::{Situation, Step};
use super::report::{SpareReport, faults};
use super::returns::Presence;
use super::sim::heal_job;
use crate::command::spare::SpareAction;
use crate::command::{BrickAt, ChangeSet, Command, CreateVolume, NewBrick, ReplaceBrick, SetAt, apply};
use crate::health::ObservedVolume;
use crate::state::{ClusterState, NodeState};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::health::{BrickStatus, Cause, Fault};
use brickfs_common::ids::{BrickId, ClusterId, Gfid, NodeId, SetId, VolumeId};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::scrub::damage::Mark;
use std::collections::{BTreeMap, BTreeSet};

const VOLUME: VolumeId = VolumeId([7; 16]);
const MINUTE_MS: u64 = 60_000;

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn brick(number: u8) -> BrickId {
    BrickId([number; 16])
}

fn create(name: &str, id: VolumeId, first: u8) -> Command {
    let new = |i: u8| NewBrick { brick: brick(first + i), node: node(1 + i), path: format!("/{name}"), weight: 1 };
    let bricks = vec![new(0), new(1)];
    Command::CreateVolume(CreateVolume { name: name.into(), id, replica: 2, stripe: 1, force: false, bricks })
}

fn replacement(old: BrickId, spare: &Spare) -> ReplaceBrick {
    let new = NewBrick { brick: spare.id, node: spare.node, path: spare.path.clone(), weight: 1 };
    ReplaceBrick { old: BrickAt { volume: VOLUME, brick: old, now_ms: 0 }, new }
}

struct Site {
    state: ClusterState,
    downtimes: Downtimes,
    presence: Presence,
    disks: SpareDisks,
    /// The bricks on which one and the same block is damaged.
    damaged: BTreeSet<BrickId>,
    heal_error: Option<&'static str>,
    outages: BTreeMap<BrickId, Cause>,
    need_reflinks: BTreeSet<VolumeId>,
    now_ms: u64,
}

impl Site {
    /// The spare on node N becomes brick 10 + N.
    fn with_spares_on(nodes: &[u8]) -> Site {
        let mut state = ClusterState::of_one_node(ClusterId([9; 16]), node(1), "n1");
        state.nodes.extend((2..=4).map(|i| (node(i), NodeState::first(&format!("n{i}"), Vec::new()))));
        let (downtimes, presence, disks, damaged, heal_error, outages, need_reflinks) = Default::default();
        let mut site =
            Site { state, downtimes, presence, disks, damaged, heal_error, outages, need_reflinks, now_ms: 0 };
        site.run(create("v", VOLUME, 1));
        site.run(Command::StartVolume { name: "v".into() });
        nodes.iter().for_each(|on| site.add(*on, 100));
        site
    }

    fn run(&mut self, command: Command) {
        self.state = apply(&self.state, &command).unwrap();
    }

    fn add(&mut self, on: u8, available_bytes: u64) {
        let (id, mount_point) = (brick(10 + on), "/s".to_owned());
        self.disks.insert(id, Ok(SpareDisk { available_bytes, total_bytes: available_bytes, ..SpareDisk::default() }));
        let spare = Spare { id, node: node(on), path: "/s/b".into(), mount_point, force: false, usage: None };
        self.run(Command::Spare(SpareAction::Add(spare.into())));
    }

    fn set(&self) -> &SetMap {
        &self.state.volumes["v"].map.sets[0]
    }

    fn change(&mut self, change: SetChange) {
        let set = SetAt { volume: VOLUME, set: SetId(0), epoch: self.set().epoch };
        self.run(Command::ChangeSet(ChangeSet { set, change, now_ms: self.now_ms }));
    }

    fn lose(&mut self, number: u8) {
        self.outages.insert(brick(number), Cause::NodeUnreachable);
        self.change(SetChange::RemoveMember { brick: brick(number), reason: LeaveReason::Lost, successor: None });
    }

    fn begin_heal(&mut self, number: u8) {
        self.outages.remove(&brick(number));
        self.change(SetChange::StartCatchUp { brick: brick(number), incarnation: 1 });
    }

    fn heal(&mut self, number: u8) {
        self.begin_heal(number);
        self.change(SetChange::JoinInSync { brick: brick(number), incarnation: 1 });
    }

    fn observe(&self) -> ObservedVolume {
        let mut volume = ObservedVolume::new(self.state.volumes["v"].clone());
        for member in self.set().bricks() {
            let total_bytes =
                self.disks.get(&member.brick).into_iter().flatten().next().map_or(100, |it| it.total_bytes);
            let mut status =
                BrickStatus { total_bytes, free_bytes: total_bytes - 40, ..BrickStatus::new(SetId(0), member) };
            status.marks.extend(self.damaged.get(&member.brick).map(|_| Mark {
                gfid: Gfid([1; 16]),
                start: 0,
                end: 1,
            }));
            if let Some(cause) = self.outages.get(&member.brick) {
                status.take_offline(Fault::new(*cause, "gone"));
            }
            volume.bricks.insert(member.brick, status);
        }
        let jobs = self.set().catching_up.iter().filter_map(|brick| self.set().member(*brick));
        let jobs = jobs.map(|member| heal_job(member, self.now_ms, self.heal_error)).collect();
        volume.bricks.entry(self.set().primary).and_modify(|status| status.jobs = jobs);
        volume
    }

    /// Runs a round each minute, and returns the states of the spares.
    fn after(&mut self, minutes: u64) -> Vec<String> {
        for _ in 0..minutes {
            self.now_ms += MINUTE_MS;
            let (pool, volumes, now_ms) = (&self.state.spare_pool.clone(), &[self.observe()], self.now_ms);
            self.downtimes.advance(pool, volumes, MINUTE_MS, now_ms);
            self.presence.advance(&self.disks, MINUTE_MS);
            let Site { state, downtimes, presence, disks, need_reflinks, .. } = &*self;
            let (steps, findings) =
                Situation { state, pool, volumes, downtimes, disks, presence, need_reflinks, now_ms }.plan();
            for (old, step) in steps {
                self.run(match step {
                    Step::Run(command, _) => command,
                    Step::Use(spares) => spares[0].command(self.state.cluster_version, old, spares[0].spare.id).1,
                });
            }
            self.run(Command::Spare(SpareAction::Note(findings.with_news(pool, &self.state.spare_pool).into())));
        }
        SpareReport::of(&self.state, self.now_ms).spares.into_iter().map(|row| row.state).collect()
    }

    #[track_caller]
    fn must_report(&self, cause: Cause, words: &str) {
        let faults = faults(&self.state);
        assert!(faults.iter().any(|(_, it)| it.cause == cause && it.message.contains(words)), "{faults:?}");
    }
}

#[test]
fn one_spare_replaces_a_replica_after_thirty_minutes_whoever_leads() {
    let mut site = Site::with_spares_on(&[3, 4]);
    site.lose(2);
    assert_eq!(site.after(30), ["ready", "ready"]);
    assert_eq!(site.after(1), ["filling", "ready"]);
    site.downtimes = Downtimes::default();
    site.begin_heal(13);
    assert_eq!(site.after(90), ["filling", "ready"]);
    site.heal(13);
    assert!(site.set().is_whole());
    site.must_report(Cause::SpareUsed, "n3:/s/b: this spare has replaced n2:/v");
}

#[test]
fn downtime_adds_up_until_the_brick_has_worked_for_an_hour_and_excludes_heals() {
    let mut site = Site::with_spares_on(&[3]);
    site.lose(2);
    site.after(20);
    site.heal(2);
    site.after(61);
    site.lose(2);
    site.after(20);
    site.begin_heal(2);
    site.after(90);
    site.lose(2);
    assert_eq!(site.after(5), ["ready"]);
    assert_eq!(site.after(10), ["filling"]);
}

#[test]
fn the_wait_begins_when_maintenance_ends() {
    let mut site = Site::with_spares_on(&[3]);
    site.run(Command::Spare(SpareAction::Maintenance { node: node(2), ends_ms: Some(60 * MINUTE_MS) }));
    site.lose(2);
    assert_eq!(site.after(89), ["ready"]);
    assert_eq!(site.after(1), ["filling"]);
}

#[test]
fn a_brick_that_only_the_leader_cannot_reach_stays() {
    let mut site = Site::with_spares_on(&[3]);
    site.outages.insert(brick(2), Cause::NodeUnreachable);
    assert_eq!(site.after(60), ["ready"]);
    assert!(site.set().is_whole());
}

#[test]
fn the_dead_disk_of_an_idle_primary_is_replaced_on_its_own_node() {
    let mut site = Site::with_spares_on(&[2, 1]);
    site.outages.insert(brick(1), Cause::DiskFailed);
    assert_eq!(site.after(32), ["ready", "filling"]);
    assert_eq!(site.set().primary, brick(2));
}

#[test]
fn no_brick_is_given_up_while_the_last_good_replica_is_away() {
    let mut site = Site::with_spares_on(&[3]);
    site.lose(2);
    site.outages.insert(brick(1), Cause::DiskFailed);
    assert_eq!(site.after(60), ["ready"]);
    site.must_report(Cause::NoSpare, "too few other replicas work");
    site.lose(1);
    assert_eq!(site.after(60), ["ready"]);
    site.must_report(Cause::NoSpare, "too few replicas in sync");
}

#[test]
fn a_brick_that_returns_with_another_history_is_kept_even_if_it_leaves_again() {
    let mut site = Site::with_spares_on(&[3, 4]);
    site.lose(2);
    site.after(31);
    site.outages.insert(brick(2), Cause::OlderCopy);
    assert_eq!(site.after(1), ["abandoned", "ready"]);
    site.outages.insert(brick(2), Cause::NodeUnreachable);
    assert_eq!(site.after(60), ["abandoned", "ready"]);
    site.must_report(Cause::NoSpare, "newer data");
}

#[test]
fn the_status_says_why_each_spare_does_not_fit() {
    let mut site = Site::with_spares_on(&[1, 2, 3]);
    site.add(4, 39);
    site.disks.insert(brick(12), Err("EIO".into()));
    site.need_reflinks.insert(VOLUME);
    site.lose(2);
    assert_eq!(site.after(31), ["ready", "unusable", "ready", "ready"]);
    for why in ["n1:/s/b is on a node that has", "n2:/s/b is unusable", "n3:/s/b lacks", "n4:/s/b is too small"] {
        site.must_report(Cause::NoSpare, why);
    }
}

#[test]
fn a_failed_spare_is_abandoned_once_another_fits() {
    let mut site = Site::with_spares_on(&[3]);
    site.lose(2);
    site.outages.insert(brick(13), Cause::DiskFailed);
    assert_eq!(site.after(90), ["filling"]);
    site.must_report(Cause::NoSpare, "has failed (gone); no spare is free");
    site.add(4, 100);
    assert_eq!(site.after(2), ["abandoned", "filling"]);
}

#[test]
fn a_late_or_repeated_decision_is_refused() {
    let mut site = Site::with_spares_on(&[3]);
    let decision = Command::Spare(SpareAction::Use(replacement(brick(2), &site.state.spare_pool.spares[0])));
    assert!(apply(&site.state, &decision).is_err(), "the brick is in sync");
    site.lose(2);
    for earlier in [
        decision.clone(),
        Command::Spare(SpareAction::Maintenance { node: node(2), ends_ms: Some(1) }),
        Command::Spare(SpareAction::Remove { node: node(3), path: "/s/b".into() }),
        Command::SetOption { name: "v".into(), key: "spare-after".into(), value: "off".into() },
    ] {
        assert!(apply(&apply(&site.state, &earlier).unwrap(), &decision).is_err(), "{earlier:?}");
    }
    assert!(apply(&ClusterState { cluster_version: 8, ..site.state }, &decision).is_err());
}

#[test]
fn the_pool_follows_bricks_nodes_and_volumes() {
    let mut site = Site::with_spares_on(&[3, 4, 1]);
    site.run(Command::ReplaceBrick(replacement(brick(2), &site.state.spare_pool.spares[0])));
    site.run(Command::RemoveNode { node: node(4), now_ms: 0 });
    site.run(create("a", VolumeId([8; 16]), 5));
    site.run(Command::StopVolume { name: "v".into() });
    site.run(Command::DeleteVolume { name: "v".into() });
    assert_eq!(Vec::from_iter(site.state.spare_pool.free().map(|spare| spare.node)), [node(1)]);
}

#[test]
fn a_disk_that_keeps_failing_is_replaced_although_its_brick_gets_in_sync_each_time() {
    for (working_minutes, expected) in [(5, "filling"), (61, "ready")] {
        let mut site = Site::with_spares_on(&[3]);
        for _ in 0..4 {
            site.lose(2);
            site.outages.insert(brick(2), Cause::DiskFailed);
            site.after(10);
            site.heal(2);
            site.after(working_minutes);
        }
        assert_eq!(site.after(0), [expected]);
    }
}

#[test]
fn the_outages_of_a_node_add_up_although_the_leader_changes_in_each() {
    let mut site = Site::with_spares_on(&[3]);
    for expected in ["ready", "ready", "ready", "filling"] {
        site.lose(2);
        site.after(5);
        site.downtimes = Downtimes::default();
        assert_eq!(site.after(5), [expected]);
        site.heal(2);
        site.after(1);
    }
}

#[test]
fn the_list_says_which_sets_a_spare_is_too_small_for() {
    let mut site = Site::with_spares_on(&[1]);
    site.add(3, 39);
    site.add(4, 60);
    site.disks.entry(brick(11)).and_modify(|disk| disk.as_mut().unwrap().shared_with.push(brick(1)));
    assert_eq!(site.after(1), ["unusable", "ready", "ready"]);
    let details = Vec::from_iter(SpareReport::of(&site.state, 0).spares.into_iter().filter_map(|row| row.detail));
    let expected = [
        "this spare is unusable: it cannot replace n1:/v on the same disk",
        "it is too small for the data of set 0 of 'v'",
        "it would shrink set 0 of 'v'",
    ];
    assert_eq!(details, expected);
}

#[test]
fn a_smaller_spare_cannot_displace_a_brick_that_is_in_sync_again() {
    let mut site = Site::with_spares_on(&[]);
    site.add(3, 60);
    site.lose(2);
    assert_eq!(site.after(31), ["filling"]);
    site.begin_heal(13);
    site.heal(2);
    let set = SetAt { volume: VOLUME, set: SetId(0), epoch: site.set().epoch };
    let change = SetChange::JoinInSync { brick: brick(13), incarnation: 1 };
    assert!(apply(&site.state, &Command::ChangeSet(ChangeSet { set, change, now_ms: 0 })).is_err());
    assert_eq!(site.after(1), ["abandoned"]);
    assert!(site.set().is_whole() && site.set().incoming.is_none());
}

#[test]
fn before_version_10_the_leader_stores_nothing_that_older_nodes_would_drop() {
    let mut site = Site::with_spares_on(&[]);
    site.state.cluster_version = 9;
    site.add(3, 60);
    site.lose(2);
    assert_eq!(site.after(31), ["filling"]);
    let stored = serde_json::to_string(&site.state.volumes["v"].map.options).unwrap();
    assert!(["room_bytes", "remarks", "smaller", "downtimes"].iter().all(|key| !stored.contains(key)), "{stored}");
    site.heal(2);
    assert_eq!(site.after(1), ["abandoned"]);
    assert!(site.state.volumes["v"].former_bricks.is_empty());
}

#[test]
fn a_set_can_be_reset_from_a_former_brick_once_no_member_works() {
    let mut site = Site::with_spares_on(&[3]);
    site.lose(2);
    site.after(31);
    site.heal(13);
    let change = SetChange::ResetSet { from: brick(2), accept_loss: true, last_acked_ms: None };
    let set = SetAt { volume: VOLUME, set: SetId(0), epoch: site.set().epoch };
    assert!(apply(&site.state, &Command::ChangeSet(ChangeSet { set, change, now_ms: 0 })).is_err());
    site.lose(13);
    site.lose(1);
    site.change(change);
    assert_eq!((site.set().primary, site.set().fresh.clone()), (brick(2), [brick(1)].into()));
    assert!(site.state.volumes["v"].former_bricks.is_empty());
}

#[test]
fn a_former_brick_is_forgotten_when_an_operator_takes_its_node_or_its_path() {
    let mut site = Site::with_spares_on(&[3]);
    site.lose(2);
    site.after(31);
    site.heal(13);
    let formers_after = |command: Command| apply(&site.state, &command).unwrap().volumes["v"].former_bricks.clone();
    let renamed = formers_after(Command::RenameNode { node: node(2), name: "other".into() });
    assert_eq!(renamed[0].member.node_name, "other");
    let spare =
        Spare { id: brick(20), node: node(2), path: "/v".into(), mount_point: "/".into(), force: false, usage: None };
    assert_eq!(formers_after(Command::Spare(SpareAction::Add(spare.into()))), []);
    assert_eq!(formers_after(Command::RemoveNode { node: node(2), now_ms: 0 }), []);
}

#[test]
fn a_successor_waits_for_the_repair_although_the_returned_brick_is_reopened() {
    let mut site = Site::with_spares_on(&[3]);
    site.damaged.extend([brick(1), brick(13)]);
    site.lose(2);
    site.after(31);
    site.heal(13);
    site.disks.insert(brick(2), Ok(SpareDisk { total_bytes: 100, ..SpareDisk::default() }));
    site.after(1);
    site.heal(2);
    site.outages.insert(brick(2), Cause::NotServed);
    site.after(1);
    site.outages.clear();
    site.after(5);
    assert_eq!(site.set().incoming, None);
    site.damaged.remove(&brick(1));
    site.after(1);
    site.heal(13);
    assert_eq!(site.set().in_sync, [brick(1), brick(13)]);
}

#[test]
fn a_source_that_cannot_be_read_costs_one_spare_and_not_all() {
    let mut site = Site::with_spares_on(&[3, 4]);
    site.heal_error = Some("cannot read an object: EIO");
    site.lose(2);
    site.after(31);
    site.begin_heal(13);
    assert_eq!(site.after(32), ["abandoned", "filling"]);
    site.begin_heal(14);
    let third = Spare { id: brick(20), path: "/t/b".into(), usage: None, ..site.state.spare_pool.spares[0].clone() };
    site.disks.insert(third.id, site.disks[&brick(13)].clone());
    site.run(Command::Spare(SpareAction::Add(third.into())));
    assert_eq!(site.after(60), ["abandoned", "filling", "ready"]);
    site.must_report(Cause::NoSpare, "check the primary of its set: its heal fails: cannot read an object");
}

#[test]
fn a_former_brick_that_replaces_its_dead_successor_stays() {
    let mut site = Site::with_spares_on(&[3]);
    site.damaged.extend([brick(1), brick(13)]);
    site.lose(2);
    site.after(31);
    site.heal(13);
    site.lose(13);
    site.disks.insert(brick(13), Err("gone".into()));
    site.disks.insert(brick(2), Ok(SpareDisk { total_bytes: 100, ..SpareDisk::default() }));
    site.after(31);
    site.heal(2);
    site.damaged.clear();
    site.after(1);
    assert_eq!(site.state.volumes["v"].former_bricks.clone(), []);
}

#[test]
fn a_standby_that_has_supplied_its_data_stands_by_again() {
    let mut site = Site::with_spares_on(&[]);
    site.add(3, 60);
    site.lose(2);
    site.after(31);
    site.heal(13);
    site.disks.insert(brick(2), Ok(SpareDisk { total_bytes: 100, ..SpareDisk::default() }));
    site.after(1);
    site.heal(2);
    site.damaged.extend([brick(1), brick(2)]);
    site.after(2);
    site.heal(13);
    site.damaged.clear();
    site.after(1);
    site.heal(2);
    site.after(5);
    assert!(Former::find(&site.state.volumes["v"], brick(13)).is_some_and(|it| it.is_standby()));
}

#[test]
fn a_former_brick_returns_although_its_node_has_got_another_member() {
    let mut site = Site::with_spares_on(&[3]);
    site.damaged.extend([brick(1), brick(13), brick(20)]);
    site.lose(2);
    site.after(31);
    site.heal(13);
    let new = Spare { id: brick(20), node: node(2), ..site.state.spare_pool.spares[0].clone() };
    site.run(Command::ReplaceBrick(replacement(brick(1), &new)));
    site.heal(20);
    site.disks.insert(brick(2), Ok(SpareDisk { total_bytes: 100, ..SpareDisk::default() }));
    site.after(1);
    assert_eq!(site.set().incoming.as_ref().map(|it| (it.member.brick, it.replaces)), Some((brick(2), brick(20))));
}
