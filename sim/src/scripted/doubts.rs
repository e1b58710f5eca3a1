//! Damage that nobody has found yet when the power fails.

use super::repairs::{GOOD, checksummed, corrupt, make_file};
use super::snapshots::{ask_for_snapshot, failure};
use super::support::*;
use crate::disk::brick_path;
use crate::disk::content::Corruption::{BadSector, FlippedByte};
use brickfs_common::membership::transition::SetChange;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, ToMember, ToPrimary};
use brickfs_store::fs::File;
use rustix::fs::OFlags;

/// A block rots on one node, its neighbour is written, and these nodes lose power.
fn rot_before_outage(stage: &Stage, file: ObjectRef, rotten: usize, nodes: std::ops::Range<usize>) {
    corrupt(stage, rotten, file, 5, FlippedByte);
    stage.run(write_sync(file, 4096, &GOOD[..9]));
    nodes.for_each(|node| _ = stage.lose_power(node, Kept::Nothing));
}

#[test]
fn a_common_outage_repairs_rot_instead_of_spreading_it() {
    for (replicas, rotten) in [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)] {
        play(checksummed(replicas), |stage| {
            let file = make_file(stage);
            rot_before_outage(stage, file, rotten, 0..replicas);
            (0..replicas).for_each(|node| stage.boot(node));
            assert!(stage.read(file) == GOOD, "node {rotten} of {replicas}");
            stage.until(|| (0..replicas).all(|node| stage.stored_data(node, 0, file) == GOOD));
        });
    }
}

#[test]
fn a_lone_replica_serves_its_synced_writes_but_keeps_a_piece_in_doubt_for_the_absent_one() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        stage.kill(1);
        stage.run(write_sync(file, 8192, b"new"));
        rot_before_outage(stage, file, 0, 0..1);
        stage.restart(0);
        stage.run(read(file, 4096, 8192));
        let reading = start_waiting(stage, read(file, 0, 9));
        stage.sleep(5_000);
        assert!(reading.waits());
        stage.boot(1);
        assert_eq!(stage.errno(&reading), None);
        assert!(stage.read(file) == [&GOOD[..8192], b"new", &GOOD[8195..]].concat());
    });
}

#[test]
fn a_bad_sector_below_a_write_that_has_to_be_resent_does_not_stop_the_set() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        let effects =
            stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Apply { .. }) | Message::Forwarded(_))));
        // The last write before a crash is not resent.
        _ = [0, 8192].map(|offset| start_waiting(stage, write(file, offset, &[9; 4096])).abandon());
        stage.kill(0);
        corrupt(stage, 0, file, 5, BadSector);
        stage.boot(0);
        stage.discard(effects);
        stage.run(write_sync(file, 0, &GOOD));
        stage.until(|| stage.in_sync(0).len() == 2);
    });
}

#[test]
fn a_new_brick_has_checksums_of_its_data_as_soon_as_it_is_in_sync() {
    play(Scenario { nodes: 3, checkpoint_ticks: Some(15), ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        stage.replace_brick(0, 1, 2);
        stage.until(|| stage.in_sync(0).contains(&2));
        stage.lose_power(2, Kept::Nothing);
        corrupt(stage, 2, file, 5, FlippedByte);
        stage.boot(2);
        stage.until(|| stage.stored_data(2, 0, file) == GOOD);
    });
}

#[test]
fn a_write_that_is_resent_from_a_rotten_piece_spares_the_replica_that_has_it() {
    play(checksummed(3), |stage| {
        let file = make_file(stage);
        let answers = stage.lose(body!(Replica(_, Message::ToPrimary(_, ToPrimary::Answered { .. }))));
        start_waiting(stage, write(file, 0, &[9; 4096])).abandon();
        corrupt(stage, 1, file, 5, FlippedByte);
        // A replica takes its last write before a crash for interrupted.
        _ = [0, 2].map(|node| stage.kill(node));
        stage.boot(2);
        stage.discard(answers);
        assert!(stage.read(file)[..4096] == [9; 4096]);
    });
}

#[test]
fn a_snapshot_waits_until_unconfirmed_pieces_are_settled() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        stage.kill(1);
        rot_before_outage(stage, file, 0, 0..1);
        (0..2).for_each(|node| stage.boot(node));
        stage.until_caught(repairs);
        ask_for_snapshot(stage, true);
        stage.sleep(4_000);
        assert!(stage.cluster.manager.volume().snapshots.all.is_empty());
        stage.discard(repairs);
        assert_eq!(failure(stage), None);
    });
}

