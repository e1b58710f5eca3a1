//! Heals with more steps than the journal keeps, or than one step reads from the index.

use super::set::{A, P, Set, key};
use crate::catch_up::HealPlan;
use crate::change_index::{ChangeIndex, Limits};
use crate::journal::{Journal, RECORDS_MAX};
use crate::key::Key;
use crate::message::{Action, Did, Message, ToMember, ToPrimary};
use crate::position::Position;
use crate::takeover::can_use_index;
use brickfs_common::ids::Gfid;
use bytes::Bytes;

fn at(seq: u64) -> Position {
    Position { epoch: 1, seq }
}

fn name(number: u64) -> Key {
    Key::Entry { parent: Gfid::ROOT, name: number.to_string().into() }
}

fn journal() -> Journal {
    let index = ChangeIndex::default().with_limits(Limits { step_rows: 100, healed_keys: 50, ..Limits::default() });
    Journal::open(at(0), at(0), index, false, Vec::new())
}

#[test] // PROTOCOL 2
fn an_interrupted_heal_of_any_length_makes_only_its_own_keys_dirty() {
    for (count, did) in [(200, Did::Healed), (2_000, Did::Healed), (RECORDS_MAX as u64 + 1, Did::Dropped)] {
        let (mut primary, mut replica) = (journal(), journal());
        (1..=count).for_each(|seq| replica.note(at(seq), &[name(seq)], did));
        assert!(replica.has(at(1)) && replica.keys_at(at(1)).is_none());
        let mut report = replica.report();
        replica.summarize(&mut report);
        assert!(can_use_index(&primary, &report));
        let plan = (0..=count / 100).find_map(|_| primary.gather(A, &mut report, None)).unwrap();
        assert_eq!(plan.dirty().len() as u64, count);
    }
}

#[test]
fn the_dirty_ranges_of_a_plan_become_coarser_but_stay_near_the_writes() {
    for count in [1_000, 10_000] {
        let (mut plan, data) = (HealPlan::default(), |start, end| Key::Data { gfid: Gfid::ROOT, start, end });
        let writes: Vec<Key> = (0..count).map(|i| data(i << 16, (i << 16) + 1)).collect();
        plan.add(&writes);
        assert!(plan.dirty().len() < 20 && writes.iter().all(|key| plan.dirty().overlaps(key)));
        assert!(!plan.dirty().overlaps(&data((count + 64) << 16, u64::MAX)));
    }
}

#[test] // PROTOCOL 3
fn heals_do_not_displace_an_effect_that_is_in_doubt() {
    let mut replica = journal();
    replica.note(at(1), &[key(1)], Did::Dropped);
    (2..1_000).for_each(|seq| replica.note(at(seq), &[name(seq)], Did::Healed));
    assert_eq!((replica.did(at(1)), replica.is_cut(), replica.above(at(0)).count()), (Some(Did::Dropped), false, 51));
}

#[test] // PROTOCOL 1
fn a_full_copy_leaves_no_rows_and_claims_no_knowledge() {
    for count in [200, 2_000] {
        let mut replica = journal();
        replica.index.trim(at(1));
        replica.begin_full_copy();
        (1..=count).for_each(|seq| replica.note(at(seq), &[name(seq)], Did::Healed));
        assert_eq!((replica.index.len(), replica.end_full_copy()), (0, Some(at(count))));
        let mut report = replica.report();
        replica.summarize(&mut report);
        assert!(!can_use_index(&journal(), &report));
    }
}

#[test] // PROTOCOL 2
fn a_plan_is_gathered_in_steps_and_includes_changes_behind_its_cursor() {
    for count in [250, 2_500] {
        let (mut primary, mut report) = (journal(), journal().report());
        (1..=count).for_each(|seq| primary.note(at(seq), &[name(seq)], Did::Applied));
        assert!((0..count / 100).all(|_| primary.gather(A, &mut report, None).is_none()));
        primary.note(at(count + 1), &[name(0)], Did::Applied);
        assert_eq!(primary.gather(A, &mut report, None).unwrap().dirty().len() as u64, count + 1);
    }
}

#[test]
fn a_large_report_is_repeated_less_often() {
    for (count, expected) in [(200, 6), (2_000, 2)] {
        let (mut set, mut journal) = (Set::new(2), journal());
        journal.note(at(1), &Vec::from_iter((0..count).map(name)), Did::Healed);
        let (now_ms, stream) = (set.now_ms, set.member(A).stream().begun());
        set.start(A, 2, journal);
        (0..6).for_each(|_| set.member(A).on_message(now_ms, P, Message::ToMember(stream, ToMember::Begin)));
        assert_eq!(set.member(A).take_actions().len(), expected);
    }
}

#[test] // PROTOCOL 19
fn a_repeated_heal_never_gets_an_answer_without_its_names() {
    let mut set = Set::new(2);
    let (now_ms, directory, replica) = (set.now_ms, Key::Touch { gfid: Gfid::ROOT }, set.member(A));
    let (stream, keys) = (replica.stream(), vec![directory.clone(), name(1)]);
    let [first, last] = [10_000, 80_000].map(|seq| Position::new(stream.epoch, seq));
    (first.seq..=last.seq).for_each(|seq| replica.healed((stream, P), Position { seq, ..first }, keys.clone()));
    replica.take_actions();
    let stale = ToPrimary::Stale { epoch: stream.epoch };
    for (position, expected) in [(last, ToPrimary::Healed { position: last, keys }), (first, stale)] {
        let heal = ToMember::Heal { position, key: directory.clone(), content: Bytes::new() };
        replica.on_message(now_ms, P, Message::ToMember(stream, heal));
        let actions = replica.take_actions();
        assert!(matches!(&actions[..], [Action::Send { message: Message::ToPrimary(_, it), .. }] if *it == expected));
    }
}
