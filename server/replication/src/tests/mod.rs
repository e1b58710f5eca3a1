//! Members with a driver that does everything at once, without a store: what they decide and say.

mod forwarding;
mod long_heals;
mod partly_healed;
mod rest;
mod restored;
mod resumed;
mod set;
mod syncs;

use crate::base::Admission;
use crate::change_index::ChangeIndex;
use crate::compare::{Mending, Topic};
use crate::journal::Journal;
use crate::message::{Action, Message, Ordered, Stream, ToMember, ToPrimary};
use crate::position::Position;
use crate::space::Growth;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::lease::LEASE_MS;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use bytes::Bytes;
use std::sync::Arc;

use set::{A, B, P, Set, key};

fn removal(brick: BrickId, reason: LeaveReason, successor: Option<BrickId>) -> SetChange {
    SetChange::RemoveMember { brick, reason, successor }
}

#[test]
fn a_set_of_one_replies_at_once() {
    let mut set = Set::new(1);
    assert_eq!(set.member(P).admit(0, &[key(1)], true), Admission::Go);
    set.write(1, 7);
    set.read(1, 8);
    assert_eq!((set.take_replies(), set.applied.len()), (vec![7, 8], 0));
}

#[test] // R1, R3
fn a_lost_backup_blocks_the_ack_until_membership_drops_it() {
    let mut set = Set::new(3);
    set.write(1, 1);
    assert_eq!((set.take_replies(), set.applied.len()), (vec![1], 2));
    set.silent.insert(B);
    set.write(1, 2);
    set.pass(1000);
    assert!(set.replies.is_empty());
    set.pass(1000);
    assert!(set.asked.contains(&removal(B, LeaveReason::Lost, None)) && set.replies.is_empty());
    set.change(removal(B, LeaveReason::Lost, None));
    assert_eq!(set.take_replies(), [2], "acked by all that are in sync now");
}

#[test] // R10, PROTOCOL 4
fn no_reply_leaves_that_looked_at_what_is_not_acked() {
    let mut set = Set::new(2);
    set.silent.insert(A);
    set.write(1, 1);
    set.read(1, 2);
    set.read(9, 3);
    assert_eq!(set.take_replies(), [3]);
    set.silent.clear();
    set.pass(500);
    assert_eq!(set.take_replies(), [1, 2]);
}

#[test] // R5, PROTOCOL 15
fn without_a_lease_nothing_is_decided_and_no_reply_goes() {
    let mut set = Set::new(2);
    set.silent.insert(A);
    set.now_ms += LEASE_MS;
    let now_ms = set.now_ms;
    assert_eq!(set.member(P).admit(now_ms, &[key(1)], false), Admission::Wait);
    set.read(1, 1);
    assert!(set.replies.is_empty());
    assert_eq!(set.member(A).admit(now_ms, &[], false), Admission::NotPrimary);
    set.silent.clear();
    set.tick();
    assert_eq!(set.take_replies(), [1]);
}

#[test] // R2
fn a_member_refuses_what_is_not_of_its_primary_s_stream() {
    let mut set = Set::new(2);
    let stream = set.member(A).stream();
    let effect = |seq| Ordered {
        position: Position::new(1, seq),
        keys: vec![key(1)],
        after: Vec::new(),
        request: None,
        payload: Bytes::new().into(),
    };
    let apply = |seq| ToMember::Apply { effect: Arc::new(effect(seq)), is_dropped: false, acked: None };
    let stale = |set: &mut Set, from, stream| {
        set.member(A).on_message(0, from, Message::ToMember(stream, apply(5000)));
        let actions = set.member(A).take_actions();
        matches!(&actions[..], [Action::Send { message: Message::ToPrimary(_, ToPrimary::Stale { .. }), .. }])
    };
    assert!(stale(&mut set, P, Stream { epoch: 0, ..stream }));
    assert!(stale(&mut set, P, Stream { number: stream.number + 1, ..stream }));
    assert!(stale(&mut set, B, stream));
    set.member(A).on_message(0, P, Message::ToMember(Stream { epoch: 2, ..stream }, apply(5000)));
    assert_eq!(set.member(A).take_actions(), [Action::LookForMap]);
    set.member(A).on_message(0, P, Message::ToMember(stream, apply(5000)));
    set.pump();
    assert_eq!(set.applied, [(A, 5000, false)]);
    // Twice is once.
    set.member(A).on_message(0, P, Message::ToMember(stream, apply(5000)));
    set.pump();
    assert_eq!(set.applied.len(), 1);
}

