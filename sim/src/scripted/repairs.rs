//! The repair of damaged data from other replicas.

use super::support::*;
use crate::disk::Failure;
use crate::disk::content::Corruption::{self, BadSector, FlippedByte};
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, ToMember, ToPrimary};
use std::sync::atomic::Ordering;

pub const GOOD: [u8; 3 * 4096] = [7; 3 * 4096];

pub fn checksummed(replicas: usize) -> Scenario {
    Scenario { checkpoint_ticks: Some(1), ..volume(1, replicas) }
}

pub fn make_file(stage: &Stage) -> ObjectRef {
    let file = stage.create((ROOT, "f"));
    stage.run(write_sync(file, 0, &GOOD));
    stage.sleep(6_000);
    file
}

pub fn corrupt(stage: &Stage, node: usize, file: ObjectRef, offset: u64, how: Corruption) {
    stage.cluster.nodes[node].disks.lock().corrupt(file.home, file.gfid, offset, how);
}

#[test]
fn two_replicas_repair_each_other_without_leaving_their_set() {
    for how in [FlippedByte, BadSector] {
        play(checksummed(2), |stage| {
            let (file, epoch) = (make_file(stage), stage.map().sets[0].epoch);
            corrupt(stage, 0, file, 5, how);
            corrupt(stage, 1, file, 5_000, how);
            assert!(stage.read(file) == GOOD && stage.map().sets[0].epoch == epoch, "{how:?}");
        });
    }
}

#[test]
fn a_damaged_piece_is_good_again_once_several_writes_have_replaced_all_of_it() {
    for (replicas, how) in [(1, FlippedByte), (2, FlippedByte), (2, BadSector)] {
        play(checksummed(replicas), |stage| {
            let file = make_file(stage);
            (0..replicas).for_each(|node| corrupt(stage, node, file, 5, how));
            stage.run(write(file, 0, &[9; 2]));
            stage.run(write(file, 3, &[9; 4093]));
            assert_eq!(stage.call(read(file, 0, 1)).err(), Some(Errno::EIO));
            stage.run(write(file, 2, &[9]));
            assert!(stage.read(file) == [&[9; 4096], &GOOD[4096..]].concat(), "{replicas}, {how:?}");
        });
    }
}

#[test]
fn a_piece_stays_damaged_if_it_rots_between_the_writes_that_replace_it() {
    play(checksummed(1), |stage| {
        let file = make_file(stage);
        corrupt(stage, 0, file, 5, FlippedByte);
        stage.run(write(file, 0, &[9; 100]));
        corrupt(stage, 0, file, 50, FlippedByte);
        stage.run(write(file, 100, &[9; 3996]));
        assert_eq!(stage.call(read(file, 0, 1)).err(), Some(Errno::EIO));
        stage.run(write(file, 0, &GOOD));
    });
}

#[test]
fn only_the_piece_without_a_good_replica_gives_eio() {
    for (replicas, how) in [(1, FlippedByte), (1, BadSector), (2, FlippedByte), (2, BadSector)] {
        play(checksummed(replicas), |stage| {
            let file = make_file(stage);
            (0..replicas).for_each(|node| corrupt(stage, node, file, 5, how));
            assert_eq!(stage.call(read(file, 0, 1)).err(), Some(Errno::EIO));
            stage.run(read(file, 4096, 8192));
            assert_eq!(stage.in_sync(0).len(), replicas);
            stage.run(write(file, 0, &GOOD));
        });
    }
}

#[test]
fn a_slow_read_of_a_bad_sector_in_a_deleted_file_does_not_fail_the_brick() {
    play(checksummed(2), |stage| {
        let (file, epoch) = (make_file(stage), stage.map().sets[0].epoch);
        corrupt(stage, 0, file, 5, BadSector);
        let is_slow = &stage.cluster.nodes[0].has_slow_disk;
        is_slow.store(true, Ordering::Relaxed);
        let reading = stage.begin(1, read(file, 0, 9));
        stage.sleep(20);
        is_slow.store(false, Ordering::Relaxed);
        stage.run(unlink((ROOT, "f")));
        assert!(reading.waits());
        assert_eq!(stage.errno(&reading), Some(Errno::ESTALE));
        stage.settle();
        assert_eq!((stage.in_sync(0).len(), stage.map().sets[0].epoch), (2, epoch));
    });
}

