//! What checksums cost a set: its repairs, comparisons and write intents do no needless work, and none on its worker.

use super::support::*;
use crate::disk::content::Corruption::{BadSector, FlippedByte};
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, ToPrimary};
use brickfs_set::replication::ordered_query;
use brickfs_store::checksums::Checkpoint;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const GOOD: [u8; 100] = [7; 100];

/// Runs a script on two replicas with `N` files whose checksums are stored. No upkeep of the ledgers runs meanwhile.
fn with_files<const N: usize>(script: impl FnOnce(&Stage, [ObjectRef; N])) {
    play_unchecked(volume(1, 2), |stage| {
        allow_checksums(stage);
        let files = stage.names(ROOT, [0; N]).map(|entry| stage.create(entry));
        for file in files {
            stage.run(write(file, 0, &GOOD));
        }
        for node in 0..2 {
            stage.sync_node(node);
            stage.checksums_on(node, 0).keep_up(Duration::from_secs(1), Checkpoint::Complete, Box::new(|| Ok(())));
        }
        script(stage, files);
    });
}

fn corrupt(stage: &Stage, node: usize, file: ObjectRef) {
    stage.cluster.nodes[node].disks.lock().corrupt(file.home, file.gfid, 5, FlippedByte);
}

#[test]
fn the_first_write_to_a_brick_has_checksums_before_any_upkeep() {
    for replicas in [1, 2] {
        play_unchecked(volume(1, replicas), |stage| {
            allow_checksums(stage);
            (0..replicas).for_each(|node| stage.restart(node));
            stage.until(|| stage.in_sync(0).len() == replicas);
            let file = stage.create((ROOT, "f"));
            stage.run(write(file, 0, &GOOD));
            for node in 0..replicas {
                corrupt(stage, node, file);
                assert_eq!(stage.checksums_on(node, 0).verify(&file.gfid, 0..1).unwrap().len(), 1);
            }
        });
    }
}

#[test]
fn a_comparison_of_damaged_data_starts_no_repair() {
    with_files(|stage, [file]| {
        corrupt(stage, 1, file);
        let primary = stage.process(0).server().unwrap().volume;
        let keys = vec![Key::Data { gfid: file.gfid, start: 0, end: 4096 }];
        let answers = stage.block_on(ordered_query::ask(&primary, file.home, keys, Duration::from_secs(5))).unwrap();
        assert_ne!(answers[0].1, answers[1].1);
        stage.sleep(5_000);
        assert_ne!(stage.stored_data(1, 0, file), GOOD);
    });
}

#[test]
fn repairs_that_find_no_good_replica_are_repeated_only_after_a_pause_that_grows_with_the_damage() {
    with_files(|stage, files: [ObjectRef; 50]| {
        for file in files {
            (0..2).for_each(|node| corrupt(stage, node, file));
            assert_eq!(stage.checksums_on(1, 0).verify(&file.gfid, 0..1).unwrap().len(), 1);
        }
        // The backup reports each chunk once in a round.
        let (rounds, chunk) = (Arc::new(AtomicUsize::new(0)), (files[0].gfid, 0));
        let counter = rounds.clone();
        stage.lose(move |message| {
            if matches!(message.body, Body::Replica(_, Message::Damaged(chunks)) if chunks.contains(&chunk)) {
                counter.fetch_add(1, Relaxed);
            }
            false
        });
        // The pause is 2 s, and 200 ms more for each chunk.
        stage.sleep(20_000);
        assert_eq!(rounds.load(Relaxed), 2);
    });
}

#[test]
fn a_backup_reads_uncached_data_for_a_repair_on_another_thread() {
    with_files(|stage, [file]| {
        corrupt(stage, 0, file);
        stage.cluster.nodes[1].disks.lock().has_cold_cache = true;
        // That thread tells the primary to ask again.
        let ask_again = stage.hold(body!(Replica(_, Message::ToPrimary(_, ToPrimary::Compared { content: None, .. }))));
        let reads = start_waiting(stage, read(file, 0, 100));
        stage.release(ask_again);
        assert_eq!(stage.errno(&reads), None);
        assert_eq!(stage.stored_data(0, 0, file), GOOD);
    });
}

#[test]
fn an_overwrite_waits_on_each_replica_until_another_thread_has_synced_its_intent() {
    with_files(|stage, [file]| {
        let keys = [Key::Data { gfid: file.gfid, start: 0, end: 1 }];
        for node in 0..2 {
            let volume = stage.process(node).server().unwrap().volume;
            let may_write = || volume.lock().brick(file.home).unwrap().may_write_over(&keys);
            assert!(!may_write());
            stage.until(may_write);
            assert!(stage.checksums_on(node, 0).ask_to_change(&file.gfid, 0..1), "the write would sync on node {node}");
        }
    });
}

#[test]
fn a_rebuild_is_a_job_that_reports_a_lasting_failure_and_then_ends() {
    play(Scenario { checkpoint_ticks: Some(1), ..volume(1, 1) }, |stage| {
        let (file, volume) = (stage.create((ROOT, "f")), stage.process(0).server().unwrap().volume);
        stage.run(write(file, 0, &GOOD));
        let jobs = volume.lock().brick(file.home).unwrap().jobs().clone();
        let fail_opens = |error| stage.cluster.nodes[0].disks.lock().fail_opens(file.home, file.gfid, error);
        fail_opens(Some(Errno::EIO));
        stage.checksums_on(0, 0).turn_off();
        stage.sleep(40_000);
        assert!(jobs.list().iter().any(|job| job.kind.name() == "checksums" && job.failing));
        fail_opens(None);
        stage.sleep(10_000);
        assert_eq!((jobs.list().len(), stage.checksums_on(0, 0).status().covered_bytes), (0, GOOD.len() as u64));
    });
}

#[test]
fn a_redo_keeps_the_last_copy_of_an_unreadable_block() {
    for replicas in [1, 2] {
        let calls = each_in_turn(|calls| {
            play_unchecked(volume(1, replicas), |stage| {
                allow_checksums(stage);
                let file = stage.create((ROOT, "f"));
                (1..replicas).for_each(|node| stage.kill(node));
                stage.run(write(file, 0, &GOOD));
                stage.sync_node(0);
                stage.checksums_on(0, 0).keep_up(Duration::from_secs(1), Checkpoint::Complete, Box::new(|| Ok(())));
                stage.crash_after(0, calls);
                let truncates = stage.start(truncate(file, 50));
                if stage.is_up(0) {
                    return false;
                }
                stage.cluster.nodes[0].disks.lock().corrupt(file.home, file.gfid, 5, BadSector);
                stage.restart(0);
                let (error, stored) = (stage.errno(&truncates), stage.stored_data(0, 0, file));
                assert!(stored.starts_with(&GOOD[..50]), "{replicas} replicas: {stored:?}");
                assert!(error.is_some() || stored.len() == 50, "{replicas} replicas: a false success");
                assert_eq!(stage.find((ROOT, "f")), Ok(file));
                true
            })
        });
        assert!(calls > 1);
    }
}
