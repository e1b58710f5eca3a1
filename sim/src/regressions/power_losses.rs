//! Recovery after all replicas of a set have lost power.

use super::*;
use std::sync::atomic::Ordering;

#[test] // PROTOCOL 8
fn a_removed_directory_is_restored_although_its_parent_is_gone() {
    play(volume(2, 1), |stage| {
        let outer = stage.name(ROOT, 1);
        let inner = stage.name(stage.mkdir(outer), 0);
        // The file makes set 1 create a copy of the inner directory, which the rmdir parks.
        let file = stage.name(stage.mkdir(inner), 1);
        stage.create(file);
        stage.run(unlink(file));
        stage.rest();
        stage.run(rmdir(inner));
        stage.run(rmdir(outer));
        assert_eq!(stage.brick(1).parked.len(), 1);
        stage.lose_power(0, Kept::Nothing);
        stage.lose_power(1, Kept::Everything);
    });
}

/// Makes a directory on set 0 with a subdirectory on set 2. Set 0 has not synced the new link count.
fn count_subdirectory(stage: &Stage) -> Entry<'static> {
    let entry = stage.name(ROOT, 0);
    let dir = stage.mkdir(entry);
    age(stage);
    stage.mkdir(stage.name(dir, 2));
    entry
}

#[test] // PROTOCOL 28
fn a_home_that_lost_power_gets_the_subdirectory_counts_again() {
    play(volume(3, 1), |stage| {
        let dir = count_subdirectory(stage);
        assert!(stage.lose_power(0, Kept::Nothing));
        stage.boot(0);
        stage.rest();
        assert_eq!(stage.stat(dir).unwrap().nlink, 3);
    });
}

#[test] // PROTOCOL 28
fn homes_stop_counting_subdirectories_that_were_lost_with_a_whole_copy() {
    play(separate_sets(), |stage| {
        // These are more than one page of counts.
        let entries: Vec<Entry<'static>> = (0..10).map(|_| stage.name(ROOT, 2)).collect();
        let dirs: Vec<_> = entries.iter().map(|entry| stage.mkdir(*entry)).collect();
        stage.mkdir(stage.name(dirs[0], 0));
        age(stage);
        stage.run_flushes(false);
        for dir in &dirs[1..] {
            stage.mkdir(stage.name(*dir, 0));
        }
        let link_counts = || Vec::from_iter(entries.iter().map(|entry| stage.stat(*entry).unwrap().nlink));
        assert_eq!(link_counts(), [3; 10]);
        blackout(stage, [Kept::Nothing; 2]);
        until_healed(stage);
        stage.run_flushes(true);
        stage.sleep(15_000);
        assert_eq!(link_counts(), [3, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
    });
}

#[test] // PROTOCOL 8
fn the_recovery_scan_runs_although_the_primary_died_between_the_heal_and_its_lease() {
    play(separate_sets(), |stage| {
        let dir = count_subdirectory(stage);
        let effects =
            stage.hold(body!(Replica(SetId(0), Message::ToMember(_, ToMember::Apply { .. }) | Message::Forwarded(_))));
        blackout(stage, [Kept::Nothing; 2]);
        until_healed(stage);
        assert_eq!(stage.hits(effects), 0, "the primary has not begun to serve");
        stage.kill(stage.primary(0));
        stage.run_flushes(true);
        stage.sleep(15_000);
        assert_eq!(stage.stat(dir).unwrap().nlink, 3);
    });
}

#[test] // R6
fn a_call_that_a_heal_has_undone_runs_again_after_a_restart() {
    play(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        age(stage);
        let replies = stage.hold(body!(Reply(Fop::Write { .. } | Fop::Make { .. }, _)));
        let calls = [write(file, 0, b"data"), create((ROOT, "new"))].map(|fop| stage.start(fop));
        let retries = stage.hold(body!(Call(_, Fop::Write { .. } | Fop::Make { .. })));
        // Only the backup completes this sync, which logs that both calls were acknowledged.
        let is_slow = &stage.cluster.nodes[0].has_slow_disk;
        is_slow.store(true, Ordering::Relaxed);
        stage.begin(1, fsync(file));
        let has_mark = |effect: &Effect| matches!(effect.steps[..], [Step::Note(Note::Mark(_))]);
        stage.until(|| log_on(stage, 1, 0).last().is_some_and(has_mark));
        is_slow.store(false, Ordering::Relaxed);
        blackout(stage, [Kept::Nothing, Kept::Everything]);
        until_healed(stage);
        stage.discard(replies);
        stage.rest();
        assert_eq!(stage.stored_data(1, 0, file), b"", "the heal has undone the write");
        stage.restart(1);
        stage.promote(0, 1);
        stage.settle();
        stage.discard(retries);
        assert_eq!(calls.map(|call| stage.errno(&call)), [None; 2]);
        assert_eq!(stage.read(file), b"data");
        assert_eq!(stage.find((ROOT, "new")).err(), None);
    });
}

#[test] // R7
fn a_rotated_log_does_not_look_like_an_older_copy_after_a_power_loss() {
    const SEGMENT_RECORDS: usize = 10;
    play(Scenario { segment_records: Some(SEGMENT_RECORDS), ..volume(1, 2) }, |stage| {
        let file = stage.create((ROOT, "file"));
        flush(stage);
        // Two rotations drop the record of that barrier. The next flush makes the nodes note it.
        let data = [1; 2 * SEGMENT_RECORDS + 1];
        (0..data.len()).for_each(|offset| _ = stage.run(write(file, offset as u64, &[1])));
        flush(stage);
        for node in &stage.cluster.nodes {
            let mut disks = node.disks.lock();
            let state_device = disks.devices().pop().unwrap();
            disks.flush(state_device);
        }
        blackout(stage, [Kept::Nothing; 2]);
        assert_eq!(stage.read(file), data);
    });
}

#[test] // PROTOCOL 8
fn the_removal_of_a_copy_is_finished_again_after_its_parent_was_removed() {
    each_in_turn(|changes| {
        play(volume(2, 1), |stage| {
            let outer = stage.name(ROOT, 0);
            let inner = stage.name(stage.mkdir(outer), 1);
            let file = stage.name(stage.mkdir(inner), 0);
            _ = [create(file), unlink(file)].map(|fop| stage.run(fop));
            age(stage);
            stage.run(rmdir(inner));
            stage.settle();
            stage.run(rmdir(outer));
            let has_lost = stage.lose_power(0, Kept::Part { changes, data: true });
            stage.boot(0);
            has_lost
        })
    });
}

#[test]
fn a_power_loss_during_the_removal_of_a_trail_does_not_leave_the_rest_marked_as_complete() {
    each_in_turn(|changes| {
        play(volume(1, 2), |stage| {
            let (node, trail) = (&stage.cluster.nodes[0], crate::disk::brick_path(0, 0).join(".brickfs/trail"));
            let list = || -> Vec<_> {
                let entries = || brickfs_store::fs::read_dir(trail.clone()).into_iter().flatten().flatten();
                node.disks.as_operator(|| entries().map(|(path, _)| path.display().to_string()).collect())
            };
            stage.create((ROOT, "file"));
            stage.lose_power(0, Kept::Everything);
            let whole = list();
            assert!(whole.len() > 1);
            node.remove_trails();
            let has_lost = stage.lose_power(0, Kept::Part { changes, data: false });
            let rest = list();
            assert!(rest == whole || !rest.iter().any(|path| path.contains("complete-")), "{rest:?}");
            has_lost
        })
    });
}