#[test] // R1
fn a_member_that_is_ahead_of_its_map_takes_nothing_for_done() {
    let mut set = Set::new(2);
    let mark = Position { epoch: 9, seq: 5 };
    set.start(A, 2, Journal::open(mark, mark, ChangeIndex::default(), false, Vec::new()));
    set.write(1, 1);
    set.pass(1000);
    assert!(set.replies.is_empty(), "its mark is above the effect, which it does not have");
    assert!(set.asked.contains(&removal(A, LeaveReason::Failed, None)), "{:?}", set.asked);
}

#[test] // PROTOCOL 21
fn an_effect_waits_for_what_it_comes_behind() {
    let mut set = Set::new(2);
    let stream = set.member(A).stream();
    let mut send = |seq: u64, after: &[u64]| {
        let after = after.iter().map(|seq| Position::new(1, *seq)).collect();
        let (keys, payload) = (vec![key(1)], Bytes::new().into());
        let effect = Arc::new(Ordered { position: Position::new(1, seq), keys, after, request: None, payload });
        let apply = ToMember::Apply { effect, is_dropped: seq == 5002, acked: None };
        set.member(A).on_message(0, P, Message::ToMember(stream, apply));
        set.pump();
    };
    send(5003, &[5002, 5001]);
    send(5002, &[5001]);
    send(5002, &[5001]);
    send(5001, &[]);
    assert_eq!(set.applied, [(A, 5001, false), (A, 5002, true), (A, 5003, false)]);
}

#[test] // R8
fn a_member_whose_disk_says_no_has_to_leave() {
    let mut set = Set::new(3);
    set.refuses = Some(B);
    set.write(1, 1);
    assert!(set.replies.is_empty());
    set.tick();
    assert!(set.asked.contains(&removal(B, LeaveReason::Failed, None)));
    set.change(removal(B, LeaveReason::Failed, None));
    assert_eq!(set.take_replies(), [1]);
    set.member(A).fail();
    set.member(P).fail();
    set.pump();
    assert!(set.asked.contains(&removal(A, LeaveReason::Failed, None)));
    assert!(set.asked.contains(&removal(P, LeaveReason::Failed, Some(A))));
}

#[test] // R8
fn a_member_that_fails_right_after_its_return_is_not_asked_to_catch_up() {
    for has_joined in [false, true] {
        let mut set = Set::new(3);
        let back = SetChange::StartCatchUp { brick: B, incarnation: 1 };
        set.change(removal(B, LeaveReason::Lost, None));
        set.pass(500);
        assert!(set.asked.contains(&back));
        set.change(back);
        set.pass(500);
        if has_joined {
            set.change(SetChange::JoinInSync { brick: B, incarnation: 1 });
        }
        set.member(B).fail();
        set.change(removal(B, LeaveReason::Failed, None));
        set.asked.clear();
        set.pass(2_000);
        assert!(!set.asked.contains(&back), "joined: {has_joined}");
    }
}

#[test] // PROTOCOL 23
fn a_set_with_too_few_members_takes_no_changes() {
    let mut set = Set::new(3);
    set.change(removal(B, LeaveReason::Lost, None));
    set.change(removal(A, LeaveReason::Lost, None));
    let now_ms = set.now_ms;
    assert_eq!(set.member(P).admit(now_ms, &[key(1)], true), Admission::ReadOnly);
    assert_eq!(set.member(P).admit(now_ms, &[key(1)], false), Admission::Go, "while it is granted");
    set.change(SetChange::MemberBack { brick: A });
    assert_eq!(set.member(P).admit(now_ms, &[key(1)], true), Admission::Go);
}

#[test] // PROTOCOL 22
fn the_primary_decides_on_the_space_that_members_report() {
    let mut set = Set::new(3);
    let bytes = |bytes| Growth { bytes, inodes: 0 };
    assert!(set.member(P).others_have_room(bytes(60)), "nothing is known yet");
    set.write(1, 1);
    assert!(set.member(P).others_have_room(bytes(50)));
    assert!(!set.member(P).others_have_room(bytes(51)));
}

#[test] // PROTOCOL 38
fn a_slow_member_leaves_and_may_come_back_after_a_growing_pause() {
    let mut set = Set::new(3);
    // It grants, and never answers an effect: as if its disk hung.
    set.hangs = Some(B);
    set.write(1, 1);
    set.pass(6_000);
    assert!(set.asked.contains(&removal(B, LeaveReason::Slow, None)), "{:?}", set.asked);
    assert!(!set.asked.contains(&removal(B, LeaveReason::Lost, None)));
    set.change(removal(B, LeaveReason::Slow, None));
    let back = SetChange::StartCatchUp { brick: B, incarnation: 1 };
    assert!(!set.asked.contains(&back));
    set.pass(11_000);
    assert!(set.asked.contains(&back));
}