#[test]
fn a_write_during_the_repair_of_the_primary_is_kept() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        corrupt(stage, 0, file, 5, FlippedByte);
        let fetched = stage.hold(body!(Replica(_, Message::ToPrimary(_, ToPrimary::Compared { .. }))));
        let (reads, writes) = (start_waiting(stage, read(file, 0, 9)), stage.begin(1, write(file, 0, b"new")));
        stage.settle();
        stage.release(fetched);
        assert_eq!((stage.errno(&reads), stage.errno(&writes)), (None, None));
        assert_eq!(stage.read(file)[..6], *b"new\x07\x07\x07");
    });
}

#[test]
fn a_read_succeeds_if_its_piece_is_damaged_again_just_after_the_repair() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        corrupt(stage, 0, file, 5, FlippedByte);
        let stores = stage
            .hold(body!(Replica(_, Message::ToMember(_, ToMember::Repair { content, .. })) if content.len() > 4096));
        let reading = start_waiting(stage, read(file, 0, 9));
        assert!(stage.stored_data(0, 0, file) == GOOD);
        corrupt(stage, 0, file, 6, FlippedByte);
        assert_eq!(stage.checksums_on(0, 0).verify(&file.gfid, 0..4096).unwrap().len(), 1);
        stage.release(stores);
        assert_eq!(stage.errno(&reading), None);
    });
}

#[test]
fn a_late_repair_of_a_backup_does_not_undo_a_write() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        corrupt(stage, 1, file, 5, FlippedByte);
        let stores = stage
            .hold(body!(Replica(_, Message::ToMember(_, ToMember::Repair { content, .. })) if content.len() > 4096));
        stage.run(write(file, 0, b"old"));
        stage.until_caught(stores);
        stage.run(write(file, 0, b"new"));
        stage.release(stores);
        stage.until(|| stage.stored_data(1, 0, file)[5] == 7);
        assert_eq!(stage.stored_data(1, 0, file)[..3], *b"new");
    });
}

#[test]
fn a_heal_from_a_damaged_primary_keeps_the_good_copy_of_the_returning_replica() {
    for how in [FlippedByte, BadSector] {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            stage.kill(1);
            stage.run(write(file, 8192, &GOOD[..9]));
            stage.run_flushes(true);
            stage.sleep(6_000);
            corrupt(stage, 0, file, 5, how);
            assert_eq!(stage.call(read(file, 0, 1)).err(), Some(Errno::EIO));
            // The stored change index has whole blocks, so the heal includes the damaged piece.
            stage.restart(0);
            stage.restart(1);
            stage.rest();
            assert!(stage.read(file) == GOOD, "{how:?}");
        });
    }
}

#[test]
fn a_heal_keeps_the_good_copy_although_a_power_loss_has_dropped_the_checksums_of_the_file() {
    for how in [FlippedByte, BadSector] {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            stage.kill(1);
            // The write intent of this overwrite covers the whole file.
            stage.run(write_sync(file, 8192, &GOOD[..9]));
            corrupt(stage, 0, file, 5, how);
            assert_eq!(stage.call(read(file, 0, 1)).err(), Some(Errno::EIO));
            stage.sleep(2_000);
            stage.lose_power(0, Kept::Everything);
            _ = [0, 1].map(|node| stage.boot(node));
            stage.rest();
            assert!(stage.read(file) == GOOD, "{how:?}");
        });
    }
}

#[test]
fn a_heal_keeps_a_copy_without_checksums_that_got_the_write_into_a_bad_sector() {
    // No upkeep runs, so node 1 never hashes the file.
    play(volume(1, 2), |stage| {
        allow_checksums(stage);
        stage.checksums_on(0, 0).turn_on().unwrap();
        let file = make_file(stage);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        corrupt(stage, 0, file, 5, BadSector);
        stage.run(write(file, 0, b"new"));
        stage.until_caught(repairs);
        stage.kill(1);
        // Node 1 misses this write, so its heal includes the piece.
        stage.run(write(file, 0, b"new"));
        stage.discard(repairs);
        stage.boot(1);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.settle();
        assert!(stage.read(file) == [&b"new"[..], &GOOD[3..]].concat());
    });
}

