//! Syncs beside flushes, and what barriers tell.

use super::set::{A, P, Set};
use crate::full_heal::Limits;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;

const F: Gfid = Gfid([1; 16]);
const G: Gfid = Gfid([2; 16]);

fn sync(set: &mut Set, object: Gfid, reply: u64) {
    let now_ms = set.now_ms;
    set.member(P).sync(now_ms, object, reply);
    set.pump();
}

/// Ends the last sync that a member was asked for; its objects.
fn end_last(set: &mut Set, brick: BrickId) -> Vec<Gfid> {
    let (_, asked, objects) = set.syncing.iter().rfind(|(of, _, _)| *of == brick).cloned().expect("it was asked");
    let now_ms = set.now_ms;
    set.member(brick).synced(now_ms, asked);
    set.pump();
    objects
}

#[test] // R1, PROTOCOL 35
fn a_sync_comes_behind_what_is_on_its_way_and_no_flush_stands_for_it() {
    let mut set = Set::new(2);
    set.hangs = Some(A);
    set.write(1, 1);
    sync(&mut set, F, 2);
    assert!(set.syncing.iter().all(|(of, _, _)| *of == P), "the write is not there yet");
    set.hangs = None;
    std::mem::take(&mut set.hung).into_iter().for_each(|action| set.perform(A, action));
    let now_ms = set.now_ms;
    set.member(P).flush(now_ms, 3);
    set.pump();
    assert_eq!((end_last(&mut set, P), set.take_replies()), (vec![F], vec![1, 3]));
    assert_eq!((end_last(&mut set, A), set.take_replies()), (vec![F], vec![2]));
}

#[test]
fn a_cumulative_question_names_what_a_lost_one_did() {
    let mut set = Set::new(2);
    set.silent.insert(A);
    sync(&mut set, F, 1);
    end_last(&mut set, P);
    set.silent.clear();
    sync(&mut set, G, 2);
    assert_eq!((end_last(&mut set, A), end_last(&mut set, P), set.take_replies()), (vec![F, G], vec![G], vec![1, 2]));
}

#[test] // PROTOCOL 35
fn a_later_sync_overtakes_an_earlier_one_and_does_not_stand_for_it() {
    for (slow, fast) in [(A, P), (P, A)] {
        let mut set = Set::new(2);
        set.member(P).enable_offers(Limits::SMALL);
        sync(&mut set, F, 1);
        end_last(&mut set, fast);
        sync(&mut set, G, 2);
        assert_eq!((end_last(&mut set, A), end_last(&mut set, P), set.take_replies()), (vec![G], vec![G], vec![2]));
        end_last(&mut set, slow);
        assert!(set.take_replies().is_empty(), "a repeated answer");
        set.syncing.retain(|(_, _, objects)| *objects == [F]);
        assert_eq!((end_last(&mut set, slow), set.take_replies()), (vec![F], vec![1]));
    }
}

#[test] // PROTOCOL 38
fn who_does_not_end_a_sync_that_another_has_ended_leaves() {
    for (hangs, other) in [(A, P), (P, A)] {
        let mut set = Set::new(2);
        sync(&mut set, F, 1);
        set.pass(8_000);
        assert_eq!(set.asked, [], "both are slow");
        end_last(&mut set, other);
        set.pass(6_000);
        let successor = (hangs == P).then_some(A);
        assert!(set.asked.contains(&SetChange::RemoveMember { brick: hangs, reason: LeaveReason::Slow, successor }));
    }
}

#[test] // PROTOCOL 19
fn barriers_alone_trim_the_change_indexes() {
    let mut set = Set::new(2);
    set.write(1, 1);
    set.pass(250);
    for (brick, keys_count) in [(P, 1), (A, 0)] {
        set.member(brick).barrier();
        set.pump();
        set.member(brick).tell_flushed();
        set.pass(500);
        assert_eq!([P, A].map(|brick| set.members[&brick].journal().index.len()), [keys_count; 2]);
    }
}
