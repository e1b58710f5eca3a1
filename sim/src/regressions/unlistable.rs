//! Heals from a brick that cannot list a directory in `.brickfs`. Node 0 has the damage, in set 0.

use super::unreadable::{FILES, assert_intact, bad_block, faults, fill, refill, until_whole};
use super::*;
use crate::disk::brick_path;
use brickfs_common::ids::Gfid;
use brickfs_store::fs;
use brickfs_store::posix::parts::part_path;
use std::sync::atomic::Ordering;

fn names_in(stage: &Stage, node: usize, dir: &str) -> Vec<String> {
    stage.cluster.nodes[node].disks.as_operator(|| {
        let dir = fs::File::open(brick_path(node, 0).join(".brickfs").join(dir)).unwrap();
        fs::entries(dir).unwrap().flatten().map(|entry| String::from_utf8(entry.name).unwrap()).collect()
    })
}

/// The transactions of records, whose names also tell their state.
fn ids(records: &[String]) -> Vec<&str> {
    records.iter().map(|name| &name[..32]).collect()
}

/// Keeps the damaged brick from handing its role over while it stays in sync.
fn lose_promotions(stage: &Stage) {
    stage.lose(body!(Membership(_, SetChange::PromotePrimary { .. })));
}

/// Leaves transaction records on set 0.
fn rename_between_sets(stage: &Stage) {
    stage.lose(peer!(Finish { .. }));
    stage.cluster.settles_transactions.store(false, Ordering::Relaxed);
    for sets in [[0, 1], [1, 0], [0, 1], [1, 0]] {
        let [from, to] = stage.names(ROOT, sets);
        stage.create(from);
        stage.start(rename(from, to)).abandon();
    }
    // A restart may repeat the last effect.
    stage.create(stage.name(ROOT, 0));
}

#[test]
fn a_refill_copies_the_other_transaction_records_and_reports_the_gap() {
    for dir in ["pending", "commits"] {
        play_unchecked(volume(2, 2), |stage| {
            rename_between_sets(stage);
            let records = names_in(stage, 0, dir);
            bad_block(stage, &format!(".brickfs/{dir}/{}", records[0]));
            heal_costs::reset_brick(stage, 1);
            stage.restart(0);
            until_whole(stage);
            assert!(faults(stage, 1).contains("may lack some transactions"));
            assert_eq!(ids(&names_in(stage, 1, dir)), ids(&records[1..]));
        });
    }
}

#[test]
fn a_returning_replica_keeps_the_transaction_records_that_the_source_cannot_read() {
    play_unchecked(volume(2, 2), |stage| {
        rename_between_sets(stage);
        let records = names_in(stage, 0, "pending");
        stage.sync_disks();
        stage.lose_power(1, Kept::Nothing);
        stage.until(|| stage.in_sync(0) == [0]);
        bad_block(stage, &format!(".brickfs/pending/{}", records[0]));
        stage.boot(1);
        until_healed(stage);
        assert_eq!(ids(&names_in(stage, 1, "pending")), ids(&records));
    });
}

#[test]
fn a_replica_that_lacks_transaction_records_lets_another_one_lead() {
    play_unchecked(volume(2, 2), |stage| {
        rename_between_sets(stage);
        bad_block(stage, &format!(".brickfs/commits/{}", names_in(stage, 0, "commits")[0]));
        lose_promotions(stage);
        stage.restart(0);
        until_healed(stage);
        assert_eq!((stage.primary(0), faults(stage, 1)), (1, String::new()));
    });
}

#[test]
fn unlistable_claims_spare_the_files_and_are_reported_until_the_operator_accepts_that() {
    play_unchecked(volume(2, 2), |stage| {
        let [from, to, native] = stage.names(ROOT, [1, 0, 0]);
        stage.create(from);
        stage.run(rename(from, to));
        stage.rest();
        stage.run(write(stage.create(native), 0, b"data"));
        bad_block(stage, &format!(".brickfs/claims/{}", Gfid::ROOT.hex()));
        refill(stage);
        stage.restart(1);
        until_whole(stage);
        assert_eq!(stage.read(stage.find(native).unwrap()), b"data");
        assert!(faults(stage, 1).starts_with("it may lack some claims"));
        let gaps = brick_path(1, 0).join(".brickfs/incomplete");
        stage.cluster.nodes[1].disks.as_operator(|| fs::remove_tree(gaps)).unwrap();
        stage.until(|| faults(stage, 1).is_empty());
    });
}

#[test]
fn an_unlistable_orphan_stops_no_heal_and_is_not_taken_for_deleted() {
    for is_new in [false, true] {
        play_unchecked(volume(1, 2), |stage| {
            let dir = fill(stage);
            let file = stage.find((dir, "a")).unwrap();
            stage.kill(1);
            stage.create((ROOT, "alone"));
            lose_promotions(stage);
            let (truncate, wants_descriptor, wants_content) = Default::default();
            stage.run(Fop::Open { object: file, truncate, writes: true, wants_descriptor, wants_content });
            stage.run(unlink((dir, "a")));
            stage.run(write(file, 0, b"A"));
            stage.create((ROOT, "last"));
            // A damaged block also fails the lookups of names that it does not have.
            _ = [file, dir, ROOT].map(|it| bad_block(stage, &format!(".brickfs/orphans/{}", it.gfid.hex())));
            stage.restart(0);
            if is_new {
                heal_costs::reset_brick(stage, 1);
            }
            stage.boot(1);
            until_whole(stage);
            assert!(faults(stage, 1).starts_with("it may lack some orphans"));
            assert!(is_new || stage.stored_data(1, 0, file) == b"a");
            stage.kill(0);
            assert_intact(stage, dir, &FILES[1..]);
            assert!(stage.call(read(file, 0, 1)).is_err());
        });
    }
}

#[test]
fn a_part_in_a_damaged_bucket_stays_missing_and_its_neighbours_are_copied() {
    play_unchecked(striped(2), |stage| {
        let [(file, lost), (_, intact)] = stage.names(ROOT, [1, 1]).map(|name| {
            let file = stage.create(name);
            stage.run(truncate(file, BLOCK_BYTES + 1));
            stage.run(write_sync(first_part(stage, file), 0, b"data"));
            (file, first_part(stage, file))
        });
        age(stage);
        assert_eq!(lost.gfid.0[..2], intact.gfid.0[..2]);
        bad_block(stage, &format!(".brickfs/handles/{}", part_path(&lost.gfid)));
        refill(stage);
        assert!(faults(stage, 1).contains("may lack some stripe-parts"));
        assert_eq!(stage.read(intact), b"data");
        assert_eq!(stage.call(truncate(file, 2 * BLOCK_BYTES)).err(), Some(Errno::EIO));
        // A mount turns this into EIO.
        assert_eq!(stage.call(read(lost, 0, 4)).err(), Some(Errno::ESTALE));
    });
}