#[test]
fn a_snapshot_waits_for_a_replica_that_is_catching_up_and_can_settle_a_piece() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        stage.kill(1);
        stage.run(write_sync(file, 8192, b"new"));
        rot_before_outage(stage, file, 0, 0..1);
        stage.boot(0);
        stage.run(read(file, 4096, 9));
        let heals = stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Heal { .. }))));
        stage.boot(1);
        stage.until_caught(heals);
        ask_for_snapshot(stage, true);
        stage.sleep(4_000);
        assert!(!has_image(stage, 0));
        stage.release(heals);
        assert_eq!(failure(stage), None);
        let (number, disks) = (stage.cluster.manager.volume().snapshots.all[0].number, &stage.cluster.nodes[0].disks);
        let inode = disks.lock().image(file.home, number).unwrap().inodes[&file.gfid].number;
        assert!(disks.lock().content(inode).read(0, 4096) == GOOD[..4096]);
    });
}

/// Node 1 misses a write, and its heal marks the piece because that is unconfirmed on node 0. Then a snapshot is requested.
/// Returns the rule that prevents the repair.
fn snapshot_with_mark_in_doubt(stage: &Stage) -> Rule {
    let file = make_file(stage);
    let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
    stage.kill(1);
    stage.run(write_sync(file, 0, b"new"));
    rot_before_outage(stage, file, 0, 0..1);
    stage.boot(0);
    stage.run(read(file, 4096, 9));
    stage.boot(1);
    stage.until(|| stage.in_sync(0).len() == 2);
    assert_eq!(stage.checksums_on(1, 0).damaged(), [(file.gfid, 0..4096)]);
    ask_for_snapshot(stage, true);
    repairs
}

fn has_image(stage: &Stage, node: usize) -> bool {
    !stage.cluster.nodes[node].disks.lock().images(SetId(0)).is_empty()
}

#[test]
fn a_replica_begins_no_image_before_it_has_tried_to_repair_its_marks_in_doubt() {
    play(checksummed(2), |stage| {
        let repairs = snapshot_with_mark_in_doubt(stage);
        stage.sleep(1_500);
        assert!(!has_image(stage, 1));
        stage.until_caught(repairs);
        stage.discard(repairs);
        assert_eq!(failure(stage), None);
    });
}

#[test]
fn an_image_does_not_report_a_mark_in_doubt_as_damage() {
    play(checksummed(2), |stage| {
        let repairs = snapshot_with_mark_in_doubt(stage);
        stage.until(|| has_image(stage, 1));
        stage.sleep(1_000);
        assert_eq!(crate::disk::take_marks(), []);
        stage.discard(repairs);
        assert_eq!(failure(stage), None);
    });
}

#[test]
fn an_image_is_made_again_if_a_repair_settles_a_piece_that_it_has_copied() {
    play(checksummed(2), |stage| {
        let repairs = snapshot_with_mark_in_doubt(stage);
        stage.until(|| has_image(stage, 1));
        stage.until_caught(repairs);
        stage.settle();
        stage.discard(repairs);
        assert_eq!(failure(stage), None);
        let (file, number) = (stage.find((ROOT, "f")).unwrap(), stage.cluster.manager.volume().snapshots.all[0].number);
        for node in 0..2 {
            let (live, disks) = (stage.stored_data(node, 0, file), stage.cluster.nodes[node].disks.lock());
            let inode = disks.image(file.home, number).unwrap().inodes[&file.gfid].number;
            assert!(disks.content(inode).read(0, usize::MAX) == live, "node {node}");
        }
    });
}

#[test]
fn rot_on_all_replicas_is_not_accepted_while_an_incoming_brick_is_away() {
    play(Scenario { nodes: 3, ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        let to_incoming =
            stage.lose(|message| message.to == Host::Node(2) && matches!(message.body, Body::Replica(..)));
        stage.replace_brick(0, 1, 2);
        stage.until_caught(to_incoming);
        corrupt(stage, 1, file, 6, FlippedByte);
        rot_before_outage(stage, file, 0, 0..2);
        (0..2).for_each(|node| stage.boot(node));
        assert_eq!(stage.call(read(file, 0, 9)).err(), Some(Errno::EIO));
        stage.run(write(file, 0, &GOOD));
        stage.discard(to_incoming);
    });
}

/// Node 1 gets a new brick, which receives the file but cannot finish its refill until the returned rule ends.
fn refill_without_end(stage: &Stage, file: ObjectRef) -> Rule {
    stage.kill(1);
    stage.run(write_sync(file, 8192, &GOOD[..9]));
    let joins = stage.lose(body!(Membership(_, SetChange::JoinInSync { .. })));
    stage.boot(1);
    stage.replace_brick(0, 1, 1);
    stage.sleep(5_000);
    assert!(stage.hits(joins) > 0 && stage.in_sync(0) == [0] && !stage.map().sets[0].fresh.is_empty());
    joins
}

