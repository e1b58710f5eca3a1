//! A replica whose heal was interrupted never serves, and a set always keeps a replica that may (PROTOCOL 19).

use super::set::{A, B, P, Set, key};
use crate::change_index::ChangeIndex;
use crate::journal::Journal;
use crate::position::Position;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;

fn after_power_loss() -> Journal {
    Journal::open(Position::default(), Position::default(), ChangeIndex::default(), true, vec![key(7)])
}

#[test]
fn a_partly_healed_replica_serves_only_after_a_reset() {
    let (mut set, mut journal) = (Set::new(2), after_power_loss());
    journal.begin_mending();
    set.silent.insert(P);
    set.start(A, 2, journal);
    set.change(SetChange::RemoveMember { brick: P, reason: LeaveReason::Lost, successor: Some(A) });
    set.read(7, 1);
    set.pass(10_000);
    assert!(set.replies.is_empty());
    assert!(set.asked.contains(&SetChange::RemoveMember { brick: A, reason: LeaveReason::Failed, successor: None }));
    set.change(SetChange::ResetSet { from: A, accept_loss: true, last_acked_ms: None });
    set.pass(1_000);
    assert_eq!(set.replies, [1]);
}

#[test]
fn the_source_is_flushed_before_an_in_sync_replica_is_healed() {
    let mut set = Set::new(3);
    set.change(SetChange::RemoveMember { brick: B, reason: LeaveReason::Lost, successor: None });
    set.holds_flushes = true;
    set.start(A, 2, after_power_loss());
    set.pass(1_000);
    assert!(set.healed.is_empty() && !set.member(A).journal().is_torn());
    set.holds_flushes = false;
    let flush = set.hung.pop().unwrap();
    set.perform(P, flush);
    set.pass(1_000);
    assert_eq!(set.healed, [(A, key(7))]);
}

#[test]
fn a_set_whose_disks_all_failed_does_not_wait_for_a_promotion_that_is_refused() {
    let mut set = Set::new(3);
    for brick in [B, A, P] {
        set.change(SetChange::RemoveMember { brick, reason: LeaveReason::Failed, successor: None });
    }
    let catch_up = SetChange::StartCatchUp { brick: B, incarnation: 1 };
    set.start(P, 2, after_power_loss());
    set.pass(3_000);
    assert_ne!(set.asked.last(), Some(&catch_up), "the other replica has kept its power");
    let flushed = Position::new(1, 5);
    set.start(A, 2, Journal::open(flushed, flushed, ChangeIndex::default(), true, vec![key(7)]));
    set.pass(3_000);
    assert_eq!(set.asked.last(), Some(&catch_up));
}