#[test]
fn a_primary_whose_disk_cannot_be_repaired_lets_a_backup_serve() {
    for failure in [Failure::Changes, Failure::Reads] {
        play_unchecked(checksummed(2), |stage| {
            let file = make_file(stage);
            corrupt(stage, 0, file, 5, FlippedByte);
            stage.fail_disk(0, 0, Some(failure));
            assert!(stage.read(file) == GOOD && stage.primary(0) == 1, "{failure:?}");
            assert_eq!(stage.in_sync(0).contains(&0), failure == Failure::Reads);
        });
    }
}

#[test]
fn a_crash_at_any_moment_of_a_repair_leaves_the_data_readable() {
    let calls = each_in_turn(|calls| {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            corrupt(stage, 0, file, 5, FlippedByte);
            stage.crash_after(0, calls);
            stage.start(read(file, 0, 9));
            let has_crashed = !stage.is_up(0);
            stage.restart(0);
            assert!(stage.read(file) == GOOD);
            has_crashed
        })
    });
    assert!(calls > 2);
}

/// A change of the file, or the offset of a byte that rots on node 1.
#[derive(Clone, Copy)]
enum Event {
    Write(u64, usize),
    Truncate(u64),
    Rot(u64),
}

/// Only node 1 has got the changes when the primary dies. Returns the first 60 bytes that a read gives afterwards.
fn read_after_resend(events: &[Event]) -> Result<Vec<u8>, Errno> {
    play(checksummed(3), |stage| {
        let file = make_file(stage);
        let effects = lose_effects(stage, 2);
        // A repair would wait for the changes, and delay the later ones.
        let reports = stage.lose(body!(Replica(_, Message::Damaged { .. })));
        for event in events {
            match *event {
                Event::Write(offset, length) => start_waiting(stage, write(file, offset, &vec![9; length])).abandon(),
                Event::Truncate(size) => start_waiting(stage, truncate(file, size)).abandon(),
                Event::Rot(offset) => corrupt(stage, 1, file, offset, FlippedByte),
            }
        }
        stage.kill(0);
        stage.cluster.rules.end(reports, false);
        stage.discard(effects);
        let result = stage.call(read(file, 0, 1)).map(|_| stage.read(file)[..60].to_vec());
        let expected = if matches!(events[0], Event::Write(0, 4096)) { GOOD[0] } else { 9 };
        assert_eq!(stage.stored_data(2, 0, file)[0], expected, "node 2 takes all but a whole damaged piece");
        stage.run(write(file, 0, &GOOD));
        result
    })
}

#[test]
fn a_write_that_is_resent_from_a_damaged_file_gets_no_valid_checksum() {
    use Event::{Rot, Write};
    assert_eq!(read_after_resend(&[Write(0, 4096), Rot(5)]), Err(Errno::EIO));
    assert_eq!(read_after_resend(&[Write(0, 10), Rot(5)]), Err(Errno::EIO));
    assert_eq!(read_after_resend(&[Write(0, 10), Rot(5), Write(100, 10)]), Err(Errno::EIO));
}

#[test]
fn damage_beside_a_resent_write_is_repaired_from_its_receiver() {
    use Event::{Rot, Truncate, Write};
    let right = [&[9; 10][..], &[7; 50]].concat();
    assert_eq!(read_after_resend(&[Write(0, 10), Rot(50)]), Ok(right.clone()));
    assert_eq!(read_after_resend(&[Rot(50), Write(0, 10)]), Ok(right.clone()));
    assert_eq!(read_after_resend(&[Write(0, 10), Write(100, 10), Rot(50)]), Ok(right.clone()));
    assert_eq!(read_after_resend(&[Write(0, 10), Truncate(100), Rot(50)]), Ok(right));
}

/// Drops the effects on their way to a node.
fn lose_effects(stage: &Stage, node: usize) -> Rule {
    stage.lose(move |message| {
        message.to == Host::Node(node)
            && matches!(
                message.body,
                Body::Replica(_, Message::ToMember(_, ToMember::Apply { .. }) | Message::Forwarded(_))
            )
    })
}

/// Both backups have a bad sector when node 0 writes "new" into it. Node 0 is then killed, and its successor gets the write
/// from the other backup. Returns the successor.
fn fail_over_after_write_into_bad_sectors(stage: &Stage, file: ObjectRef) -> usize {
    let reports = stage.lose(body!(Replica(_, Message::Damaged { .. })));
    [1, 2].into_iter().for_each(|node| corrupt(stage, node, file, 5, BadSector));
    let effects = lose_effects(stage, 1);
    let writing = start_waiting(stage, write(file, 0, b"new"));
    stage.kill(0);
    stage.cluster.rules.end(reports, false);
    stage.discard(effects);
    assert_eq!(stage.errno(&writing), None);
    stage.primary(0)
}

