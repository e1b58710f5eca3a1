//! The chain of backups: who gets bulk data from whom, and who is blamed when it stalls.

use super::set::{A, B, P, Set, key};
use crate::compare::Topic;
use crate::forwarding::Limits;
use brickfs_common::ids::{BrickId, Gfid, NodeId};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use std::collections::BTreeSet;

const BULK: usize = Limits::REAL.window_bytes;

fn forwarding(count: u8) -> Set {
    let mut set = Set::new(count);
    set.members.values_mut().for_each(|member| member.enable_forwarding(Limits::REAL));
    set
}

/// The ways that a write takes.
fn ways(set: &mut Set, bytes: usize) -> Vec<(BrickId, BrickId)> {
    set.carried.clear();
    set.write_bytes(1, bytes, 1);
    assert_eq!(set.take_replies(), [1]);
    set.carried.clone()
}

fn blamed(set: &Set) -> BTreeSet<BrickId> {
    let brick = |change: &SetChange| match change {
        SetChange::RemoveMember { brick, .. } => Some(*brick),
        _ => None,
    };
    set.asked.iter().filter_map(brick).collect()
}

#[test]
fn bulk_data_leaves_each_replica_once_and_small_effects_go_directly() {
    for count in 3..=5 {
        let mut set = forwarding(count);
        let backups = (1..count).map(|number| BrickId([number; 16]));
        let chain = Vec::from_iter(backups.clone().map(|brick| (BrickId([brick.0[0] - 1; 16]), brick)));
        assert_eq!(ways(&mut set, BULK), chain);
        assert_eq!(ways(&mut set, BULK - 1), Vec::from_iter(backups.map(|brick| (P, brick))));
    }
}

#[test]
fn medium_writes_take_the_chain_once_they_queue_up() {
    let mut set = forwarding(3);
    set.hangs = Some(B);
    (0..4).for_each(|id| set.write_bytes(id, BULK / 4, 0));
    set.write_bytes(4, Limits::REAL.effect_bytes - 1, 0);
    let direct = [(P, A), (P, B)];
    assert_eq!(set.carried, [direct, direct, direct, [(P, A), (A, B)], direct].concat());
}

#[test]
fn an_older_cluster_gets_everything_directly() {
    assert_eq!(ways(&mut Set::new(3), BULK), [(P, A), (P, B)]);
}

#[test]
fn the_chain_ends_at_the_node_of_the_writer() {
    let mut set = forwarding(3);
    set.member(P).note_writer(Some(NodeId(A.0)));
    assert_eq!(ways(&mut set, BULK), [(P, B), (B, A)]);
}

#[test] // R1
fn a_cut_between_backups_delays_the_reply_and_removes_nobody() {
    let mut set = forwarding(3);
    set.cut.insert((A, B));
    set.write_bytes(1, BULK, 1);
    set.pass(750);
    assert!(set.take_replies().is_empty(), "the last backup lacks the write");
    set.pass(250);
    assert_eq!(set.take_replies(), [1]);
    assert_eq!(set.member(P).take_stall().map(|stall| (stall.brick, stall.pause_ms)), Some((B, 10_000)));
    assert_eq!(ways(&mut set, BULK), [(P, A), (P, B)]);

    set.pass(10_000);
    set.write_bytes(1, BULK, 2);
    set.pass(1_000);
    assert_eq!((set.take_replies(), set.member(P).take_stall().map(|stall| stall.pause_ms)), (vec![2], Some(20_000)));

    set.cut.clear();
    set.pass(20_000);
    assert_eq!(ways(&mut set, BULK), [(P, A), (A, B)]);
    assert_eq!(set.asked, []);
}

/// Lets the backup that `hangs` apply its effects after this time.
fn answer_after(set: &mut Set, ms: u64) {
    set.now_ms += ms;
    let brick = set.hangs.take().unwrap();
    std::mem::take(&mut set.hung).into_iter().for_each(|action| set.perform(brick, action));
    set.pump();
    set.hangs = Some(brick);
    set.tick();
}