#[test] // PROTOCOL 3, R6
fn a_new_primary_rolls_forward_what_any_member_in_sync_has() {
    let mut set = Set::new(3);
    // B gets an effect that neither A nor a reply has seen.
    set.silent.insert(A);
    set.write(1, 1);
    set.silent = [P].into();
    set.applied.clear();
    set.change(removal(P, LeaveReason::Lost, Some(A)));
    set.pass(500);
    assert_eq!(set.applied, [(A, 1000, false)], "A has it of B");
    set.now_ms += 2 * LEASE_MS;
    set.tick();
    let now_ms = set.now_ms;
    assert_eq!(set.member(A).admit(now_ms, &[key(1)], true), Admission::Go);
    set.read(1, 5);
    assert_eq!(set.take_replies(), [5]);
    // The old one hears of it: what waited there must not go.
    set.silent.clear();
    let (index, map) = (set.index, Arc::new(set.map.clone()));
    set.member(P).on_map(index, map, now_ms);
    set.pump();
    assert_eq!((set.dropped.clone(), set.replies.is_empty()), (vec![1], true));
}

#[test] // PROTOCOL 2, 17, 18
fn a_member_that_returns_is_healed_needed_flushed_and_asked_to_join() {
    let mut set = Set::new(3);
    set.silent.insert(B);
    set.change(removal(B, LeaveReason::Lost, None));
    set.write(1, 1);
    set.silent.clear();
    let (index, map, now_ms) = (set.index, Arc::new(set.map.clone()), set.now_ms);
    set.member(B).on_map(index, map, now_ms);
    set.pass(500);
    set.change(SetChange::StartCatchUp { brick: B, incarnation: 1 });
    set.pass(500);
    assert!(set.members[&P].lease().needs(B), "from when nothing is dirty");
    let join = SetChange::JoinInSync { brick: B, incarnation: 1 };
    assert!(set.asked.contains(&join));
    // Its outcome is not known: an effect needs the old and the new members.
    set.silent.insert(B);
    set.write(2, 2);
    assert!(!set.take_replies().contains(&2));
    set.silent.clear();
    set.pass(500);
    assert_eq!(set.take_replies(), [2]);
    set.change(join);
    set.write(2, 3);
    assert_eq!(set.take_replies(), [3]);
}

#[test] // PROTOCOL 18
fn a_joiner_whose_stream_breaks_is_given_up_before_it_is_healed_again() {
    let mut set = Set::new(3);
    set.change(removal(B, LeaveReason::Lost, None));
    set.change(SetChange::StartCatchUp { brick: B, incarnation: 1 });
    set.pass(500);
    set.asked.clear();
    set.start(B, 2, Journal::open(Position::default(), Position::default(), ChangeIndex::default(), false, Vec::new()));
    set.pass(500);
    assert!(set.asked.contains(&removal(B, LeaveReason::Lost, None)), "{:?}", set.asked);
}

#[test] // R1
fn a_member_flushes_behind_what_is_on_its_way_to_it() {
    let mut set = Set::new(2);
    set.hangs = Some(A);
    set.write(1, 1);
    let now_ms = set.now_ms;
    set.member(P).flush(now_ms, 2);
    set.pump();
    assert_eq!((set.flushed.clone(), set.replies.len()), (vec![P], 0));
    set.hangs = None;
    let hung = std::mem::take(&mut set.hung);
    hung.into_iter().for_each(|action| set.perform(A, action));
    set.pump();
    assert_eq!((set.flushed.clone(), set.take_replies()), (vec![P, A], vec![1, 2]));
}

#[test] // PROTOCOL 19
fn who_lost_power_leaves_in_sync_first_or_hands_over() {
    let mut set = Set::new(3);
    let lost = || Journal::open(Position::default(), Position::default(), ChangeIndex::default(), true, Vec::new());
    set.start(A, 2, lost());
    set.tick();
    assert!(set.asked.contains(&removal(A, LeaveReason::Lost, None)));
    set.asked.clear();
    set.start(P, 2, lost());
    set.pass(500);
    assert!(set.asked.contains(&SetChange::PromotePrimary { brick: B }), "{:?}", set.asked);
    let now_ms = set.now_ms;
    assert_eq!(set.member(P).admit(now_ms, &[], false), Admission::Wait);
}