#[test]
fn a_write_into_a_damaged_piece_is_resent_intact_after_further_damage() {
    for how in [FlippedByte, BadSector] {
        play(checksummed(3), |stage| {
            let file = make_file(stage);
            let reports = stage.lose(body!(Replica(_, Message::Damaged { .. })));
            [1, 2].into_iter().for_each(|node| corrupt(stage, node, file, 50, FlippedByte));
            let effects = lose_effects(stage, 1);
            let writing = start_waiting(stage, write(file, 0, b"new"));
            corrupt(stage, 2, file, 1, how);
            stage.kill(0);
            stage.cluster.rules.end(reports, false);
            stage.discard(effects);
            assert_eq!(stage.errno(&writing), None);
            stage.boot(0);
            stage.until(|| stage.in_sync(0).len() == 3);
            assert!(stage.read(file) == [b"new", &GOOD[3..]].concat(), "{how:?}");
        });
    }
}

#[test]
fn a_former_primary_repairs_a_piece_that_was_damaged_on_all_backups_before_its_last_write() {
    for (is_written_again, restarts) in [(false, false), (true, false), (false, true)] {
        play(checksummed(3), |stage| {
            let (file, mut right) = (make_file(stage), [&b"new"[..], &GOOD[3..]].concat());
            assert_eq!(fail_over_after_write_into_bad_sectors(stage, file), 1);
            if is_written_again {
                stage.run(write_sync(file, 1, b"later"));
                right[1..6].copy_from_slice(b"later");
            }
            if restarts {
                stage.restart(1);
            }
            stage.boot(0);
            stage.until(|| stage.in_sync(0).len() == 3);
            assert!(stage.call(read(file, 0, 1)).is_ok(), "{is_written_again} {restarts}");
            assert!(stage.read(file) == right);
        });
    }
}

/// Waits until the node is in sync again. Its outdated first piece must not be served.
fn assert_not_repaired_by(stage: &Stage, node: usize, replicas: usize, file: ObjectRef) {
    assert!(stage.stored_data(node, 0, file)[3..] == GOOD[3..]);
    stage.boot(node);
    stage.until(|| stage.in_sync(0).len() == replicas);
    assert_eq!(stage.call(read(file, 0, 9)).map(|_| stage.read(file)[..9].to_vec()), Err(Errno::EIO));
    stage.run(write(file, 0, &GOOD));
}

#[test]
fn a_former_primary_that_has_lost_its_last_writes_does_not_repair_their_piece() {
    // The outdated copy may have the bytes of the resent write by chance.
    for start in [&GOOD[..3], b"new"] {
        play(Scenario { checkpoint_ticks: Some(15), ..checksummed(3) }, |stage| {
            let file = make_file(stage);
            stage.run(write_sync(file, 0, start));
            stage.run(write(file, 0, &[9; 4096]));
            [1, 2].into_iter().for_each(|node| stage.sync_node(node));
            assert_eq!(fail_over_after_write_into_bad_sectors(stage, file), 1);
            stage.run(write_sync(file, 8192, b"synced"));
            stage.lose_power(0, Kept::Nothing);
            assert_not_repaired_by(stage, 0, 3, file);
        });
    }
}

#[test]
fn a_backup_that_has_lost_a_write_does_not_repair_its_piece() {
    play(Scenario { checkpoint_ticks: Some(15), ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        stage.run(write(file, 0, &[9; 4096]));
        stage.sync_node(0);
        let repairs = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Repair { .. }))));
        corrupt(stage, 0, file, 5, BadSector);
        stage.run(write(file, 0, b"new"));
        stage.lose_power(1, Kept::Nothing);
        stage.cluster.rules.end(repairs, false);
        stage.run(write_sync(file, 8192, b"synced"));
        assert_not_repaired_by(stage, 1, 2, file);
    });
}

#[test]
fn a_backup_that_has_never_received_a_write_does_not_repair_its_piece() {
    play(checksummed(2), |stage| {
        let file = make_file(stage);
        let effects = lose_effects(stage, 1);
        let whole = start_waiting(stage, write(file, 0, &[9; 4096]));
        stage.sync_node(0);
        corrupt(stage, 0, file, 5, BadSector);
        let partial = start_waiting(stage, write(file, 0, b"new"));
        stage.kill(1);
        stage.discard(effects);
        assert_eq!((stage.errno(&whole), stage.errno(&partial)), (None, None));
        stage.run(write_sync(file, 8192, b"synced"));
        assert_not_repaired_by(stage, 1, 2, file);
    });
}

