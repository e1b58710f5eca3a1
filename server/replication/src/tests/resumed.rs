//! What a replica may continue from an earlier stream or process.

use super::set::{A, B, P, Set, set_of};
use crate::full_heal::{Checkpoint, Cursor, Limits};
use crate::journal::Journal;
use crate::message::{Acked, Action, Message, ToMember, ToPrimary};
use brickfs_common::membership::replace::{begin_replace, end_replace};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;

#[test] // PROTOCOL 17
fn a_resumed_heal_does_not_apply_an_effect_that_its_checkpoint_covers() {
    let mut set = Set::new(3);
    set.member(P).enable_offers(Limits::SMALL);
    set.change(SetChange::RemoveMember { brick: B, reason: LeaveReason::Lost, successor: None });
    // The effect stays in doubt, as it would on a new primary that has not heard of its acknowledgement.
    set.hangs = Some(A);
    let position = set.member(P).next_position();
    set.write(1, 1);
    let checkpoint =
        Checkpoint { position, logged: position, frontier: Cursor::End, dirty: Vec::new(), passed: (1, 1) };
    set.member(B).restore_checkpoint(Some(Box::new(checkpoint)));
    set.change(SetChange::StartCatchUp { brick: B, incarnation: 1 });
    set.pass(1_000);
    assert_eq!(set.applied, [(B, position.seq, true)]);
}

#[test] // PROTOCOL 19
fn a_restarted_replica_refuses_a_stream_that_continues_from_its_former_report() {
    let mut set = Set::new(2);
    let (former, now_ms) = (set.member(A).stream(), set.now_ms);
    set.start(A, 2, Journal::default());
    set.member(A).on_message(now_ms, P, Message::ToMember(former.begun(), ToMember::Begin));
    set.member(A).take_actions();
    set.member(A).on_message(now_ms, P, Message::ToMember(former, ToMember::Mark(Acked::default())));
    let message = Message::ToPrimary(former, ToPrimary::Stale { epoch: former.epoch });
    assert_eq!(set.member(A).take_actions(), [Action::Send { to: P, message }]);
}

#[test]
fn the_index_keeps_the_changes_that_an_interrupted_replacement_needs() {
    let mut set = Set::new(2);
    set.member(P).enable_offers(Limits::SMALL);
    set.commit(begin_replace(&set.map, A, set_of(3).members[2].clone(), 0).unwrap());
    let position = set.member(P).next_position();
    set.write(1, 1);
    set.pass(1_000);
    let now_ms = set.now_ms;
    set.member(P).flush(now_ms, 2);
    set.pass(1_000);
    assert!(set.member(P).journal().index.floor() < position);
    set.commit(end_replace(&set.map, A).unwrap());
    set.pass(1_000);
    assert!(set.member(P).journal().index.floor() >= position);
}