#[test] // R4, PROTOCOL 19: that the primary leaves may be on its way to Raft
fn nobody_who_lost_power_is_healed_while_it_may_be_made_to_lead() {
    let mut set = Set::new(2);
    let lost = || {
        let index = ChangeIndex::starting_at(Position::default());
        Journal::open(Position::default(), Position::default(), index, true, vec![key(7)])
    };
    [P, A].into_iter().for_each(|brick| set.start(brick, 2, lost()));
    set.pass(500);
    let leaves = removal(A, LeaveReason::Lost, None);
    assert!(set.asked.contains(&leaves) && set.healed.is_empty(), "{:?} {:?}", set.asked, set.healed);
    // One that the set cannot do without is healed where it is.
    let mut set = Set::new(3);
    set.change(removal(B, LeaveReason::Lost, None));
    [P, A].into_iter().for_each(|brick| set.start(brick, 2, lost()));
    set.pass(500);
    assert!(set.healed.contains(&(A, key(7))), "{:?}", set.healed);
    // Also where another one left first: what may differ is known, and not all of the brick is compared.
    let mut set = Set::new(3);
    [P, A, B].into_iter().for_each(|brick| set.start(brick, 2, lost()));
    set.pass(500);
    assert!(set.healed.is_empty());
    set.change(removal(B, LeaveReason::Lost, None));
    set.pass(500);
    assert!(set.healed.contains(&(A, key(7))), "{:?}", set.healed);
}

#[test] // PROTOCOL 17, 18
fn a_member_that_differs_leaves_and_is_healed_of_it() {
    let mut set = Set::new(2);
    set.write(1, 1);
    assert_eq!(set.member(P).compare(7, &[key(1)], &Topic::States), Some(vec![A]));
    set.pump();
    assert_eq!(set.compared, [(A, 7, true)]);
    assert_eq!(set.member(A).compare(8, &[key(1)], &Topic::Read), None, "it does not lead");
    assert_eq!(set.member(P).mend(A, &[key(7)]), Mending::Begun);
    set.tick();
    let removed = removal(A, LeaveReason::Differs, None);
    assert!(set.asked.contains(&removed) && set.healed.is_empty(), "nothing is copied over who may lead");
    set.change(removed);
    assert_eq!(set.member(P).mend(A, &[key(8)]), Mending::Begun, "it is on its way");
    set.pass(500);
    let again = SetChange::StartCatchUp { brick: A, incarnation: 1 };
    assert!(set.asked.contains(&again), "{:?}", set.asked);
    set.change(again);
    set.pass(1000);
    let healed = [key(7), key(8)].map(|key| (A, key));
    assert!(healed.iter().all(|healed| set.healed.contains(healed)), "{:?}", set.healed);
    let join = SetChange::JoinInSync { brick: A, incarnation: 1 };
    assert!(set.asked.contains(&join));
    set.change(join);
    set.asked.clear();
    set.tick();
    assert!(set.asked.is_empty(), "it is done with: {:?}", set.asked);
}

#[test] // R4
fn who_is_wrong_itself_gives_the_lead_to_one_that_is_right() {
    let mut set = Set::new(3);
    set.asked.clear();
    assert!(set.member(P).hand_over(&[B]) && !set.member(A).hand_over(&[B]), "who does not lead has nothing to give");
    set.pump();
    assert_eq!(set.asked, [SetChange::PromotePrimary { brick: B }]);
    assert_eq!(set.member(P).mend(B, &[key(7)]), Mending::Begun);
    assert!(!set.member(P).hand_over(&[B]), "it is to be healed itself");
    assert!(set.member(P).hand_over(&[B, A]));
}

#[test] // PROTOCOL 23
fn a_member_that_the_set_needs_keeps_its_place() {
    let mut set = Set::new(3);
    set.change(removal(B, LeaveReason::Lost, None));
    assert_eq!(set.member(P).mend(A, &[key(7)]), Mending::Needed);
    assert_eq!(set.member(P).mend(B, &[key(7)]), Mending::NotInSync);
    assert_eq!(set.member(A).mend(B, &[key(7)]), Mending::NotPrimary);
}

#[test] // R5, PROTOCOL 15
fn the_lead_goes_to_another_at_once_when_who_led_has_granted_it() {
    let mut set = Set::new(2);
    set.change(SetChange::PromotePrimary { brick: A });
    set.tick();
    set.write(1, 1);
    assert_eq!(set.take_replies(), [1]);
    // One that has not heard of it may still serve.
    set.silent.insert(A);
    set.change(removal(A, LeaveReason::Lost, Some(P)));
    set.read(1, 2);
    set.pass(2_000);
    assert!(set.replies.is_empty());
    set.pass(250);
    assert_eq!(set.take_replies(), [2]);
}

#[test] // R5, PROTOCOL 15
fn who_still_owes_a_grant_to_a_former_primary_frees_no_successor() {
    let mut set = Set::new(3);
    set.silent.insert(P);
    set.change(removal(P, LeaveReason::Lost, Some(A)));
    set.tick();
    set.change(SetChange::PromotePrimary { brick: B });
    let now_ms = set.now_ms;
    let request = set.member(B).lease().request(now_ms).unwrap();
    let mut lease = set.member(A).lease().clone();
    let frees = [now_ms, now_ms + 2_200].map(|at_ms| lease.on_request(at_ms, &request).unwrap().is_only_one);
    assert_eq!(frees, [false, true]);
}