#[test]
fn a_move_waits_for_the_good_replica_of_a_sector_that_breaks_after_it_was_copied() {
    play(Scenario { nodes: 4, ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        stage.add_set();
        // Node 0 is then a backup, and has no brick of the new set.
        stage.promote(0, 1);
        stage.rest();
        let compare = stage.lose(body!(
            Replica(_, Message::ToMember(_, ToMember::Compare { keys, .. })) if matches!(keys[..], [Key::Data { .. }])
        ));
        stage.start_rebalance(&[0]);
        stage.until_caught(compare);
        corrupt(stage, 1, file, 5, BadSector);
        stage.kill(0);
        stage.discard(compare);
        stage.sleep(20_000);
        stage.boot(0);
        stage.commit_removal(&[0]);
        assert!(stage.read(stage.find((ROOT, "f")).unwrap()) == GOOD);
    });
}

#[test]
fn a_move_takes_rot_that_follows_a_repair_for_no_difference_between_replicas() {
    play(Scenario { nodes: 4, ..checksummed(2) }, |stage| {
        let file = make_file(stage);
        stage.add_set();
        corrupt(stage, 1, file, 5, FlippedByte);
        let store = stage.hold(body!(
            Replica(_, Message::ToMember(_, ToMember::Repair { keys, .. })) if matches!(keys[..], [Key::Data { .. }])
        ));
        stage.start_rebalance(&[0]);
        stage.until_caught(store);
        corrupt(stage, 0, file, 5_000, FlippedByte);
        stage.release(store);
        stage.commit_removal(&[0]);
        assert!(stage.read(stage.find((ROOT, "f")).unwrap()) == GOOD);
    });
}

#[test]
fn a_partial_change_of_a_bad_sector_keeps_either_replica_in_its_set() {
    for (node, truncates) in [(0, false), (0, true), (1, false), (1, true)] {
        play(checksummed(2), |stage| {
            let (file, epoch) = (make_file(stage), stage.map().sets[0].epoch);
            [5, 5_000].into_iter().for_each(|offset| corrupt(stage, node, file, offset, BadSector));
            stage.run(if truncates { truncate(file, 100) } else { write(file, 4_000, &[9; 200]) });
            let right =
                if truncates { GOOD[..100].to_vec() } else { [&GOOD[..4_000], &[9; 200], &GOOD[4_200..]].concat() };
            stage.until(|| stage.stored_data(node, 0, file) == right);
            assert!(stage.read(file) == right && stage.map().sets[0].epoch == epoch);
        });
    }
}

#[test]
fn the_last_replica_refuses_a_partial_change_of_a_bad_sector_and_keeps_its_bytes() {
    for replicas in [1, 2] {
        play(checksummed(replicas), |stage| {
            let file = make_file(stage);
            (1..replicas).for_each(|node| stage.kill(node));
            stage.run(write(file, 8192, &GOOD[..9]));
            corrupt(stage, 0, file, 5_000, BadSector);
            for change in [write(file, 4_000, &[9; 200]), truncate(file, 5_000)] {
                assert_eq!(stage.call(change).err(), Some(Errno::EIO));
            }
            assert!(stage.stored_data(0, 0, file) == GOOD);
            assert_eq!(stage.checksums_on(0, 0).damaged(), [(file.gfid, 4096..8192)]);
            stage.run(write(file, 0, &GOOD));
            (1..replicas).for_each(|node| stage.boot(node));
        });
    }
}

#[test]
fn a_returning_replica_is_healed_although_it_has_a_bad_sector_in_the_changed_block() {
    for truncates in [false, true] {
        play(checksummed(2), |stage| {
            let file = make_file(stage);
            stage.kill(1);
            corrupt(stage, 1, file, 5_000, BadSector);
            stage.run(if truncates { truncate(file, 5_000) } else { write(file, 5_000, b"new") });
            stage.boot(1);
            stage.until(|| {
                stage.in_sync(0).len() == 2 && stage.stored_data(1, 0, file) == stage.stored_data(0, 0, file)
            });
        });
    }
}