#[test]
fn a_chain_gets_one_effect_at_first_and_then_what_it_has_shown_to_carry() {
    let mut set = forwarding(3);
    set.hangs = Some(B);
    let mut forwarded_of_eight = |answer_ms| {
        set.carried.clear();
        (0..8).for_each(|id| set.write_bytes(id, BULK, 0));
        answer_after(&mut set, answer_ms);
        set.carried.iter().filter(|way| **way == (A, B)).count()
    };
    assert_eq!([500, 100, 10, 10].map(&mut forwarded_of_eight), [1, 1, 4, 8]);
}

#[test]
fn a_chain_that_only_trickles_is_taken_down() {
    for (lag_ms, stall) in [(20, None), (50, Some(B))] {
        let mut set = forwarding(3);
        set.hangs = Some(B);
        for _ in 0..100 {
            set.write_bytes(1, BULK, 0);
            answer_after(&mut set, lag_ms);
        }
        assert_eq!((set.member(P).take_stall().map(|stall| stall.brick), blamed(&set)), (stall, BTreeSet::new()));
    }
}

#[test]
fn a_stall_names_the_first_backup_that_lacks_the_data() {
    let mut set = forwarding(4);
    set.member(P).note_writer(Some(NodeId(A.0)));
    set.silent.insert(B);
    set.write_bytes(1, BULK, 1);
    set.pass(1_000);
    assert_eq!(set.member(P).take_stall().map(|stall| stall.brick), Some(B));
}

#[test]
fn only_the_dead_forwarder_is_removed() {
    let mut set = forwarding(3);
    set.silent.insert(A);
    set.write_bytes(1, BULK, 1);
    set.pass(20_000);
    assert_eq!(blamed(&set), [A].into());
    assert_eq!(set.logs[&B].len(), 1);
}

#[test] // PROTOCOL 38
fn a_backup_is_slow_only_by_the_time_in_which_it_was_served_directly() {
    let mut set = forwarding(3);
    set.cut.insert((A, B));
    set.write_bytes(1, BULK, 1);
    let now_ms = set.now_ms;
    set.member(P).sync(now_ms, Gfid([1; 16]), 2);
    set.pump();
    for (brick, asked, _) in std::mem::take(&mut set.syncing) {
        set.member(brick).synced(now_ms, asked);
    }
    // The write arrives after a second, and the sync behind it then takes almost as long as a sync may.
    set.pass(5_750);
    assert_eq!((set.take_replies(), blamed(&set)), (vec![1], BTreeSet::new()));
    set.pass(500);
    assert_eq!(set.asked[0], SetChange::RemoveMember { brick: B, reason: LeaveReason::Slow, successor: None });
}

#[test] // PROTOCOL 38
fn a_steady_stream_of_bulk_data_does_not_excuse_a_backup_whose_syncs_hang() {
    let mut set = forwarding(3);
    let now_ms = set.now_ms;
    set.member(P).sync(now_ms, Gfid([1; 16]), 2);
    set.pump();
    for (brick, asked, _) in std::mem::take(&mut set.syncing).into_iter().filter(|(brick, ..)| *brick != B) {
        set.member(brick).synced(now_ms, asked);
    }
    for _ in 0..36 {
        set.write_bytes(2, BULK, 0);
        set.pass(250);
    }
    assert_eq!(blamed(&set), [B].into());
}

#[test]
fn a_query_does_not_overtake_the_write_that_precedes_it() {
    let mut set = forwarding(3);
    set.cut.insert((A, B));
    set.write_bytes(1, BULK, 1);
    set.member(P).compare(7, &[key(1)], &Topic::States).unwrap();
    for action in set.member(P).take_actions() {
        set.perform(P, action);
        set.pump();
    }
    assert_eq!(set.compared, [(A, 7, true), (B, 7, true)]);
}