#[test]
fn rot_in_a_piece_in_doubt_is_repaired_from_a_brick_that_is_being_refilled() {
    for starts_later in [false, true] {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            let joins = refill_without_end(stage, file);
            rot_before_outage(stage, file, 0, 0..1 + usize::from(starts_later));
            stage.boot(0);
            if starts_later {
                stage.run(read(file, 4096, 9));
                stage.sleep(5_000);
                stage.boot(1);
            }
            assert!(stage.read(file) == GOOD && stage.in_sync(0) == [0], "{starts_later}");
            assert_eq!(stage.checksums_on(0, 0).unverified(), []);
            stage.discard(joins);
        });
    }
}

#[test]
fn a_refilled_brick_that_does_not_answer_delays_an_unconfirmed_piece_only_for_a_while() {
    for is_down in [false, true] {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            let joins = refill_without_end(stage, file);
            let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
            rot_before_outage(stage, file, 0, 0..1 + usize::from(is_down));
            stage.boot(0);
            stage.run(read(file, 0, 9));
            assert_eq!(stage.checksums_on(0, 0).unverified(), [(file.gfid, 0..4096)]);
            stage.run(write_sync(file, 0, &GOOD));
            [joins, repairs].into_iter().for_each(|rule| stage.cluster.rules.end(rule, false));
            if is_down {
                stage.boot(1);
            }
        });
    }
}

#[test]
fn a_snapshot_waits_for_a_refilled_brick_as_long_as_the_repair_does() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        let joins = refill_without_end(stage, file);
        rot_before_outage(stage, file, 0, 0..2);
        stage.boot(0);
        stage.sleep(10_000);
        ask_for_snapshot(stage, true);
        stage.until(|| has_image(stage, 0));
        assert_eq!(stage.checksums_on(0, 0).unverified(), [(file.gfid, 0..4096)]);
        stage.run(write_sync(file, 0, &GOOD));
        stage.discard(joins);
        stage.boot(1);
        assert_eq!(failure(stage), None);
    });
}

#[test]
fn a_copy_of_an_unconfirmed_piece_takes_the_place_of_its_lost_original() {
    play(Scenario { nodes: 3, ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        stage.kill(1);
        // To the brick this looks like an unsynced write whose record is lost.
        rot_before_outage(stage, file, 0, 0..1);
        stage.restart(0);
        let unconfirmed = stage.stored_data(0, 0, file);
        stage.replace_brick(0, 1, 2);
        stage.until(|| stage.in_sync(0).contains(&2));
        stage.until_caught(repairs);
        corrupt(stage, 0, file, 5, BadSector);
        stage.discard(repairs);
        assert!(stage.read(file) == unconfirmed);
        stage.run(write(file, 0, &GOOD));
    });
}

#[test]
fn a_copy_of_an_unconfirmed_piece_still_takes_its_place_after_partial_writes() {
    for (is_written_before_heal, is_rotten) in [(false, false), (true, false), (false, true), (true, true)] {
        play(Scenario { nodes: 3, ..checksummed(2) }, |stage| {
            let file = make_file(stage);
            let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
            stage.kill(1);
            rot_before_outage(stage, file, 0, 0..1);
            stage.restart(0);
            if is_written_before_heal {
                stage.run(write(file, 20, b"old"));
            }
            stage.replace_brick(0, 1, 2);
            stage.until(|| stage.in_sync(0).contains(&2));
            stage.until_caught(repairs);
            stage.run(write(file, 30, b"new"));
            if is_rotten {
                corrupt(stage, 2, file, 50, FlippedByte);
            }
            stage.run(write(file, 40, b"newer"));
            let unconfirmed = stage.stored_data(0, 0, file);
            corrupt(stage, 0, file, 5, BadSector);
            stage.discard(repairs);
            match is_rotten {
                true => assert_eq!(stage.call(read(file, 0, 9)).err(), Some(Errno::EIO)),
                false => assert!(stage.read(file) == unconfirmed),
            }
            stage.run(write(file, 0, &GOOD));
        });
    }
}

