//! Full and failing disks, and crashes between the system calls of the store.

use crate::disk::Failure;
use crate::script::*;
use brickfs_common::fop::RenameFlags;

#[test]
fn a_full_replica_refuses_growth_allows_removals_and_stays_in_sync() {
    for replicas in [1, 3] {
        play(volume(1, replicas), |stage| {
            let [kept, removed, new] = stage.names(ROOT, [0; 3]);
            let file = stage.create(kept);
            stage.run(write(file, 0, b"old"));
            stage.create(removed);
            stage.fill_disk(replicas - 1, 0, Some(0));
            stage.sleep(2_000);
            assert_eq!(stage.call(write(file, 8192, b"more")).err(), Some(Errno::ENOSPC));
            assert_eq!(stage.call(mkdir(new)).err(), Some(Errno::ENOSPC));
            stage.run(rename_with(removed, (ROOT, "renamed"), RenameFlags { whiteout: true, ..Default::default() }));
            stage.run(unlink(removed));
            assert_eq!((stage.read(file), stage.in_sync(0).len()), (b"old".into(), replicas));
            stage.restart(replicas - 1);
            stage.rest();
            stage.fill_disk(replicas - 1, 0, None);
            stage.sleep(2_000);
            stage.mkdir(new);
        });
    }
}

#[test] // R8
fn data_that_a_disk_has_failed_to_store_is_healed_from_the_other_replicas() {
    for (node, failure) in [(0, Failure::Syncs), (1, Failure::Syncs), (0, Failure::Changes), (1, Failure::Changes)] {
        play(volume(1, 3), |stage| {
            let file = stage.create(stage.name(ROOT, 0));
            stage.run(write(file, 0, b"old"));
            stage.rest();
            stage.run(write(file, 0, b"new"));
            stage.fail_disk(node, 0, Some(failure));
            stage.run(fsync(file));
            assert!(!stage.in_sync(0).contains(&node), "{failure:?} on node {node}");
            stage.fail_disk(node, 0, None);
            stage.until(|| stage.in_sync(0).contains(&node));
            stage.rest();
            // The oracle compares the replicas. Without its page cache, this one shows what its disk has.
            stage.lose_power(node, Kept::Nothing);
            assert_eq!(stage.stored_data(node, 0, file), b"new");
        });
    }
}

#[test] // R8
fn an_fsync_never_succeeds_for_data_that_the_only_disk_has_dropped() {
    play(volume(1, 1), |stage| {
        let file = stage.create(stage.name(ROOT, 0));
        let before = stage.run(write(file, 0, b"data")).loss;
        for failure in [Some(Failure::Syncs), None] {
            stage.fail_disk(0, 0, failure);
            assert_eq!(stage.call(fsync(file)).err(), Some(Errno::EIO));
        }
        stage.cluster.manager.note_power_loss(0);
        stage.restart(0);
        assert_ne!(stage.run(fsync(file)).loss, before);
        assert_eq!(stage.read(file), b"");
    });
}

#[test] // R8, PROTOCOL 35
fn an_fsync_keeps_failing_after_the_home_of_its_directory_has_failed_a_flush() {
    play_unchecked(Scenario { nodes: 2, ..volume(2, 1) }, |stage| {
        let directory = stage.mkdir(stage.name(ROOT, 0));
        let file = stage.create(stage.name(directory, 1));
        assert_ne!(stage.primary(0), stage.primary(1));
        for failure in [Some(Failure::Syncs), None] {
            stage.fail_disk(stage.primary(0), 0, failure);
            assert_eq!(stage.call(fsync(file)).err(), Some(Errno::EIO), "{failure:?}");
        }
    });
}

#[test]
fn a_crash_while_a_brick_opens_is_not_taken_for_a_power_loss() {
    let calls = each_in_turn(|calls| {
        play(volume(1, 1), |stage| {
            let file = stage.create(stage.name(ROOT, 0));
            stage.kill(0);
            stage.boot(0);
            stage.crash_after(0, calls);
            stage.settle();
            let has_crashed = !stage.is_up(0);
            stage.restart(0);
            assert_eq!(stage.run(fsync(file)).loss, 0);
            has_crashed
        })
    });
    assert!(calls > 2);
}

#[test]
fn a_bad_sector_in_the_log_keeps_a_brick_closed_only_if_it_holds_records() {
    play(volume(1, 1), |stage| {
        let name = stage.name(ROOT, 0);
        stage.create(name);
        stage.fail_disk(0, 0, Some(Failure::Reads));
        stage.restart(0);
        assert!(stage.find(name).is_ok());
        for name in stage.names(ROOT, [0; 50]) {
            stage.create(name);
        }
        stage.restart(0);
        assert_eq!(stage.find(name), Err(Errno::EIO));
        stage.fail_disk(0, 0, None);
        stage.restart(0);
        assert!(stage.find(name).is_ok());
    });
}

fn is_released(stage: &Stage, node: usize) -> bool {
    stage.process(node).server().is_some_and(|server| server.volume.lock().sets[0].is_released())
}

#[test]
fn a_replica_that_keeps_failing_is_reopened_less_and_less_often() {
    play(volume(1, 2), |stage| {
        let file = stage.create(stage.name(ROOT, 0));
        for pause_ms in [10_000, 20_000, 40_000] {
            stage.run(write(file, 0, b"data"));
            stage.fail_disk(1, 0, Some(Failure::Syncs));
            stage.run(fsync(file));
            stage.until(|| is_released(stage, 1));
            stage.fail_disk(1, 0, None);
            stage.sleep(pause_ms - 4_000);
            assert!(is_released(stage, 1), "before {pause_ms} ms");
            stage.sleep(7_000);
            assert!(!is_released(stage, 1), "after {pause_ms} ms");
            stage.rest();
        }
    });
}

#[test]
fn a_failed_replica_stays_released_while_its_disk_is_full() {
    play(volume(1, 2), |stage| {
        let file = stage.create(stage.name(ROOT, 0));
        stage.run(write(file, 0, b"data"));
        stage.fail_disk(1, 0, Some(Failure::Syncs));
        stage.run(fsync(file));
        stage.until(|| is_released(stage, 1));
        stage.fail_disk(1, 0, None);
        stage.fill_disk(1, 0, Some(0));
        stage.sleep(20_000);
        assert!(is_released(stage, 1));
        stage.fill_disk(1, 0, None);
        stage.until(|| stage.in_sync(0).len() == 2);
    });
}

#[test] // R8, PROTOCOL 23
fn a_held_replica_returns_although_no_other_can_catch_up() {
    for (replicas, node) in [(2, 0), (3, 0), (3, 1)] {
        play(volume(1, replicas), |stage| {
            let file = stage.create(stage.name(ROOT, 0));
            stage.kill(replicas - 1);
            stage.run(write(file, 0, b"old"));
            let before = stage.run(fsync(file)).loss;
            stage.run(write(file, 0, b"new"));
            stage.fail_disk(node, 0, Some(Failure::Syncs));
            stage.cluster.manager.note_power_loss(node);
            stage.run_flushes(true);
            stage.until(|| stage.map().sets[0].is_read_only());
            stage.fail_disk(node, 0, None);
            stage.until(|| !stage.map().sets[0].is_read_only());
            stage.settle();
            let is_loss_reported = stage.run(fsync(file)).loss != before;
            assert_eq!(is_loss_reported, replicas == 2);
            assert_eq!(stage.read(file), if is_loss_reported { b"old" } else { b"new" });
            stage.mkdir(stage.name(ROOT, 0));
        });
    }
}