#[test]
fn a_crash_during_a_heal_does_not_let_an_outdated_piece_pass_as_unconfirmed() {
    let calls = each_in_turn(|calls| {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            stage.kill(1);
            stage.run(write_sync(file, 0, &[9; 8192]));
            // The only copy of that write is marked, and a power loss leaves its checksums in doubt. It takes two pieces,
            // because the receiver saves its header anyway for the first one's write intent.
            [5, 4101].into_iter().for_each(|offset| corrupt(stage, 0, file, offset, FlippedByte));
            stage.checksums_on(0, 0).scrub(&file.gfid, 0, u64::MAX).unwrap();
            power_cycle(stage, 0);
            stage.run(read(file, 8192, 9));
            assert!(stage.checksums_on(0, 0).is_in_doubt(&file.gfid, 4096));
            let is_piece = move |key: &Key| matches!(key, Key::Data { gfid, start: 0, .. } if *gfid == file.gfid);
            let heal = stage.hold(move |it| {
                matches!(&it.body, Body::Replica(_, Message::ToMember(_, ToMember::Heal { key, .. })) if is_piece(key))
            });
            stage.boot(1);
            stage.until_caught(heal);
            let answer = stage.hold(move |it| match &it.body {
                Body::Replica(_, Message::ToPrimary(_, ToPrimary::Healed { keys, .. })) => keys.iter().all(is_piece),
                _ => false,
            });
            stage.crash_after(1, calls);
            stage.cluster.rules.end(heal, true);
            stage.until(|| !stage.is_up(1) || stage.hits(answer) > 0);
            let has_crashed = !stage.is_up(1);
            stage.kill(1);
            stage.cluster.rules.end(answer, false);
            stage.boot(1);
            stage.until(|| stage.in_sync(0).len() == 2);
            assert_eq!([0, 4096].map(|offset| stage.call(read(file, offset, 9)).err()), [Some(Errno::EIO); 2]);
            stage.run(write(file, 0, &GOOD));
            has_crashed
        })
    });
    assert!(calls > 1);
}

#[test]
fn a_copy_of_an_unconfirmed_piece_counts_although_it_has_replaced_a_bad_sector() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        stage.kill(1);
        corrupt(stage, 1, file, 5, BadSector);
        rot_before_outage(stage, file, 0, 0..1);
        stage.restart(0);
        let unconfirmed = stage.stored_data(0, 0, file);
        stage.boot(1);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.until_caught(repairs);
        corrupt(stage, 0, file, 5, BadSector);
        stage.discard(repairs);
        assert_eq!(stage.call(read(file, 0, 9)).err(), None);
        assert!(stage.read(file) == unconfirmed);
        stage.run(write(file, 0, &GOOD));
    });
}

#[test]
fn a_heal_from_a_provisional_piece_that_is_damaged_since_spares_an_intact_copy() {
    play(Scenario { nodes: 3, ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        stage.kill(1);
        rot_before_outage(stage, file, 0, 0..1);
        stage.restart(0);
        stage.boot(1);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.promote(0, 1);
        stage.replace_brick(0, 0, 2);
        stage.until(|| stage.in_sync(0).contains(&2));
        assert!([1, 2].iter().all(|node| stage.checksums_on(*node, 0).has_provisional(&file.gfid)));
        corrupt(stage, 1, file, 5, BadSector);
        stage.kill(2);
        // The backup misses a write to the same 64 KiB, so its heal includes the damaged piece.
        stage.run(write_sync(file, 4096, &GOOD[..9]));
        stage.boot(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.cluster.rules.end(repairs, false);
        assert_eq!(stage.call(read(file, 0, 9)).err(), None);
        assert!(stage.read(file) == GOOD);
    });
}

#[test]
fn a_heal_spares_an_intact_piece_that_is_still_marked_as_unreadable() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        stage.kill(1);
        // The backup misses a write to the same 64 KiB, so its heal includes the damaged piece.
        stage.run(write_sync(file, 4096, &GOOD[..9]));
        corrupt(stage, 0, file, 5, FlippedByte);
        let heal =
            stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Heal { key: Key::Data { start: 0, .. }, .. }))));
        stage.boot(1);
        stage.until_caught(heal);
        corrupt(stage, 1, file, 5, BadSector);
        stage.checksums_on(1, 0).scrub(&file.gfid, 0, u64::MAX).unwrap();
        // A repair leaves the same if a crash follows its write.
        stage.cluster.nodes[1].disks.as_operator(|| {
            let stored = File::open_with(brick_path(1, 0).join("f"), OFlags::WRONLY).unwrap();
            stored.write_all_at(&GOOD[..4096], 0).unwrap();
        });
        assert_eq!(stage.checksums_on(1, 0).unreadable_pieces(), 1);
        stage.release(heal);
        stage.until(|| stage.in_sync(0).len() == 2);
        assert_eq!(stage.call(read(file, 0, 9)).err(), None);
        assert!(stage.read(file) == GOOD);
    });
}
